//! `nodes get`.

use super::{
    bytes, job_table, line, placement_cell, shown,
    table::{cell, render, table},
};
use mooncake_proto::api::{JobEntry, ModelView, NodeEntry};

#[derive(serde::Serialize)]
pub(crate) struct NodeDetails {
    #[serde(flatten)]
    pub node: NodeEntry,
    /// Those with a placement on the node.
    pub models: Vec<ModelView>,
    /// Unfinished.
    pub jobs: Vec<JobEntry>,
}

pub(crate) fn node_details(NodeDetails { node, models, jobs }: &NodeDetails) -> String {
    let summary = &node.summary;
    let labels = Vec::from_iter(node.labels.iter().map(|(key, value)| format!("{key}={value}"))).join(",");
    let mut text = [
        line("node", &node.node_id),
        line(
            "status",
            format!("{} since {}", summary.replace(',', ", "), node.since),
        ),
        line("version", &node.version),
        line(
            "data",
            format!("{} ({})", node.data_address, node.transports.join(",")),
        ),
        line("http", &node.http_address),
        line(
            "free",
            format!("{} of {}", bytes(node.free_bytes), bytes(node.capacity_bytes)),
        ),
        line("labels", if labels.is_empty() { "none" } else { &labels }),
    ]
    .concat();
    text.extend(
        node.transport_problems
            .iter()
            .map(|problem| line("warning", problem)),
    );
    let mut copies = table(&["MODEL", "SIZE", "STATE", "PATH", "ERROR"]);
    for model in models {
        for copy in model
            .placements
            .iter()
            .filter(|copy| copy.node_id == node.node_id)
        {
            copies.add_row(vec![
                cell(&model.model_ref),
                cell(bytes(model.total_size_bytes)),
                placement_cell(copy.state),
                cell(shown(copy.local_path.as_deref())),
                cell(shown(copy.last_error.as_deref())),
            ]);
        }
    }
    let copies = if models.is_empty() {
        "no models\n".into()
    } else {
        render(copies)
    };
    let jobs = if jobs.is_empty() {
        "no unfinished jobs".into()
    } else {
        job_table(jobs)
    };
    format!("{text}\n{copies}\n{jobs}")
}
