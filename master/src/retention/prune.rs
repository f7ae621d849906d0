//! Decides which versions of one model a prune deletes.
//!
//! The subsets of one commit or listing form a group, which is kept or deleted as a whole. Groups are ordered by their
//! latest request, with caches last. All groups down to the Nth that an engine could load are kept. Any other is
//! deleted unless something else keeps it.

use super::{Retention, Standing};
use mooncake_model_files::{Declarations, is_only_configuration, lacks_shards};
use mooncake_proto::{
    api::HoldKind,
    ids::{ModelRef, NodeId},
    manifest::Manifest,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// What a caller asks to keep, beyond what the retention rule keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub keep: usize,
    /// Keeps what was used or requested after this time.
    pub unused_since_ms: Option<u64>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Verdict<'a> {
    Delete,
    Keep(String),
    /// The group would be deleted, but these nodes cannot report whether they use it.
    Unknown(BTreeSet<&'a NodeId>),
}

/// What the staged versions of a group add up to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    /// Nothing is staged, or a shard is missing.
    Incomplete,
    Configuration,
    Weights,
}

struct Group<'a> {
    models: Vec<&'a ModelRef>,
    standings: Vec<Standing<'a>>,
    content: Content,
    is_cache: bool,
    /// The time of the group's latest request, or `None` if that is unknown for any of its versions.
    requested_ms: Option<u64>,
    last_use_ms: Option<u64>,
    known_ms: u64,
}

/// Returns each group of `versions`, which all have one model id, with its verdict. `passed_over` are the versions that
/// a node finds incomplete. This decodes every manifest.
pub(crate) fn plan<'a>(
    retention: &Retention<'a>,
    versions: &[&'a ModelRef],
    passed_over: &BTreeSet<ModelRef>,
    terms: Terms,
) -> Vec<(Vec<&'a ModelRef>, Verdict<'a>)> {
    let mut members = BTreeMap::<_, Vec<_>>::new();
    for model in versions {
        members
            .entry(retention.state.whole_of(model))
            .or_default()
            .push(*model);
    }
    let groups = members
        .into_values()
        .map(|models| Group::new(retention, models, passed_over));
    judge(groups.collect(), terms)
}

fn judge<'a>(mut groups: Vec<Group<'a>>, terms: Terms) -> Vec<(Vec<&'a ModelRef>, Verdict<'a>)> {
    groups.sort_by_key(|group| (group.is_cache, Reverse((group.requested_ms, group.last_use_ms))));
    // A group with only configuration files counts as a whole model only in a repository without weights, such as a
    // tokenizer's.
    let whole = groups
        .iter()
        .map(|group| group.content)
        .fold(Content::Configuration, Content::max);
    // Staging counts as a use, so a version of unknown age can be the latest only if it was used after every known request.
    let loadable = groups
        .iter()
        .filter(|group| !group.is_cache && group.content == whole);
    let mut latest_ms = loadable.filter_map(|group| group.requested_ms).max();
    let (keep, mut counted) = (terms.keep, 0);
    let judge = |group: Group<'a>| {
        let (mut holds, unknown) = (group.holds(keep), group.unknown_nodes());
        holds.dedup();
        let is_recent = |since_ms| group.last_use_ms.max(Some(group.known_ms)) > Some(since_ms);
        let is_among_latest = group.requested_ms.is_some() && counted < keep;
        let may_be_latest =
            group.requested_ms.is_none() && keep > 0 && group.last_use_ms.or(Some(u64::MAX)) > latest_ms;
        counted += usize::from(is_among_latest && group.content == whole);
        if may_be_latest && group.content == whole {
            latest_ms = group.last_use_ms.max(latest_ms);
        }
        let verdict = match () {
            () if !holds.is_empty() => Verdict::Keep(holds.join(", ")),
            () if is_among_latest && group.content == whole => {
                Verdict::Keep(format!("among the latest {keep}"))
            }
            () if is_among_latest => Verdict::Keep("recent, but incomplete or not staged".into()),
            () if group.requested_ms.is_none() && terms.unused_since_ms.is_none() => {
                Verdict::Keep("its age is unknown".into())
            }
            () if may_be_latest => Verdict::Keep("its age is unknown, and it may be the latest".into()),
            () if terms.unused_since_ms.is_some_and(is_recent) => {
                Verdict::Keep("used or requested recently".into())
            }
            () if !unknown.is_empty() => Verdict::Unknown(unknown),
            () => Verdict::Delete,
        };
        (group.models, verdict)
    };
    groups.into_iter().map(judge).collect()
}

impl<'a> Group<'a> {
    fn new(retention: &Retention<'a>, models: Vec<&'a ModelRef>, passed_over: &BTreeSet<ModelRef>) -> Self {
        let state = retention.state;
        let standings = Vec::from_iter(models.iter().map(|model| retention.standing(model)));
        let members = || models.iter().zip(&standings);
        let staged = members().filter(|(_, standing)| standing.staged_nodes > 0);
        let manifests = staged.filter_map(|(model, _)| {
            Manifest::decode(state.blob(&state.model_version(model)?.manifest)?).ok()
        });
        let sizes = BTreeMap::from_iter(
            manifests
                .flat_map(|it| it.files)
                .map(|file| (file.path, file.size_bytes)),
        );
        let files = Vec::from_iter(sizes.iter().map(|(path, size)| (&**path, *size)));
        let is_passed_over = models.iter().any(|model| passed_over.contains(*model));
        let content = if files.is_empty() || is_passed_over || lacks_shards(&files, &Declarations::default())
        {
            Content::Incomplete
        } else if is_only_configuration(&files) {
            Content::Configuration
        } else {
            Content::Weights
        };
        let known_ms = standings.iter().map(|it| it.known_ms).max().unwrap_or_default();
        Self {
            content,
            is_cache: models.iter().all(|model| state.is_expendable(model)),
            requested_ms: standings
                .iter()
                .all(|it| it.requested_ms.is_some())
                .then_some(known_ms),
            last_use_ms: standings.iter().filter_map(|it| it.last_use_ms).max(),
            known_ms,
            models,
            standings,
        }
    }

    fn holds(&self, keep: usize) -> Vec<String> {
        let all = self.standings.iter().flat_map(|standing| &standing.holds);
        let counted =
            all.filter(|hold| hold.kind != HoldKind::UnknownUse && (keep > 0 || hold.kind != HoldKind::Name));
        counted.map(|hold| hold.detail.clone()).collect()
    }

    fn unknown_nodes(&self) -> BTreeSet<&'a NodeId> {
        self.standings
            .iter()
            .flat_map(|standing| standing.unknown.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::api::Hold;

    /// Returns the revisions that a prune deletes. Each version is a revision, the times of its request and last use,
    /// and a letter: `c` for a cache, `i` incomplete, `f` only configuration, `n` named, `u` in use, `?` of unknown
    /// use.
    fn deleted(
        versions: &[(&str, Option<u64>, u64, char)],
        keep: usize,
        unused_since_ms: Option<u64>,
    ) -> String {
        let node = NodeId("n:1".into());
        let models = Vec::from_iter(versions.iter().map(|(revision, ..)| ModelRef {
            revision: revision.to_string(),
            ..ModelRef::from(mooncake_proto::pb::session::ModelRef::default())
        }));
        let groups = models
            .iter()
            .zip(versions)
            .map(|(model, &(_, requested_ms, used_ms, kind))| {
                let hold = [('n', HoldKind::Name), ('u', HoldKind::InUse)]
                    .into_iter()
                    .find(|it| it.0 == kind);
                let standing = Standing {
                    holds: Vec::from_iter(hold.map(|(_, kind)| Hold::new(kind, "held"))),
                    unknown: Vec::from_iter((kind == '?').then_some(&node)),
                    ..Standing::default()
                };
                Group {
                    models: vec![model],
                    standings: vec![standing],
                    content: match kind {
                        'i' => Content::Incomplete,
                        'f' => Content::Configuration,
                        _ => Content::Weights,
                    },
                    is_cache: kind == 'c',
                    requested_ms,
                    last_use_ms: Some(used_ms),
                    known_ms: requested_ms.unwrap_or(50),
                }
            });
        let judged = judge(
            groups.collect(),
            Terms {
                keep,
                unused_since_ms,
            },
        );
        let going = judged.iter().filter(|(_, verdict)| *verdict == Verdict::Delete);
        going.map(|(models, _)| &*models[0].revision).collect()
    }

    #[test]
    fn prune_keeps_the_most_recently_requested_complete_versions_before_cached_ones() {
        let versions = [
            ("a", Some(1), 1, ' '),
            ("b", Some(2), 2, ' '),
            ("c", Some(9), 9, 'c'),
            ("d", Some(8), 8, 'i'),
            ("e", Some(7), 7, 'f'),
            ("f", Some(3), 3, ' '),
        ];
        assert_eq!(
            [0, 1, 2, 3, 4].map(|keep| deleted(&versions, keep, None)),
            ["defbac", "bac", "ac", "c", ""]
        );
        assert_eq!(
            deleted(&[("a", Some(1), 1, 'f'), ("b", Some(2), 2, 'f')], 1, None),
            "a"
        );
    }

    #[test]
    fn prune_never_deletes_a_used_version_and_deletes_a_named_one_only_if_keep_is_zero() {
        let versions = [
            ("a", Some(1), 1, 'n'),
            ("b", Some(2), 2, 'u'),
            ("c", Some(3), 3, '?'),
            ("d", Some(4), 4, ' '),
        ];
        assert_eq!([0, 1].map(|keep| deleted(&versions, keep, None)), ["da", ""]);
    }

    #[test]
    fn prune_by_age_keeps_recently_used_or_requested_versions_and_the_latest_one() {
        let versions = [
            ("a", Some(1), 1, ' '),
            ("b", Some(2), 30, ' '),
            ("c", Some(20), 3, ' '),
            ("d", Some(25), 25, ' '),
        ];
        assert_eq!(
            [10, 22, 40].map(|ms| deleted(&versions, 1, Some(ms))),
            ["a", "ca", "cba"]
        );
    }

    #[test]
    fn prune_dates_a_version_without_request_time_by_its_record_and_keeps_it_if_maybe_latest() {
        let versions = [
            ("a", None, 1, ' '),
            ("b", Some(2), 2, ' '),
            ("c", None, 3, ' '),
            ("d", None, 4, ' '),
        ];
        assert_eq!([0, 1].map(|keep| deleted(&versions, keep, None)), ["b", ""]);
        assert_eq!([40, 60].map(|ms| deleted(&versions, 1, Some(ms))), ["", "ca"]);
        assert_eq!(deleted(&versions, 0, Some(60)), "bdca");
        for kind in ['i', 'f', 'c'] {
            let versions = [("found", None, 1, ' '), ("later", Some(9), 9, kind)];
            assert!(!deleted(&versions, 1, Some(60)).contains("found"), "{kind}");
        }
    }
}
