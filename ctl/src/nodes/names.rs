//! Finds the nodes that a command line names.

use crate::{
    api::Api,
    error::Failure,
    options::{Globals, parse_label},
};
use mooncake_proto::{
    api::{Labels, NodeEntry},
    ids::NodeId,
    labels::{advice, matches},
};
use std::collections::BTreeSet;

/// The nodes that a command acts on.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Selection {
    /// Node ids, as HOST:PORT. The host suffices if only one node has it
    #[arg(value_name = "NODE")]
    pub names: Vec<String>,
    /// The nodes that have all of these labels
    #[arg(long, short = 'l', value_name = "KEY=VALUE,...", value_delimiter = ',', value_parser = parse_label)]
    pub selector: Vec<(String, String)>,
}

impl Selection {
    /// Whether the selection has one name and no selector. The command's JSON is then one object instead of a list.
    pub(crate) fn is_single(&self) -> bool {
        self.selector.is_empty() && self.split_names().len() == 1
    }

    /// Returns the individual node names. One argument can hold several.
    pub(super) fn split_names(&self) -> Vec<String> {
        Vec::from_iter(self.names.iter().flat_map(|text| split(text)).map(String::from))
    }

    /// Returns the selected nodes, of which there is at least one. A typo in any name fails here, before the command
    /// changes anything.
    pub(crate) async fn resolve(&self, api: &Api) -> Result<Vec<NodeId>, Failure> {
        let names = self.split_names();
        match (&names[..], &self.selector[..]) {
            ([], []) => Err(Failure::usage(
                "no nodes. Name some, or pass --selector KEY=VALUE",
            )),
            ([_, ..], [_, ..]) => Err(Failure::usage("pass either nodes or --selector, but not both")),
            // A single full id needs no lookup. The masters report an error if they do not know it.
            ([only], _) if !NodeId::is_host(only) => Ok(vec![NodeId::parse(only).map_err(Failure::usage)?]),
            _ => find(
                &api.nodes().await?.nodes,
                &names,
                &selector_labels(&self.selector)?,
            ),
        }
    }
}

/// The labels of a `--selector`.
pub(crate) fn selector_labels(pairs: &[(String, String)]) -> Result<Labels, Failure> {
    let mut labels = Labels::new();
    for (key, value) in pairs {
        if labels
            .insert(key.clone(), value.clone())
            .is_some_and(|other| other != *value)
        {
            return Err(Failure::usage(format!(
                "--selector has two values for {key:?}, but a node must match all labels. Create one job or pin per value"
            )));
        }
    }
    Ok(labels)
}

/// The names in a list that is separated by commas, spaces or lines.
pub(crate) fn split(text: &str) -> Vec<&str> {
    let is_separator = |c: char| c == ',' || c == '\u{feff}' || c.is_whitespace();
    text.split(is_separator).filter(|name| !name.is_empty()).collect()
}

/// The named nodes and those that a selector with labels matches, in order. Fails if a name or the selector matches none.
pub(crate) fn find(known: &[NodeEntry], names: &[String], selector: &Labels) -> Result<Vec<NodeId>, Failure> {
    let selected = known
        .iter()
        .filter(|node| !selector.is_empty() && matches(selector, &node.labels));
    let mut nodes = BTreeSet::from_iter(selected.map(|node| node.node_id.clone()));
    if nodes.is_empty() && !selector.is_empty() {
        let advice = advice(selector, known.iter().map(|node| &node.labels));
        return Err(Failure::usage(format!(
            "no node matches the selector. See `mooncakectl nodes`{advice}"
        )));
    }
    for name in names {
        nodes.insert(named(known, name)?);
    }
    Ok(nodes.into_iter().collect())
}

fn named(known: &[NodeEntry], name: &str) -> Result<NodeId, Failure> {
    let mut ids = known.iter().map(|node| &node.node_id);
    let found = match NodeId::is_host(name) {
        true => NodeId::with_host(name, ids),
        false => NodeId::parse(name).and_then(|id| match ids.any(|known| *known == id) {
            true => Ok(id),
            false => Err(format!("node {id} is not registered")),
        }),
    };
    found.map_err(|why| Failure::usage(format!("{why}. See `mooncakectl nodes`")))
}

/// Replaces each bare host name in `nodes` with the full id of the node on that host.
pub(crate) async fn complete(cli: &Globals, mut nodes: Vec<&mut NodeId>) -> Result<(), Failure> {
    nodes.retain(|node| NodeId::is_host(node.as_str()));
    if !nodes.is_empty() {
        let known = cli.api()?.nodes().await?.nodes;
        for node in nodes {
            *node = named(&known, node.as_str())?;
        }
    }
    Ok(())
}
