//! Released items that the node itself no longer uses.

use crate::{
    budget::{Limits, MemoryBudget},
    resources::Resources,
    store::{Artifact, NewArtifact, Reusable, SpacePolicy, Store, StoreConfig, StoreError, StoreOptions},
};
use std::sync::Arc;

pub(crate) fn default_limits() -> Limits {
    Limits::detect(MemoryBudget::detect())
}

impl Store {
    /// Creates or resumes the staging of a model version, and allocates its space. A staged one is returned as it is.
    /// Blocks from before a restart count once [`Artifact::rehash`] has hashed them. Blocking.
    pub fn begin_unhashed(&self, new: NewArtifact) -> Result<Arc<Artifact>, StoreError> {
        self.begin_staging(new, &Reusable::default())
    }

    /// Takes the directory's lock and recovers its content. Published models are checked by size and time, and
    /// staging is rehashed in the background. Blocking.
    pub fn open(config: StoreConfig) -> Result<Store, StoreError> {
        Self::open_with(config, SpacePolicy::default())
    }

    /// [`Store::open`] with a size limit or eviction.
    pub fn open_with(config: StoreConfig, policy: SpacePolicy) -> Result<Store, StoreError> {
        let options = StoreOptions {
            policy,
            ..config.into()
        };
        Self::new(options, Resources::new(default_limits())).inspect(Store::finish_rereads)
    }
}
