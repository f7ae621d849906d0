//! Chooses the cluster for a new node: the one that most of its configured addresses lead to. Within that cluster, it
//! chooses the recovery epoch that most addresses report.

use super::{
    directory::{Directory, disk_ids, overlap},
    masters::identify,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_proto::{
    hello::{self, HelloConfig, Purpose},
    pb::session::MasterIdentity,
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// How long the other addresses have to respond after the first. It covers the handshake with a master in another region.
const GRACE: Duration = Duration::from_millis(750);

/// A master that has responded, and its address.
pub(super) type Found = (String, MasterIdentity);

/// Asks the addresses concurrently. Returns the masters that belong to a cluster.
pub(super) async fn ask_all(
    directory: &watch::Sender<Directory>,
    hello: &Arc<HelloConfig>,
    addresses: Vec<String>,
) -> Vec<Found> {
    let mut calls = FuturesUnordered::from_iter(addresses.into_iter().map(|address| async move {
        let channel = hello::channel(&address, hello.clone(), Purpose::Session);
        let found = identify(directory, &address, channel, None).await.ok()?;
        Some((address, found))
    }))
    .filter_map(std::future::ready);
    let mut all = Vec::from_iter(calls.next().await);
    let deadline = Instant::now() + GRACE;
    while let Ok(Some(found)) = timeout_at(deadline, calls.next()).await {
        all.push(found);
    }
    all.retain(|(_, master)| !master.member_disk_ids.is_empty());
    all
}

/// Returns the masters of the chosen cluster to try first, or the reason why no cluster can be chosen.
pub(super) fn choose(mut all: Vec<Found>) -> Result<Vec<Found>, String> {
    all.sort_by(|a, b| a.0.cmp(&b.0));
    let mut all = largest_group(all, |a, b| overlap(&disk_ids(a), &disk_ids(b)))?;
    // Superseded masters are kept only if there are no others, because their refusal then tells the node why it must
    // wait.
    keep_best(&mut all, |master| !master.is_superseded);
    let mut all = largest_group(all, |a, b| a.recovery_epoch == b.recovery_epoch)?;
    keep_best(&mut all, |master| master.is_leader);
    Ok(all)
}

fn keep_best(all: &mut Vec<Found>, is_good: fn(&MasterIdentity) -> bool) {
    if all.iter().any(|(_, master)| is_good(master)) {
        all.retain(|(_, master)| is_good(master));
    }
}

/// Returns the largest group of masters that `belong_together`. Fails if two groups tie.
fn largest_group(
    mut all: Vec<Found>,
    belong_together: fn(&MasterIdentity, &MasterIdentity) -> bool,
) -> Result<Vec<Found>, String> {
    let is_same = |a: &Found, b: &Found| belong_together(&a.1, &b.1);
    let votes = |one: &Found| all.iter().filter(|other| is_same(one, other)).count();
    let Some(best) = all.iter().max_by_key(|found| votes(found)).cloned() else {
        return Ok(all);
    };
    if let Some((rival, _)) = all
        .iter()
        .find(|other| !is_same(&best, other) && votes(other) == votes(&best))
    {
        return Err(format!(
            "{rival} and {} belong to different clusters, and equally many of this new node's addresses lead to each. It \
             waits until more masters of one respond. Otherwise, remove the other cluster from --masters",
            best.0
        ));
    }
    all.retain(|other| is_same(&best, other));
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `choose`, and returns the chosen addresses. In `words`, `ap5` is a master at address `a`, of cluster `p`,
    /// in epoch 5. A trailing `*` marks the leader, and `!` a superseded master.
    fn chosen(words: &str) -> Result<String, String> {
        let found = words.split_whitespace().map(|word| {
            let master = MasterIdentity {
                identity: vec![word[1..2].into()],
                recovery_epoch: word[2..3].parse().unwrap(),
                is_leader: word.ends_with('*'),
                is_superseded: word.ends_with('!'),
                ..Default::default()
            };
            (word[..1].into(), master)
        });
        Ok(choose(found.collect())?
            .into_iter()
            .map(|(address, _)| address)
            .collect())
    }

    #[test]
    fn majority_of_addresses_decides_the_cluster_and_then_the_epoch() {
        for (found, expected) in [
            ("", ""),
            ("ct0", "c"),
            ("ap0! bp5 ct0*", "b"),
            ("ap0! bp0! cp5", "c"),
            ("ap0! bp0! ct0*", "ab"),
            ("ap0 bp0* ct9*", "b"),
            ("ap0 bp0 cp5*", "ab"),
        ] {
            assert_eq!(chosen(found).unwrap(), expected, "{found}");
        }
        for tie in ["ap0 ct9", "ap0 cp5*"] {
            assert!(
                chosen(tie)
                    .unwrap_err()
                    .starts_with("a and c belong to different clusters")
            );
        }
    }
}
