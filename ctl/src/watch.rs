//! Following a job to its end.

use crate::{
    api::Api,
    error::Failure,
    output::{self, Format, meter::Meter, name, waiting::Reported},
};
use mooncake_proto::{
    api::{JobDetails, JobStatus, PlacementState, Warning, WarningCode},
    ids::JobId,
    text::escape,
};
use std::time::{Duration, Instant};

/// The duration of a long poll. It is short for a progress bar, which shows live byte counts, and long if only changes
/// are printed.
const WAIT_BAR: Duration = Duration::from_secs(1);
const WAIT_LINES: Duration = Duration::from_secs(5);
/// How long to wait for unreachable masters. Transfers continue without them.
const MAX_OUTAGE: Duration = Duration::from_secs(120);

/// Prints or follows the job that a request with job id `id` has created.
pub(crate) async fn created(
    api: &Api,
    id: &JobId,
    response: Result<JobDetails, impl Into<Failure>>,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    let mut job = response.map_err(|failure| match failure.into() {
        Failure::Unreachable(why) => Failure::Unreachable(format!(
            "{why}\nThe job may have been created. Check with `mooncakectl jobs get {id}`, or rerun the command with --job-id {id}"
        )),
        other => other,
    })?;
    if watch {
        output::note(format!(
            "job {id}: {} on {}",
            output::version(&job.model_ref, &job.model_label),
            output::names(&job.target_nodes)
        ));
        output::warn(&job.warnings);
        let last = until_finished(api, api.job(id).await?, format).await?;
        return finish(&last, &job.warnings, format);
    }
    // Omit these details from a create command's output. `jobs get` shows them.
    (job.transfer, job.origin, job.waiting) = Default::default();
    if job.status == JobStatus::Failed {
        return finish(&job, &[], format);
    }
    output::print(format, &job, output::job);
    match job
        .warnings
        .iter()
        .find(|warning| warning.is(WarningCode::SourceUnreadable))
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
        details.warnings.retain(|warning| !shown.contains(warning));
        output::job_details(&details, false)
    });
    outcome(details)
}

/// Follows a job, and prints nothing on standard output. Fails unless it completes.
pub(crate) async fn until_completed(api: &Api, id: &JobId) -> Result<(), Failure> {
    outcome(&until_finished(api, api.job(id).await?, Format::Json).await?)
}

pub(crate) async fn follow_from(api: &Api, job: JobDetails, format: Format) -> Result<(), Failure> {
    finish(&until_finished(api, job, format).await?, &[], format)
}

async fn until_finished(api: &Api, latest: JobDetails, format: Format) -> Result<JobDetails, Failure> {
    api.within_max_wait(&format!("job {}", latest.job_id), poll(api, latest, format))
        .await
}

async fn poll(api: &Api, mut latest: JobDetails, format: Format) -> Result<JobDetails, Failure> {
    let (id, mut reported) = (latest.job_id.clone(), Reported::default());
    let mut meter = Meter::new(id.to_string());
    let wait = if format == Format::Table && output::is_live() {
        WAIT_BAR
    } else {
        WAIT_LINES
    };
    let mut silent_since: Option<Instant> = None;
    loop {
        if format == Format::Table {
            show(&mut meter, &latest);
        }
        reported
            .news(&latest.waiting)
            .iter()
            .for_each(|line| meter.note(line));
        if latest.status.is_terminal() {
            break;
        }
        match api
            .wait_for_job(&id, latest.version, wait)
            .await
            .map_err(Failure::from)
        {
            Ok(next) => {
                latest = next;
                silent_since = None;
            }
            Err(Failure::Unreachable(why)) => {
                let since = *silent_since.get_or_insert_with(|| {
                    meter.note(&format!(
                        "no master responds, but transfers continue. Retrying for up to {MAX_OUTAGE:?}"
                    ));
                    Instant::now()
                });
                if since.elapsed() >= MAX_OUTAGE {
                    let hint = format!("mooncakectl jobs watch {id}");
                    return Err(Failure::Unreachable(format!(
                        "cannot watch job {id} any longer: {why}\nTo resume, run: {hint}"
                    )));
                }
            }
            Err(other) => return Err(other),
        }
    }
    Ok(latest)
}

/// Succeeds only if the job has completed.
pub(crate) fn outcome(job: &JobDetails) -> Result<(), Failure> {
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

fn show(meter: &mut Meter, job: &JobDetails) {
    let (progress, transfer) = (&job.progress, &job.transfer);
    let failed = job
        .placements
        .iter()
        .filter(|p| p.state == PlacementState::Failed);
    let failed = match failed.count() {
        0 => String::new(),
        count => format!(", {count} failed"),
    };
    let (status, staged, total) = (
        name(job.status),
        progress.placements_staged,
        progress.placements_total,
    );
    let wire = transfer
        .as_ref()
        .and_then(output::wire)
        .map(|wire| format!(", wire {wire}"));
    let base = transfer.iter().flat_map(|transfer| &transfer.bases).next();
    let base = base.map(|base| format!(", base {base}"));
    meter.show(progress, &String::from_iter(wire.into_iter().chain(base)));
    meter.set_status(format!("{status} {staged}/{total} staged{failed}"));
}

/// Fails a dry run if the real command would fail for lack of space.
pub(crate) fn check_fit(subject: &str, fit: Option<&mooncake_proto::api::Fit>) -> Result<(), Failure> {
    match fit {
        Some(fit) if !fit.fits => Err(Failure::Job(format!(
            "{subject} does not fit: not enough space on {} of the nodes. Free some with `mooncakectl models prune`, check their --max-store-size and --min-free, or choose other nodes",
            fit.short_nodes.len()
        ))),
        _ => Ok(()),
    }
}
