//! `push`: uploads a local model to a node, from which the others replicate it.
//!
//! A pin is updated only once a node has staged the version. So it never waits for files that nobody will send.

mod files;
mod upload;

use crate::{
    api::Api,
    distribute::{self, Input},
    error::Failure,
    models,
    options::{Globals, OutputArgs},
    output::{self, Format, bytes, note, waiting::Reported},
    pins::{PinArgs, PushedPin, has_version},
    signature::Detached,
    watch,
};
use files::Base;
use mooncake_proto::{
    api::{
        JobDetails, JobPreview, ManifestSpec, ProblemCode, PushRequest, PushStatus, WaitReason, WarningCode,
        parse_pin_name,
    },
    ids::{JobId, ModelRef, NodeId},
    text::escape,
};
use mooncake_runtime::{backoff, input};
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::time::sleep;
pub(crate) use {files::Files, upload::Uploader};

/// The first pause between polls of the job. It doubles up to [`MAX_POLL`] while nothing changes.
const FIRST_POLL: Duration = Duration::from_millis(10);
const MAX_POLL: Duration = Duration::from_millis(500);
/// How long to wait for masters or nodes that have become unreachable.
const PATIENCE: Duration = Duration::from_secs(120);
/// How many jobs in a row may fail without a byte having been sent.
const MAX_IDLE_JOBS: u32 = 3;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Upload a local model to the cluster, and optionally make it a pin's next version
    #[command(after_help = "\
Examples:
  mooncakectl push ./checkpoint-100 --pin chat --selector pool=a --watch     # creates the pin
  mooncakectl push ./checkpoint-200 --pin chat --base-dir ./checkpoint-100 --watch
  mooncakectl push ./llama --model-id team-a/llama --all

The files go to a node that has --allow-source push://. The command returns once two nodes have them. If it is \
interrupted, run it again: it sends only what is missing. Of a trainer's checkpoint it skips the optimizer's state, \
and of its output_dir the checkpoints, unless you pass --include.")]
    #[command(mut_arg("url_prefix", |arg| arg.hide(true)), mut_arg("seeds", |arg| arg.hide(true)))]
    #[command(mut_arg("seed", |arg| arg.help("Node to upload to [default: one that accepts pushes, preferably with the base]")))]
    #[command(mut_arg("model_id", |arg| arg.help("Model id [default: that of the pin's version, unless it is a hub's; otherwise the name of the pin or directory, after TEAM/]")))]
    Push(Box<PushArgs>),
}

#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// Model directory or file
    #[arg(value_parser = input::path())]
    path: PathBuf,
    /// Update this pin, or create it if targets are given. Options that you omit keep their values
    #[arg(long, value_name = "NAME", value_parser = parse_pin_name)]
    pin: Option<String>,
    /// A local copy of a version that the cluster has. Only the differences from it are sent
    #[arg(long, value_name = "DIR", value_parser = input::path())]
    base_dir: Option<PathBuf>,
    /// Also wait until every target has the version, and the pin has switched to it
    #[arg(long, short, conflicts_with = "dry_run")]
    watch: bool,
    /// Also wait until every engine that follows the pin has loaded the version; exits with code 1 if one cannot
    #[arg(long, requires = "pin", conflicts_with = "dry_run")]
    until_loaded: bool,
    /// Use the targets only to create the pin
    #[arg(long, requires = "pin")]
    keep_targets: bool,
    /// Show the files, name and nodes without sending anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    options: PinArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl Command {
    pub(crate) fn node_options(&mut self) -> Vec<&mut NodeId> {
        let Self::Push(args) = self;
        args.options.node_options()
    }
}

/// The result of a push.
#[derive(serde::Serialize)]
struct Pushed {
    model_ref: ModelRef,
    job_id: JobId,
    size_bytes: u64,
    /// The bytes that were sent, after compression.
    sent_bytes: u64,
    copies: u64,
    pin: Option<String>,
    /// A rollback or a later update has set another version, so the pin was left alone.
    superseded: bool,
}

pub(crate) async fn run(cli: &Globals, Command::Push(args): &Command) -> Result<(), Failure> {
    if let Some(pushed) = push(cli, args).await? {
        show(&pushed, cli.format(&args.output));
    }
    Ok(())
}

/// Runs the push. A dry run prints its preview and returns `None`.
async fn push(cli: &Globals, args: &PushArgs) -> Result<Option<Pushed>, Failure> {
    let (api, format, options) = (&cli.api()?, cli.format(&args.output), &args.options);
    check_options(args)?;
    // Hashing can take hours, so find the pin first.
    let mut pin = args
        .pin
        .as_ref()
        .map(|name| PushedPin::new(name, &args.path, options, args.keep_targets));
    let mut existing = None;
    if let Some(pin) = &mut pin {
        existing = pin.find(api).await?.map(|details| details.pin);
        if !args.dry_run {
            pin.begin(api).await?;
        }
    }
    let signature = options.signature.as_deref().map(Detached::read).transpose()?;
    let mut model = options.model.clone();
    if model.model_id.is_none() {
        model.model_id =
            files::default_model_id(api, &args.path, args.pin.as_deref(), existing.as_ref()).await?;
    }
    let (filter, weights) = files::selection(&args.path, &options.filter, options.weights.clone());
    let input = Input {
        what: &args.path,
        model: &model,
        filter: &filter,
        weights: weights.as_ref(),
        signature: signature.as_ref(),
        dry_run: args.dry_run,
    };
    let base_files = match args.base_dir.as_deref().map(Files::of_base) {
        Some(Err(_)) if args.dry_run => None,
        listed => listed.transpose()?,
    };
    let base = base_files.as_ref().filter(|_| !args.dry_run).map(Base::hash);
    let (mut manifest, warnings) = distribute::hash_local(api, &input, None).await?;
    let incomplete = warnings
        .iter()
        .find(|warning| mooncake_model_files::is_incomplete(warning));
    if let Some(warning) = incomplete.filter(|_| !options.allow_incomplete) {
        return Err(Failure::usage(format!(
            "the model is incomplete: {}. To push it anyway, pass --allow-incomplete",
            warning.detail
        )));
    }
    let files = Files::take(&mut manifest);
    // A saving mistake matters only if it is new. If the earlier version has one too, the pin's loader evidently
    // accepts it.
    let is_regression = || {
        existing.as_ref().is_some_and(|pin| !has_version(pin, &manifest))
            && base_files.as_ref().is_none_or(|base| base.mistake().is_none())
    };
    match files.mistake().filter(|_| !options.allow_incomplete) {
        Some(mistake) if is_regression() => {
            return Err(Failure::usage(format!(
                "engines cannot load this update: {mistake}, or pass --allow-incomplete"
            )));
        }
        Some(mistake) => note(format!("warning: {mistake}")),
        None => {}
    }
    if let Some(why) = crate::checkpoint::ineffective_adapter(&args.path) {
        note(format!("warning: {why}"));
    }
    let mut request = request(api, args, manifest).await?;
    if let Some(pin) = &mut pin {
        pin.check(api, &mut request).await?;
    }
    if args.dry_run {
        let preview: JobPreview = api.create_push(&request).await?;
        output::print(format, &preview, output::preview);
        return crate::watch::check_fit("the model", preview.fit.as_ref()).map(|()| None);
    }
    let size_bytes = request.manifest.total_size_bytes.unwrap_or_default();
    let mut push = Push {
        api,
        job: create(api, &mut request).await?,
        has_last_seed: request.seed_node_id.is_some(),
        request,
        uploader: Arc::new(Uploader::new(cli, files, base, size_bytes)?),
    };
    let mut status = push.until(|_| 1).await?;
    let update = match &pin {
        Some(pin) => pin.update(api, &status.model_ref, args.until_loaded).await?,
        None => None,
    };
    let superseded = pin.is_some() && update.is_none();
    if superseded {
        // No node needs a superseded version, so cancel its job.
        let _ = api.cancel_job(&push.job).await;
        if args.until_loaded {
            return Err(Failure::Job(
                "the push was superseded, so no engine loads it".into(),
            ));
        }
    }
    let replication = async {
        if status.copies < status.wanted_copies && !superseded {
            status = push.until(|status| status.wanted_copies).await?;
        }
        match update {
            Some(update) => update.wait(api, args.watch).await,
            None if args.watch && !superseded => watch::until_completed(api, &push.job).await,
            None => Ok(()),
        }
    };
    let subject = if args.until_loaded {
        "the replication and loading of the push"
    } else {
        "the replication of the push"
    };
    api.within_max_wait(subject, replication).await?;
    Ok(Some(Pushed {
        model_ref: status.model_ref,
        job_id: push.job,
        size_bytes,
        sent_bytes: push.uploader.sent_bytes(),
        copies: status.copies,
        pin: args.pin.clone(),
        superseded,
    }))
}

fn check_options(args: &PushArgs) -> Result<(), Failure> {
    let options = &args.options;
    if let Err(error) = args.path.metadata() {
        return Err(Failure::usage(format!(
            "cannot read {}: {error}. Pass a local directory or model file. For a URL, use `distribute` or `pin`",
            escape(&args.path.to_string_lossy())
        )));
    }
    if options.model.url_prefix.is_some() || options.seeds.is_some() {
        return Err(Failure::usage("--url-prefix and --seeds do not apply to a push"));
    }
    if let Some(pin) = &args.pin {
        return options.check_hold(pin, args.until_loaded);
    }
    if options.hold
        || options.keep.is_some()
        || options.keep_last_copy.is_some()
        || options.min_ready.is_some()
        || options.max_reloading.is_some()
        || options.step.is_some()
    {
        return Err(Failure::usage(
            "--hold, --keep, --keep-last-copy, --min-ready, --max-reloading and --step need --pin",
        ));
    }
    options.settings(Default::default()).map(drop)
}

async fn request(api: &Api, args: &PushArgs, manifest: ManifestSpec) -> Result<PushRequest, Failure> {
    let (options, mut request) = (&args.options, PushRequest::default());
    let labels = crate::nodes::selector_labels(&options.selector)?;
    (request.manifest, request.pin, request.dry_run) = (manifest, args.pin.clone(), args.dry_run);
    request.target_nodes =
        (!options.to.is_empty()).then(|| options.to.iter().map(NodeId::to_string).collect());
    (request.selector, request.count) = (
        (options.all || !labels.is_empty()).then_some(labels),
        options.count,
    );
    request.seed_node_id = options.seed.as_ref().map(NodeId::to_string);
    request.base = models::find_base(api, options.base.as_deref()).await?;
    request.policy = distribute::policy(options.max_attempts, options.deadline, None);
    request.priority = options.priority;
    Ok(request)
}

async fn create(api: &Api, request: &mut PushRequest) -> Result<JobId, Failure> {
    request.job_id = Some(format!("push-{}", JobId::generate()));
    let mut job: JobDetails = api.create_push(request).await?;
    job.warnings
        .retain(|warning| !warning.is(WarningCode::SourceNotRead));
    output::warn(&job.warnings);
    Ok(job.job_id)
}

struct Push<'a> {
    api: &'a Api,
    request: PushRequest,
    job: JobId,
    uploader: Arc<Uploader>,
    /// Whether the current seed is the last candidate, so that no other node can be tried if it is unreachable.
    has_last_seed: bool,
}

impl Push<'_> {
    /// Uploads to whichever node the masters name, until the version has enough copies.
    async fn until(&mut self, enough: impl Fn(&PushStatus) -> u64) -> Result<PushStatus, Failure> {
        let (mut idle_jobs, mut sent_bytes) = (0, self.uploader.sent_bytes());
        loop {
            let uploader = self.uploader.clone();
            let status = tokio::select! {
                status = self.poll(&enough) => status,
                failure = uploader.run() => {
                    self.cancel(&failure).await;
                    Err(failure)
                }
            };
            uploader.pause();
            let status = status?;
            if status.copies < enough(&status) && status.error.is_none() {
                self.change_seed(status.seed_node_id).await?;
                continue;
            }
            let Some(error) = status.error.as_ref().filter(|_| status.copies < enough(&status)) else {
                return Ok(status);
            };
            let has_sent = std::mem::replace(&mut sent_bytes, uploader.sent_bytes()) < sent_bytes;
            idle_jobs = if has_sent { 1 } else { idle_jobs + 1 };
            let why = match status.copies {
                0 if status.interrupted && idle_jobs < MAX_IDLE_JOBS => None,
                0 => Some(format!(
                    "job {} is {}: {error}",
                    self.job,
                    output::name(status.status)
                )),
                _ => Some(format!(
                    "only one node has {}, and no second copy can be made: {error}",
                    status.model_ref
                )),
            };
            if let Some(why) = why {
                return Err(Failure::Job(escape(&why).into()));
            }
            note(format!("continuing after an interruption: {error}"));
            self.job = self.resume().await?;
        }
    }

    /// Moves the job to another node, if there is one. Otherwise the upload keeps trying this one.
    async fn change_seed(&mut self, unreachable: NodeId) -> Result<(), Failure> {
        self.request.unreachable_nodes.push(unreachable.0.clone());
        let mut trial = self.request.clone();
        (trial.job_id, trial.dry_run) = (None, true);
        let preview = self.api.create_push::<JobPreview>(&trial).await.ok();
        let Some(other) = preview
            .map(|it| it.seed_node_id)
            .filter(|it| !trial.unreachable_nodes.contains(&it.0))
        else {
            self.has_last_seed = true;
            self.request.unreachable_nodes.clear();
            return Ok(());
        };
        note(format!(
            "node {unreachable} cannot be reached from here. Trying {other}"
        ));
        self.api.cancel_job(&self.job).await?;
        self.job = self.resume().await?;
        Ok(())
    }

    /// Returns once there are enough copies, there is an error, or the seed is out of reach. An upload continues while no master responds.
    async fn poll(&self, enough: impl Fn(&PushStatus) -> u64) -> Result<PushStatus, Failure> {
        let (mut heard, mut quiet, mut reported) = (Instant::now(), 0, Reported::default());
        let (mut sent_bytes, mut shown) = (0, Instant::now());
        loop {
            match self.api.push_status(&self.job).await.map_err(Failure::from) {
                Ok(status) if status.copies >= enough(&status) || status.error.is_some() => {
                    return Ok(status);
                }
                Ok(status) if !self.has_last_seed && self.uploader.is_out_of_reach() => return Ok(status),
                Ok(status) if status.copies == 0 && status.status.is_terminal() => {
                    let why = format!(
                        "job {} has ended, but no node in service has the version. Push it again",
                        self.job
                    );
                    return Err(Failure::Job(why));
                }
                Ok(status) => {
                    heard = Instant::now();
                    self.uploader
                        .send_to(status.upload_url, status.upload_authorities);
                    // Do not print these ordinary waiting reasons, which add nothing to the progress bar.
                    let usual = [
                        WaitReason::Source,
                        WaitReason::Seed,
                        WaitReason::Peers,
                        WaitReason::Starting,
                        WaitReason::Verifying,
                    ];
                    let waiting = status.waiting.filter(|wait| !usual.contains(&wait.reason));
                    reported
                        .news(waiting.as_slice())
                        .into_iter()
                        .for_each(|line| self.uploader.note(&line));
                }
                Err(Failure::Unreachable(_)) if heard.elapsed() < PATIENCE => {}
                Err(failure) => return Err(failure),
            }
            if std::mem::replace(&mut sent_bytes, self.uploader.sent_bytes()) < sent_bytes {
                heard = Instant::now();
            }
            self.uploader.show_progress(&mut shown);
            quiet += 1;
            tokio::select! {
                () = sleep(backoff::delay(1 + quiet / 8, FIRST_POLL, MAX_POLL)) => {}
                () = self.uploader.finished() => quiet = 0,
            }
        }
    }

    /// Creates the next job, once a node can take it.
    async fn resume(&mut self) -> Result<JobId, Failure> {
        let started = Instant::now();
        loop {
            match create(self.api, &mut self.request).await {
                Err(error) if error.is(ProblemCode::NoMatchingNodes) && started.elapsed() < PATIENCE => {
                    sleep(MAX_POLL).await
                }
                other => return other,
            }
        }
    }

    /// Cancels the job after a local error such as an unreadable file, because the upload will never complete.
    async fn cancel(&self, failure: &Failure) {
        if matches!(failure, Failure::Usage(_)) {
            let _ = self.api.cancel_job(&self.job).await;
        }
    }
}

fn show(pushed: &Pushed, format: Format) {
    output::print(format, pushed, |pushed| {
        let share = 100.0 * pushed.sent_bytes as f64 / pushed.size_bytes.max(1) as f64;
        let sent = format!(
            "{} for {} ({share:.1}%)",
            bytes(pushed.sent_bytes),
            bytes(pushed.size_bytes)
        );
        let pin = pushed.pin.as_ref().map_or_default(|pin| match pushed.superseded {
            true => output::line("pin", format!("{pin} is unchanged: this push was superseded")),
            false => output::line("pin", pin),
        });
        output::line("pushed", &pushed.model_ref) + &output::line("sent", sent) + &pin
    });
}
