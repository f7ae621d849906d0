//! What each command does.

use crate::{
    api::{Api, JOBS, PAGE},
    cli::{Cli, Command, Format, JobsCommand, ManifestCommand, OutputArgs},
    cluster, distribute,
    error::Failure,
    manifest, models, nodes, output, watch,
};
use clap::CommandFactory;
use mooncake_proto::{
    api::{JobList, JobSnapshot, RetryJob},
    ids::JobId,
};

/// Runs the command line.
pub async fn run(cli: Cli) -> Result<(), Failure> {
    let format = |args: &OutputArgs| if cli.json { Format::Json } else { args.output };
    let api = || cli.api();
    match &cli.command {
        Command::Manifest(ManifestCommand::Create {
            folder,
            model,
            filter,
            output,
        }) => {
            let spec = manifest::create_filtered(folder, model, filter)?;
            let text = serde_json::to_string_pretty(&spec).expect("plain data always encodes") + "\n";
            match output {
                None => print!("{text}"),
                Some(path) => {
                    output::write_file(path, &text)?;
                    let files = spec.files.as_ref().map_or(0, Vec::len);
                    let size = output::bytes(spec.total_size_bytes.unwrap_or_default());
                    eprintln!("wrote {}: {files} files, {size}", path.display());
                }
            }
            Ok(())
        }
        Command::Distribute(args) => {
            distribute::run(&api()?, args, (None, None, None), format(&args.output)).await
        }
        Command::DistributeWeights(command) => {
            let format = format(&command.args.output);
            distribute::run(
                &api()?,
                &command.args,
                (
                    command.weights.as_ref(),
                    command.base.as_deref(),
                    command.signature.as_deref(),
                ),
                format,
            )
            .await
        }
        Command::Jobs(JobsCommand::List {
            status,
            node,
            model_id,
            limit,
            output,
        }) => {
            let mut filter = Vec::new();
            filter.extend(status.map(|s| ("status", output::name(s))));
            filter.extend(node.as_ref().map(|n| ("node", n.to_string())));
            let api = api()?;
            let of = |id: Option<&String>| {
                filter
                    .iter()
                    .cloned()
                    .chain(id.map(|id| ("model_id", id.clone())))
                    .collect()
            };
            let mut list = jobs(&api, of(model_id.as_ref()), *limit).await?;
            // It may be a name as other commands print it.
            if let Some(text) = model_id.as_ref().filter(|_| list.jobs.is_empty())
                && let Some(found) = models::find(&api, text).await?.0.first()
            {
                list = jobs(&api, of(Some(&found.model_ref.model_id)), *limit).await?;
            }
            output::print(format(output), &list, output::job_list);
            Ok(())
        }
        Command::Jobs(JobsCommand::Get { job_id, output }) => {
            let job = watch::details(&api()?, job_id).await?;
            output::print(format(output), &job, |all| {
                output::job_details(&all.job, all.transfer.as_ref(), true)
            });
            Ok(())
        }
        Command::Jobs(JobsCommand::Watch { job_id, output }) => {
            watch::follow(&api()?, job_id, format(output)).await
        }
        Command::Jobs(JobsCommand::Cancel { job_id, output }) => {
            let job = cancel(&api()?, job_id).await?;
            output::print(format(output), &job, output::job);
            Ok(())
        }
        Command::Jobs(JobsCommand::Retry {
            original,
            job,
            output,
        }) => {
            let api = api()?;
            let id = job.job_id.clone().unwrap_or_else(JobId::generate);
            let path = [&JOBS[..], &[original.as_str(), "retry"]].concat();
            let request = RetryJob {
                job_id: Some(id.to_string()),
            };
            let response = api.post(&path, Some(&request)).await;
            watch::created(&api, &id, response, job.watch, format(output)).await
        }
        Command::Nodes(output) => nodes::run(&api()?, None, format(output)).await,
        Command::NodesGroup(group) => {
            nodes::run(&api()?, group.command.as_ref(), format(&group.output)).await
        }
        Command::Models(output) => models::run(&api()?, None, format(output)).await,
        Command::ModelsGroup(group) => {
            models::run(&api()?, group.command.as_ref(), format(&group.output)).await
        }
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "mooncakectl", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Pins(command) => crate::pins::run(&cli, command).await,
        Command::Wait(command) => crate::wait::run(&cli, command).await,
        Command::Signature(command) => crate::signature::run(&cli, command),
        Command::Tokens(command) => crate::tokens::run(&cli, command).await,
        Command::Doctor(command) => crate::doctor::run(&cli, command).await,
        Command::Dev(command) => crate::dev::run(&cli, command).await,
        Command::Man(command) => crate::man::run(&cli, command).await,
        Command::Certs(command) => crate::certs::run(command, cli.json),
        Command::Cluster(command) => cluster::run(command, api, cli.json).await,
    }
}

async fn jobs(api: &Api, filter: Vec<(&str, String)>, limit: u32) -> Result<JobList, Failure> {
    let mut all = JobList {
        jobs: Vec::new(),
        next_page_token: None,
    };
    loop {
        let left = limit - all.jobs.len() as u32;
        let mut query = filter.clone();
        query.push(("limit", left.min(PAGE).to_string()));
        query.extend(all.next_page_token.take().map(|t| ("page_token", t)));
        let page: JobList = api.get(&JOBS, &query).await?;
        all.jobs.extend(page.jobs);
        all.jobs.truncate(limit as usize);
        all.next_page_token = page.next_page_token;
        if all.next_page_token.is_none() || all.jobs.len() as u32 >= limit {
            return Ok(all);
        }
    }
}

/// A job that was canceled before, perhaps by a try of this very command whose answer was lost, is no error.
async fn cancel(api: &Api, id: &JobId) -> Result<JobSnapshot, Failure> {
    let path = [&JOBS[..], &[id.as_str(), "cancel"]].concat();
    api.post(&path, None::<&()>).await
}
