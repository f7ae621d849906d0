//! Generates the commands that manage copies, nodes and pins.

use super::*;
use crate::{PinContent, PinSettings, Purpose};

pub(super) fn operation(
    state: &State,
    kind: u8,
    at: &At,
    job: usize,
    nodes: u8,
    now_ms: u64,
) -> Option<Operation> {
    let report = report(state, at);
    let nodes: Vec<_> = bits(nodes).into_iter().map(node).collect();
    let (model, node, flag) = (model(at.m), node(at.i), job.is_multiple_of(2));
    let delete = |scope| Operation::DeleteModel {
        model: model.clone(),
        generation: report.generation,
        scope,
    };
    Some(match kind {
        0 => delete(DeleteScope::All),
        1 => delete(DeleteScope::Nodes(nodes)),
        2 => delete(DeleteScope::Evict {
            node,
            keeper: nodes[0].clone(),
        }),
        3 => Operation::ReportDamage {
            report,
            reason: "rot".into(),
        },
        4 => Operation::FailPlacements {
            node,
            jobs: vec![job_id(job)],
            reason: "hung".into(),
        },
        5 => Operation::SetDraining {
            node,
            draining: job == 0,
        },
        6 => Operation::RemoveNode { node, force: flag },
        7 | 8 => {
            let (node, model, tombstone) = state.tombstones().next()?;
            Operation::ConfirmDeletion {
                node: node.clone(),
                model: model.clone(),
                attempt: tombstone.attempt,
            }
        }
        9 | 10 => {
            let (create, options) =
                state.derive_job(job_id(job), Digest::sha256(b"derived"), &model, nodes, now_ms)?;
            Operation::CreateJob {
                create,
                priority: 0,
                options: JobOptions {
                    reread: flag,
                    spare_seeds: vec![node],
                    ..options
                },
            }
        }
        _ => Operation::ConfirmCopy {
            report,
            jobs: (0..JOBS).map(job_id).collect(),
            checked: flag,
        },
    })
}

pub(super) fn placement(state: &State, kind: u8, at: &At, job: usize, now_ms: u64) -> Option<Command> {
    let (report, name) = (report(state, at), "pin".to_owned());
    let (model, node, flag) = (model(at.m), node(at.i), job.is_multiple_of(2));
    let generation = state.pin(&name).map_or(0, |pin| pin.generation);
    let blobs = [manifest(at.m, 0).encode(), sources(0).encode()];
    let [manifest, sources] = blobs.each_ref().map(|bytes| Digest::sha256(bytes));
    if let Some(missing) = blobs
        .iter()
        .find(|bytes| state.blob(&Digest::sha256(bytes)).is_none())
    {
        return crate::tests::blob_parts(missing, now_ms).pop();
    }
    let change = match kind {
        16 if flag => PlacementChange::SkipUpdate { name, generation },
        16 => PlacementChange::UsePin {
            name,
            in_use: [(model, [node].into())].into(),
        },
        17 => PlacementChange::PlacePin {
            name,
            generation,
            chosen: [node].into(),
            released: [super::node(job % 3)].into(),
        },
        18 => PlacementChange::AmendPinJob {
            name,
            generation,
            job: job_id(job),
            priority: 3,
            released: [node].into(),
        },
        0..=2 => PlacementChange::PutPin {
            name,
            generation,
            settings: PinSettings {
                keep: 1 + u32::from(flag),
                max_attempts: 2,
                ..PinSettings::default()
            },
            content: Some(PinContent {
                model,
                manifest,
                sources,
                total_size_bytes: MIB,
                listed_by: None,
            }),
            keep_last_copy: job == 1,
        },
        3..=5 => {
            let mut create = Box::new(create_command(job, at.m, 0, at.i, &[at.i]));
            (create.sources, create.now_ms) = (BlobRef::Stored(sources), now_ms);
            let (priority, options) = (0, JobOptions::default());
            return Some(
                PolicyChange::StartPinJob {
                    name,
                    generation,
                    create,
                    priority,
                    options,
                }
                .at(now_ms),
            );
        }
        6 | 7 => {
            return Some(
                PolicyChange::SwitchPin {
                    name,
                    generation,
                    model,
                }
                .at(now_ms),
            );
        }
        8 => return Some(PolicyChange::DeletePin { name }.at(now_ms)),
        9 => PlacementChange::EvictExpendable {
            model,
            generation: report.generation,
            node,
        },
        10 => PlacementChange::ForgetModel {
            model,
            generation: report.generation,
        },
        11 => PlacementChange::AdoptModel {
            model,
            node,
            manifest,
            seal: seal(0),
        },
        12 => PlacementChange::RecordUnusableCopy {
            report,
            reason: "rot".into(),
        },
        14 | 15 => {
            let label = MetadataChange::LabelNode {
                node,
                assigned: [("rack".into(), flag.then(|| job.to_string()))].into(),
                managed: (kind == 15).then(|| [("pool".into(), job.to_string())].into()),
            };
            return Some(label.at(now_ms));
        }
        _ => {
            let mut create = Box::new(create_command(job, at.m, 0, at.i, &[0, 1]));
            create.now_ms = now_ms;
            let options = JobOptions {
                spare_seeds: vec![super::node(1), super::node(2)],
                ..JobOptions::default()
            };
            PlacementChange::CreateJob {
                create,
                priority: 0,
                options,
                intent: Purpose::Repair.into(),
            }
        }
    };
    if kind == 2 {
        let (owner, naming) = ("owner".into(), None);
        return Some(
            MetadataChange::PutOwnedPin {
                owner,
                change,
                naming,
            }
            .at(now_ms),
        );
    }
    Some(change.at(now_ms))
}
