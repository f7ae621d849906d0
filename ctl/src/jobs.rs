//! The `jobs` commands.

mod args;

pub(crate) use args::JobsCommand;

use crate::{
    api::Api,
    error::Failure,
    options::Globals,
    output::{self, names, note},
    watch,
};
use mooncake_api_client::JobFilter;
use mooncake_proto::{
    api::{ProblemCode, RetryJob},
    ids::JobId,
};

/// The most jobs that the error for an ambiguous id prefix lists.
const MAX_CANDIDATES: usize = 10;
/// The most jobs with a given id prefix that are searched for UUIDs.
const MAX_SEARCHED: u32 = 1000;
/// The shortest abbreviation of a UUID. A pipeline's own short id, such as `1`, would too easily match the start of
/// one.
const MIN_PREFIX_CHARS: usize = 4;

pub(crate) async fn run(cli: &Globals, command: &JobsCommand) -> Result<(), Failure> {
    let api = &cli.api()?;
    match command {
        JobsCommand::List {
            status,
            node,
            model_id,
            pin,
            since,
            limit,
            output,
        } => {
            let mut filter = JobFilter {
                status: *status,
                node: node.as_ref().map(ToString::to_string),
                model_id: model_id.clone(),
                id_prefix: None,
                pin: pin.clone(),
                created_since: since.map(|time| time.to_string()),
            };
            let mut page = api.jobs(&filter, *limit).await?;
            // The filter may be a model's name as other commands print it, rather than its id.
            if let Some(text) = model_id.as_ref().filter(|_| page.jobs.is_empty())
                && let Some(id) = crate::models::find_id(api, text).await?
            {
                filter.model_id = Some(id);
                page = api.jobs(&filter, *limit).await?;
            }
            output::print(cli.format(output), &page, |page| {
                match pin.is_some() || since.is_some() {
                    true => output::job_page(page) + &output::total_cost(&page.jobs),
                    false => output::job_page(page),
                }
            });
        }
        JobsCommand::Get { job_id, output } => {
            let job = with_id(api, job_id, async |id| api.job(id).await).await?;
            output::print(cli.format(output), &job, |job| output::job_details(job, true));
        }
        JobsCommand::Watch { job_id, output } => {
            let job = with_id(api, job_id, async |id| api.job(id).await).await?;
            watch::follow_from(api, job, cli.format(output)).await?;
        }
        JobsCommand::Cancel { job_id, output } => {
            let job = with_id(api, job_id, async |id| api.cancel_job(id).await).await?;
            output::print(cli.format(output), &job, |job| output::job_details(job, true));
        }
        JobsCommand::Retry {
            original,
            job,
            output,
        } => {
            let id = job.job_id.clone().unwrap_or_else(JobId::generate);
            let request = RetryJob {
                job_id: Some(id.to_string()),
            };
            let retry = async |id: &JobId| api.retry_job(id, &request).await;
            let response = with_id(api, original, retry).await;
            watch::created(api, &id, response, job.watch, cli.format(output)).await?;
        }
    }
    Ok(())
}

/// Sends `request` for the job with this id, or else for the only job whose id is a UUID that starts with it. Other ids have
/// no short form, because `run-1` is not short for `run-10`.
async fn with_id<T>(
    api: &Api,
    given: &JobId,
    request: impl AsyncFn(&JobId) -> mooncake_api_client::Result<T>,
) -> Result<T, Failure> {
    let not_found = match request(given).await {
        Err(error) if error.is(ProblemCode::JobNotFound) && given.as_str().len() >= MIN_PREFIX_CHARS => error,
        other => return Ok(other?),
    };
    let filter = JobFilter {
        id_prefix: Some(given.to_string()),
        ..JobFilter::default()
    };
    let mut found = api.jobs(&filter, MAX_SEARCHED).await?;
    found.jobs.retain(|entry| entry.job_id.is_uuid());
    match &found.jobs[..] {
        [] => Err(not_found.into()),
        [only] if found.next_page_token.is_none() => {
            note(format!("{given} is short for job {}", only.job_id));
            Ok(request(&only.job_id).await?)
        }
        several => Err(Failure::usage(format!(
            "several job ids start with {given}: {}{}. Give more of the id",
            names(several.iter().take(MAX_CANDIDATES).map(|entry| &entry.job_id)),
            if several.len() > MAX_CANDIDATES {
                ", ..."
            } else {
                ""
            }
        ))),
    }
}
