//! Checks retention and charging for every short sequence of jobs and pins with which two parties (teams or the admin)
//! can use one version.

use super::*;
use crate::tests::golden::policy::start;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Distribute,
    Pin,
    KeepLastCopy,
    MoveOn,
    Unpin,
}

#[derive(Clone)]
struct Walk {
    state: State,
    version: PinContent,
    /// The parties that have asked for the version to stay.
    askers: Vec<&'static str>,
    steps: Vec<(&'static str, Step)>,
}

const ADMIN: &str = "admin";

impl Walk {
    /// Team `a` defines the model, and `b` and `c` only use it. Each party's token, team and pin share one name.
    fn new() -> Self {
        let mut state = with_tokens("a/a=org/* b/b=b/*+org/name c/c=c/*+org/name");
        let known = stored(&state, "r1").manifest;
        let mut manifest = Manifest::decode(state.blob(&known).unwrap()).unwrap();
        manifest.model.revision = "shared".into();
        apply(&mut state, blob_parts(&manifest.encode(), 0).remove(0));
        let version = PinContent {
            manifest: Digest::sha256(&manifest.encode()),
            ..stored(&state, "shared")
        };
        Self {
            state,
            version,
            askers: Vec::new(),
            steps: Vec::new(),
        }
    }

    fn job(&self) -> Box<CreateJob> {
        let id = JobId(format!("step-{}", self.steps.len()));
        let job = self
            .state
            .derive_job(id, self.version.manifest, &model(), vec![node()], 0);
        let mut create = job.unwrap().0;
        (create.model, create.manifest) =
            (self.version.model.clone(), BlobRef::Stored(self.version.manifest));
        create
    }

    fn put(&self, party: &str, content: PinContent, keep_last_copy: bool) -> Command {
        let generation = self.state.pin(party).map_or(0, |pin| pin.generation);
        let PolicyChange::PutPin {
            name,
            mut settings,
            content,
            ..
        } = put(party, generation, content)
        else {
            unreachable!()
        };
        settings.keep = 1;
        PlacementChange::PutPin {
            name,
            generation,
            settings,
            content,
            keep_last_copy,
        }
        .at(0)
    }

    /// Returns the walk after `party` takes `step`, or `None` if that step is not applicable now.
    fn take(&self, party: &'static str, step: Step) -> Option<Self> {
        let (mut next, model) = (self.clone(), &self.version.model);
        next.steps.push((party, step));
        let pin = self.state.pin(party);
        let (lists, keeps) = (
            pin.is_some_and(|pin| pin.version(model).is_some()),
            self.state.keeps_last_copy(party),
        );
        let (command, asks) = match step {
            Step::Distribute => (Command::CreateJob(next.job()), true),
            Step::Pin if !lists => (self.put(party, self.version.clone(), keeps), false),
            Step::KeepLastCopy if !keeps => {
                let is_its_old = match self.state.provenance(model) {
                    None => {
                        !lists
                            && self
                                .state
                                .pin_history(party)
                                .any(|event| event.model_ref == *model)
                    }
                    other => other == Some(&Provenance::Superseded(party.into())),
                };
                (self.put(party, pin?.latest().content.clone(), true), is_its_old)
            }
            Step::MoveOn if lists => (self.put(party, stored(&self.state, "r1"), keeps), keeps),
            Step::Unpin if lists => (PolicyChange::DeletePin { name: party.into() }.at(0), true),
            _ => return None,
        };
        let state = &mut next.state;
        let reply = match party {
            ADMIN => apply(state, command),
            token => apply_as(state, token, command),
        };
        assert!(!reply.is_refusal(), "{:?}: {reply:?}", next.steps);
        if state.model_version(model).is_none() && step == Step::Pin {
            let mut change = start(state.pin(party).unwrap().generation, next.job());
            if let PolicyChange::StartPinJob { name, .. } = &mut change {
                *name = party.into();
            }
            assert_eq!(apply(&mut next.state, change.at(0)), Reply::Done);
        }
        if asks && !next.askers.contains(&party) {
            next.askers.push(party);
        }
        // If only this party's deleted pin protected the version, its new pin ends that protection.
        if step == Step::Pin
            && next.askers == [party]
            && next.state.provenance(model) == Some(&Provenance::Pinned)
        {
            next.askers.clear();
        }
        Some(next)
    }

    fn check(&self) {
        let (state, model, steps) = (&self.state, &self.version.model, &self.steps);
        let payer = state.team_of_model(model).map_or(ADMIN, String::as_str);
        assert!(
            self.askers.is_empty() || !state.is_expendable(model),
            "lost: {steps:?}"
        );
        match self.askers[..] {
            [] => {}
            [only] => assert_eq!(payer, only, "{steps:?}"),
            _ => assert!(
                payer == ADMIN || (payer == "a" && self.askers.contains(&"a")),
                "{payer} pays: {steps:?}"
            ),
        }
        for (party, _) in state.pins_of(model) {
            let others = ["b", "c"].map(String::from);
            let mut others = others.iter().filter(|other| *other != party);
            assert!(
                !others.any(|other| state.is_kept_only_for(other, model)),
                "{steps:?}"
            );
        }
    }

    /// Checks every sequence of up to `depth` further steps, and returns the number of sequences.
    fn explore(&self, parties: [&'static str; 2], depth: usize) -> usize {
        self.check();
        let steps = [
            Step::Distribute,
            Step::Pin,
            Step::KeepLastCopy,
            Step::MoveOn,
            Step::Unpin,
        ];
        let moves = parties
            .into_iter()
            .flat_map(|party| steps.map(|step| (party, step)));
        let next = moves
            .filter(|_| depth > 0)
            .filter_map(|(party, step)| self.take(party, step));
        1 + next.map(|walk| walk.explore(parties, depth - 1)).sum::<usize>()
    }
}

#[test]
fn version_that_one_team_asked_to_keep_counts_against_its_quota_and_stays_protected() {
    for parties in [["a", "b"], ["b", "c"], [ADMIN, "b"]] {
        assert!(Walk::new().explore(parties, 5) > 1000);
    }
}
