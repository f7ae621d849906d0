//! Which versions of a pin one node should have now, and which of them first.

use super::pin_status::{Progress, failures, progress};
use mooncake_proto::ids::NodeId;
use mooncake_state::{Pin, PinVersion, State};

/// A node falls back to an earlier version once this many consecutive jobs for the current one have failed on it.
const FALLBACK_AFTER_FAILURES: u32 = 2;

/// The status of one version of a pin on one node.
pub(super) struct Standing<'a> {
    pub progress: Progress<'a>,
    /// Consecutive failed jobs.
    failures: u32,
    pub on_disk: bool,
    /// Whether peers can supply the version.
    available: bool,
    /// Whether an engine on the node uses the version, or would start with it.
    pub is_used: bool,
}

impl<'a> Standing<'a> {
    pub fn of(state: &'a State, pin: &Pin, version: &'a PinVersion, node: &NodeId, available: bool) -> Self {
        let progress = progress(state, pin, version, node);
        let failures = failures(&progress, pin, version, node);
        Self {
            // A staged copy has failures only if the node's trusted keys refuse it, or while it is checked again.
            on_disk: failures == 0 && state.is_staged(&version.content.model, node),
            failures,
            progress,
            available,
            is_used: false,
        }
    }
}

/// What a node should have now. Versions are indexes: the current one, any pending one, then the previous ones.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wants {
    /// The wanted versions. The flag says whether a version gets the pin's priority rather than the lowest.
    pub versions: Vec<(usize, bool)>,
    /// The version to link instead of the current one.
    pub link: Option<usize>,
}

/// The pin's update, as it concerns the node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Update {
    None,
    Due,
    /// The update is on hold and will not become current soon, so the current version comes first.
    Held,
    /// Another pin's update needs the space first.
    AwaitsTurn,
}

pub(super) fn wants(standing: &[Standing<'_>], update: Update) -> Wants {
    let has_pending = update != Update::None;
    let (current, pending) = (&standing[0], has_pending.then(|| &standing[1]));
    let previous = standing.iter().enumerate().skip(1 + usize::from(has_pending));
    let mut wants = Wants::default();
    if update == Update::Due || (update == Update::Held && (current.on_disk || current.failures > 0)) {
        wants.versions.push((1, true));
    }
    // The update comes first, unless it fails or is still downloading while peers have the current version.
    let waits = pending.is_some_and(|pending| {
        !pending.on_disk && pending.failures == 0 && (pending.available || !current.available)
    });
    if !waits || update != Update::Due || current.on_disk {
        wants.versions.push((0, true));
    }
    if current.on_disk {
        // Rollback versions must not delay the others, and are not worth a download from the source.
        let is_wanted =
            |version: &Standing<'_>| version.available && pending.is_none_or(|pending| pending.on_disk);
        wants.versions.extend(
            previous
                .filter(|(_, version)| is_wanted(version))
                .map(|(at, _)| (at, false)),
        );
    } else if current.failures >= FALLBACK_AFTER_FAILURES {
        wants.link = previous
            .clone()
            .find(|(_, version)| version.on_disk)
            .map(|(at, _)| at);
        if wants.link.is_none() {
            // Prefer a version that peers can supply. Otherwise download the previous versions, and add the next older
            // one whenever a download keeps failing.
            let is_promising =
                |(_, version): &(usize, &Standing<'_>)| version.failures < FALLBACK_AFTER_FAILURES;
            let on_peers = previous
                .clone()
                .filter(is_promising)
                .find(|(_, version)| version.available);
            let failing = previous
                .clone()
                .take_while(|version| !is_promising(version))
                .count();
            match on_peers {
                Some((at, _)) => wants.versions.push((at, true)),
                None => wants
                    .versions
                    .extend(previous.take(failing + 1).map(|(at, _)| (at, true))),
            }
        }
    }
    for (at, _) in standing.iter().enumerate().filter(|(_, version)| version.is_used) {
        wants.versions.retain(|(other, _)| *other != at);
        wants.versions.push((at, true));
    }
    wants
}
