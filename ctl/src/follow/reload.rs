//! One reload, as a state machine without I/O. It says which step comes next, and is told how that went.
//!
//! However its steps fail, it ends in one of two ways: the engine serves one complete version, or it is out of service
//! and [marked](Step::Mark) so that another `follow` knows why.

#[cfg(test)]
mod tests;

/// The most attempts at a step that brings the engine back into service or resets its cache, and at replacing an
/// adapter that requests keep loading again.
const MAX_TRIES: u32 = 3;

/// How an engine is reloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// vLLM overwrites its weights, and neither waits for requests nor rolls back. So a failed load has damaged the
    /// weights, unless it [had no effect](Fault::had_no_effect).
    Vllm,
    /// SGLang waits for running requests, and rolls back a load that it rejects.
    Sglang,
    /// vLLM replaces an adapter while it serves, and keeps the old adapter's entries in its prefix cache.
    VllmAdapter,
    /// SGLang must unload an adapter first, and be paused meanwhile. Otherwise a request would load the old adapter
    /// again.
    SglangAdapter,
    /// The command of `--exec` does the reload.
    Command,
}

impl Protocol {
    /// Whether the engine only replaces the values of the tensors that it has.
    pub(super) fn reloads_in_place(self) -> bool {
        matches!(self, Self::Vllm | Self::Sglang)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    New,
    /// The version that the engine had before the reload.
    Previous,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Ends the running requests, and makes new ones wait.
    Pause,
    /// Records in the engine that its weights are unknown.
    Mark,
    /// Removes the adapter that the target is to replace, unless the engine can replace it in place.
    Unload(Target),
    Load(Target),
    /// Asks the engine whether it has the version.
    Verify(Target),
    /// Discards the KV cache entries that were computed with the adapter that the target has replaced.
    ResetCache(Target),
    /// Replaces the mark with the version's name.
    Label(Target),
    Resume,
    /// Takes the engine out of service.
    Disable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// Nothing listens at the engine's address.
    Down,
    /// The engine has not acted on the request, as with a wrong key or a loader that cannot reload.
    Ignored,
    /// The engine has no such route, so it has not acted on the request either.
    NoRoute,
    /// The engine has rejected the request as invalid.
    Rejected,
    /// The engine has failed to carry out the request, perhaps halfway.
    Failed,
    /// There was no response, so the engine may still be working on the request.
    Lost,
    /// The old adapter has been loaded again since it was unloaded.
    Occupied,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    /// The message for the user. It omits the directory, so that two loads that fail for the same reason have equal
    /// messages.
    pub(super) detail: String,
}

impl Fault {
    pub(super) fn new(kind: FaultKind, detail: impl Into<String>) -> Self {
        Self {
            kind,
            detail: detail.into(),
        }
    }

    pub(super) fn had_no_effect(&self) -> bool {
        matches!(
            self.kind,
            FaultKind::Down | FaultKind::Ignored | FaultKind::NoRoute
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weights {
    /// The engine has what it had before, perhaps loaded again.
    Untouched,
    /// The engine has the new version.
    Changed,
    /// The engine may have a mixture of both versions.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Reload {
    protocol: Protocol,
    /// Whether the engine's previous weights are still available to be loaded again.
    can_restore: bool,
    initial: Weights,
    weights: Weights,
    next: Option<Step>,
    /// `is_paused` and `is_marked` err on the side of true: they are also set if the step's outcome is unknown.
    is_paused: bool,
    is_marked: bool,
    is_disabled: bool,
    tries: u32,
    /// Why the new version could not be loaded. `restore_fault` is why the previous one could not be restored.
    fault: Option<Fault>,
    restore_fault: Option<Fault>,
}

impl Reload {
    /// Starts a reload. `weights` is `Unknown` if an earlier reload has left the engine's weights unknown.
    pub(super) fn new(protocol: Protocol, weights: Weights, can_restore: bool) -> Self {
        let is_disabled = weights == Weights::Unknown && protocol.reloads_in_place();
        Self {
            protocol,
            can_restore,
            initial: weights,
            weights,
            next: Some(match protocol {
                Protocol::Vllm | Protocol::VllmAdapter | Protocol::SglangAdapter => Step::Pause,
                _ => Step::Load(Target::New),
            }),
            is_paused: is_disabled,
            is_marked: is_disabled,
            is_disabled: false,
            tries: 0,
            fault: None,
            restore_fault: None,
        }
    }

    /// Returns the step to perform next, or `None` once the reload has ended.
    pub(super) fn next(&self) -> Option<Step> {
        self.next
    }

    pub(super) fn weights(&self) -> Weights {
        self.weights
    }

    /// Whether the engine was taken out of service on purpose.
    pub(super) fn is_disabled(&self) -> bool {
        self.is_disabled
    }

    /// Whether the engine should be serving, but could not be resumed.
    pub(super) fn needs_resume(&self) -> bool {
        self.is_paused && !self.is_disabled
    }

    /// Returns why the new version could not be loaded, and why the previous one could not be restored.
    pub(super) fn faults(&self) -> (Option<&Fault>, Option<&Fault>) {
        (self.fault.as_ref(), self.restore_fault.as_ref())
    }

    /// Takes the result of the step that [`Self::next`] returned, and determines the next one.
    pub(super) fn advance(&mut self, result: Result<(), Fault>) {
        let Some(step) = self.next else { return };
        let may_have_acted = !result.as_ref().is_err_and(Fault::had_no_effect);
        match step {
            Step::Pause => self.is_paused |= may_have_acted,
            Step::Mark => self.is_marked |= may_have_acted,
            Step::Unload(_) | Step::Load(_) if may_have_acted => self.weights = Weights::Unknown,
            _ => {}
        }
        self.next = match (step, result) {
            (Step::Pause, Ok(())) if self.protocol == Protocol::Vllm => Some(Step::Mark),
            (Step::Pause, Ok(())) => Some(Step::Unload(self.target())),
            (Step::Mark, _) if self.is_disabled => Some(Step::Disable),
            (Step::Mark, Ok(())) => Some(Step::Load(Target::New)),
            (
                Step::Unload(target),
                Ok(())
                | Err(Fault {
                    kind: FaultKind::Rejected,
                    ..
                }),
            ) => Some(Step::Load(target)),
            // vLLM's weights are not verified, because it only reports the label that `follow` gives it.
            (Step::Load(target), Ok(())) if self.protocol != Protocol::Vllm => Some(Step::Verify(target)),
            (Step::Verify(target), Ok(())) if self.protocol == Protocol::VllmAdapter => {
                Some(Step::ResetCache(target))
            }
            (Step::Load(target) | Step::Verify(target) | Step::ResetCache(target), Ok(())) => {
                self.weights = match target {
                    Target::New => Weights::Changed,
                    Target::Previous => Weights::Untouched,
                };
                // SGLang gets the version's label with the load, which clears the mark.
                self.is_marked &= self.protocol == Protocol::Vllm;
                self.settle()
            }
            (
                Step::Load(_),
                Err(Fault {
                    kind: FaultKind::Occupied,
                    ..
                }),
            ) if self.try_again() => Some(Step::Pause),
            (Step::ResetCache(_) | Step::Label(_) | Step::Resume | Step::Disable, Err(_))
                if self.try_again() =>
            {
                Some(step)
            }
            // The weights are right, so a wrong label is no reason to stay paused.
            (Step::Label(_), _) => {
                self.is_marked = false;
                self.settle()
            }
            (Step::Resume, result) => {
                self.is_paused = result.is_err();
                None
            }
            (Step::Disable, _) => None,
            (_, Err(fault)) => self.fail(fault),
        };
    }

    fn target(&self) -> Target {
        self.fault.as_ref().map_or(Target::New, |_| Target::Previous)
    }

    fn try_again(&mut self) -> bool {
        self.tries += 1;
        self.tries < MAX_TRIES
    }

    fn fail(&mut self, fault: Fault) -> Option<Step> {
        let is_first = self.fault.is_none();
        let is_alike = self.fault.as_ref().is_none_or(|first| *first == fault);
        let was_loading = matches!(self.next, Some(Step::Load(_))) && !fault.had_no_effect();
        let kind = fault.kind;
        *if is_first {
            &mut self.fault
        } else {
            &mut self.restore_fault
        } = Some(fault);
        // Restore only if the load has begun. An engine that has refused the first step would refuse that load too.
        let has_begun = was_loading
            || self.weights != self.initial
            || matches!(self.next, Some(Step::Verify(_) | Step::ResetCache(_)));
        if is_first && has_begun && self.can_restore {
            self.tries = 0;
            return Some(match self.protocol {
                Protocol::SglangAdapter | Protocol::VllmAdapter => Step::Unload(Target::Previous),
                _ => Step::Load(Target::Previous),
            });
        }
        match (self.protocol, kind) {
            _ if !was_loading => {}
            // SGLang has rejected every load of this reload with the same error, so the cause is not in the weights,
            // and no load has changed them.
            (Protocol::Sglang, FaultKind::Rejected) if is_alike => {
                (self.weights, self.restore_fault) = (self.initial, None)
            }
            // SGLang will finish with one version or the other, and then report which.
            (Protocol::Sglang, FaultKind::Lost) if is_alike && self.initial != Weights::Unknown => {
                return None;
            }
            _ => {}
        }
        self.settle()
    }

    /// Returns the next step that finishes the reload, once nothing more is to be loaded.
    fn settle(&mut self) -> Option<Step> {
        self.tries = 0;
        let holding = match self.weights {
            Weights::Unknown if self.protocol.reloads_in_place() => {
                self.is_disabled = true;
                return Some(if self.is_marked { Step::Disable } else { Step::Mark });
            }
            Weights::Changed => Target::New,
            // Without its adapter, an engine still serves everything else.
            _ => Target::Previous,
        };
        match self.is_marked {
            true => Some(Step::Label(holding)),
            false => self.is_paused.then_some(Step::Resume),
        }
    }
}
