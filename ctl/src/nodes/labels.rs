//! `nodes label`, and `nodes cordon`, which sets a label.

use super::{Selection, for_each, print_each};
use crate::{
    api::Api,
    error::Failure,
    options::parse_label,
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
    /// Keep new models off nodes, without moving any
    Cordon(Selection),
    /// Let cordoned nodes take new models again
    Uncordon(Selection),
    /// Show, set or remove the labels of nodes
    Label(LabelArgs),
}

#[derive(Debug, clap::Args)]
#[command(
    mut_arg("names", |arg| arg.value_name("NODE|KEY=VALUE|KEY-").help("Nodes, then the labels to set or remove [default: show the labels]")),
    after_help = "\
Examples:
  mooncakectl nodes label gpu1 gpu2 pool=h100 rack=r12
  mooncakectl nodes label --selector rack=r12 pool-

Pins follow the change. These labels override the client's --label, and last until the node is removed.")]
pub(crate) struct LabelArgs {
    #[command(flatten)]
    words: Selection,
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
        Command::Cordon(nodes) | Command::Uncordon(nodes) => {
            let cordoned = matches!(command, Command::Cordon(_));
            let labels = for_each(api, nodes, async |node| cordon(api, node, cordoned).await).await?;
            let state = if cordoned { "cordoned" } else { "uncordoned" };
            print_each(format, nodes, &labels, |one| {
                format!("{} is {state}", output::names([&one.node_id]))
            });
            Ok(())
        }
        Command::Label(args) => label(api, args, format).await,
    }
}

async fn label(api: &Api, args: &LabelArgs, format: Format) -> Result<(), Failure> {
    let (mut nodes, mut request) = (args.words.clone(), LabelNode::default());
    // The node names come first. The label changes start at the first word that has `=` or ends in `-`, as no node's
    // name does.
    let first_change = nodes
        .names
        .iter()
        .position(|word| word.contains('=') || word.ends_with('-'));
    let changes = nodes.names.split_off(first_change.unwrap_or(nodes.names.len()));
    for text in changes.iter().flat_map(|word| word.split(',')) {
        let (key, value) = parse_change(text).map_err(|why| Failure::usage(format!("{text:?}: {why}")))?;
        if request.assigned.insert(key.clone(), value).is_some() {
            return Err(Failure::usage(format!("the label {key:?} is given twice")));
        }
    }
    let send = async |node: &NodeId| match request.assigned.is_empty() {
        true => Ok(api.labels(node).await?),
        false => Ok(api.label_node(node, &request).await?),
    };
    let all = for_each(api, &nodes, send).await.map_err(|error| match error {
        // The user may have written a label without a value, which was then read as a node's name.
        Failure::Usage(why) if request.assigned.is_empty() && !nodes.is_single() => {
            Failure::Usage(format!("{why}. For a label, expected KEY=VALUE or KEY-"))
        }
        other => other,
    })?;
    for (key, _) in request.assigned.iter().filter(|(_, value)| value.is_none()) {
        if let Some(labels) = all.iter().find(|labels| labels.labels.contains_key(key)) {
            note(format!(
                "warning: {} stays, because it comes from {}",
                escape(key),
                origin(labels, key)
            ));
        }
    }
    print_each(format, &nodes, &all, |labels| match nodes.is_single() {
        true => show(labels),
        false => format!(
            "{}\n{}\n",
            output::names([&labels.node_id]),
            show(labels).trim_end()
        ),
    });
    Ok(())
}

async fn cordon(api: &Api, node: &NodeId, cordoned: bool) -> Result<NodeLabels, Failure> {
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
    Ok(labels)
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
