//! Decides which versions stay when no pin lists them, and which team's quota they count against (the **payer**).
//!
//! A team or caller asks for a version to stay by creating a job, by deleting its pin, or with `keep_last_copy`. The
//! first to ask pays, and may delete the version. So when a second one asks, a team that only uses the model, and does
//! not define it, stops being the payer.

use super::Apply;
use crate::Provenance;
use mooncake_proto::ids::ModelRef;

impl Apply<'_> {
    /// Chooses the team whose quota counts this model. `is_known` means that the cluster already had the model with
    /// this content.
    pub(super) fn charge(&mut self, model: &ModelRef, is_known: bool) {
        match is_known && self.state.is_protected(model) {
            true => self.share(model, self.team.clone()),
            false => self.set_payer(model, self.team.clone()),
        }
    }

    /// Updates the payer when a team, or a caller without one, asks for a model that is already protected.
    fn share(&mut self, model: &ModelRef, team: Option<String>) {
        let defines = |team: &String| self.state.is_defined_by_team(team, &model.model_id);
        let payer = self.state.team_of_model(model);
        if payer.is_some_and(|payer| Some(payer) != team.as_ref() && !defines(payer)) {
            self.set_payer(model, team.filter(defines));
        }
    }

    fn set_payer(&mut self, model: &ModelRef, team: Option<String>) {
        if self.state.team_of_model(model) != team.as_ref() {
            let old = std::mem::replace(&mut self.model_record(model).payer, team.clone());
            self.state.index.set_payer(model, old.as_ref(), team.as_ref());
        }
    }

    pub(super) fn set_provenance(&mut self, model: &ModelRef, provenance: Option<Provenance>) {
        if self.state.has_placement() && self.state.provenance(model) != provenance.as_ref() {
            self.model_record(model).provenance = provenance;
        }
    }

    /// The versions that only this pin has asked for, and has dropped.
    fn old_versions(&self, name: &str) -> Vec<ModelRef> {
        let (models, superseded) = (
            self.state.data.models.iter(),
            Some(Provenance::Superseded(name.to_owned())),
        );
        Vec::from_iter(
            models
                .filter(|(_, record)| record.provenance == superseded)
                .map(|(model, _)| model.clone()),
        )
    }

    /// The team that owns the pin. Falls back to the team of the entry's author, which is needed while the pin is being
    /// created or deleted and so has no record.
    fn acting_team(&self, pin: &str) -> Option<String> {
        self.state.team_of_pin(pin).or(self.team.as_ref()).cloned()
    }

    /// Charges the pin's team for the old versions that its `keep_last_copy` protects.
    pub(super) fn charge_old_versions(&mut self, name: &str) {
        for model in self.old_versions(name) {
            self.set_payer(&model, self.acting_team(name));
        }
        // If a job has requested an old version since, only the pin's history still shows that the version was the
        // pin's.
        for event in Vec::from_iter(self.state.pin_history(name)) {
            let model = &event.model_ref;
            let is_old = self
                .state
                .pin(name)
                .is_some_and(|pin| pin.version(model).is_none());
            if is_old && self.state.provenance(model).is_none() {
                self.share(model, self.acting_team(name));
            }
        }
    }

    /// Keeps protecting the old versions of a deleted pin that had `keep_last_copy`.
    pub(super) fn protect_old_versions(&mut self, name: &str) {
        for model in self.old_versions(name) {
            self.set_provenance(&model, None);
        }
    }

    /// Called before the pin lists the model. If another team's deleted pin left the model behind, protects it
    /// permanently, so that an update of this pin cannot make it expendable.
    pub(super) fn version_added(&mut self, name: &str, model: &ModelRef) {
        if self.acting_team(name).as_ref() != self.state.team_of_model(model)
            && self.state.provenance(model) == Some(&Provenance::Pinned)
            && self.state.is_protected(model)
        {
            self.set_provenance(model, None);
        }
    }

    /// Called when the pin no longer lists `model`. A version becomes expendable only if the pin has moved on to
    /// another, not if the pin was deleted. `keeps` is the pin's `keep_last_copy`.
    pub(super) fn version_dropped(&mut self, name: &str, model: &ModelRef, keeps: bool, has_moved_on: bool) {
        let (state, team) = (&*self.state, self.acting_team(name));
        let asks = keeps || !has_moved_on;
        let is_foreign = |pin: &String| pin != name && state.team_of_pin(pin) != team.as_ref();
        match state.provenance(model) {
            None if asks => self.share(model, team),
            None | Some(Provenance::Adopted(_)) => {}
            Some(Provenance::Superseded(other))
                if (keeps && other == name) || state.keeps_last_copy(other) =>
            {
                if asks && is_foreign(other) {
                    self.share(model, team);
                    self.set_provenance(model, None);
                }
            }
            _ if keeps || has_moved_on => {
                self.set_provenance(model, Some(Provenance::Superseded(name.to_owned())));
                if keeps {
                    self.set_payer(model, team);
                }
            }
            _ => {
                // Protect the model permanently if it was pushed or another team's pin lists it. Otherwise an update of
                // another pin could give up copies that have no source, or that belong to another team.
                let is_final = state.is_pushed(model) || state.pins_of(model).any(|(pin, _)| is_foreign(pin));
                self.set_provenance(model, (!is_final).then_some(Provenance::Pinned));
                self.set_payer(model, team);
            }
        }
    }
}
