//! The resources that all parts of a node share. They are built once, from the node's [`Limits`], and passed to the
//! constructors.

use crate::{budget::Limits, downlink::Downlink, memory::Pool};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug)]
pub(crate) struct Resources {
    pub(crate) limits: Limits,
    pub(crate) buffers: Pool,
    pub(crate) downlink: Downlink,
    /// The memory budget for blocks that are requested from peers and not yet written, and for the store's cache of
    /// recent blocks.
    pub(crate) window: ByteBudget,
    /// One permit per block that is being written, from any source or peer.
    pub(crate) write_slots: Arc<Semaphore>,
}

impl Resources {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self {
            buffers: Pool::default(),
            downlink: Downlink::default(),
            window: ByteBudget::new(limits.window_bytes),
            write_slots: Arc::new(Semaphore::new(limits.writers)),
            limits,
        })
    }
}

/// A semaphore for bytes. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ByteBudget(Arc<Semaphore>);

impl ByteBudget {
    /// Bytes per permit.
    const UNIT: usize = 1024;

    pub(crate) fn new(bytes: u64) -> Self {
        Self(Arc::new(Semaphore::new((bytes / Self::UNIT as u64) as usize)))
    }

    pub(crate) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let units = bytes.div_ceil(Self::UNIT) as u32;
        self.0.clone().try_acquire_many_owned(units).ok()
    }

    pub(crate) async fn take(&self, bytes: usize) -> OwnedSemaphorePermit {
        let units = bytes.div_ceil(Self::UNIT) as u32;
        self.0
            .clone()
            .acquire_many_owned(units)
            .await
            .expect("never closed")
    }

    /// Returns to the budget what `permit` covers beyond `bytes`.
    pub(crate) fn shrink(permit: &mut OwnedSemaphorePermit, bytes: usize) {
        drop(permit.split(permit.num_permits().saturating_sub(bytes.div_ceil(Self::UNIT))));
    }

    #[cfg(test)]
    pub(crate) fn available(&self) -> usize {
        self.0.available_permits() * Self::UNIT
    }
}
