//! The serving end of a connection. It lets the peer read a slab until the peer acknowledges the read.

use crate::{
    choice::Endpoint,
    connection::{Grants, NotGranted},
    device::{Device, DeviceError},
    keeper::{Graveyard, Remains},
    pool::Lease,
    queue::{QueuePair, Way},
    rail::RailEnd,
    reader::Remote,
};
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// A value, such as a permit, that is held until its grant ends.
type GrantGuard = Box<dyn std::any::Any + Send>;

/// A serving queue pair and its readable buffers.
#[derive(Debug)]
pub(crate) struct ServingPair {
    pair: QueuePair,
    grants: Vec<(Lease, GrantGuard)>,
}

impl ServingPair {
    /// Destroys the queue pair, and only then frees the buffers. Blocking.
    pub(crate) fn bury(mut self) {
        self.pair.fail();
        if let Err(error) = self.pair.destroy() {
            tracing::warn!(%error, blocks = self.grants.len(), "a queue pair was not destroyed; keeping the memory that its peer may read");
            for (lease, _) in self.grants {
                lease.leak();
            }
        }
    }
}

/// The serving end, which a connection's sender and receiver share.
#[derive(Debug)]
pub struct Server {
    pair: Option<QueuePair>,
    device: Arc<Device>,
    way: Way,
    /// Held briefly, never across an await or a system call.
    grants: Mutex<Grants<(Lease, GrantGuard)>>,
    graveyard: Graveyard,
}

impl Server {
    /// Connects a new queue pair to `peer`, and returns the endpoint that the peer must connect to. Blocking.
    pub(crate) fn new(
        device: &Arc<Device>,
        way: Way,
        peer: &RailEnd,
        graveyard: Graveyard,
    ) -> Result<(Self, Endpoint), DeviceError> {
        let mut pair = QueuePair::answering(device, way)?;
        let first_packet = crate::random_24_bits();
        pair.grh_required |= peer.port.grh_required;
        pair.connect(&peer.endpoint, first_packet, false)?;
        let endpoint = pair.endpoint(first_packet);
        let server = Self {
            pair: Some(pair),
            device: device.clone(),
            way,
            grants: Mutex::default(),
            graveyard,
        };
        Ok((server, endpoint))
    }

    /// The device that serves the reads.
    pub fn device(&self) -> &Arc<Device> {
        &self.device
    }

    /// Names the device, port, GID and MTU for log messages.
    pub fn describe(&self) -> String {
        crate::describe(&self.device, &self.way)
    }

    /// Lets the peer read `lease` in response to request `id`. The peer must acknowledge the read `within` that time.
    /// `guard` is held until the grant ends.
    pub fn grant(&self, id: u64, lease: Lease, within: Duration, guard: GrantGuard) -> Remote {
        let remote = Remote {
            address: lease.address(),
            key: lease.remote_key(),
        };
        self.grants
            .lock()
            .grant(id, Instant::now(), within, (lease, guard));
        remote
    }

    /// Ends the grant for request `id`, which the peer has acknowledged.
    pub fn done(&self, id: u64) -> Result<(), NotGranted> {
        let memory = self.grants.lock().done(id)?;
        drop(memory);
        Ok(())
    }

    /// Whether request `id` is granted.
    pub fn grants(&self, id: u64) -> bool {
        self.grants.lock().contains(id)
    }

    /// The earliest time by which the peer must acknowledge one of its grants.
    pub fn deadline(&self) -> Option<Instant> {
        self.grants.lock().deadline()
    }

    /// The number of open grants.
    pub fn granted(&self) -> usize {
        self.grants.lock().len()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let grants = self.grants.lock().take_all();
        if let Some(pair) = self.pair.take() {
            self.graveyard
                .bury(Remains::ServingPair(ServingPair { pair, grants }));
        }
    }
}
