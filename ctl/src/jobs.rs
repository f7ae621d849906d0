//! `jobs …`.

use crate::{
    api::{Api, JOBS, PAGE},
    cli::{Cli, JobsCommand},
    error::Failure,
    models,
    output::{self, names, note},
    watch,
};
use mooncake_proto::{
    api::{JobDetails, JobEntry, JobPage, JobStatus, ProblemCode, RetryJob},
    ids::JobId,
};

pub const UNFINISHED: [JobStatus; 3] = [JobStatus::Planned, JobStatus::Seeding, JobStatus::Replicating];
/// Jobs that an ambiguous prefix lists.
const MAX_CANDIDATES: u32 = 10;

pub async fn run(cli: &Cli, command: &JobsCommand) -> Result<(), Failure> {
    let api = &cli.api()?;
    match command {
        JobsCommand::List {
            status,
            node,
            model_id,
            limit,
            output,
        } => {
            let mut filter = Vec::new();
            filter.extend(status.map(|s| ("status", output::name(s))));
            filter.extend(node.as_ref().map(|n| ("node", n.to_string())));
            let of = |id: Option<&String>| {
                Vec::from_iter(
                    filter
                        .iter()
                        .cloned()
                        .chain(id.map(|id| ("model_id", id.clone()))),
                )
            };
            let mut page = list(api, of(model_id.as_ref()), *limit).await?;
            // It may be a name as other commands print it.
            if let Some(text) = model_id.as_ref().filter(|_| page.jobs.is_empty())
                && let Some(found) = models::find(api, text).await?.0.first()
            {
                page = list(api, of(Some(&found.model_ref.model_id)), *limit).await?;
            }
            output::print(cli.format(output), &page, output::job_page);
        }
        JobsCommand::Get { job_id, output } => {
            let job = with_id(api, job_id, async |id| watch::details(api, id).await).await?;
            output::print(cli.format(output), &job, |job| output::job_details(job, true));
        }
        JobsCommand::Watch { job_id, output } => {
            let job = with_id(api, job_id, async |id| watch::details(api, id).await).await?;
            watch::follow_from(api, job, cli.format(output)).await?;
        }
        JobsCommand::Cancel { job_id, output } => {
            // Canceling again, as after a lost response, is no error.
            let cancel = async |id: &JobId| api.post(&path(id, "cancel"), None::<&()>).await;
            let job: JobDetails = with_id(api, job_id, cancel).await?;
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
            let retry = async |id: &JobId| api.post(&path(id, "retry"), Some(&request)).await;
            let response = with_id(api, original, retry).await;
            watch::created(api, &id, response, job.watch, cli.format(output)).await?;
        }
    }
    Ok(())
}

fn path<'a>(id: &'a JobId, action: &'a str) -> Vec<&'a str> {
    [&JOBS[..], &[id.as_str(), action]].concat()
}

/// Sends `request` for the job with this id, or else for the only job whose id starts with it.
async fn with_id<T>(
    api: &Api,
    given: &JobId,
    request: impl AsyncFn(&JobId) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let not_found = match request(given).await {
        Err(error) if error.is(ProblemCode::JobNotFound) => error,
        other => return other,
    };
    let found = match list(api, vec![("id_prefix", given.to_string())], MAX_CANDIDATES).await {
        Ok(page) => page,
        Err(error @ Failure::Unreachable(_)) => return Err(error),
        // Older masters lack the filter.
        Err(_) => return Err(not_found),
    };
    match &found.jobs[..] {
        [] => Err(not_found),
        [only] => {
            note(format!("{given} is short for job {}", only.job.job_id));
            request(&only.job.job_id).await
        }
        several => Err(Failure::usage(format!(
            "several job ids start with {given}: {}{}. Give more of the id",
            names(several.iter().map(|entry| &entry.job.job_id)),
            found.next_page_token.map_or("", |_| ", ...")
        ))),
    }
}

/// The newest `limit` jobs that match.
pub async fn list(api: &Api, filter: Vec<(&str, String)>, limit: u32) -> Result<JobPage, Failure> {
    let mut all = JobPage::default();
    loop {
        let left = limit - all.jobs.len() as u32;
        let mut query = filter.clone();
        query.push(("limit", left.min(PAGE).to_string()));
        query.extend(all.next_page_token.take().map(|t| ("page_token", t)));
        let page: JobPage = api.get(&JOBS, &query).await?;
        all.jobs.extend(page.jobs);
        all.jobs.truncate(limit as usize);
        all.next_page_token = page.next_page_token;
        if all.next_page_token.is_none() || all.jobs.len() as u32 >= limit {
            return Ok(all);
        }
    }
}

/// The unfinished jobs of one node, or of all.
pub async fn unfinished(api: &Api, node: Option<&str>) -> Result<Vec<JobEntry>, Failure> {
    let mut jobs = Vec::<JobEntry>::new();
    for status in UNFINISHED {
        let mut filter = vec![("status", output::name(status))];
        filter.extend(node.map(|node| ("node", node.to_owned())));
        let page = list(api, filter, u32::MAX).await?;
        // A job can advance between two requests.
        jobs.retain(|old| page.jobs.iter().all(|new| new.job.job_id != old.job.job_id));
        jobs.extend(page.jobs);
    }
    Ok(jobs)
}
