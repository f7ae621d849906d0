//! Keeps branches and tags in step with models and pins.

use super::Apply;
use crate::{
    ListedRequest, Listing, Naming, RefName, Reply,
    listings::MAX_LISTINGS,
    names::{Claim, CommitRecord, MAX_NAMES},
};
use mooncake_proto::{catalog::MAIN, digest::Digest, ids::ModelRef, names::MOVED_ORDER};

/// The most commits that are known only to pull-through. Beyond this the oldest is forgotten, and later resolved again.
const MAX_RESOLVED: usize = 4096;

type Key = (String, String);

impl Apply<'_> {
    /// Fails if the listing of the commit is not stored.
    pub(super) fn check_listing(&self, naming: Option<&Naming>) -> Result<(), Reply> {
        let tree = naming.and_then(|naming| naming.hub.as_ref()?.tree);
        let missing = tree.filter(|digest| self.state.blob(digest).is_none());
        missing.map_or(Ok(()), |digest| Err(Reply::BlobMissing { digest }))
    }

    pub(super) fn resolve_name(
        &mut self,
        model_id: &str,
        commit: &str,
        naming: &Naming,
    ) -> Result<(), Reply> {
        self.check_listing(Some(naming))?;
        self.check_blob_room()?;
        self.note_former_id(model_id, naming);
        let key = (self.state.data.names.repository(model_id), commit.to_owned());
        let repository = self.state.repository(model_id);
        let is_taken = |name: &str| {
            repository
                .as_ref()
                .is_some_and(|known| known.named(name, |_| false).is_some())
        };
        let name = match &naming.name {
            RefName::Named(name) if is_taken(name) => return Ok(()),
            RefName::Named(name) => Some(name.clone()),
            RefName::Default | RefName::Commit => None,
        };
        self.set_facts(&key, model_id, naming);
        if self.record_mut(&key).resolved.is_none() {
            self.record_mut(&key).resolved = Some(self.next_order());
        }
        if let Some(name) = name.filter(|_| self.record_mut(&key).names.len() < MAX_NAMES) {
            // Use sequence number 0, so that any caller's request for the name takes precedence.
            self.record_mut(&key).names.entry(name).or_insert(0);
        }
        let records = self.state.data.names.records.iter();
        let unused = Vec::from_iter(records.filter(|(_, record)| record.versions.is_empty()));
        let oldest = unused.iter().min_by_key(|(_, record)| record.resolved);
        if let Some(key) = oldest
            .filter(|_| unused.len() > MAX_RESOLVED)
            .map(|(key, _)| Key::clone(key))
        {
            self.remove_record(&key);
        }
        Ok(())
    }

    /// Applies the hub's latest repository id: a rename merges two repositories, and the reuse of a former id splits them.
    fn note_former_id(&mut self, model_id: &str, naming: &Naming) {
        let Some(hub) = naming.hub.as_ref().filter(|hub| !hub.repo.is_empty()) else {
            return;
        };
        let (id, current) = (model_id.to_ascii_lowercase(), hub.repo.to_ascii_lowercase());
        if self.state.data.names.repository(&id) == current {
            return;
        }
        self.part(&id);
        self.part(&current);
        if id == current {
            return;
        }
        let names = &mut self.state.data.names;
        let former_ids = names.former_ids.clone().into_iter();
        for (former, (spelling, _)) in former_ids.filter(|(_, (_, repository))| *repository == id) {
            names.former_ids.insert(former, (spelling, current.clone()));
        }
        names
            .former_ids
            .insert(id.clone(), (model_id.to_owned(), current.clone()));
        for (target, record) in self.records_of(&id) {
            self.absorb(&(current.clone(), target.clone()), &hub.repo, record);
            self.remove_record(&(id.clone(), target));
        }
    }

    /// Splits a former repository id off as a repository of its own, with the versions that are stored under that id.
    fn part(&mut self, id: &str) {
        let Some((spelling, repository)) = self.state.data.names.former_ids.remove(id) else {
            return;
        };
        for (target, mut record) in self.records_of(&repository) {
            let is_moved = |model: &ModelRef| model.model_id.eq_ignore_ascii_case(id);
            record.versions.retain(is_moved);
            record.promised.retain(|model, _| is_moved(model));
            record.listings.retain(|listing| is_moved(&listing.model));
            (record.sealed, record.resolved) =
                (record.versions.iter().any(|m| self.state.is_sealed(m)), None);
            let moved = record.versions.clone();
            if !moved.is_empty() {
                self.absorb(&(id.to_owned(), target.clone()), &spelling, record);
            }
            for model in &moved {
                self.remove_version(&(repository.clone(), target.clone()), model, false);
            }
        }
    }

    /// Forgets the branches and tags that refer to this version. A node keeps the names that the cluster has lost (see
    /// [`mooncake_proto::names::keep_forgotten`]), so each node goes on resolving them as it does now.
    pub(super) fn withdraw_names(&mut self, model: &ModelRef) {
        let Some(mut repository) = self.state.repository(&model.model_id) else {
            return;
        };
        repository.withdraw_names(model);
        let id = self.state.data.names.repository(&model.model_id);
        for (target, _) in self.records_of(&id) {
            if let Some(revision) = repository.revision(&target) {
                let record = self.record_mut(&(id.clone(), target));
                record.names.retain(|name, _| revision.names.contains_key(name));
                record.order = record.order.min(revision.order);
            }
        }
    }

    fn records_of(&self, repository: &str) -> Vec<(String, CommitRecord)> {
        let records = self.state.data.names.of(repository);
        Vec::from_iter(records.map(|(target, record)| (target.clone(), record.clone())))
    }

    /// Merges `other` into the record with this key.
    fn absorb(&mut self, key: &Key, model_id: &str, other: CommitRecord) {
        let naming = Naming {
            hub: other.hub,
            base: other.base,
            ..Naming::default()
        };
        self.set_facts(key, model_id, &naming);
        other
            .listings
            .into_iter()
            .for_each(|listing| self.add_listing(key, listing));
        let record = self.record_mut(key);
        model_id.clone_into(&mut record.model_id);
        (record.order, record.resolved) = (record.order.max(other.order), record.resolved.or(other.resolved));
        record.sealed |= other.sealed;
        record.promised.extend(other.promised);
        record.versions.extend(other.versions);
        for (name, order) in other.names {
            record.take(&Claim {
                name,
                order,
                by_default: other.main_by_default,
            });
        }
    }

    pub(super) fn describe(&mut self, model: &ModelRef, naming: &Naming) {
        self.note_former_id(&model.model_id, naming);
        self.set_facts(&self.state.data.names.key(model), &model.model_id, naming);
        self.add_version(model);
    }

    pub(super) fn note_listing(&mut self, model: &ModelRef, listing: Option<&String>) {
        if listing.is_some() {
            self.record_mut(&self.state.data.names.key(model)).listing = listing.cloned();
        }
    }

    /// Remembers that `request` resolved to the version with this manifest and these sources.
    pub(super) fn note_listed(
        &mut self,
        model: &ModelRef,
        (manifest, sources): (Digest, Digest),
        request: Option<&ListedRequest>,
    ) {
        if let Some(request) = request.cloned() {
            let listing = Listing {
                request,
                model: model.clone(),
                manifest,
                sources,
                index: self.index,
            };
            self.describe(model, &Naming::default());
            self.add_listing(&self.state.data.names.key(model), listing);
        }
    }

    fn add_listing(&mut self, key: &Key, listing: Listing) {
        self.state.index.refer(listing.sources);
        self.drop_listings(key, |earlier| earlier.repeats(&listing));
        let listings = &mut self.record_mut(key).listings;
        listings.push(listing);
        if listings.len() > MAX_LISTINGS {
            let oldest = listings.remove(0);
            self.release(&oldest.sources);
        }
    }

    fn drop_listings(&mut self, key: &Key, is_dropped: impl Fn(&Listing) -> bool) {
        let listings = &mut self.record_mut(key).listings;
        for listing in Vec::from_iter(listings.extract_if(.., |listing| is_dropped(listing))) {
            self.release(&listing.sources);
        }
    }

    /// Starts treating 64-digit hub revisions as commits, and merges their versions' records into the records of those
    /// commits.
    pub(super) fn allow_long_commits(&mut self) {
        self.state.data.names.has_long_commits = true;
        for (old_key, record) in self.state.data.names.records.clone() {
            let key = record
                .versions
                .first()
                .map(|model| self.state.data.names.key(model));
            if let Some((_, target)) = key.filter(|(_, target)| *target != old_key.1) {
                self.absorb(&(old_key.0.clone(), target), &record.model_id.clone(), record);
                self.remove_record(&old_key);
            }
        }
    }

    /// Stores the model id, delta base and hub description in the commit's record, which it creates if necessary.
    fn set_facts(&mut self, key: &Key, model_id: &str, naming: &Naming) {
        let record = self.record_mut(key);
        if record.model_id.is_empty() {
            let current = naming
                .hub
                .as_ref()
                .map(|hub| &*hub.repo)
                .filter(|id| !id.is_empty());
            record.model_id = current.unwrap_or(model_id).to_owned();
        }
        if naming.base.is_some() {
            record.base.clone_from(&naming.base);
        }
        if naming.hub.is_some() && record.tree().is_none() {
            record.hub.clone_from(&naming.hub);
            if let Some(tree) = record.tree() {
                self.state.index.refer(tree);
            }
        }
    }

    /// Records a request for the version, by this name.
    pub(super) fn claim(&mut self, model: &ModelRef, name: &RefName, by_job: bool) {
        self.describe(model, &Naming::default());
        let (order, key) = (self.next_order(), self.state.data.names.key(model));
        let is_sealed = self.state.is_sealed(model);
        // A revision of the form `COMMIT-text` is a variant of that commit. It may lack the weights, so it must not
        // take `main` by default.
        let whole = model
            .revision
            .split_once('-')
            .map(|(commit, _)| (key.0.clone(), commit.to_owned()));
        let is_variant =
            whole.is_some_and(|whole| whole != key && self.state.data.names.records.contains_key(&whole));
        let by_default = by_job && *name == RefName::Default;
        let record = self.record_mut(&key);
        record.order = order;
        let name = match name {
            RefName::Named(name) => name.clone(),
            RefName::Default if !(by_default && is_variant) => MAIN.to_owned(),
            RefName::Default | RefName::Commit => return,
        };
        let claim = Claim {
            name,
            order,
            by_default,
        };
        if is_sealed || !by_job {
            return record.take(&claim);
        }
        let claims = record.promised.entry(model.clone()).or_default();
        claims.retain(|earlier| earlier.name != claim.name);
        claims.truncate(MAX_NAMES - 1);
        claims.push(claim);
    }

    /// Drops the branches and tags that earlier jobs requested for the model, if all those jobs have ended. Otherwise
    /// sealing the model would point those names at it. Called for a new job that is not a retry.
    pub(super) fn break_promises(&mut self, model: &ModelRef) {
        let key = self.state.data.names.key(model);
        let record = self.state.data.names.records.get(&key);
        if record.is_some_and(|record| record.promised.contains_key(model))
            && self.state.live_jobs_of(model).next().is_none()
        {
            self.record_mut(&key).promised.remove(model);
        }
    }

    /// Moves the requested branch or tag to the pin's new current version. A version that an earlier release pinned
    /// gets `main`, as it did in that release.
    pub(super) fn pin_switched(&mut self, pin: &str, model: &ModelRef) {
        if self.state.has_placement() {
            let name = self.state.pin_request(pin, model).map(|(name, _)| name.clone());
            self.claim(model, &name.unwrap_or_default(), false);
            self.note_request(model);
        }
    }

    /// Records the names of existing pins, when the cluster version starts to support names.
    pub(super) fn name_pins(&mut self) {
        let state = self.state.clone();
        let mut pins = Vec::from_iter(state.pins());
        pins.sort_by_key(|(_, pin)| pin.generation);
        for (name, pin) in pins {
            self.pin_switched(name, &pin.current.content.model);
        }
    }

    /// Records that a version is being moved between nodes. Nodes order an earlier release's versions by arrival time,
    /// and a drain must not change that order.
    pub(super) fn version_moved(&mut self, model: &ModelRef) {
        self.describe(model, &Naming::default());
        let record = self.record_mut(&self.state.data.names.key(model));
        if record.resolved.is_none() {
            record.order = record.order.max(MOVED_ORDER);
        }
    }

    /// Updates the commit's record, if there is one, after the model got a new job or was sealed.
    pub(super) fn add_version(&mut self, model: &ModelRef) {
        let sealed = self.state.is_sealed(model);
        let names = &mut self.state.data.names;
        let key = names.key(model);
        let is_news = |record: &CommitRecord| {
            !record.versions.contains(model)
                || (sealed && (!record.sealed || record.promised.contains_key(model)))
        };
        if names.records.get(&key).is_some_and(is_news) {
            let record = self.record_mut(&key);
            record.versions.insert(model.clone());
            record.sealed |= sealed;
            let claims = sealed.then(|| record.promised.remove(model));
            claims
                .into_iter()
                .flatten()
                .flatten()
                .for_each(|claim| record.take(&claim));
        }
    }

    /// Removes the version from its commit's record, once it has neither a model record nor a pin. Its names return to
    /// the commits that had them before, unless pull-through resolved this commit and the version was not `deleted`.
    pub(super) fn release_version(&mut self, model: &ModelRef, deleted: bool) {
        let state = &*self.state;
        if state.model_version(model).is_some() || state.pins_of(model).next().is_some() {
            return;
        }
        self.remove_version(&state.data.names.key(model), model, deleted);
    }

    fn remove_version(&mut self, key: &Key, model: &ModelRef, deleted: bool) {
        let Some(record) = self.state.data.names.records.get(key) else {
            return;
        };
        let mut others = record.versions.iter().filter(|other| *other != model);
        let sealed = others.any(|other| self.state.is_sealed(other));
        self.drop_listings(key, |listing| listing.model == *model);
        let record = self.record_mut(key);
        record.versions.remove(model);
        record.promised.remove(model);
        record.sealed = sealed;
        if record.versions.is_empty() && (deleted || record.resolved.is_none()) {
            self.remove_record(key);
        }
    }

    fn remove_record(&mut self, key: &Key) {
        let names = &mut self.state.data.names;
        let record = names.records.remove(key);
        let record = record.inspect(|record| self.state.index.remove_commit(key, record));
        if names.of(&key.0).next().is_none() {
            let former = names.former_ids.clone().into_iter();
            names.former_ids = former.filter(|(_, (_, current))| *current != key.0).collect();
        }
        record
            .iter()
            .flat_map(CommitRecord::blobs)
            .for_each(|blob| self.release(&blob));
    }

    fn record_mut(&mut self, key: &Key) -> &mut CommitRecord {
        let record = self.state.data.names.records.entry(key.clone()).or_default();
        self.state.index.remove_commit(key, record);
        self.edited.insert(key.clone());
        record
    }

    pub(super) fn index_edited_records(&mut self) {
        for key in &self.edited {
            if let Some(record) = self.state.data.names.records.get(key) {
                self.state.index.add_commit(key, record);
            }
        }
    }

    fn next_order(&mut self) -> u64 {
        let order = &mut self.state.data.names.order;
        *order = (*order).max(MOVED_ORDER) + 1;
        *order
    }
}
