//! The reading end of a connection. It reads blocks from the addresses that the peer grants, several concurrently.

use crate::{
    choice::Endpoint,
    connection::{MAX_READ_BYTES, OutOfOrder, Reads, parts},
    device::{Device, DeviceError},
    keeper::{Graveyard, Remains},
    pool::{Lease, MAX_SLAB_BYTES},
    queue::{Completion, CompletionQueue, QueuePair, ReadError, Way},
    rail::{PortInfo, RailEnd},
};
use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

/// How long to wait for the reads in flight to complete after their queue pair was moved to the error state. This is
/// short, because the card only has to flush them.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// The pause between two polls while waiting for flushed reads.
const DRAIN_PAUSE: Duration = Duration::from_millis(1);

/// Why reading from a connection failed. The connection is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum ReaderError {
    /// A read failed.
    #[error("{device}: {source}")]
    Read {
        /// The name of the local device.
        device: String,
        /// The error that the card reported.
        source: ReadError,
    },
    /// The local device was removed.
    #[error("{device} was removed")]
    Gone {
        /// The name of the local device.
        device: String,
    },
    /// A read did not complete by its deadline.
    #[error("{device}: an RDMA read timed out")]
    TimedOut {
        /// The name of the local device.
        device: String,
    },
    /// The card reported an unexpected completion.
    #[error("{device}: {source}")]
    OutOfOrder {
        /// The name of the local device.
        device: String,
        /// The reported and the expected read numbers.
        source: OutOfOrder,
    },
    /// Posting a read or polling for completions failed.
    #[error("{device}: {source}")]
    Call {
        /// The name of the local device.
        device: String,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<ReaderError> for io::Error {
    fn from(e: ReaderError) -> Self {
        let kind = match e {
            ReaderError::TimedOut { .. } => io::ErrorKind::TimedOut,
            _ => io::ErrorKind::ConnectionAborted,
        };
        Self::new(kind, e)
    }
}

/// Where a block is in the peer's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The address of the block's first byte.
    pub address: u64,
    /// The remote key that permits reading the block.
    pub key: u32,
}

/// The queue pair, completion queue and reads in flight of a reading end. They are kept together because the reads'
/// buffers may be freed only after the queue pair is destroyed.
#[derive(Debug)]
pub(crate) struct Asking {
    pair: QueuePair,
    queue: CompletionQueue,
    reads: Reads<Lease>,
}

impl Asking {
    /// Stops the queue pair, drains its reads, destroys it, and only then frees the buffers. `gone` says that the
    /// device was removed, so there is nothing to drain. Blocks for up to [`DRAIN_TIME`], plus the time in the kernel.
    pub(crate) fn bury(mut self, gone: bool) {
        self.pair.fail();
        let until = Instant::now() + DRAIN_TIME;
        let mut completions = Vec::new();
        while !gone && !self.reads.are_drained() && Instant::now() < until {
            if self.queue.poll(&mut completions).is_err() {
                break;
            }
            match completions.is_empty() {
                true => std::thread::sleep(DRAIN_PAUSE),
                false => completions.drain(..).for_each(|c| self.reads.completed(c.number)),
            }
        }
        match self.pair.destroy() {
            Ok(()) => drop(self.queue),
            Err(error) => {
                tracing::warn!(%error, blocks = self.reads.len(), "a queue pair was not destroyed; keeping the memory that it reads into");
                std::mem::forget(self.queue);
                self.reads.into_rest().for_each(Lease::leak);
            }
        }
    }
}

/// The reading end of a connection, before it is connected to a peer.
#[derive(Debug)]
pub struct Offer {
    /// The future reader. Its `Drop` also cleans up an offer that is never connected.
    reader: Reader,
    way: Way,
    port: PortInfo,
    first_packet: u32,
    depth: u32,
}

impl Offer {
    /// Creates the queue pair and completion queue of a connection. Blocks; must be called in a runtime.
    pub(crate) fn new(
        device: &Arc<Device>,
        way: Way,
        port: PortInfo,
        (depth, max_read): (u32, u32),
        spin: Duration,
        graveyard: Graveyard,
    ) -> Result<Self, DeviceError> {
        let max_read = max_read.clamp(1, MAX_READ_BYTES);
        let requests = depth * (MAX_SLAB_BYTES as u32).div_ceil(max_read);
        let requests = requests.min(device.limits().queue_len);
        let queue = CompletionQueue::new(device, requests)?;
        let pair = QueuePair::asking(device, way, &queue, requests)?;
        // Limit the depth to the number of largest blocks whose work requests fit in the queue.
        let depth = depth
            .min(requests / (MAX_SLAB_BYTES as u32).div_ceil(max_read))
            .max(1);
        let asking = Asking {
            pair,
            queue,
            reads: Reads::new(depth),
        };
        Ok(Self {
            reader: Reader {
                asking: Some(asking),
                device: device.clone(),
                completions: Vec::new(),
                max_read,
                spin,
                graveyard,
            },
            way,
            port,
            first_packet: crate::random_24_bits(),
            depth,
        })
    }

    /// The parameters that the peer needs in order to connect.
    pub fn endpoint(&self) -> Endpoint {
        self.reader.asking().pair.endpoint(self.first_packet)
    }

    /// [`Offer::endpoint`] with the properties of its port.
    pub fn rail_end(&self) -> RailEnd {
        RailEnd {
            endpoint: self.endpoint(),
            port: self.port,
        }
    }

    /// The maximum number of blocks that this end reads concurrently.
    pub fn depth(&self) -> u32 {
        self.depth
    }

    /// Names the device, port, GID and MTU for log messages.
    pub fn describe(&self) -> String {
        crate::describe(&self.reader.device, &self.way)
    }

    /// Like [`Offer::connect`], and honours the requirements of the peer's port.
    pub fn connect_rail(mut self, peer: &RailEnd) -> Result<Reader, DeviceError> {
        let asking = self.reader.asking.as_mut().expect("taken in drop only");
        asking.pair.grh_required |= peer.port.grh_required;
        self.connect(&peer.endpoint)
    }

    /// Connects to the endpoint that the peer sent in response to this offer. Blocks.
    pub fn connect(mut self, peer: &Endpoint) -> Result<Reader, DeviceError> {
        let asking = self.reader.asking.as_mut().expect("taken in drop only");
        asking.pair.connect(peer, self.first_packet, true)?;
        Ok(self.reader)
    }
}

/// The reading end of a connection.
#[derive(Debug)]
pub struct Reader {
    /// This is `None` only after `drop` has passed it to the keeper thread.
    asking: Option<Asking>,
    device: Arc<Device>,
    completions: Vec<Completion>,
    max_read: u32,
    spin: Duration,
    graveyard: Graveyard,
}

impl Reader {
    fn asking(&self) -> &Asking {
        self.asking.as_ref().expect("taken in drop only")
    }

    /// The local device that performs the reads.
    pub fn device(&self) -> &Arc<Device> {
        &self.device
    }

    /// Whether the read of another block may start.
    pub fn has_room(&self) -> bool {
        self.asking().reads.has_room()
    }

    /// The number of blocks in flight.
    pub fn under_way(&self) -> usize {
        self.asking().reads.len()
    }

    /// Starts reading `len` bytes into `lease`, with a timeout of `within`. [`Reader::next`] returns the blocks in the
    /// order in which they were started.
    pub fn begin(
        &mut self,
        lease: Lease,
        len: u32,
        from: Remote,
        within: Duration,
    ) -> Result<(), ReaderError> {
        let device = self.device.name().name.clone();
        let end = from.address.checked_add(len.into());
        if end.is_none() || len == 0 || len as usize > lease.len() {
            let source = io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{len} bytes at {:#x} into {}", from.address, lease.len()),
            );
            return Err(ReaderError::Call { device, source });
        }
        let asking = self.asking.as_mut().expect("taken in drop only");
        let number = asking.reads.next_number();
        let mut failed = None;
        for part in parts(len, self.max_read) {
            let there = (from.address + u64::from(part.offset), from.key);
            // SAFETY: `lease` is moved into `asking.reads` below, even if posting fails, so nothing else can access its
            // slab. It is released only when its read has completed, or when `Asking::bury` has destroyed the queue
            // pair.
            let posted = unsafe {
                asking
                    .pair
                    .post_read(number, &lease, part.offset, part.len, there, part.last)
            };
            if let Err(source) = posted {
                failed = Some(source);
                break;
            }
        }
        asking.reads.begin(Instant::now() + within, lease);
        match failed {
            Some(source) => Err(ReaderError::Call { device, source }),
            None => Ok(()),
        }
    }

    /// Waits for the next block that has been read. If no read is in flight, this returns only when the device is
    /// removed. Cancel safe.
    pub async fn next(&mut self) -> Result<Lease, ReaderError> {
        let device = || self.device.name().name.clone();
        loop {
            let asking = self.asking.as_mut().expect("taken in drop only");
            if !self.completions.is_empty() {
                let Completion { number, error } = self.completions.remove(0);
                if let Some(source) = error {
                    return Err(ReaderError::Read {
                        device: device(),
                        source,
                    });
                }
                return asking
                    .reads
                    .ended(number)
                    .map_err(|source| ReaderError::OutOfOrder {
                        device: device(),
                        source,
                    });
            }
            let Some(deadline) = asking.reads.deadline() else {
                self.device.gone().cancelled().await;
                return Err(ReaderError::Gone { device: device() });
            };
            tokio::select! {
                biased;
                () = self.device.gone().cancelled() => return Err(ReaderError::Gone { device: device() }),
                waited = asking.queue.wait(self.spin, &mut self.completions) => {
                    self.completions.iter().for_each(|c| asking.reads.completed(c.number));
                    waited.map_err(|source| ReaderError::Call { device: device(), source })?;
                }
                () = tokio::time::sleep_until(deadline.into()) => return Err(ReaderError::TimedOut { device: device() }),
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(asking) = self.asking.take() {
            self.graveyard.bury(Remains::Asking(asking, self.device.clone()));
        }
    }
}
