//! The state machine against a model of each engine, with faults and kills at every step.

use super::*;
use FaultKind::*;

const PROTOCOLS: [Protocol; 5] = [
    Protocol::Vllm,
    Protocol::Sglang,
    Protocol::VllmAdapter,
    Protocol::SglangAdapter,
    Protocol::Command,
];
const FAULTS: [FaultKind; 7] = [Down, Ignored, NoRoute, Rejected, Failed, Lost, Occupied];

#[derive(Clone, Debug)]
struct Engine {
    protocol: Protocol,
    /// The version that the engine has. `None` stands for mixed weights, or for no adapter.
    has: Option<Target>,
    is_paused: bool,
    is_marked: bool,
    /// The prefix cache has entries of an adapter other than the loaded one.
    is_cache_stale: bool,
    /// A counter that makes the errors that depend on the weights differ from each other.
    errors: u32,
}

impl Engine {
    fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            has: Some(Target::Previous),
            is_paused: false,
            is_marked: false,
            is_cache_stale: false,
            errors: 0,
        }
    }

    fn is_in_place(&self) -> bool {
        matches!(self.protocol, Protocol::Vllm | Protocol::Sglang)
    }

    /// Performs a step, which fails with `fault`. With `acts`, a failed step still has its effect, if the kind of fault
    /// allows that.
    fn perform(&mut self, step: Step, fault: Option<FaultKind>, acts: bool) -> Result<(), Fault> {
        let fault = fault.filter(|kind| {
            *kind != Occupied || (self.protocol == Protocol::SglangAdapter && matches!(step, Step::Load(_)))
        });
        let fault = fault.map(|kind| {
            self.errors += u32::from(kind != Lost);
            Fault::new(kind, self.errors.to_string())
        });
        if fault.as_ref().is_some_and(|fault| fault.had_no_effect() || !acts) {
            return fault.map_or(Ok(()), Err);
        }
        match (step, fault.as_ref().map(|fault| fault.kind), self.protocol) {
            (Step::Pause | Step::Disable, ..) => self.is_paused = true,
            (Step::Resume, ..) => self.is_paused = false,
            (Step::Mark, ..) => self.is_marked = true,
            (Step::Label(target), ..) => {
                assert_eq!(self.has, Some(target), "a wrong label");
                self.is_marked = false;
            }
            (Step::Unload(_), ..) => self.has = None,
            (Step::Load(_), Some(Occupied), _) => self.has = Some(Target::Previous),
            (Step::Load(_), Some(Rejected), Protocol::Sglang) => {}
            (Step::Load(target), None, _) | (Step::Load(target), Some(Lost), Protocol::Sglang) => {
                assert!(
                    self.protocol != Protocol::Vllm || self.is_paused,
                    "requests see the load"
                );
                self.has = Some(target);
                self.is_cache_stale = self.protocol == Protocol::VllmAdapter;
                self.is_marked &= self.protocol == Protocol::Vllm;
            }
            (Step::Load(_), ..) => self.has = None,
            (Step::Verify(target), None, _) if self.has != Some(target) => {
                return Err(Fault::new(Failed, "another"));
            }
            (Step::Verify(_), ..) => {}
            (Step::ResetCache(_), ..) => self.is_cache_stale = false,
        }
        fault.map_or(Ok(()), Err)
    }

    /// Runs a reload for at most `steps`, as a `follow` that knows only what the engine says.
    fn reload(
        &mut self,
        can_restore: bool,
        steps: usize,
        mut fault: impl FnMut(usize, Step) -> (Option<FaultKind>, bool),
    ) -> Reload {
        let weights = if self.is_marked {
            Weights::Unknown
        } else {
            Weights::Untouched
        };
        let mut reload = Reload::new(self.protocol, weights, can_restore);
        for at in 0..steps {
            let Some(step) = reload.next() else { break };
            let (kind, acts) = fault(at, step);
            reload.advance(self.perform(step, kind, acts));
            let is_exposed =
                self.protocol == Protocol::Vllm && self.has.is_none() && !(self.is_paused && self.is_marked);
            assert!(
                !is_exposed,
                "a kill now would leave a mixture in service: {reload:?}"
            );
        }
        reload
    }

    fn check(&self, reload: &Reload) {
        let is_right = match reload.weights() {
            Weights::Changed => self.has == Some(Target::New),
            Weights::Untouched => self.has == Some(Target::Previous) && reload.faults().0.is_some(),
            Weights::Unknown => !self.is_in_place() || reload.is_disabled() || self.has.is_some(),
        };
        assert!(
            !self.is_cache_stale || reload.weights() == Weights::Unknown,
            "{self:?} {reload:?}"
        );
        let is_stuck = self.is_paused && !reload.is_disabled() && !reload.needs_resume();
        assert!(
            reload.next().is_none() && is_right && !is_stuck,
            "{self:?} {reload:?}"
        );
    }

    /// Checks that a new `follow` recovers the engine: it resumes an engine that is not marked, and then reloads it.
    fn check_recovery(&mut self) {
        self.is_paused &= self.is_marked;
        let reload = self.reload(true, 50, |_, _| (None, true));
        assert!(
            self.has == Some(Target::New) && !self.is_paused && !self.is_marked,
            "{self:?} {reload:?}"
        );
    }
}

#[test]
fn one_fault_or_a_kill_at_any_step_leaves_the_engine_serving_or_recoverable() {
    for (protocol, kind, acts) in PROTOCOLS.into_iter().flat_map(|p| {
        FAULTS
            .into_iter()
            .flat_map(move |k| [(p, k, false), (p, k, true)])
    }) {
        for (failing, killed_at) in
            (0..8).flat_map(|failing| (0..=12).map(move |killed_at| (failing, killed_at)))
        {
            let mut engine = Engine::new(protocol);
            let reload = engine.reload(true, killed_at, |at, _| ((at == failing).then_some(kind), acts));
            if killed_at == 12 {
                engine.check(&reload);
                assert!(engine.has.is_some() && !engine.is_paused, "{engine:?} {reload:?}");
            }
            engine.check_recovery();
        }
    }
}

#[test]
fn any_sequence_of_faults_ends_with_a_known_version_or_out_of_service() {
    for seed in 0..50_000_u64 {
        let mut draws =
            (0..).map(|draw| mooncake_proto::mesh::hash_id(&format!("{seed} {draw}")) as usize >> 8);
        let mut below = |bound: usize| draws.next().unwrap() % bound;
        let mut engine = Engine::new(PROTOCOLS[below(PROTOCOLS.len())]);
        let (can_restore, spread) = (below(4) > 0, FAULTS.len() + below(20));
        let reload = engine.reload(can_restore, 50, |_, _| {
            (FAULTS.get(below(spread)).copied(), below(2) == 0)
        });
        engine.check(&reload);
        // If the engine refused the mark, only the `follow` that disabled it knows that, so set the mark here.
        engine.is_marked |= reload.is_disabled();
        engine.check_recovery();
    }
}

/// Runs a reload in which `fails` decides the fault of each step. Returns the steps, and the final state of the
/// weights.
fn run(
    protocol: Protocol,
    can_restore: bool,
    fails: impl Fn(Step) -> Option<FaultKind>,
) -> (Vec<Step>, Weights) {
    let (mut reload, mut steps) = (Reload::new(protocol, Weights::Untouched, can_restore), Vec::new());
    while let Some(step) = reload.next() {
        reload.advance(fails(step).map_or(Ok(()), |kind| Err(Fault::new(kind, "the same text"))));
        steps.push(step);
    }
    (steps, reload.weights())
}

#[test]
fn failed_vllm_load_has_damaged_the_weights_unless_it_was_refused() {
    use {Step::*, Target::*};
    for (new, previous, can_restore, rest, weights) in [
        (
            Ignored,
            None,
            true,
            &[Label(Previous), Resume][..],
            Weights::Untouched,
        ),
        (
            Failed,
            None,
            true,
            &[Load(Previous), Label(Previous), Resume],
            Weights::Untouched,
        ),
        (
            Failed,
            Some(Failed),
            true,
            &[Load(Previous), Disable],
            Weights::Unknown,
        ),
        (
            Failed,
            Some(Ignored),
            true,
            &[Load(Previous), Disable],
            Weights::Unknown,
        ),
        (Rejected, None, false, &[Disable], Weights::Unknown),
    ] {
        let ended = run(Protocol::Vllm, can_restore, |step| match step {
            Load(New) => Some(new),
            Load(Previous) => previous,
            _ => None,
        });
        assert_eq!(ended, ([&[Pause, Mark, Load(New)], rest].concat(), weights));
    }
}

#[test]
fn vllm_adapter_is_rolled_back_if_the_cache_cannot_be_reset() {
    use {Step::*, Target::*};
    let replace = |target| [Unload(target), Load(target), Verify(target), ResetCache(target)];
    assert_eq!(
        run(Protocol::VllmAdapter, true, |_| None),
        (
            [&[Pause][..], &replace(New), &[Resume]].concat(),
            Weights::Changed
        )
    );
    let ended = run(Protocol::VllmAdapter, true, |step| {
        (step == ResetCache(New)).then_some(Rejected)
    });
    let steps = [
        &[Pause][..],
        &replace(New),
        &[ResetCache(New); 2],
        &replace(Previous),
        &[Resume],
    ]
    .concat();
    assert_eq!(ended, (steps, Weights::Untouched));
}
