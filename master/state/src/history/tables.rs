//! Reads the snapshot formats 1 to 10. Each format appends tables to the one before, and most tables hold one field of
//! one kind of record.

use crate::{
    bytes::Shared, job::JobRecord, model::ModelRecord, names::CommitRecord, node::NodeRecord, pin::PinRecord,
    state::Data, team::TeamRecord, token::TokenRecord, *,
};
use imbl::OrdMap;
use mooncake_proto::{
    api::SourceOptions,
    codec::CodecError,
    ids::{JobId, ModelRef, NodeId},
};
use serde::de::DeserializeOwned;

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn value<T: DeserializeOwned>(&mut self) -> Result<T, CodecError> {
        let (value, rest) =
            postcard::take_from_bytes(self.0).map_err(|error| CodecError::Damaged(error.to_string()))?;
        self.0 = rest;
        Ok(value)
    }

    fn rows<K: DeserializeOwned, V: DeserializeOwned>(&mut self) -> Result<Vec<(K, V)>, CodecError> {
        self.value()
    }

    fn table<K, V, R>(&mut self, record: impl Fn(V) -> R) -> Result<OrdMap<K, R>, CodecError>
    where
        K: Ord + Clone + DeserializeOwned,
        V: DeserializeOwned,
        R: Clone,
    {
        Ok(self
            .rows::<K, V>()?
            .into_iter()
            .map(|(key, value)| (key, record(value)))
            .collect())
    }

    /// Reads a table that holds one field of `records`. A row without a record is skipped.
    fn column<K, V, R>(
        &mut self,
        records: &mut OrdMap<K, Shared<R>>,
        set: impl Fn(&mut R, V),
    ) -> Result<(), CodecError>
    where
        K: Ord + Clone + DeserializeOwned,
        V: DeserializeOwned,
        R: Clone,
    {
        for (key, value) in self.rows::<K, V>()? {
            if let Some(record) = records.get_mut(&key) {
                set(record.make_mut(), value);
            }
        }
        Ok(())
    }
}

/// Decodes a snapshot of format `version`. `bytes` starts after the version byte.
pub(super) fn decode(bytes: &[u8], version: u8) -> Result<Data, CodecError> {
    let (mut input, mut data) = (Reader(bytes), State::new().data);
    let (nodes, models, jobs) = (&mut data.nodes, &mut data.models, &mut data.jobs);
    let (pins, tokens, names) = (&mut data.pins, &mut data.tokens, &mut data.names);
    (
        data.time_ms,
        data.cluster_version,
        data.recovery_epoch,
        data.limits,
    ) = input.value()?;
    (data.floor_incarnation, data.floor_attempt, data.floor_generation) = input.value()?;
    *nodes = input.table(|node| Shared::new(NodeRecord::new(node)))?;
    data.blobs = input.table(|blob| blob)?;
    *models = input.table(|model_version| Shared::new(ModelRecord::new(model_version)))?;
    *jobs = input.table(|job| Shared::new(JobRecord::new(job)))?;
    data.past_jobs = input.table(|job| job)?;
    if version >= 2 {
        for (id, priority) in input.rows::<JobId, i8>()? {
            let missing = || CodecError::Damaged(format!("a priority of job {id}, which is not there"));
            jobs.get_mut(&id).ok_or_else(missing)?.make_mut().job.priority = priority;
        }
    }
    if version >= 3 {
        input.column(jobs, |r, options| r.options = Some(options))?;
        input.column(models, |r, origin| r.origin = Some(origin))?;
        data.tombstones = input.table(|tombstone| tombstone)?;
        input.column(nodes, |r, ()| r.is_draining = true)?;
    }
    if version >= 4 {
        data.policy_revision = input.value()?;
        *tokens = input.table(|token| Shared::new(TokenRecord::new(token)))?;
        *pins = input.table(|pin| Shared::new(PinRecord::new(pin)))?;
    }
    if version >= 5 {
        input.column(jobs, |r, intent| r.intent = Some(intent))?;
        input.column(models, |r, provenance| r.provenance = Some(provenance))?;
        input.column(pins, |r, ()| r.keep_last_copy = true)?;
        input.column(nodes, |r, revision| r.joined_revision = Some(revision))?;
        input.column(pins, |r, versions| r.forgotten = Some(versions))?;
        names.order = input.value()?;
        names.records = input.table(|(naming, content)| {
            let mut r = CommitRecord::new();
            (r.model_id, r.order, r.names, r.main_by_default, r.promised) = naming;
            (r.sealed, r.resolved, r.hub, r.base, r.versions) = content;
            r
        })?;
        names.former_ids = input.table(|repository| repository)?;
        input.column(pins, |r, (model, name, filters): (ModelRef, _, _)| {
            let version = r.versions.entry(model).or_default();
            (version.name, version.options) = (Some(name), SourceOptions::parse(filters));
        })?;
    }
    if version >= 6 {
        input.column(nodes, |r, labels| r.labels = Some(labels))?;
        input.column(pins, |r, owner| r.owner = Some(owner))?;
    }
    if version >= 7 {
        input.column(tokens, |r, restriction| r.restriction = Some(restriction))?;
        input.column(jobs, |r, creator| r.creator = Some(creator))?;
        input.column(models, |r, scopes| r.source_scopes = scopes)?;
        input.column(pins, |r, (model, author, created_ms): (ModelRef, _, _)| {
            let version = r.versions.entry(model).or_default();
            (version.author, version.created_ms) = (author, Some(created_ms));
        })?;
        input.column(pins, |r, history| r.history = history)?;
        input.column(pins, |r, creator| r.creator = Some(creator))?;
    }
    if version >= 8 {
        input.column(jobs, |r, (node, cause): (Option<NodeId>, _)| {
            r.set_cause(node.as_ref(), Some(cause))
        })?;
    }
    if version >= 9 {
        input.column(pins, |r, rollout| r.rollout = rollout)?;
        input.column(models, |r, fault| r.source_fault = Some(fault))?;
        for (name, queued) in input.rows::<String, _>()? {
            let pending = pins
                .get_mut(&name)
                .and_then(|r| r.make_mut().pin.pending.as_mut());
            let missing =
                || CodecError::Damaged(format!("pin {name} has a queued update, but no pending one"));
            pending.ok_or_else(missing)?.next = Some(queued);
        }
    }
    if version >= 10 {
        input.column(tokens, |r, membership| r.membership = Some(membership))?;
        input.column(pins, |r, team| r.team = Some(team))?;
        input.column(jobs, |r, owner| r.owner = Some(owner))?;
        input.column(models, |r, team| r.payer = Some(team))?;
        data.teams = input.table(|bytes| TeamRecord {
            quota_bytes: Some(bytes),
        })?;
        input.column(models, |r, ()| r.is_pushed = true)?;
    }
    match input.0.len() {
        0 => Ok(data),
        left => Err(CodecError::Damaged(format!("{left} bytes left over"))),
    }
}
