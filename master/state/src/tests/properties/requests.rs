//! Generates the commands of callers: named jobs and pins, owners, tokens, teams and pushes.

use super::*;
use mooncake_proto::{api::MinReady, scope::Scope};

const TOKENS: [&str; 4] = ["admin", "scoped", "a", "b"];
const TEAMS: [Option<&str>; 3] = [None, Some("a"), Some("b")];

/// Derives a series of small random numbers from one large one.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: usize) -> usize {
        let value = self.0 % sides as u64;
        self.0 /= sides as u64;
        value as usize
    }

    fn flip(&mut self) -> bool {
        self.roll(2) == 0
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.roll(values.len())].clone()
    }
}

fn scope(token: &str) -> Option<Scope> {
    let models = if token == "b" { "m0" } else { "m*" };
    (token != "admin").then(|| Scope::new(vec![models.into()], vec!["file://".into()]))
}

fn naming(dice: &mut Dice) -> Naming {
    let hub = HubFacts {
        repo: dice.pick(&["m0", "m1", "renamed"]).into(),
        ..HubFacts::default()
    };
    Naming {
        name: dice.pick(&[RefName::Default, RefName::Commit, RefName::Named("v1".into())]),
        hub: dice.flip().then_some(hub),
        filters: Vec::from_iter(
            dice.pick(&[None, Some("--weights auto"), Some("--model-id m0")])
                .map(String::from),
        ),
        base: dice.flip().then(|| model(0)),
    }
}

pub(super) fn request(state: &State, kind: u8, at: &At, dice: u64, now_ms: u64) -> Option<Command> {
    let dice = &mut Dice(dice);
    let (name, token) = (dice.pick(&["pin", "other"]).to_owned(), dice.pick(&TOKENS));
    let generation = state.pin(&name).map_or(0, |pin| pin.generation);
    // A queued update needs three versions.
    let at = &At {
        m: dice.roll(4),
        ..*at
    };
    let (model, node, job) = (model(at.m), node(at.i), dice.roll(1000));
    let blobs = [manifest(at.m, 0).encode(), sources(0).encode()];
    if let Some(missing) = blobs
        .iter()
        .find(|bytes| state.blob(&Digest::sha256(bytes)).is_none())
    {
        return blob_parts(missing, now_ms).pop();
    }
    let [manifest, sources] = blobs.each_ref().map(|bytes| Digest::sha256(bytes));
    let latest = state
        .pin(&name)
        .map(|pin| &pin.pending.as_ref().unwrap_or(&pin.current).content.model);
    let staged = (0..4).find(|m| matches!(kind, 15 | 16 | 26) && latest == Some(&super::model(*m)));
    let mut create = Box::new(create_command(job, staged.unwrap_or(at.m), 0, at.i, &[at.i]));
    (create.sources, create.now_ms) = (BlobRef::Stored(sources), now_ms);
    let (priority, options, owner) = (0, JobOptions::default(), "owner".to_owned());
    let command = match kind {
        0..=7 => {
            let settings = PinSettings {
                keep: dice.pick(&[1, 2]),
                count: dice.flip().then_some(2),
                max_attempts: 2,
                ..PinSettings::default()
            };
            let content = (dice.roll(5) != 0).then_some(PinContent {
                model,
                manifest,
                sources,
                total_size_bytes: MIB,
                listed_by: None,
            });
            let terms = PinTerms {
                min_ready: dice.pick(&[MinReady::ALL, MinReady::Nodes(1)]),
                hold: dice.roll(4) == 0,
            };
            let (naming, keep_last_copy) = (content.as_ref().map(|_| naming(dice)), dice.flip());
            let change = match kind {
                0 => {
                    return Some(
                        PolicyChange::PutPin {
                            name,
                            generation,
                            settings,
                            content,
                        }
                        .at(now_ms),
                    );
                }
                1 | 2 => PlacementChange::PutPin {
                    name,
                    generation,
                    settings,
                    content,
                    keep_last_copy,
                },
                _ => PlacementChange::PutPinWithTerms {
                    name,
                    generation,
                    settings,
                    content,
                    keep_last_copy,
                    terms,
                },
            };
            match (dice.roll(4), naming) {
                (0, naming) => MetadataChange::PutOwnedPin {
                    owner,
                    change,
                    naming,
                }
                .at(now_ms),
                (1 | 2, Some(naming)) => NameChange::Request { change, naming }.at(now_ms),
                _ => change.at(now_ms),
            }
        }
        8 => PolicyChange::DeletePin { name }.at(now_ms),
        9 => MetadataChange::DeleteOwnedPin {
            owner,
            name,
            generation,
        }
        .at(now_ms),
        10 => PolicyChange::SwitchPin {
            name,
            generation,
            model,
        }
        .at(now_ms),
        11 => AccessChange::TransferPin {
            name,
            team: dice.pick(&TEAMS).map(String::from),
        }
        .at(now_ms),
        12..=14 => {
            let intent = dice
                .pick(&[
                    Purpose::Requested,
                    Purpose::Requested,
                    Purpose::Pull,
                    Purpose::Drain,
                ])
                .into();
            let (change, naming) = (
                PlacementChange::CreateJob {
                    create,
                    priority,
                    options,
                    intent,
                },
                naming(dice),
            );
            let command = Box::new(NameChange::Request { change, naming }.at(now_ms));
            match kind {
                12 => AccessChange::Push {
                    pin: dice.flip().then_some(name),
                    command,
                }
                .at(now_ms),
                _ => *command,
            }
        }
        // The remaining commands never have an author.
        15 | 16 | 26 => {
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
        17 => {
            return Some(
                PolicyChange::ChoosePinNodes {
                    name,
                    generation,
                    nodes: [node].into(),
                }
                .at(now_ms),
            );
        }
        18..=20 => {
            let (name, role, sha256) = (token.to_owned(), Role::Operate, Digest::sha256(token.as_bytes()));
            let restriction = Restriction {
                scope: scope(token),
                expires_ms: None,
            };
            let membership = Membership {
                team: name.clone(),
                models: vec![model.model_id],
            };
            return Some(match token {
                "admin" => PolicyChange::CreateToken { name, role, sha256 }.at(now_ms),
                "scoped" => AccessChange::CreateToken {
                    name,
                    role,
                    sha256,
                    restriction,
                }
                .at(now_ms),
                _ => AccessChange::CreateTeamToken {
                    name,
                    role,
                    sha256,
                    restriction,
                    membership,
                }
                .at(now_ms),
            });
        }
        21 => return Some(PolicyChange::RevokeToken { name: token.into() }.at(now_ms)),
        22 => {
            let (team, bytes) = (dice.pick(&TEAMS)?.into(), dice.pick(&[None, Some(0), Some(MIB)]));
            return Some(AccessChange::SetQuota { team, bytes }.at(now_ms));
        }
        23 => {
            let (model_id, commit) = (model.model_id, "c".repeat(40));
            return Some(
                NameChange::Resolve {
                    model_id,
                    commit,
                    naming: naming(dice),
                }
                .at(now_ms),
            );
        }
        24 => {
            return Some(
                PlacementChange::RaiseAttempts {
                    floor: dice.roll(9) as u64,
                }
                .at(now_ms),
            );
        }
        25 => {
            return Some(Command::Expire {
                causes: vec![(job_id(job), "slow".into())],
                now_ms,
            });
        }
        27 => return Some(PlacementChange::SkipUpdate { name, generation }.at(now_ms)),
        28 => {
            let (job, released) = (
                state.pin(&name)?.latest().jobs.values().next()?.id.clone(),
                [node].into(),
            );
            return Some(
                PlacementChange::AmendPinJob {
                    name,
                    generation,
                    job,
                    priority: 3,
                    released,
                }
                .at(now_ms),
            );
        }
        29 | 30 => {
            let generation = state.model_version(&model)?.generation;
            return Some(match kind {
                29 => PlacementChange::EvictExpendable {
                    model,
                    generation,
                    node,
                }
                .at(now_ms),
                _ => PlacementChange::ForgetModel { model, generation }.at(now_ms),
            });
        }
        31..=41 => return proceed(state, at.m, 0, now_ms),
        _ => {
            let code = dice.pick(&["checksum_mismatch", "source_not_found", "signature_refused"]);
            let failure = Failure {
                code: code.into(),
                message: "it failed".into(),
                retryable: dice.flip(),
            };
            let command = Box::new(Command::ReportFailed {
                report: report(state, at),
                failure,
                verified_bytes: 1,
                now_ms,
            });
            return Some(
                AccessChange::Because {
                    cause: Cause::new(code, "private"),
                    command,
                }
                .at(now_ms),
            );
        }
    };
    let author = Author {
        name: token.into(),
        scope: scope(token),
    };
    Some(state.attributed(command, (dice.roll(4) != 0).then_some(&author)))
}
