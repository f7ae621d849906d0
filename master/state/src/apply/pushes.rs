//! Jobs whose files a caller uploads.

use super::Apply;
use crate::{Command, Provenance, Reply};
use mooncake_proto::ids::ModelRef;

impl Apply<'_> {
    /// A push for a pin does not protect its version: if the caller never updates the pin, the version can be evicted.
    pub(super) fn push(&mut self, pin: Option<&String>, command: &Command) -> Reply {
        let Some(create) = command.created() else {
            let detail = "a push must create a job".into();
            return Reply::Invalid { detail };
        };
        let model = &create.model;
        let is_new = !self.state.is_sealed(model);
        let is_wanted = !is_new || self.state.live_jobs_of(model).next().is_some();
        let earlier = self.state.provenance(model).cloned();
        let reply = self.command(command);
        if reply != (Reply::Job { created: true }) {
            return reply;
        }
        if is_new {
            self.state.data.pushed.insert(model.clone(), ());
        }
        if let Some(pin) = pin {
            let unprotected = Some(Provenance::Superseded(pin.clone()));
            self.set_provenance(model, if is_wanted { earlier } else { unprotected });
            if let Some(record) = self.state.data.access.jobs.get_mut(&create.job) {
                record.pin = Some(pin.clone());
            }
        }
        reply
    }

    /// The pin has dropped the version, so a slow node need not finish the push that brought it.
    pub(super) fn cancel_pushes(&mut self, pin: &str, model: &ModelRef) {
        if !self.state.is_pushed(model) {
            return;
        }
        for id in self.live_jobs(model) {
            if self.state.job_origin(&id).pin.as_deref() == Some(pin) {
                self.cancel_job(&id, &[]);
            }
        }
    }
}
