//! `nodes label`, and `nodes cordon`, which sets a label.

use crate::{
    api::Api,
    error::Failure,
    options::{parse_label, parse_node},
    output::{
        self, Format, note,
        table::{cell, render, table},
    },
};
use mooncake_proto::{
    api::{LabelNode, NodeLabels},
    ids::NodeId,
    labels::{CORDONED, is_cordoned},
    text::escape,
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Keep new models off a node, without moving any
    Cordon {
        /// Node id, as HOST:PORT
        #[arg(value_parser = parse_node)]
        node: NodeId,
    },
    /// Let a cordoned node take new models again
    Uncordon {
        /// Node id, as HOST:PORT
        #[arg(value_parser = parse_node)]
        node: NodeId,
    },
    /// Show, set or remove a node's labels
    Label(LabelArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  mooncakectl nodes label gpu1:50052 pool=h100 rack=r12
  mooncakectl nodes label gpu1:50052 pool-

Pins follow the change. These labels override the client's --label, and last until the node is removed or returns \
with a new disk.")]
pub(crate) struct LabelArgs {
    /// Node id, as HOST:PORT
    #[arg(value_parser = parse_node)]
    node: NodeId,
    /// KEY=VALUE sets a label, and KEY- removes it [default: show the labels]
    #[arg(value_name = "KEY=VALUE|KEY-", value_delimiter = ',', value_parser = parse_change)]
    changes: Vec<(String, Option<String>)>,
}

fn parse_change(text: &str) -> Result<(String, Option<String>), String> {
    match text.strip_suffix('-') {
        Some(key) if !key.is_empty() && !key.contains('=') => Ok((key.into(), None)),
        _ => parse_label(text)
            .map(|(key, value)| (key, Some(value)))
            .map_err(|_| "expected KEY=VALUE, or KEY- to remove a label".into()),
    }
}

pub(crate) async fn run(api: &Api, command: &Command, format: Format) -> Result<(), Failure> {
    match command {
        Command::Cordon { node } => cordon(api, node, true, format).await,
        Command::Uncordon { node } => cordon(api, node, false, format).await,
        Command::Label(args) => label(api, args, format).await,
    }
}

async fn label(api: &Api, args: &LabelArgs, format: Format) -> Result<(), Failure> {
    let mut request = LabelNode::default();
    for (key, value) in &args.changes {
        if request.assigned.insert(key.clone(), value.clone()).is_some() {
            return Err(Failure::usage(format!("the label {key:?} is given twice")));
        }
    }
    let labels = match request.assigned.is_empty() {
        true => api.labels(&args.node).await?,
        false => api.label_node(&args.node, &request).await?,
    };
    for (key, _) in args.changes.iter().filter(|(_, value)| value.is_none()) {
        if labels.labels.contains_key(key) {
            let origin = origin(&labels, key);
            note(format!(
                "warning: {} stays, because it comes from {origin}",
                escape(key)
            ));
        }
    }
    output::print(format, &labels, show);
    Ok(())
}

async fn cordon(api: &Api, node: &NodeId, cordoned: bool, format: Format) -> Result<(), Failure> {
    let request = LabelNode {
        assigned: [(CORDONED.into(), cordoned.then(|| "true".into()))].into(),
        managed: None,
    };
    let labels = api.label_node(node, &request).await?;
    if is_cordoned(&labels.labels) != cordoned {
        let origin = origin(&labels, CORDONED);
        return Err(Failure::usage(format!(
            "{node} stays cordoned, because {origin} sets {CORDONED}. Lift the cordon there"
        )));
    }
    if !cordoned && api.node(node).await.is_ok_and(|view| view.draining) {
        note(format!(
            "warning: {node} is still draining. Run `mooncakectl nodes undrain {node}`"
        ));
    }
    let state = if cordoned { "cordoned" } else { "uncordoned" };
    output::print(format, &labels, |_| {
        format!("{} is {state}", output::names([node]))
    });
    Ok(())
}

fn origin(labels: &NodeLabels, key: &str) -> &'static str {
    match (
        labels.assigned.contains_key(key),
        labels.configured.contains_key(key),
    ) {
        (true, _) => "nodes label",
        (_, true) => "the client's --label",
        _ => "a controller",
    }
}

fn show(labels: &NodeLabels) -> String {
    if labels.labels.is_empty() {
        return "no labels".into();
    }
    let mut rows = table(&["KEY", "VALUE", "FROM"]);
    for (key, value) in &labels.labels {
        rows.add_row(vec![cell(key), cell(value), cell(origin(labels, key))]);
    }
    render(rows)
}
