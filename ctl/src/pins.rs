//! The `pin` commands and `apply`.

mod apply;
mod args;
mod confirm;
mod engines;
mod export;
mod file;
mod output;
mod pushed;
mod values;

pub(crate) use output::{BUDGET_SPENT, stop_advice};

pub(crate) use args::{Command, PinArgs};
pub(crate) use pushed::PushedPin;

use crate::{
    api::Api,
    distribute::Input,
    error::Failure,
    models,
    options::Globals,
    output::{Format, meter::Meter, names, note, print, waiting::Reported, warn},
    signature::Detached,
};
use args::{ChangeArgs, PinCommand};
use engines::Engines;
use mooncake_model_files::{check_model, files_lock, is_incomplete};
use mooncake_proto::{
    api::{
        ManifestSpec, PIN_SCHEME, PinApplied, PinDetails, PinOutcome, PinRequest, PinSpec, PinStatus,
        PinView, ProblemCode, RollbackPin, SourceOptions, TransferPin, VersionKind, VersionOrigin,
        VersionRequest, Wait, Warning,
    },
    ids::ModelRef,
    names::typed_name,
    text::escape,
};
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// The first pause between polls of a watched pin. It grows to [`POLL_INTERVAL`], which is shorter than the masters'
/// first retry delay, so that `--watch` sees a failure.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The interval between reads of the waiting reasons of a watched pin's jobs.
const REASONS_INTERVAL: Duration = Duration::from_secs(2);
/// The most attempts at an update that conflicts because the leader keeps switching the pin.
const MAX_TRIES: usize = 3;
/// The most jobs of one pin whose waiting reasons are read.
const MAX_JOBS: usize = 16;

pub(crate) async fn run(cli: &Globals, command: &Command) -> Result<(), Failure> {
    let api = &cli.api()?;
    let (Command::Pin { output, .. } | Command::Apply { output, .. }) = command;
    let format = cli.format(output);
    match command {
        Command::Pin { command, .. } => pin(api, command.as_ref().unwrap_or(&PinCommand::List), format).await,
        Command::Apply {
            file, prune, change, ..
        } => apply::run(api, file, *prune, *change, format).await,
    }
}

async fn pin(api: &Api, command: &PinCommand, format: Format) -> Result<(), Failure> {
    match command {
        PinCommand::List => print(format, &api.pins().await?, output::list),
        PinCommand::Get { name, watch } => {
            if *watch {
                finish(api, api.pin(name).await?.pin, Change::None, true, None).await?;
            }
            let details = api.pin(name).await?;
            let waiting = reasons(api, &details.pin).await;
            print(format, &output::Status { details, waiting }, output::get);
        }
        PinCommand::History { name } => {
            let history = api.pin_history(name).await?;
            print(format, &history, output::history);
        }
        PinCommand::Confirm { names, yes } => confirm::run(api, names, *yes, format).await?,
        PinCommand::Export => export::run(api, format).await?,
        PinCommand::Create {
            name,
            source,
            args,
            change,
        } => {
            let settings = args.settings(PinSpec::default())?;
            let (mut request, _) = request(api, name, Some(source), args, change.dry_run).await?;
            (request.pin.settings, request.pin.if_generation) = (settings, Some(0));
            submit(api, request, *change, false, format).await?;
        }
        PinCommand::Update {
            name,
            source,
            args,
            change,
            resume_reloads,
            until_loaded,
        } => {
            args.check_hold(name, *until_loaded)?;
            // Hashing can take hours: check the name first, and read the settings again afterwards.
            let earlier = api.pin(name).await?;
            args.settings(earlier.pin.settings.clone())?;
            let sets_version = source
                .as_deref()
                .is_some_and(|source| !names_itself(name, source));
            if earlier.rollout.unconfirmed.is_some() && (args.hold || !sets_version) {
                note(format!(
                    "warning: {}",
                    crate::output::unconfirmed::explanation(name)
                ));
            }
            let began = match sets_version && !change.dry_run {
                true => api.begin_update(name).await?,
                false => None,
            };
            let (mut request, pin) = request(api, name, source.as_deref(), args, change.dry_run).await?;
            request.pin.release_good_version = source.is_none()
                && args
                    .keep
                    .is_some_and(|keep| has_good_version_beyond(&earlier, keep));
            if let Some(good) = earlier
                .rollout
                .good_version
                .as_ref()
                .filter(|_| request.pin.release_good_version)
            {
                note(format!(
                    "warning: this --keep releases the good version. Until it is evicted, `pin update {name} '{}'` returns to it",
                    models::source_of(good)
                ));
            }
            let pin = pin.unwrap_or(earlier.pin);
            request.pin.retry = pin.status == PinStatus::Failing;
            request.pin.resume_reloads = *resume_reloads;
            request.pin.settings = args.settings(pin.settings)?;
            (request.pin.if_generation, request.pin.began) = (Some(pin.generation), began);
            submit(api, request, *change, *until_loaded, format).await?;
        }
        PinCommand::Promote {
            name,
            to_revision,
            watch,
            until_loaded,
        } => {
            let engines = Engines::if_awaited(api, name, *until_loaded).await?;
            let pin = promote(api, name, to_revision.as_deref()).await?;
            let pin = finish(api, pin, Change::Version, *watch, engines).await?;
            let origins = origins(api, name, format).await;
            print(format, &pin, |pin| output::details(pin, &origins));
        }
        PinCommand::Rollback {
            name,
            to_revision,
            to_step,
            dry_run,
            watch,
            until_loaded,
        } => {
            let engines = Engines::if_awaited(api, name, *until_loaded).await?;
            let PinDetails {
                pin,
                versions,
                owner,
                rollout,
                engine_health,
                ..
            } = api.pin(name).await?;
            // A stuck rollout returns to the good version by default, because the previous version may have failed too.
            let is_stuck =
                rollout.reloads_stopped.is_some() || engine_health.is_some_and(|it| it.budget_spent);
            let good = rollout.good_version.filter(|_| is_stuck && to_revision.is_none());
            let to = match (to_step, good) {
                (Some(step), _) => version_of_step(&pin, &versions, *step)?,
                (None, Some(good)) if good == pin.current.model_ref && pin.pending.is_none() => {
                    let advice = stop_advice(name, &good, Some(&good));
                    return Err(Failure::usage(format!(
                        "pin {name} has nothing to roll back: {BUDGET_SPENT}. {advice}"
                    )));
                }
                (None, Some(good)) => good,
                (None, None) => rollback_target(api, &pin, &versions, to_revision.as_deref()).await?,
            };
            if *dry_run {
                return preview_rollback(&pin, owner.as_deref(), &versions, &to, format);
            }
            let if_generation = Some(pin.generation);
            let abandoned = pin.pending;
            let pin = api.rollback_pin(name, &RollbackPin { to, if_generation }).await?;
            if let Some(update) = abandoned {
                note(format!(
                    "abandoned the update to {}",
                    output::label(&versions, &update.model_ref)
                ));
            }
            let PinView { current, nodes, .. } = &pin;
            if current.staged_nodes < *nodes {
                note(format!(
                    "warning: {} is staged on {} of {nodes} nodes. The others keep their version until they have \
                     fetched it from a peer or the source",
                    escape(&output::label(&versions, &current.model_ref)),
                    current.staged_nodes
                ));
            }
            let pin = finish(api, pin, Change::Version, *watch, engines).await?;
            let origins = origins(api, name, format).await;
            print(format, &pin, |pin| output::details(pin, &origins));
        }
        PinCommand::Transfer { name, team, .. } => {
            let mut request = TransferPin::default();
            request.team.clone_from(team);
            let transferred = api.transfer_pin(name, &request).await?;
            warn(&transferred.warnings);
            print(format, &transferred, |it| match &it.pin.team_name {
                Some(team) => format!("pin {name} belongs to team {}", escape(team)),
                None => format!("pin {name} belongs to no team"),
            });
        }
        PinCommand::Delete { name } => {
            let pin = delete(api, api.pin(name).await?.pin).await?;
            print(format, &pin, |_| {
                format!("pin {name} deleted. Its models stay staged: see `mooncakectl models`")
            });
        }
    }
    Ok(())
}

/// Whether the source is the pin itself, in which case an update changes only its settings.
fn names_itself(pin: &str, source: &Path) -> bool {
    source.to_string_lossy().trim().strip_prefix(PIN_SCHEME) == Some(pin)
}

fn has_good_version_beyond(PinDetails { pin, rollout, .. }: &PinDetails, keep: u32) -> bool {
    let mut beyond = pin.previous.iter().skip(keep.saturating_sub(1) as usize);
    beyond.any(|old| Some(&old.model_ref) == rollout.good_version.as_ref())
}

/// Prints what a rollback would do. The masters have no dry run of a rollback, so this does not check the caller's
/// rights.
fn preview_rollback(
    pin: &PinView,
    owner: Option<&str>,
    origins: &[VersionOrigin],
    to: &ModelRef,
    format: Format,
) -> Result<(), Failure> {
    let name = &pin.name;
    if let Some(owner) = owner {
        return Err(Failure::usage(format!(
            "pin {name} is managed by {owner}. Change it there"
        )));
    }
    let abandons = pin.pending.as_ref().map(|update| &update.model_ref);
    let preview = serde_json::json!({"dry_run": true, "name": name, "to": to, "abandons": abandons});
    print(format, &preview, |_| {
        let label = |model| names([output::label(origins, model)]);
        let verb = if *to == pin.current.model_ref {
            "stay at"
        } else {
            "roll back to"
        };
        let update = abandons.map(|update| format!(", and abandon the update to {}", label(update)));
        format!(
            "pin {name} would {verb} {}{} (dry run)",
            label(to),
            update.unwrap_or_default()
        )
    });
    Ok(())
}

/// Promotes a held update. Without a hold there is nothing to do, so the command is safe to rerun.
async fn promote(api: &Api, name: &str, revision: Option<&str>) -> Result<PinView, Failure> {
    let PinDetails {
        pin,
        rollout,
        versions,
        ..
    } = api.pin(name).await?;
    let latest = &pin.wanted().model_ref;
    if let Some(revision) = revision
        && matching(api, &[latest], &versions, revision).await?.is_empty()
    {
        return Err(Failure::usage(format!(
            "the latest version of pin {name} is {}, not {revision:?}. See `mooncakectl pin history`",
            escape(&output::label(&versions, latest))
        )));
    }
    if !rollout.held {
        note(format!("pin {name} has no held update"));
        return Ok(pin);
    }
    let mut request = PinRequest::default();
    (request.name, request.settings) = (pin.name, pin.settings);
    (request.if_generation, request.hold) = (Some(pin.generation), Some(false));
    Ok(api.apply_pin(&request).await?.pin)
}

/// Reads how the pin's versions were requested. Only the table output shows that, and an error leaves it out.
async fn origins(api: &Api, name: &str, format: Format) -> Vec<VersionOrigin> {
    match format {
        Format::Table => api
            .pin(name)
            .await
            .map(|details| details.versions)
            .unwrap_or_default(),
        Format::Json => Vec::new(),
    }
}

async fn delete(api: &Api, pin: PinView) -> Result<PinView, Failure> {
    Ok(api.delete_pin(&pin.name, None).await?.unwrap_or(pin))
}

/// What the pin's jobs are waiting for. It is advisory, so a job that cannot be read is skipped.
async fn reasons(api: &Api, pin: &PinView) -> Vec<Wait> {
    let mut waits = Vec::new();
    for id in output::versions(pin)
        .flat_map(|(_, version)| &version.jobs)
        .take(MAX_JOBS)
    {
        match api.job(id).await {
            Ok(job) => waits.extend(job.waiting),
            Err(mooncake_api_client::Error::Unreachable(_)) => break,
            Err(_) => {}
        }
    }
    waits
}

/// A request, and what `send` needs to know about it.
struct Request {
    pin: PinRequest,
    /// The pin's settings before the request.
    earlier: Option<PinSpec>,
    /// The version whose rollout had stopped before the request.
    stopped: Option<ModelRef>,
    /// Warnings about local files, which have already been printed.
    warnings: Vec<Warning>,
    /// Suppresses the masters' warnings, because another request follows that prints them.
    is_quiet: bool,
}

/// What a command did to a pin, which decides what `--watch` waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Version,
    Targets,
}

pub(crate) fn has_version(pin: &PinView, manifest: &ManifestSpec) -> bool {
    let wanted = [
        &manifest.model_id,
        &manifest.revision,
        &manifest.format,
        &manifest.provider,
    ]
    .map(Option::as_deref);
    output::versions(pin)
        .any(|(_, version)| version.model_ref.components().map(|(_, part)| Some(part)) == wanted)
}

/// Builds the request without its settings. Also returns the pin as it is now.
async fn request(
    api: &Api,
    name: &str,
    source: Option<&Path>,
    args: &PinArgs,
    dry_run: bool,
) -> Result<(Request, Option<PinView>), Failure> {
    let signature = args.signature.as_deref().map(Detached::read).transpose()?;
    let content = content(api, name, source, args, signature.as_ref(), dry_run).await?;
    request_for(api, content, api.find_pin(name).await?, source, args, signature).await
}

/// Like [`request`], but takes the result of [`content`] and the pin as it is now.
async fn request_for(
    api: &Api,
    (mut pin, warnings): (PinRequest, Vec<Warning>),
    existing: Option<PinDetails>,
    source: Option<&Path>,
    args: &PinArgs,
    signature: Option<Detached>,
) -> Result<(Request, Option<PinView>), Failure> {
    let keeps_last_copy = existing.as_ref().is_some_and(|pin| pin.keep_last_copy);
    let min_ready = existing
        .as_ref()
        .map(|pin| pin.rollout.min_ready)
        .unwrap_or_default();
    let max_reloading = existing.as_ref().map(|pin| pin.rollout.max_reloading);
    let stopped = existing
        .as_ref()
        .filter(|it| it.rollout.reloads_stopped.is_some());
    let stopped = stopped.map(|it| it.pin.current.model_ref.clone());
    let existing = existing.map(|details| details.pin);
    // Check completeness here, because these warnings come from the files' content, and the master sees only names and
    // sizes.
    if let Some((warning, manifest)) = warnings
        .iter()
        .find(|w| is_incomplete(w))
        .zip(pin.manifest.as_ref())
        && !args.allow_incomplete
        && !existing.as_ref().is_some_and(|pin| has_version(pin, manifest))
    {
        return Err(Failure::usage(format!(
            "the model is incomplete: {}. To pin it anyway, set allow_incomplete (--allow-incomplete)",
            warning.detail
        )));
    }
    // The master judges by file names, so it would refuse a checkpoint with fewer shards than their names announce,
    // even if the local check has found it complete.
    let files = pin
        .manifest
        .iter()
        .flat_map(|manifest| manifest.files.iter().flatten());
    let files = files.filter_map(|file| file.path.as_deref().zip(file.size_bytes));
    let is_vouched_for = source.is_some_and(Path::is_dir)
        && !warnings.iter().any(is_incomplete)
        && check_model(files, |_| None).iter().any(is_incomplete);
    let weights = args.weights.as_ref().map(ToString::to_string);
    if pin.manifest.is_some() {
        let options = SourceOptions::new(
            args.model.model_id.as_deref(),
            weights.as_deref(),
            &args.filter.include,
            &args.filter.exclude,
        );
        pin.filters = options.text().to_vec();
    }
    if pin.source.is_some() {
        (pin.weights, pin.signature) = (weights, signature.map(|detached| detached.text));
    }
    pin.base = models::find_base(api, args.base.as_deref()).await?;
    pin.allow_incomplete = args.allow_incomplete || is_vouched_for;
    // These fields are set only if they change something, because `apply` lists the changes from them.
    pin.min_ready = args.min_ready.filter(|wanted| *wanted != min_ready);
    pin.keep_last_copy = args.keep_last_copy.filter(|keep| *keep != keeps_last_copy);
    pin.max_reloading = args.max_reloading.filter(|wanted| Some(*wanted) != max_reloading);
    pin.hold = args.hold.then_some(true);
    pin.step = args.step.or_else(|| source.and_then(crate::checkpoint::step));
    let request = Request {
        pin,
        earlier: existing.as_ref().map(|pin| pin.settings.clone()),
        stopped,
        warnings,
        is_quiet: false,
    };
    Ok((request, existing))
}

/// The part of a request that describes the version. A local path is hashed here, which may give warnings.
async fn content(
    api: &Api,
    name: &str,
    source: Option<&Path>,
    args: &PinArgs,
    signature: Option<&Detached>,
    dry_run: bool,
) -> Result<(PinRequest, Vec<Warning>), Failure> {
    let PinArgs { model, filter, .. } = args;
    let mut bare = PinRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    let mut listed = bare.clone();
    (listed.include, listed.exclude) = (filter.include.clone(), filter.exclude.clone());
    (listed.keep_metadata, listed.model) = (filter.keep_metadata, model.name());
    let Some(what) = source else {
        if listed != bare
            || model.url_prefix.is_some()
            || model.chunk_size.is_some()
            || args.weights.is_some()
            || args.base.is_some()
            || args.step.is_some()
            || signature.is_some()
        {
            return Err(Failure::usage(
                "options that select files, or give the model's name, step, base or signature, apply to a SOURCE. Pass the source again",
            ));
        }
        return Ok((bare, Vec::new()));
    };
    let input = Input {
        what,
        model,
        filter,
        weights: args.weights.as_ref(),
        dry_run,
        signature,
    };
    listed.source = input.url(api).await?;
    if let Some(url) = &listed.source {
        if !names_itself(name, what) {
            models::note_pending_source(api, url).await;
        }
        listed.typed_source = Some(what.to_string_lossy().into()).filter(|typed| typed != url);
        listed.typed_request = signature.map(|_| typed_request(what, args));
        return Ok((listed, Vec::new()));
    }
    bare.typed_source = Some(absolute(what));
    let warnings;
    (bare.manifest, warnings) = input.manifest(api).await?;
    bare.typed_request = Some(VersionRequest {
        lock: bare.manifest.as_ref().map(files_lock),
        ..typed_request(what, args)
    });
    Ok((bare, warnings))
}

/// The source and the options that select or name its files, as the masters store them.
fn typed_request(source: &Path, args: &PinArgs) -> VersionRequest {
    let url = source.to_str().filter(|text| text.contains("://"));
    let request = VersionRequest {
        source: url.map_or_else(|| absolute(source), Into::into),
        include: args.filter.include.clone(),
        exclude: args.filter.exclude.clone(),
        weights: args.weights.as_ref().map(ToString::to_string),
        keep_metadata: args.filter.keep_metadata,
        allow_incomplete: args.allow_incomplete,
        model: args.model.name(),
        url_prefix: args.model.url_prefix.as_ref().map(ToString::to_string),
        chunk_size: args.model.chunk_size,
        signature: args.signature.as_deref().map(absolute),
        ..VersionRequest::default()
    };
    request.without_secrets()
}

/// Makes a path absolute, so that it keeps its meaning for other users.
fn absolute(path: &Path) -> String {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.into());
    absolute.to_string_lossy().into()
}

async fn send(api: &Api, mut request: Request, change: ChangeArgs) -> Result<(PinApplied, Change), Failure> {
    request.pin.dry_run = change.dry_run;
    let mut tries = 1;
    let mut applied: PinApplied = loop {
        match api.apply_pin(&request.pin).await {
            // The generation protects against concurrent changes of the settings, but it also changes when an earlier
            // update becomes current.
            Err(error)
                if error.is(ProblemCode::PinConflict)
                    && request.pin.if_generation > Some(0)
                    && tries < MAX_TRIES =>
            {
                let pin = api.pin(&request.pin.name).await?.pin;
                if Some(pin.generation) == request.pin.if_generation || Some(pin.settings) != request.earlier
                {
                    return Err(error.into());
                }
                (request.pin.if_generation, tries) = (Some(pin.generation), tries + 1);
            }
            other => break other?,
        }
    };
    if request.pin.hold == Some(true)
        && !request.is_quiet
        && applied.outcome != PinOutcome::Unchanged
        && applied.pin.pending.is_none()
    {
        note(format!("warning: pin {} has no update to hold", applied.pin.name));
    }
    let keeps_version = request.stopped.as_ref() == Some(&applied.pin.wanted().model_ref);
    if keeps_version
        && !(request.pin.resume_reloads || request.is_quiet || change.dry_run)
        && let Some(warning) = output::stop_warning(&api.pin(&applied.pin.name).await?)
    {
        note(warning);
    }
    // Warnings about a manifest's files were already shown when the manifest was made.
    let is_new =
        |warning: &&Warning| !request.is_quiet && (request.pin.manifest.is_none() || !is_incomplete(warning));
    warn(&Vec::from_iter(applied.warnings.iter().filter(is_new).cloned()));
    request
        .warnings
        .retain(|warning| !applied.warnings.contains(warning));
    applied.warnings.append(&mut request.warnings);
    let targets = |spec: &PinSpec| (spec.target_nodes.clone(), spec.selector.clone(), spec.count);
    let did = match applied.outcome {
        PinOutcome::Created | PinOutcome::Unchanged => Change::None,
        _ if request.earlier.as_ref().map(targets) == Some(targets(&applied.pin.settings)) => Change::Version,
        _ => Change::Targets,
    };
    Ok((applied, did))
}

async fn submit(
    api: &Api,
    request: Request,
    change: ChangeArgs,
    until_loaded: bool,
    format: Format,
) -> Result<(), Failure> {
    let engines = Engines::if_awaited(api, &request.pin.name, until_loaded).await?;
    let typed = request.pin.typed_source.clone().or(request.pin.source.clone());
    let resumes = request.pin.resume_reloads && !change.dry_run;
    let (mut applied, did) = send(api, request, change).await?;
    if resumes {
        note(format!("pin {}: reloads resumed", applied.pin.name));
    }
    applied.pin = finish(api, applied.pin, did, change.watch, engines).await?;
    let mut origins = origins(api, &applied.pin.name, format).await;
    if let Some(typed) = typed.filter(|_| change.dry_run) {
        let mut origin = VersionOrigin::new(applied.pin.wanted().model_ref.clone(), VersionKind::Source);
        origin.name = typed_name(&typed, &origin.model_ref).map(Into::into);
        origins.insert(0, origin);
    }
    print(format, &applied, |applied| {
        let details = output::details(&applied.pin, &origins);
        output::outcome(applied)
            + "\n"
            + details.trim_end()
            + "\n\n"
            + &crate::output::fit_lines(applied.fit.as_ref())
    });
    crate::watch::check_fit("the model", applied.fit.as_ref())
}

/// Waits for what `--watch` and `--until-loaded` ask for.
async fn finish(
    api: &Api,
    pin: PinView,
    change: Change,
    watch: bool,
    engines: Option<Engines>,
) -> Result<PinView, Failure> {
    let (subject, model) = (format!("pin {}", pin.name), pin.wanted().model_ref.clone());
    let wait = async {
        let pin = match watch || engines.is_some() {
            true => poll(api, pin, change).await?,
            false => pin,
        };
        if let Some(engines) = engines {
            engines.wait_until_loaded(api, &pin.name, &model).await?;
        }
        Ok(pin)
    };
    api.within_max_wait(&subject, wait).await
}

/// Returns the version with this training step that was current most recently.
fn version_of_step(pin: &PinView, origins: &[VersionOrigin], step: u64) -> Result<ModelRef, Failure> {
    let kept = [&pin.current].into_iter().chain(&pin.previous);
    let steps =
        Vec::from_iter(kept.filter_map(|it| Some((output::step(origins, &it.model_ref)?, &it.model_ref))));
    let found = steps.iter().find(|(other, _)| *other == step);
    found.map(|(_, model)| (*model).clone()).ok_or_else(|| {
        Failure::usage(format!(
            "pin {} keeps no version of step {step}. Kept steps: {}. `mooncakectl pin history` has the revisions of others. If a node still has it, update the pin to model://ID@REVISION, and raise --keep",
            pin.name,
            names(steps.iter().map(|(step, _)| step))
        ))
    })
}

/// Chooses the version to roll back to. During an update, the default is the version that is still current.
async fn rollback_target(
    api: &Api,
    pin: &PinView,
    origins: &[VersionOrigin],
    revision: Option<&str>,
) -> Result<ModelRef, Failure> {
    let kept: Vec<_> = [&pin.current]
        .into_iter()
        .chain(&pin.previous)
        .map(|version| &version.model_ref)
        .collect();
    let Some(revision) = revision else {
        let target = kept.get(usize::from(pin.pending.is_none())).copied().cloned();
        return target.ok_or_else(|| {
            Failure::usage(format!(
                "pin {} keeps no previous version. Use `mooncakectl pin update` with the old source, or with model://ID@REVISION if `mooncakectl models` still lists that version",
                pin.name
            ))
        });
    };
    let matching = matching(api, &kept, origins, revision).await?;
    match matching[..] {
        [model] => {
            if model == kept[0] && pin.pending.is_none() {
                let label = output::label(origins, model);
                note(format!(
                    "{label} is already current. For an earlier version of a branch, give its commit"
                ));
            }
            Ok(model.clone())
        }
        _ => Err(Failure::usage(format!(
            "{} kept versions match {revision:?}. Give the revision or full name of one of: {}",
            matching.len(),
            names(&kept)
        ))),
    }
}

/// Returns the `versions` that a revision, branch, tag or full name refers to. The first of `versions` supplies the
/// model id.
async fn matching<'a>(
    api: &Api,
    versions: &[&'a ModelRef],
    origins: &[VersionOrigin],
    revision: &str,
) -> Result<Vec<&'a ModelRef>, Failure> {
    let revision = &*models::plain_name(revision);
    let mut matching = versions.to_vec();
    matching.retain(|model| {
        model.revision == revision
            || model.to_string() == revision
            || output::label(origins, model) == revision
    });
    let qualified = format!("{}@{revision}", versions[0].model_id);
    for text in [&qualified, revision] {
        if matching.is_empty() {
            let named = api.find_models(text).await?.0;
            matching.extend(
                versions
                    .iter()
                    .filter(|model| named.iter().any(|view| view.model_ref == ***model)),
            );
        }
    }
    // Fall back to the names under which the versions were requested, because a pin moves a branch or tag only when its
    // version becomes current.
    if matching.is_empty() {
        let typed = mooncake_proto::source::hub_name(revision).unwrap_or(revision);
        let is_meant = |origin: &&VersionOrigin| {
            origin
                .name
                .as_ref()
                .is_some_and(|name| typed == name || typed == format!("{}@{name}", origin.model_ref.model_id))
        };
        let named = Vec::from_iter(origins.iter().filter(is_meant).map(|origin| &origin.model_ref));
        matching.extend(versions.iter().filter(|model| named.contains(model)));
    }
    Ok(matching)
}

/// Waits until the pin is ready with the version that it wants now. After a change, it waits only for as many nodes as
/// the pin had at that time, because nodes that keep joining would otherwise never let the wait end.
async fn poll(api: &Api, pin: PinView, change: Change) -> Result<PinView, Failure> {
    let (name, model) = (&pin.name, &pin.wanted().model_ref);
    let failed = |why: String| Err(Failure::Job(escape(&format!("pin {name} {why}")).into()));
    let enough_nodes = match pin.pending {
        // The switch itself waits for the nodes that had the pin, but not for newly selected ones.
        Some(_) if change != Change::Targets => Some(1),
        _ => (change != Change::None && pin.settings.count.is_none()).then_some(pin.nodes),
    };
    let (mut reported, mut asked) = (Reported::default(), Instant::now());
    let (is_update, mut pause) = (pin.pending.is_some(), FIRST_POLL_INTERVAL);
    let mut meter = Meter::new(format!("mooncakectl: pin {name}"));
    loop {
        let PinDetails {
            pin,
            rollout,
            progress,
            versions,
            ..
        } = api.pin(name).await?;
        // A later update may be queued behind this one.
        if is_update && pin.current.model_ref == *model && pin.pending.is_some() {
            return Ok(pin);
        }
        let ahead = rollout.ahead.as_ref().filter(|ahead| ahead.model_ref == *model);
        let wanted = ahead.unwrap_or(pin.wanted());
        if wanted.model_ref != *model {
            return failed(format!(
                "was changed to {} in the meantime",
                output::label(&versions, &wanted.model_ref)
            ));
        }
        let stragglers = pin.nodes - rollout.min_ready.of(pin.nodes);
        if let Some(failure) = wanted
            .failures
            .first()
            .filter(|_| wanted.failed_nodes > stragglers)
        {
            return failed(format!(
                "failed on {} of {} nodes and keeps retrying. {}: {}",
                wanted.failed_nodes, pin.nodes, failure.node_id, failure.error
            ));
        }
        let has_enough = enough_nodes.is_some_and(|nodes| pin.current.staged_nodes >= nodes.min(pin.nodes));
        let is_min_ready = stragglers > 0
            && wanted.staged_nodes + stragglers >= pin.nodes
            && (rollout.held || pin.pending.is_none());
        if pin.status == PinStatus::Ready || is_min_ready || (pin.pending.is_none() && has_enough) {
            return Ok(pin);
        }
        meter.set_status(output::progress(&pin));
        progress.inspect(|progress| meter.show(progress, ""));
        if asked.elapsed() >= REASONS_INTERVAL {
            for line in reported.news(&reasons(api, &pin).await) {
                meter.note(&line);
            }
            asked = Instant::now();
        }
        tokio::time::sleep(pause).await;
        pause = POLL_INTERVAL.min(pause * 3 / 2);
    }
}
