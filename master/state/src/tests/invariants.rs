//! The invariants that must hold after every command, one function each. Tests and the chaos checker call [`check`] on
//! one state, and [`check_command`] or [`check_step`] on a state and its successor.

use crate::{
    BlobContent, Job, Reply, State,
    history::versions::PRIORITY_CLUSTER_VERSION,
    index::Index,
    log::{Entry, Mutation},
};
use mooncake_proto::{
    api::{JobStatus, PlacementState},
    digest::Digest,
    manifest::PRIORITY_RANGE,
};

/// Describes which invariant was violated, and where.
pub type Broken = String;
type Check = Result<(), Broken>;

fn ensure(holds: bool, what: impl FnOnce() -> String) -> Check {
    if holds { Ok(()) } else { Err(what()) }
}

/// Checks all invariants of one state.
pub fn check(state: &State) -> Check {
    indexes_match(state)?;
    one_download(state)?;
    histories_follow_the_diagram(state)?;
    completed_means_staged(state)?;
    counted_copies_exist(state)?;
    failed_says_why(state)?;
    staged_is_sealed(state)?;
    live_jobs_can_end(state)?;
    tasks_are_wanted(state)?;
    attempts_are_distinct(state)?;
    incarnations_match(state)?;
    priorities_can_be_kept(state)?;
    deleted_copies_are_unplaced(state)?;
    names_have_subjects(state)?;
    causes_have_errors(state)?;
    labels_are_merged(state)?;
    pins_are_consistent(state)?;
    blobs_are_right(state)
}

/// Checks all invariants of one state transition.
pub fn check_step(before: &State, after: &State) -> Check {
    time_is_monotone(before, after)?;
    terminal_jobs_absorb(before, after)?;
    views_only_advance(before, after)?;
    seals_are_final(before, after)?;
    attempts_only_grow(before, after)?;
    live_jobs_stay(before, after)
}

/// The indexes equal freshly rebuilt ones. Otherwise a master that loads a snapshot would behave differently.
pub fn indexes_match(state: &State) -> Check {
    let rebuilt = Index::of(&state.data);
    ensure(rebuilt == state.index, || {
        format!("indexes differ:\n{:?}\n{rebuilt:?}", state.index)
    })
}

/// Until the seal, at most one download runs per model version, so that the source serves each byte once. `acquiring`
/// names a running download if there is one.
pub fn one_download(state: &State) -> Check {
    let has_networks = state.cluster_version() >= crate::history::versions::NETWORKS_CLUSTER_VERSION;
    for (model, version) in state.model_versions() {
        let running = Vec::from_iter(version.downloaders());
        let is_recorded = version
            .acquiring
            .as_ref()
            .map_or(running.is_empty(), |node| running.contains(&node));
        ensure(
            is_recorded && (running.len() <= 1 || (has_networks && version.seal.is_some())),
            || {
                format!(
                    "{model}: downloads run on {running:?}, recorded is {:?}",
                    version.acquiring
                )
            },
        )?;
    }
    Ok(())
}

/// Every history is a path through the API's state diagrams, in time order, because callers depend on these states.
pub fn histories_follow_the_diagram(state: &State) -> Check {
    use JobStatus as S;
    for (id, job) in state.jobs() {
        let path: Vec<_> = job.transitions.keys().copied().collect();
        let allowed = |a: S, b: S| {
            matches!(
                (a, b),
                (S::Planned, S::Seeding | S::Replicating | S::Canceled)
                    | (S::Seeding, S::Replicating | S::Failed | S::Canceled)
                    | (S::Replicating, S::Completed | S::Failed | S::Canceled)
            )
        };
        let good = path.first() == Some(&S::Planned)
            && path.last() == Some(&job.status)
            && path.windows(2).all(|w| allowed(w[0], w[1]));
        ensure(good, || {
            format!("job {id}: {path:?} with status {:?}", job.status)
        })?;
        let times: Vec<_> = job.transitions.values().collect();
        ensure(times.is_sorted(), || format!("job {id}: times {times:?}"))?;
        for (node, view) in job.nodes().zip(&job.views) {
            let where_ = || format!("job {id} on {node}: {view:?}");
            ensure(
                (view.is_finished() || view.is_lost()) == view.finished_ms.is_some(),
                where_,
            )?;
            ensure(
                view.state != PlacementState::Acquiring || view.acquiring_ms.is_some(),
                where_,
            )?;
            ensure(
                view.state != PlacementState::Staged || view.acquiring_ms.is_some(),
                where_,
            )?;
            ensure(
                view.state != PlacementState::Planned || view.acquiring_ms.is_none(),
                where_,
            )?;
            let times = [Some(view.planned_ms), view.acquiring_ms, view.finished_ms];
            ensure(times.iter().flatten().is_sorted(), where_)?;
        }
    }
    Ok(())
}

/// A job is `completed` exactly when every target is staged, with all bytes and a final directory.
pub fn completed_means_staged(state: &State) -> Check {
    for (id, job) in state.jobs() {
        let staged = requested(job).all(|v| {
            v.effective_state() == PlacementState::Staged
                && v.local_path.is_some()
                && v.staged_bytes == job.total_size_bytes
        });
        ensure(job.status != JobStatus::Completed || staged, || {
            format!("job {id} is completed: {:?}", job.views)
        })?;
        ensure(job.status == JobStatus::Completed || !staged, || {
            format!("job {id} is staged but {:?}", job.status)
        })?;
    }
    Ok(())
}

/// A live job counts no target's copy that is known to be lost, and so cannot complete with one.
fn counted_copies_exist(state: &State) -> Check {
    for (id, job) in state
        .jobs()
        .filter(|(_, job)| job.is_live() && state.has_outcomes())
    {
        for (node, view) in job.targets.iter().zip(&job.views) {
            let is_counted = view.effective_state() == PlacementState::Staged && state.node(node).is_some();
            let path = || {
                state
                    .model_version(&job.model)?
                    .placements
                    .get(node)?
                    .local_path
                    .as_ref()
            };
            let exists = state.is_staged(&job.model, node) && view.local_path.as_ref() == path();
            ensure(!is_counted || exists, || {
                format!("job {id} counts the lost copy on {node}")
            })?;
        }
    }
    Ok(())
}

fn requested(job: &Job) -> impl Iterator<Item = &crate::types::View> {
    job.views[..job.targets.len()].iter()
}

/// Every failed or canceled job and every failed placement has an error message.
pub fn failed_says_why(state: &State) -> Check {
    for (id, job) in state.jobs() {
        let needs = matches!(job.status, JobStatus::Failed | JobStatus::Canceled);
        ensure(needs == job.last_error.is_some(), || {
            format!("job {id}: {:?}, {:?}", job.status, job.last_error)
        })?;
        for view in &job.views {
            let says = view.last_error.as_ref().is_some_and(|e| !e.is_empty());
            ensure(view.state != PlacementState::Failed || says, || {
                format!("job {id}: {view:?}")
            })?;
            ensure((state.has_outcomes() && job.is_live()) || !view.is_lost(), || {
                format!("job {id}: {view:?}")
            })?;
        }
    }
    Ok(())
}

/// No copy is staged or marked `whole` before the seal is committed.
pub fn staged_is_sealed(state: &State) -> Check {
    for (model, version) in state.model_versions() {
        let held = version
            .placements
            .values()
            .any(|p| p.whole || p.state == PlacementState::Staged);
        ensure(!held || version.seal.is_some(), || {
            format!("{model} is held but not sealed")
        })?;
    }
    for (id, job) in state.jobs() {
        let staged = job.views.iter().any(|v| v.state == PlacementState::Staged);
        let sealed = state
            .model_version(&job.model)
            .is_some_and(|a| a.seal.is_some() && a.generation == job.generation);
        let deleted =
            state.has_lifecycle() && !job.is_live() && job.generation <= state.data.floor_generation;
        ensure(!staged || sealed || deleted, || {
            format!("job {id} has staged placements of an unsealed artifact")
        })?;
    }
    Ok(())
}

/// Every live job can finish: it has an unfinished target whose node is not down, and its model version exists with the
/// content that the job was created for.
pub fn live_jobs_can_end(state: &State) -> Check {
    use mooncake_proto::api::NodeStatus;
    for (id, job) in state.jobs().filter(|(_, j)| j.is_live()) {
        ensure(requested(job).any(|v| !v.is_finished()), || {
            format!("job {id} waits for nothing")
        })?;
        for (node, view) in job.nodes().zip(&job.views) {
            let down = state.node(node).is_none_or(|n| n.status == NodeStatus::Down);
            // The view of a node that is down must have finished. It stays failed even if the node returns.
            ensure(!down || view.is_finished(), || {
                format!("job {id} waits for {node}, which is down")
            })?;
        }
        let version = state.model_version(&job.model);
        let same = version.is_some_and(|a| a.generation == job.generation && a.manifest == job.manifest);
        ensure(same, || format!("job {id}: its artifact is gone"))?;
        ensure(state.blob(&job.manifest).is_some(), || {
            format!("job {id}: its manifest is gone")
        })?;
        ensure(state.blob(&job.sources).is_some(), || {
            format!("job {id}: its sources are gone")
        })?;
        if !job.seeded {
            let acquiring = version.and_then(|a| a.acquiring.as_ref());
            let seed = job.position(&job.seed).map(|at| job.views[at].state);
            let stuck = seed == Some(PlacementState::Failed) && acquiring.is_none();
            ensure(!stuck, || format!("job {id}: nobody will acquire for it"))?;
        }
    }
    Ok(())
}

/// A task runs only while a live job needs it (the planner revokes it on the node otherwise), and only running or staged
/// placements reserve space.
pub fn tasks_are_wanted(state: &State) -> Check {
    for (model, version) in state.model_versions() {
        for (node, placement) in &version.placements {
            let runs = placement.state == PlacementState::Acquiring;
            ensure(!runs || state.is_wanted(model, node, placement), || {
                format!("{model} on {node}: {placement:?} runs for nobody")
            })?;
            ensure(
                runs || placement.state == PlacementState::Staged || placement.reserved_bytes == 0,
                || format!("{model} on {node}: {placement:?} keeps space"),
            )?;
        }
    }
    Ok(())
}

/// A model version's attempt numbers are distinct, so that fencing tokens identify attempts, and none exceeds its
/// counter.
pub fn attempts_are_distinct(state: &State) -> Check {
    for (model, version) in state.model_versions() {
        let mut seen = std::collections::BTreeSet::new();
        for (node, placement) in version.placements.iter().filter(|(_, p)| p.fence.attempt > 0) {
            let new = seen.insert(placement.fence.attempt);
            ensure(new && placement.fence.attempt <= version.attempts, || {
                format!("{model} on {node}: {placement:?}")
            })?;
            ensure(placement.fence.recovery_epoch <= state.recovery_epoch(), || {
                format!("{model} on {node}: {placement:?}")
            })?;
        }
    }
    Ok(())
}

/// No placement belongs to an earlier incarnation of its node.
pub fn incarnations_match(state: &State) -> Check {
    for (model, version) in state.model_versions() {
        for (node, placement) in &version.placements {
            let current = state.node(node).map(|n| n.incarnation);
            ensure(current == Some(placement.incarnation), || {
                format!(
                    "{model} on {node}: incarnation {}, the node has {current:?}",
                    placement.incarnation
                )
            })?;
        }
    }
    Ok(())
}

/// Priorities are in range, and exist only at cluster versions whose snapshots can store them without loss.
pub fn priorities_can_be_kept(state: &State) -> Check {
    let can = state.cluster_version() >= PRIORITY_CLUSTER_VERSION;
    for (id, job) in state.jobs().filter(|(_, job)| job.priority != 0) {
        ensure(can && PRIORITY_RANGE.contains(&job.priority), || {
            format!("job {id} has the priority {}", job.priority)
        })?;
    }
    Ok(())
}

/// A copy with a pending deletion has no placement, so it is neither counted nor written.
pub fn deleted_copies_are_unplaced(state: &State) -> Check {
    for (node, model, _) in state.tombstones() {
        let placed = state
            .model_version(model)
            .is_some_and(|a| a.placements.contains_key(node));
        ensure(!placed && state.node(node).is_some(), || {
            format!("{model} on {node}: the tombstone has a placement, or no node")
        })?;
    }
    Ok(())
}

/// No commit record outlives its versions, unless pull-through resolved it. A leftover record would grow the state, and
/// would keep its branches and tags from returning to the commits that had them before.
fn names_have_subjects(state: &State) -> Check {
    let names = &state.data.names;
    let exists = |model| state.model_version(model).is_some() || state.pins_of(model).next().is_some();
    let holds = names.records.iter().all(|(key, record)| {
        (record.resolved.is_some() || !record.versions.is_empty())
            && record
                .versions
                .iter()
                .all(|model| exists(model) && names.key(model) == *key)
    }) && names
        .former_ids
        .values()
        .all(|(_, id)| names.of(id).next().is_some());
    ensure(holds, || format!("a name has no subject: {names:?}"))
}

/// Each cause belongs to an error.
fn causes_have_errors(state: &State) -> Check {
    for (id, record) in &state.data.jobs {
        let job = &record.job;
        let has_error = |node| {
            job.position(node)
                .is_some_and(|at| job.views[at].last_error.is_some())
        };
        let holds =
            (record.cause.is_none() || job.last_error.is_some()) && record.node_causes.keys().all(has_error);
        ensure(holds, || {
            format!("job {id} has a cause without an error: {record:?}")
        })?;
    }
    Ok(())
}

/// Each node's labels equal the merge of its label layers.
fn labels_are_merged(state: &State) -> Check {
    for (id, record) in &state.data.nodes {
        let holds = record
            .labels
            .iter()
            .all(|layers| layers.merged() == record.node.about.labels);
        ensure(holds, || {
            format!("the labels of {id} are out of date: {record:?}")
        })?;
    }
    Ok(())
}

/// A pin's record names only its versions and registered nodes, and only a pending update can be held or have a queued
/// update.
fn pins_are_consistent(state: &State) -> Check {
    for (name, record) in &state.data.pins {
        let (pin, rollout) = (&record.pin, &record.rollout);
        let mut nodes = rollout.leaving.iter().chain(rollout.in_use.values().flatten());
        let mut models = rollout
            .in_use
            .keys()
            .chain(record.versions.keys())
            .chain(&record.reloads.good)
            .chain(&record.reloads.candidate);
        let mut others = pin.previous.iter().chain([&pin.current]).chain(pin.queued());
        let holds = nodes.all(|node| state.node(node).is_some())
            && models.all(|model| pin.version(model).is_some())
            && (pin.pending.is_some() || !rollout.terms.hold)
            && others.all(|version| version.next.is_none());
        ensure(holds, || format!("pin {name} is inconsistent: {record:?}"))?;
    }
    Ok(())
}

/// Blobs match their digests, and referenced ones exist. Nodes verify blobs, so a wrong one would fail every job using it.
pub fn blobs_are_right(state: &State) -> Check {
    for (digest, blob) in &state.data.blobs {
        if let BlobContent::Complete(bytes) = &blob.content {
            ensure(Digest::sha256(bytes) == *digest, || {
                format!("blob {digest} has other content")
            })?;
        }
    }
    for (model, version) in state.model_versions() {
        for (node, placement) in &version.placements {
            ensure(placement.sources.is_some() == placement.is_downloading(), || {
                format!("{model} on {node}: {placement:?} has the wrong sources")
            })?;
        }
    }
    for digest in state.index.blob_refs.keys() {
        ensure(state.blob(digest).is_some(), || {
            format!("blob {digest} is referred to but not there")
        })?;
    }
    Ok(())
}

/// The state's time never goes back, whichever master's clock it comes from.
pub fn time_is_monotone(before: &State, after: &State) -> Check {
    ensure(before.time_ms() <= after.time_ms(), || {
        format!("{} → {}", before.time_ms(), after.time_ms())
    })
}

/// Nothing changes a terminal job until it is pruned as a whole.
pub fn terminal_jobs_absorb(before: &State, after: &State) -> Check {
    for (id, old) in before.jobs().filter(|(_, j)| !j.is_live()) {
        let same = after.job(id).is_none_or(|new| new == old);
        ensure(same, || {
            format!("terminal job {id} changed: {old:?} → {:?}", after.job(id))
        })?;
    }
    Ok(())
}

/// Status, state and attempt never go back as a caller sees them, and only the loss or move of its copy changes a finished view.
pub fn views_only_advance(before: &State, after: &State) -> Check {
    for (id, old) in before.jobs() {
        let Some(new) = after.job(id) else { continue };
        let follows_pin = after.has_rollouts() && old.version < new.version;
        let same = old.request_digest == new.request_digest && (old.priority == new.priority || follows_pin);
        ensure(
            same && old.status <= new.status && old.version <= new.version,
            || format!("job {id}: {old:?} → {new:?}"),
        )?;
        // The view of a seed that is not a target starts again when the seed is replaced.
        let kept = if old.seed == new.seed {
            old.views.len()
        } else {
            old.targets.len()
        };
        for (a, b) in old.views[..kept].iter().zip(&new.views) {
            let was_lost =
                a.state == PlacementState::Staged && a.failures < b.failures && after.has_outcomes();
            let advances = if a.is_finished() && !was_lost {
                let local_path = if after.has_outcomes() {
                    &b.local_path
                } else {
                    &a.local_path
                }
                .clone();
                *b == crate::View {
                    local_path,
                    ..a.clone()
                }
            } else {
                a.state <= b.state && a.attempt <= b.attempt
            };
            ensure(advances, || format!("job {id}: {a:?} → {b:?}"))?;
        }
        let visible = old.status != new.status || old.views != new.views || old.last_error != new.last_error;
        ensure(!visible || old.version < new.version, || {
            format!("job {id} changed without a new version")
        })?;
    }
    Ok(())
}

/// A seal never changes: a second root digest is refused, and sealed content is never replaced.
pub fn seals_are_final(before: &State, after: &State) -> Check {
    for (model, old) in before.model_versions().filter(|(_, a)| a.seal.is_some()) {
        // A missing model is allowed here: `check_command` verifies that only a deletion removes one.
        let kept = after.model_version(model).map_or(after.has_lifecycle(), |new| {
            (new.seal, new.manifest, new.generation) == (old.seal, old.manifest, old.generation)
        });
        ensure(kept, || format!("the seal of {model} changed"))?;
    }
    Ok(())
}

/// Attempts, generations and incarnations never decrease. Nodes refuse fencing tokens below those that they have obeyed,
/// so a reused attempt number would be refused forever, or mistaken for the old attempt.
pub fn attempts_only_grow(before: &State, after: &State) -> Check {
    for (model, old) in before.model_versions() {
        let (attempts, generation) = match after.model_version(model) {
            Some(new) => (new.attempts, new.generation),
            None => (after.data.floor_attempt, after.data.floor_generation),
        };
        ensure(attempts >= old.attempts && generation >= old.generation, || {
            format!("{model}: attempts went back")
        })?;
    }
    for (id, old) in before.nodes() {
        let incarnation = after
            .node(id)
            .map_or(after.data.floor_incarnation, |n| n.incarnation);
        ensure(incarnation >= old.incarnation, || {
            format!("{id}: incarnations went back")
        })?;
    }
    Ok(())
}

/// A live job is never pruned.
pub fn live_jobs_stay(before: &State, after: &State) -> Check {
    for (id, _) in before.jobs().filter(|(_, j)| j.is_live()) {
        ensure(after.job(id).is_some(), || format!("live job {id} is gone"))?;
    }
    Ok(())
}

/// Checks all invariants of one command: [`check_step`], and that a stale or refused command changes nothing. Staleness
/// is deliberately recomputed here from `before`, independently of the code under test.
pub fn check_command(before: &State, entry: &Entry, reply: &Reply, after: &State) -> Check {
    check_step(before, after)?;
    stale_reports_change_nothing(before, entry, after)?;
    let deleted = match &entry.mutation {
        Mutation::DeleteModel { model, .. } | Mutation::ForgetModel { model, .. } => Some(model),
        _ => None,
    };
    for (model, _) in before.model_versions().filter(|(_, a)| a.seal.is_some()) {
        ensure(
            deleted == Some(model) || after.model_version(model).is_some(),
            || format!("{} removed the sealed {model}", entry.mutation.name()),
        )?;
    }
    ensure(!reply.is_refusal() || before.digest() == after.digest(), || {
        format!(
            "{} was refused ({reply:?}) but changed the state",
            entry.mutation.name()
        )
    })
}

/// A report changes nothing unless its model version, generation, node, incarnation and attempt all match, because a
/// partitioned node may keep working and reporting.
pub fn stale_reports_change_nothing(before: &State, entry: &Entry, after: &State) -> Check {
    use Mutation::*;
    let (Seal { report, .. }
    | ReportStaged { report, .. }
    | ReportFailed { report, .. }
    | StopTask { report, .. }
    | ReportHeld { report, .. }
    | ReportLost { report, .. }
    | ConfirmCopy { report, .. }) = &entry.mutation
    else {
        return Ok(());
    };
    let matches = before.model_version(&report.model).is_some_and(|version| {
        let fence = version
            .placements
            .get(&report.node)
            .map(|p| p.fence)
            .unwrap_or_default();
        version.generation == report.generation
            && fence == report.fence
            && before
                .node(&report.node)
                .is_some_and(|n| n.incarnation == report.incarnation)
    });
    ensure(matches || before.digest() == after.digest(), || {
        format!("a stale report changed the state: {report:?}")
    })
}
