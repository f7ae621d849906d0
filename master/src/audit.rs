//! Audit entries for changes that do not come through the HTTP API: pull-through, and what the leader decides itself.

use crate::context::MasterContext;
use mooncake_proto::{ids::NodeId, text::cut};
use mooncake_state::{DeleteScope, State, log::Mutation};
use serde_json::{Value, json};

/// The maximum number of nodes that an entry lists.
const MAX_NODES: usize = 16;

/// Records a command that has taken effect, if it changes what a node stores or serves.
pub(crate) fn applied(ctx: &MasterContext, mutation: &Mutation) {
    let Some(log) = ctx.audit.get() else { return };
    let state = ctx.consensus.state();
    if let Some((event, caller, target)) = describe(&state, mutation) {
        let entry = json!({
            "master": ctx.consensus.identity().node_id,
            "event": event,
            "caller": caller,
            "target": target,
            "result": "ok",
        });
        drop(log.append(entry, false));
    }
}

/// Records a pull that a token or a node's sources did not allow. Engines retry, so these entries are rate-limited.
pub(crate) fn pull_denied(ctx: &MasterContext, caller: Option<&str>, model_id: &str, node: &NodeId) {
    let Some(log) = ctx.audit.get() else { return };
    let entry = json!({
        "master": ctx.consensus.identity().node_id,
        "event": "pull_denied",
        "caller": caller,
        "target": {"model": {"model_id": cut(model_id)}, "nodes": [node]},
        "result": "denied",
    });
    drop(log.append(entry, true));
}

fn describe(state: &State, mutation: &Mutation) -> Option<(&'static str, Option<String>, Value)> {
    if let Some(create) = mutation.created() {
        let origin = state.job_origin(&create.job);
        let nodes = Vec::from_iter(create.targets.iter().take(MAX_NODES));
        let target = json!({
            "job_id": create.job, "kind": origin.kind, "name": origin.pin, "model": create.model, "target_nodes": nodes,
        });
        return Some(("job_created", origin.created_by, target));
    }
    let (event, model, node) = match mutation {
        Mutation::DeleteModel {
            model,
            scope: DeleteScope::Evict { node, .. },
            ..
        }
        | Mutation::EvictExpendable { model, node, .. } => ("copy_evicted", model, node),
        Mutation::AdoptModel { model, node, .. } => ("model_adopted", model, node),
        Mutation::ForgetModel { model, .. } => {
            return Some(("model_forgotten", None, json!({"model": model})));
        }
        Mutation::SwitchPin { name, model, .. } => {
            let origins = state.version_origins(name, state.pin(name)?);
            let caller = origins
                .into_iter()
                .find(|origin| origin.model_ref == *model)?
                .created_by;
            return Some(("pin_switched", caller, json!({"name": name, "model": model})));
        }
        _ => return None,
    };
    Some((event, None, json!({"model": model, "nodes": [node]})))
}
