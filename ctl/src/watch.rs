//! Following a job to its end.

use crate::{
    api::Api,
    cli::Format,
    error::Failure,
    output::{
        self, bytes, name, percent,
        waiting::{self, Reported},
    },
};
use indicatif::{ProgressBar, ProgressStyle};
use mooncake_proto::{
    api::{JobDetails, JobSnapshot, JobStatus, PlacementState, Warning},
    ids::JobId,
    text::escape,
};
use std::time::{Duration, Instant};

/// How long a master holds an answer back while nothing happens: short where a progress bar shows the live
/// byte counts, long where only changes are printed.
const WAIT_BAR: Duration = Duration::from_secs(1);
const WAIT_LINES: Duration = Duration::from_secs(5);
/// How long unreachable masters are waited for: transfers go on without them.
const PATIENCE: Duration = Duration::from_secs(120);
/// A line of progress is worth it after so many per cent.
const LINE_EVERY_PERCENT: u64 = 10;
/// Lines of reasons below the bar.
const BAR_REASONS: usize = 4;

/// One look at a job.
pub async fn get(api: &Api, id: &JobId) -> Result<JobSnapshot, Failure> {
    Ok(api.job(id).await?.job)
}

/// Prints or follows the job that a request with job id `id` has created.
pub(crate) async fn created(
    api: &Api,
    id: &JobId,
    response: Result<JobSnapshot, impl Into<Failure>>,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    let job = response.map_err(|failure| match failure.into() {
        Failure::Unreachable(why) => Failure::Unreachable(format!(
            "{why}\nThe job may have been created. Check with `mooncakectl jobs get {id}`, or rerun the command with --job-id {id}"
        )),
        other => other,
    })?;
    if watch {
        output::note(format!(
            "job {id}: {} on {}",
            job.model_ref,
            output::names(&job.target_nodes)
        ));
        output::warn(&job.warnings);
        let last = until_finished(api, api.job(id).await?, format).await?;
        return finish(&last, &job.warnings, format);
    }
    if job.status == JobStatus::Failed {
        return finish(&JobDetails::new(job, None), &[], format);
    }
    output::print(format, &job, output::job);
    match job
        .warnings
        .iter()
        .find(|warning| warning.code == "source_unreadable")
    {
        Some(warning) => Err(Failure::Job(
            escape(&format!("job {id} cannot succeed: {}", warning.detail)).into(),
        )),
        None => Ok(()),
    }
}

/// Prints a finished job without the warnings already `shown`. Its error goes to standard error only.
fn finish(details: &JobDetails, shown: &[Warning], format: Format) -> Result<(), Failure> {
    output::print(format, details, |details| {
        let mut details = details.clone();
        details.job.warnings.retain(|warning| !shown.contains(warning));
        output::job_details(&details, false)
    });
    outcome(&details.job)
}

/// Follows `id`; the last snapshot is printed in `format`. Fails if the job did not complete.
pub async fn follow(api: &Api, id: &JobId, format: Format) -> Result<(), Failure> {
    follow_from(api, api.job(id).await?, format).await
}

/// Like [`follow`], but prints nothing on standard output.
pub(crate) async fn until_completed(api: &Api, id: &JobId) -> Result<(), Failure> {
    outcome(&until_finished(api, api.job(id).await?, Format::Json).await?.job)
}

pub(crate) async fn follow_from(api: &Api, job: JobDetails, format: Format) -> Result<(), Failure> {
    finish(&until_finished(api, job, format).await?, &[], format)
}

async fn until_finished(api: &Api, latest: JobDetails, format: Format) -> Result<JobDetails, Failure> {
    api.within_max_wait(&format!("job {}", latest.job.job_id), poll(api, latest, format))
        .await
}

async fn poll(api: &Api, mut latest: JobDetails, format: Format) -> Result<JobDetails, Failure> {
    let (id, mut view, mut reported) = (latest.job.job_id.clone(), View::new(format), Reported::default());
    let mut silent_since: Option<Instant> = None;
    loop {
        view.show(&latest);
        if !matches!(view, View::Bar(_)) {
            for line in reported.news(&latest.waiting) {
                eprintln!("{}", escape(&format!("{id}: {line}")));
            }
        }
        let job = &latest.job;
        if job.status.is_terminal() {
            break;
        }
        match api
            .wait_for_job(&id, job.version, view.wait())
            .await
            .map_err(Failure::from)
        {
            Ok(next) => {
                latest = next;
                silent_since = None;
            }
            Err(Failure::Unreachable(why)) => {
                let since = *silent_since.get_or_insert_with(|| {
                    view.remark(&format!(
                        "no master answers; transfers go on without them, still trying for {PATIENCE:?}"
                    ));
                    Instant::now()
                });
                if since.elapsed() >= PATIENCE {
                    let hint = format!("mooncakectl jobs watch {id}");
                    return Err(Failure::Unreachable(format!(
                        "lost sight of job {id}: {why}\nGo on with: {hint}"
                    )));
                }
            }
            Err(other) => return Err(other),
        }
    }
    view.end();
    Ok(latest)
}

/// Success only for a completed job.
pub fn outcome(job: &JobSnapshot) -> Result<(), Failure> {
    match job.status {
        JobStatus::Completed => Ok(()),
        status => {
            let why = escape(job.last_error.as_deref().unwrap_or("no reason is given"));
            Err(Failure::Job(format!(
                "job {} is {}: {why}",
                job.job_id,
                name(status)
            )))
        }
    }
}

/// A bar on a terminal, lines elsewhere, no progress with JSON.
enum View {
    Bar(ProgressBar),
    Lines { last: String, percent: u64 },
    Quiet,
}

impl View {
    fn new(format: Format) -> Self {
        match format {
            Format::Json => Self::Quiet,
            Format::Table if output::is_live() => {
                let bar = output::bytes_bar(0, "");
                let style = "{bar:30} {bytes}/{total_bytes} {wide_msg}\n{prefix}";
                bar.set_style(ProgressStyle::with_template(style).expect("a valid template"));
                Self::Bar(bar)
            }
            Format::Table => Self::Lines {
                last: String::new(),
                percent: 0,
            },
        }
    }

    const fn wait(&self) -> Duration {
        match self {
            Self::Bar(_) => WAIT_BAR,
            Self::Lines { .. } | Self::Quiet => WAIT_LINES,
        }
    }

    fn show(
        &mut self,
        JobDetails {
            job,
            transfer,
            waiting,
            ..
        }: &JobDetails,
    ) {
        let p = &job.progress;
        let left = waiting::time_left(p).filter(|_| !job.status.is_terminal());
        let wire = transfer.as_ref().and_then(output::wire);
        let wire = wire.map_or(String::new(), |wire| format!(", wire {wire}"));
        match self {
            Self::Quiet => {}
            Self::Bar(bar) => {
                let base = transfer.iter().flat_map(|transfer| &transfer.bases).next();
                let base = base.map_or(String::new(), |base| {
                    format!(", base {}", escape(&base.to_string()))
                });
                bar.set_length(p.bytes_total);
                bar.set_position(p.bytes_staged);
                let reasons = waiting::lines(waiting);
                let reasons = reasons.iter().take(BAR_REASONS).map(|line| escape(line));
                bar.set_prefix(Vec::from_iter(reasons).join("\n"));
                let left = left.map_or(String::new(), |left| left + ", ");
                bar.set_message(format!(
                    "{left}{}/s {} {}/{} staged{wire}{base}",
                    bytes(p.bytes_per_second),
                    name(job.status),
                    p.placements_staged,
                    p.placements_total
                ));
            }
            Self::Lines { last, percent: shown } => {
                let failed = job
                    .placements
                    .iter()
                    .filter(|p| p.state == PlacementState::Failed)
                    .count();
                let failed = if failed > 0 {
                    format!(", {failed} failed")
                } else {
                    String::new()
                };
                let state = format!(
                    "{} {}/{} staged{failed}",
                    name(job.status),
                    p.placements_staged,
                    p.placements_total
                );
                let done = percent(p.bytes_staged, p.bytes_total);
                if state != *last || done >= *shown + LINE_EVERY_PERCENT {
                    let (staged, total) = (bytes(p.bytes_staged), bytes(p.bytes_total));
                    let left = left.map_or(String::new(), |left| format!(", {left}"));
                    eprintln!(
                        "{}: {state}, {staged} of {total} ({done}%), {}/s{wire}{left}",
                        escape(job.job_id.as_str()),
                        bytes(p.bytes_per_second)
                    );
                    *last = state;
                    *shown = done;
                }
            }
        }
    }

    fn remark(&self, text: &str) {
        match self {
            Self::Bar(bar) => bar.suspend(|| eprintln!("mooncakectl: {text}")),
            Self::Lines { .. } | Self::Quiet => eprintln!("mooncakectl: {text}"),
        }
    }

    fn end(&self) {
        if let Self::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}
