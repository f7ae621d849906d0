//! What nodes report about their engines, and where they accept uploads.

use super::{Facts, Violation};
use mooncake_proto::{
    api::{ENGINE_REPORT_INTERVAL, EngineReport, MAX_NODE_ENGINES, UPLOAD_PATH, upload_key},
    digest::Digest,
    ids::{ModelRef, NodeId},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long a node's engines get to report. A change of leader or a restart of the node hides an engine for less than
/// this.
pub(super) const ABSENCE_GRACE: Duration = ENGINE_REPORT_INTERVAL.saturating_add(Duration::from_secs(1));

/// A node's `push_url` and `push_secret`.
pub(crate) type PushAddress = (String, bytes::Bytes);

fn by_version<'a>(
    pairs: impl Iterator<Item = (&'a NodeId, &'a ModelRef)>,
) -> BTreeMap<ModelRef, Vec<NodeId>> {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for (node, model) in pairs {
        nodes.entry(model.clone()).or_default().push(node.clone());
    }
    nodes
}

impl Facts {
    pub(crate) fn set_engines(&mut self, node: &NodeId, number: u64, json: &[u8]) -> Result<(), Violation> {
        let engines = serde_json::from_slice::<Vec<EngineReport>>(json).ok();
        let engines = engines.filter(|engines| engines.len() <= MAX_NODE_ENGINES);
        let engines =
            engines.ok_or_else(|| Violation("its list of engines is unreadable or too long".into()))?;
        if let Some(session) = self.session_mut(node, number) {
            session.engines = engines;
        }
        Ok(())
    }

    /// Whether the node has been connected for long enough that all of its engines have reported.
    pub(crate) fn knows_engines_of(&self, node: &NodeId) -> bool {
        self.live_connection(node)
            .is_some_and(|c| c.engines_due <= Instant::now())
    }

    /// Ends the wait for the engines of a node that is new to the cluster, and so has none from an earlier session.
    pub(crate) fn expect_no_engines(&mut self, node: &NodeId, number: u64) {
        if let Some(connection) = self.connection_mut(node, number) {
            connection.engines_due = Instant::now();
        }
    }

    /// The engines of the connected nodes.
    pub(crate) fn engine_reports(&self) -> impl Iterator<Item = (&NodeId, &EngineReport)> {
        self.live_sessions()
            .flat_map(|(node, session, _)| session.engines.iter().map(move |report| (node, report)))
    }

    pub(crate) fn set_passed_over(
        &mut self,
        node: &NodeId,
        number: u64,
        json: &[u8],
    ) -> Result<(), Violation> {
        let models = serde_json::from_slice(json)
            .map_err(|_| Violation("its list of incomplete versions is unreadable".into()))?;
        if let Some(session) = self.session_mut(node, number) {
            session.passed_over = models;
        }
        Ok(())
    }

    pub(crate) fn set_unconfirmed_links(
        &mut self,
        node: &NodeId,
        number: u64,
        json: &[u8],
    ) -> Result<(), Violation> {
        let links: Vec<(String, ModelRef)> =
            serde_json::from_slice(json).map_err(|_| Violation("its list of links is unreadable".into()))?;
        if let Some(session) = self.session_mut(node, number) {
            session.summary.unconfirmed_links = links.into_iter().collect();
        }
        Ok(())
    }

    /// By version: the nodes that link it for a restored pin.
    pub(crate) fn unconfirmed_links(&self, pin: &str) -> BTreeMap<ModelRef, Vec<NodeId>> {
        let sessions = self.observed.sessions.iter();
        by_version(sessions.filter_map(|(node, it)| Some((node, it.summary.unconfirmed_links.get(pin)?))))
    }

    /// By version: the nodes that resolve its name to an earlier version, because their copy of it is incomplete.
    pub(crate) fn passed_over(&self) -> BTreeMap<ModelRef, Vec<NodeId>> {
        let sessions = self.observed.sessions.iter();
        by_version(sessions.flat_map(|(node, it)| it.passed_over.iter().map(move |model| (node, model))))
    }

    pub(crate) fn set_push_address(&mut self, node: &NodeId, number: u64, address: PushAddress) {
        if let Some(connection) = self.connection_mut(node, number) {
            connection.push_address = Some(address).filter(|(url, _)| !url.is_empty());
        }
    }

    fn push_address(&self, node: &NodeId) -> Option<&PushAddress> {
        self.live_connection(node)?.push_address.as_ref()
    }

    pub(crate) fn accepts_pushes(&self, node: &NodeId) -> bool {
        self.push_address(node).is_some()
    }

    /// The URL at which the node accepts uploads of this manifest's files.
    pub(crate) fn upload_url(&self, node: &NodeId, manifest: &Digest) -> Option<String> {
        let (url, secret) = self.push_address(node)?;
        Some(format!("{url}{UPLOAD_PATH}/{}", upload_key(secret, manifest)))
    }
}
