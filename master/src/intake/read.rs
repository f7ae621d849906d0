//! The first stage: what a caller asks for, in the same form for every route.

use super::known_node;
use crate::problem::ApiError;
use mooncake_proto::{
    api::{ProblemCode, Warning},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::{Faults, Terms},
};
use mooncake_state::{JobIntent, JobOptions, State};
use std::collections::BTreeMap;

/// The most nodes that download one model together.
pub(crate) const MAX_SEEDS: u32 = 16;
pub(crate) const TARGETS_ADVICE: &str =
    "give either target_nodes, or selector and/or count (\"selector\": {} matches every node)";

/// The digests that distinguish a retry from a different request with the same job id.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Digests {
    /// The digest that is equal for all spellings of the request.
    pub canonical: Digest,
    /// The digest of the request as it was sent, which jobs from before cluster version 15 have stored.
    pub as_sent: Digest,
}

impl Digests {
    /// The digest to compare with the `stored` one, or to store.
    fn choose(self, stored: Option<Digest>) -> Digest {
        if stored != Some(self.as_sent) {
            self.canonical
        } else {
            self.as_sent
        }
    }
}

impl From<Digest> for Digests {
    fn from(canonical: Digest) -> Self {
        Self {
            canonical,
            as_sent: canonical,
        }
    }
}

pub(crate) struct Identity {
    pub id: JobId,
    pub digests: Digests,
    pub dry_run: bool,
}

impl Identity {
    fn stored(&self, state: &State) -> Option<Digest> {
        let past = || Some(state.past_job(&self.id)?.request_digest);
        state.job(&self.id).map(|job| job.request_digest).or_else(past)
    }

    /// The digest for the log entry.
    pub(super) fn digest(&self, state: &State) -> Digest {
        self.digests.choose(self.stored(state))
    }

    /// Whether this request has already created the job. An error if the id is taken by another request, or has expired.
    pub(super) fn exists(&self, state: &State) -> Result<bool, ApiError> {
        let why = match self.stored(state) {
            None => return Ok(false),
            Some(digest) if digest != self.digest(state) => {
                "exists with another body; use another job_id, or send the first body again"
            }
            Some(_) if state.job(&self.id).is_some() => return Ok(true),
            Some(_) => {
                "was created by the same request, but has ended and is past its retention; use another job_id \
                 to run it again"
            }
        };
        Err(
            ApiError::new(ProblemCode::JobConflict, format!("job '{}' {why}", self.id))
                .with_job(self.id.as_str()),
        )
    }
}

/// Where and how to stage a model.
#[derive(Default)]
pub(crate) struct Request {
    /// The named targets, or `None` if the intent's selector and count choose them.
    pub targets: Option<Vec<NodeId>>,
    /// The seed, then its spares. Default: the first target.
    pub seeds: Vec<NodeId>,
    pub seed_choice: SeedChoice,
    pub intent: JobIntent,
    /// The job's options. Later stages set the spare seeds and the generation.
    pub options: JobOptions,
    pub terms: Terms,
    /// The target replica count. Default: the number of targets.
    pub replica_count: Option<u64>,
    pub base: Option<ModelRef>,
    pub warnings: Vec<Warning>,
    /// The violations of `--require-checksums`. They are reported later, because that flag refuses only new jobs.
    pub violations: Faults,
}

/// How placement may change [`Request::seeds`].
#[derive(Default, PartialEq)]
pub(crate) enum SeedChoice {
    #[default]
    Fixed,
    /// The caller named the seed, so the only spares are the extra seeds.
    Named,
    /// Like `Named`, but no node was asked whether it may read the source, so the first targets are the extra seeds.
    NamedWithTargets,
    /// A spare that has a better base for deltas goes first.
    ByBase,
    /// The seeds are replaced by the nodes that may read the source. The given nodes are asked first.
    Search(Vec<NodeId>),
}

impl Request {
    /// Sets the selector and count. A count without a selector chooses among all nodes.
    pub fn select(&mut self, selector: Option<BTreeMap<String, String>>, count: Option<u32>) {
        self.intent.selector = selector.or(count.map(|_| BTreeMap::new()));
        self.intent.count = count;
    }

    /// Sets the targets that the caller named, which it must do unless it has a selector.
    pub fn name_targets(&mut self, state: &State, named: Option<&[String]>) -> Result<(), ApiError> {
        if named.is_some() == self.intent.selector.is_some() {
            return Err(ApiError::invalid("/target_nodes", TARGETS_ADVICE));
        }
        if self.intent.count == Some(0) {
            return Err(ApiError::invalid("/count", "must be at least 1"));
        }
        let known = |(at, node): (_, &String)| known_node(state, &format!("/target_nodes/{at}"), node);
        self.targets = named
            .map(|nodes| nodes.iter().enumerate().map(known).collect())
            .transpose()?;
        Ok(())
    }
}

pub(crate) fn extra_seeds(seeds: Option<u32>) -> Result<u32, ApiError> {
    match seeds.unwrap_or(1) {
        seeds @ 1..=MAX_SEEDS => Ok(seeds - 1),
        seeds => Err(ApiError::invalid(
            "/seeds",
            format!("{seeds} is not between 1 and {MAX_SEEDS}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_matches_a_stored_request_digest_in_canonical_or_as_sent_form() {
        let [canonical, as_sent, other] = [b"a", b"b", b"c"].map(|text| Digest::sha256(text));
        let digests = Digests { canonical, as_sent };
        for (stored, expected) in [
            (None, canonical),
            (Some(as_sent), as_sent),
            (Some(canonical), canonical),
            (Some(other), canonical),
        ] {
            assert_eq!(digests.choose(stored), expected);
        }
    }
}
