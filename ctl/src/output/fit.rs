//! What a dry run says about the space on the nodes.

use super::{bytes, line, names, version};
use mooncake_proto::api::Fit;

/// Describes whether the model fits on the nodes. The text is empty if there are no nodes, or no dry run.
pub(crate) fn fit_lines(fit: Option<&Fit>) -> String {
    let Some(fit) = fit.filter(|fit| fit.nodes > 0) else {
        return String::new();
    };
    let mut text = line(
        "disk",
        format!("enough on {} of {} nodes", fit.fitting_nodes, fit.nodes),
    );
    if !fit.short_nodes.is_empty() {
        text += &line("lacking", shortages(fit));
    }
    if !fit.unknown_nodes.is_empty() {
        text += &line(
            "unknown",
            format!("no response from {}", names(&fit.unknown_nodes)),
        );
    }
    for eviction in &fit.evictions {
        let model = eviction
            .model_ref
            .as_ref()
            .map_or("another team's version".into(), |model| version(model, ""));
        let (size, nodes) = (bytes(eviction.total_size_bytes), names(&eviction.nodes));
        text += &line("evicts", format!("{model} ({size}) from {nodes}"));
    }
    text
}

fn shortages(fit: &Fit) -> String {
    let mut nodes = Vec::from_iter(&fit.short_nodes);
    nodes.sort_by_key(|node| std::cmp::Reverse(node.lacking_bytes));
    names(
        nodes
            .iter()
            .map(|node| format!("{} on {}", bytes(node.lacking_bytes), node.node_id)),
    )
}
