//! The arguments of `jobs`.

use crate::options::{NewJobArgs, Output, OutputArgs, parse_node_or_host};
use clap::Subcommand;
use mooncake_proto::{
    api::JobStatus,
    ids::{JobId, NodeId},
};

/// `jobs …`.
#[derive(Debug, Subcommand)]
pub(crate) enum JobsCommand {
    /// List jobs, newest first (the default)
    List {
        /// Only jobs of this status
        #[arg(long, value_parser = parse_status)]
        status: Option<JobStatus>,
        /// Only jobs that name this node
        #[arg(long, value_parser = parse_node_or_host)]
        node: Option<NodeId>,
        /// Only jobs of this model
        #[arg(long)]
        model_id: Option<String>,
        /// Only jobs of this pin. Also prints what they cost in all
        #[arg(long, value_name = "NAME", value_parser = crate::models::pin_name)]
        pin: Option<String>,
        /// Only jobs created since then, e.g. 12h, 2027-01-08 or 2027-01-08T06:00:00Z. Also prints what they cost in all
        #[arg(long, value_name = "DURATION|TIME", value_parser = parse_since)]
        since: Option<jiff::Timestamp>,
        /// Maximum number of jobs to list
        #[arg(long, default_value_t = LISTED_JOBS, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show a job, its state on each node and what it is waiting for
    Get {
        /// Job id, or a unique prefix of a UUID
        #[arg(value_parser = JobId::parse)]
        job_id: JobId,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show progress until a job finishes; exits with code 1 unless it completed
    Watch {
        /// Job id, or a unique prefix of a UUID
        #[arg(value_parser = JobId::parse)]
        job_id: JobId,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Start a new job that retries a failed or canceled one
    Retry {
        /// Id of the job to retry, or a unique prefix of a UUID
        #[arg(value_name = "JOB_ID", value_parser = JobId::parse)]
        original: JobId,
        #[command(flatten)]
        job: NewJobArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Cancel a job. Transfers that other jobs need continue
    Cancel {
        /// Job id, or a unique prefix of a UUID
        #[arg(value_parser = JobId::parse)]
        job_id: JobId,
        #[command(flatten)]
        output: OutputArgs,
    },
}

const LISTED_JOBS: u32 = 100;

impl Default for JobsCommand {
    fn default() -> Self {
        Self::List {
            status: None,
            node: None,
            model_id: None,
            pin: None,
            since: None,
            limit: LISTED_JOBS,
            output: OutputArgs {
                output: Output::Table,
            },
        }
    }
}

fn parse_status(text: &str) -> Result<JobStatus, String> {
    serde_json::from_value(serde_json::Value::String(text.to_owned()))
        .map_err(|_| "use planned, seeding, replicating, completed, failed or canceled".into())
}

/// Parses `--since`. A date or a time without an offset is in this machine's time zone.
fn parse_since(text: &str) -> Result<jiff::Timestamp, String> {
    let ago = || {
        let duration = mooncake_runtime::units::duration(text).ok()?;
        Some(
            jiff::Timestamp::now()
                .checked_sub(duration)
                .unwrap_or(jiff::Timestamp::UNIX_EPOCH),
        )
    };
    let local = || {
        let time = text.parse::<jiff::civil::DateTime>().ok()?;
        jiff::tz::TimeZone::system().to_timestamp(time).ok()
    };
    let time = text.parse().ok().or_else(local).or_else(ago);
    time.ok_or_else(|| {
        "use a duration such as 12h, a date such as 2027-01-08, or a time such as 2027-01-08T06:00:00Z".into()
    })
}
