//! The output of `nodes` and `nodes get`.

use super::{
    bytes,
    jobs::job_table,
    line,
    models::{kept_by, last_use},
    placement_cell, shown,
    table::{cell, render, table},
    time, version,
};
use comfy_table::Color;
use mooncake_proto::{
    api::{JobEntry, ModelView, NodeEntry, NodeList, NodeStatus},
    text::escape,
    transport::RDMA,
};
use std::collections::BTreeMap;

/// Renders the output of `nodes`.
pub(crate) fn node_list(list: &NodeList) -> String {
    let mut t = table(&[
        "NODE",
        "STATUS",
        "SINCE",
        "FREE",
        "CAPACITY",
        "MODELS",
        "TRANSPORTS",
        "LABELS",
        "VERSION",
    ])
    .spare(&["VERSION", "CAPACITY", "TRANSPORTS", "SINCE", "LABELS"]);
    for node in &list.nodes {
        let status = cell(&node.summary).fg(match node.status {
            NodeStatus::Up => Color::Green,
            NodeStatus::Suspected => Color::Yellow,
            NodeStatus::Down => Color::Red,
        });
        let labels: Vec<_> = node.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        t.add_row(vec![
            cell(&node.node_id),
            status,
            cell(time(&node.since)),
            cell(bytes(node.free_bytes)),
            cell(bytes(node.capacity_bytes)),
            cell(node.staged_models),
            cell(node.transports.join(",")),
            cell(if labels.is_empty() {
                "-".into()
            } else {
                labels.join(",")
            }),
            cell(&node.version),
        ]);
    }
    if list.nodes.is_empty() {
        return "no nodes: start mooncake_client on each machine that needs models".into();
    }
    render(t) + &transport_problems(list)
}

/// The most nodes that are named where several have the same problem.
const MAX_NAMED: usize = 3;

/// Lists the nodes' RDMA problems, for display below the table. Each appears once, because a whole fleet often has the
/// same one.
fn transport_problems(list: &NodeList) -> String {
    let mut whose = BTreeMap::<(bool, &str), Vec<&str>>::new();
    for node in &list.nodes {
        let works = node.transports.iter().any(|t| t == RDMA);
        for problem in &node.transport_problems {
            whose
                .entry((works, problem))
                .or_default()
                .push(node.node_id.as_str());
        }
    }
    let lines = whose.into_iter().map(|((works, problem), nodes)| {
        let more = match nodes.len().saturating_sub(MAX_NAMED) {
            0 => String::new(),
            n => format!(" and {n} more"),
        };
        let named = nodes[..nodes.len().min(MAX_NAMED)].join(", ");
        let verdict = if works { "RDMA works, but" } else { "no RDMA:" };
        format!("\n{}{more}: {verdict} {}\n", escape(&named), escape(problem))
    });
    lines.collect()
}

#[derive(serde::Serialize)]
pub(crate) struct NodeDetails {
    #[serde(flatten)]
    pub node: NodeEntry,
    /// The models that have a placement on the node.
    pub models: Vec<ModelView>,
    /// The node's unfinished jobs.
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
    let mut copies = table(&[
        "MODEL", "SIZE", "STATE", "IN USE", "LAST USE", "KEPT BY", "PATH", "ERROR",
    ])
    .wide(&["PATH"])
    .spare(&["IN USE", "SIZE"]);
    for model in models {
        for copy in model
            .placements
            .iter()
            .filter(|copy| copy.node_id == node.node_id)
        {
            copies.add_row(vec![
                cell(version(&model.model_ref, &model.label)),
                cell(bytes(model.total_size_bytes)),
                placement_cell(copy.state),
                cell(
                    copy.in_use
                        .map_or("unknown", |in_use| if in_use { "yes" } else { "no" }),
                ),
                cell(last_use(copy.in_use == Some(true), copy.last_used_at.as_deref())),
                cell(kept_by(model)),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rdma_problem_shared_by_several_nodes_is_printed_once() {
        let node = |n: usize, problem: Option<&str>| {
            serde_json::json!({
                "node_id": format!("n{n}:25001"), "status": "up", "data_address": "", "http_address": "",
                "transports": ["tcp"], "transport_problems": Vec::from_iter(problem), "labels": {}, "incarnation": 1,
                "version": "", "capacity_bytes": 0, "free_bytes": 0, "staged_models": 0, "since": "",
            })
        };
        let mut nodes: Vec<_> = (1..=5).map(|n| node(n, Some("too little; raise it"))).collect();
        nodes.extend([node(6, Some("it is down; pull it up")), node(7, None)]);
        nodes.push(node(8, Some("its MTU is small; raise it")));
        nodes[7]["transports"] = serde_json::json!(["tcp", "rdma"]);
        let list = serde_json::from_value(serde_json::json!({ "nodes": nodes })).unwrap();
        let said = node_list(&list);
        for line in [
            "\nn1:25001, n2:25001, n3:25001 and 2 more: no RDMA: too little; raise it\n",
            "\nn6:25001: no RDMA: it is down; pull it up\n",
            "\nn8:25001: RDMA works, but its MTU is small; raise it\n",
        ] {
            assert!(said.contains(line), "{said}");
        }
        assert!(!said.contains("n7:25001: "), "{said}");
    }
}
