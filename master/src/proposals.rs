//! Proposes the leader's own commands, and logs and counts their results.

use crate::{consensus::ProposeError, context::MasterContext, problem::ApiError};
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_proto::api::{NodeStatus, ProblemCode};
use mooncake_state::{
    DeleteScope, Failure, Reply,
    log::{Entry, Mutation},
};
use std::collections::BTreeMap;

/// The most chains that are proposed concurrently. Below the consensus layer's limit, to leave capacity for API requests.
const CHAINS_AT_ONCE: usize = 64;
/// The most parts of a blob that are proposed concurrently: enough to keep the log's pipeline busy without filling it.
const PARTS_AT_ONCE: usize = 4;

pub(crate) struct Outcome {
    /// The number of commands that were committed and not refused.
    pub effective: usize,
    /// The commands whose outcome is unknown, or that were not accepted for lack of capacity.
    pub unsettled: Vec<Entry>,
}

/// Proposes independent chains of commands concurrently, each chain in order.
pub(crate) async fn propose_all(ctx: &MasterContext, commands: Vec<Entry>) -> Outcome {
    let chains = stream::iter(chains(commands).into_values());
    let outcomes: Vec<Outcome> = chains
        .map(|chain| propose_chain(ctx, chain))
        .buffered(CHAINS_AT_ONCE)
        .collect()
        .await;
    let mut all = Outcome {
        effective: 0,
        unsettled: Vec::new(),
    };
    for outcome in outcomes {
        all.effective += outcome.effective;
        all.unsettled.extend(outcome.unsettled);
    }
    all
}

/// Proposes one command. Returns whether it took effect.
pub(crate) async fn propose(ctx: &MasterContext, command: Entry) -> bool {
    propose_chain(ctx, vec![command]).await.effective > 0
}

/// Stores a manifest or source list, in as many log entries as it takes.
pub(crate) async fn put_blob(ctx: &MasterContext, bytes: &[u8]) -> Result<(), ApiError> {
    stream::iter(Vec::from_iter(Mutation::put_blob(bytes)))
        .map(|part| async move {
            match ctx.consensus.commit(&part.at(ctx.now_ms())).await? {
                Reply::Done => Ok(()),
                Reply::Overloaded { detail } => Err(ApiError::new(ProblemCode::Overloaded, detail)),
                other => {
                    let detail = format!("the state machine returned {other:?} for a part of the manifest");
                    Err(ApiError::new(ProblemCode::Internal, detail))
                }
            }
        })
        .buffer_unordered(PARTS_AT_ONCE)
        .try_collect()
        .await
}

pub(crate) async fn propose_chain(ctx: &MasterContext, chain: Vec<Entry>) -> Outcome {
    let mut outcome = Outcome {
        effective: 0,
        unsettled: Vec::new(),
    };
    let mut chain = chain.into_iter();
    while let Some(command) = chain.next() {
        let name = command.mutation.metric_label();
        match ctx.consensus.commit(&command).await {
            Ok(reply) if reply.is_refusal() => {
                ctx.metrics.proposal(name, "refused");
                log_refusal(&command.mutation, &reply);
            }
            Ok(_) => {
                ctx.metrics.proposal(name, "applied");
                outcome.effective += 1;
                log_applied(ctx, &command.mutation);
                crate::audit::applied(ctx, &command.mutation);
            }
            Err(error @ ProposeError::TooLarge { .. }) => {
                ctx.metrics.proposal(name, "too_large");
                tracing::error!(command = name, %error, "a command of this program does not fit into the log");
                // A task's result must not be lost, or its job would wait forever.
                if let Some(failed) = too_large(&command, &error.to_string()) {
                    chain = std::iter::once(failed)
                        .chain(chain)
                        .collect::<Vec<_>>()
                        .into_iter();
                }
            }
            Err(error) => {
                ctx.metrics.proposal(name, "unsettled");
                tracing::debug!(command = name, %error, "a command was not accepted, or its outcome is unknown");
                outcome.unsettled.push(command);
                // The rest of the chain must not overtake this command.
                outcome.unsettled.extend(chain);
                return outcome;
            }
        }
    }
    outcome
}

/// The failure to report in place of an attempt's result that does not fit into the log. `None` if the command is not
/// such a result, or is already this replacement.
fn too_large(command: &Entry, error: &str) -> Option<Entry> {
    let report = match &command.mutation {
        Mutation::Seal { report, .. } | Mutation::ReportStaged { report, .. } => report,
        Mutation::ReportFailed { report, failure, .. } if failure.code != REPORT_TOO_LARGE => report,
        _ => return None,
    };
    let failure = Failure {
        code: REPORT_TOO_LARGE.into(),
        message: format!(
            "node {} reported an end that does not fit into the log ({error}); is it of another version?",
            report.node
        ),
        retryable: false,
    };
    Some(Mutation::failed(report.clone(), failure, 0).at(command.now_ms))
}

/// The [`Failure::code`] of that replacement.
const REPORT_TOO_LARGE: &str = "report_too_large";

fn log_refusal(command: &Mutation, reply: &Reply) {
    match reply {
        Reply::ModelNotFound => tracing::debug!(command = command.name(), "the model was deleted"),
        Reply::NodeDraining(node) => tracing::debug!(command = command.name(), %node, "the node is draining"),
        Reply::Stale { detail } | Reply::ModelInUse { detail } => {
            tracing::debug!(
                command = command.name(),
                detail,
                "the command no longer applies to the state"
            )
        }
        Reply::UnknownNodes(_) => tracing::debug!(command = command.name(), "a node was removed"),
        // The planner and the sessions only propose what the state allows.
        other => {
            tracing::error!(command = command.name(), reply = ?other, "the state machine refused a command")
        }
    }
}

fn log_applied(ctx: &MasterContext, command: &Mutation) {
    if let Some(create) = command.created() {
        tracing::info!(job = %create.job, model = %create.model, seed = %create.seed, targets = create.targets.len(), "job created");
    }
    match command {
        // A node that announces its shutdown becomes suspected instead of down if a job has come to need it meanwhile.
        Mutation::SetNodeStatus { node, reason, .. } => {
            match ctx.consensus.state().node(node).map(|n| n.status) {
                Some(NodeStatus::Suspected) => tracing::info!(%node, reason, "node suspected"),
                Some(NodeStatus::Down) => tracing::warn!(%node, reason, "node down"),
                Some(NodeStatus::Up) | None => {}
            }
        }
        Mutation::AuthoriseAcquire {
            model,
            node,
            attempt,
            job,
            ..
        } => {
            tracing::info!(%model, %node, attempt, %job, "download authorised");
        }
        Mutation::AuthoriseReplicate {
            model,
            first_attempt,
            nodes,
            ..
        } => {
            tracing::info!(%model, first_attempt, nodes = nodes.len(), "copies authorised");
        }
        Mutation::Seal { report, .. } => {
            tracing::info!(model = %report.model, node = %report.node, "artifact sealed")
        }
        Mutation::ReportStaged {
            report, local_path, ..
        } => {
            tracing::info!(model = %report.model, node = %report.node, local_path, "model staged");
        }
        Mutation::ReportFailed { report, failure, .. } => {
            tracing::warn!(model = %report.model, node = %report.node, code = failure.code, reason = failure.message,
                retryable = failure.retryable, "task failed");
        }
        Mutation::StopTask { report, reason, .. } => {
            tracing::info!(model = %report.model, node = %report.node, ?reason, "task stopped");
        }
        Mutation::ReportLost {
            report,
            damage: Some(reason),
        } => {
            tracing::warn!(model = %report.model, node = %report.node, reason, "a staged model is damaged");
        }
        Mutation::ReportLost { report, .. } => {
            tracing::warn!(model = %report.model, node = %report.node, "a staged model is gone from its node");
        }
        Mutation::DeleteModel {
            model,
            scope: DeleteScope::Evict { node, keeper },
            ..
        } => tracing::info!(%model, %node, %keeper, "evicting the least recently used model"),
        Mutation::SwitchPin { name, model, .. } => {
            tracing::info!(pin = name, %model, "switched a pin to its update")
        }
        Mutation::EvictExpendable { model, node, .. } => {
            tracing::info!(%model, %node, "evicting an expendable copy, which need not exist on another node")
        }
        Mutation::AdoptModel { model, node, .. } => {
            tracing::info!(%model, %node, "recorded a model that the masters did not know")
        }
        Mutation::ForgetModel { model, .. } => tracing::info!(%model, "forgot a model that no node has"),
        Mutation::SkipUpdate { name, .. } => {
            tracing::info!(pin = name, "dropped a failing update in favor of the next one")
        }
        _ => {}
    }
}

/// Groups commands into chains that must stay in order: one per model version, one per node, and one for the rest.
fn chains(commands: Vec<Entry>) -> BTreeMap<String, Vec<Entry>> {
    let mut chains: BTreeMap<String, Vec<Entry>> = BTreeMap::new();
    for command in commands {
        let key = match &command.mutation {
            Mutation::AuthoriseAcquire { model, .. } | Mutation::AuthoriseReplicate { model, .. } => {
                format!("m {model}")
            }
            // Nothing else depends on the position of these commands in the log, so each placement gets its own chain.
            Mutation::ReportStaged { report, .. } | Mutation::StopTask { report, .. } => {
                format!("s {} {}", report.model, report.node)
            }
            Mutation::Seal { report, .. }
            | Mutation::ReportFailed { report, .. }
            | Mutation::ReportHeld { report, .. }
            | Mutation::ReportLost { report, .. } => format!("m {}", report.model),
            Mutation::RegisterNode { node, .. }
            | Mutation::SetNodeStatus { node, .. }
            | Mutation::RecordProgress { node, .. }
            | Mutation::SetNodeKey { node, .. }
            | Mutation::SetNodeFree { node, .. } => format!("n {node}"),
            _ => "upkeep".to_owned(),
        };
        chains.entry(key).or_default().push(command);
    }
    chains
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::ids::{ModelRef, NodeId};
    use mooncake_state::{Failure, Fence, ReportId};

    #[test]
    fn oversized_report_is_replaced_by_a_failure() {
        let report = ReportId {
            model: ModelRef {
                model_id: "m".into(),
                revision: "r".into(),
                format: "f".into(),
                provider: "p".into(),
            },
            generation: 1,
            node: NodeId::parse("a:1").unwrap(),
            incarnation: 1,
            fence: Fence::default(),
        };
        let huge = Mutation::ReportFailed {
            report: report.clone(),
            failure: Failure {
                code: "x".into(),
                message: "m".repeat(mooncake_proto::MAX_COMMAND_BYTES),
                retryable: true,
            },
            verified_bytes: 1,
            source_pause_ms: 0,
        }
        .at(7);
        let error = format!("{:?}", huge.encode().unwrap_err());
        let instead = too_large(&huge, &error).unwrap();
        assert!(instead.encode().is_ok());
        let Mutation::ReportFailed {
            report: about,
            failure,
            ..
        } = &instead.mutation
        else {
            panic!("{instead:?}")
        };
        assert_eq!((about, failure.code.as_str()), (&report, REPORT_TOO_LARGE));
        assert_eq!(too_large(&instead, &error), None, "once is enough");
        assert_eq!(too_large(&Mutation::Prune {}.at(0), &error), None);
    }

    #[test]
    fn commands_of_one_model_version_stay_in_order() {
        let model = |id: &str| ModelRef {
            model_id: id.into(),
            revision: "r".into(),
            format: "f".into(),
            provider: "p".into(),
        };
        let node = NodeId::parse("a:1").unwrap();
        let failed = |id: &str, attempt: u64| {
            Mutation::ReportFailed {
                report: ReportId {
                    model: model(id),
                    generation: 1,
                    node: node.clone(),
                    incarnation: 1,
                    fence: Fence {
                        recovery_epoch: 0,
                        attempt,
                    },
                },
                failure: Failure {
                    code: "x".into(),
                    message: String::new(),
                    retryable: true,
                },
                verified_bytes: 0,
                source_pause_ms: 0,
            }
            .at(0)
        };
        let replicate = Mutation::AuthoriseReplicate {
            model: model("a"),
            generation: 1,
            first_attempt: 3,
            nodes: Vec::new(),
        }
        .at(0);
        let commands = vec![
            failed("a", 1),
            Mutation::Prune {}.at(0),
            failed("b", 1),
            failed("a", 2),
            replicate.clone(),
        ];
        let chains: Vec<_> = chains(commands).into_values().collect();
        assert_eq!(
            chains,
            [
                vec![failed("a", 1), failed("a", 2), replicate],
                vec![failed("b", 1)],
                vec![Mutation::Prune {}.at(0)]
            ]
        );
    }
}
