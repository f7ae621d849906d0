//! Completion queues and queue pairs.

use crate::{
    choice::{Endpoint, Gid, Layer, Mtu},
    connection::Phase,
    device::{Device, DeviceError, check, set_nonblocking, status_text},
    slab::Slab,
    sys::{
        self, AhAttr, GlobalRoute, IbvCompChannel, IbvCq, IbvQp, QpAttr, QpCap, QpInitAttr, SendWr, Sge, Wc,
    },
};
use std::{
    fmt, io,
    os::fd::{AsRawFd, BorrowedFd, OwnedFd},
    ptr::{NonNull, null_mut},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::io::{Interest, unix::AsyncFd};

/// The maximum number of completions to take in one poll call.
const POLL_BATCH: usize = 16;
/// The acknowledgment timeout, as a verbs exponent: 4.096 µs × 2^17 = 0.54 s. A lost packet costs at most one timeout.
/// With [`RETRIES`], a read from an unresponsive peer fails after about four seconds.
const ACK_TIMEOUT: u8 = 17;
/// The number of retransmissions. This is the maximum that the verbs API allows.
const RETRIES: u8 = 7;
/// The code for a "receiver not ready" delay of 0.64 ms. Reads never cause that condition, but the API needs a value.
const MIN_RNR_TIMER: u8 = 12;
/// The hop limit of outgoing packets. It is above 1 because RoCE v2 packets may cross routers.
const HOP_LIMIT: u8 = 64;

/// The result of a read, taken from a completion queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Completion {
    /// The number with which the read was posted.
    pub number: u64,
    /// The error, if the read failed. The queue pair is unusable after any error.
    pub error: Option<ReadError>,
}

/// Why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a read ended with '{text}' (status {status}, vendor code {vendor:#x})")]
pub struct ReadError {
    /// The `ibv_wc_status` code.
    pub status: i32,
    /// The libibverbs description of the status.
    pub text: String,
    /// The card's vendor-specific error code.
    pub vendor: u32,
}

/// A completion queue whose events wake a task.
pub(crate) struct CompletionQueue {
    queue: NonNull<IbvCq>,
    channel: NonNull<IbvCompChannel>,
    /// A duplicate of the completion channel's descriptor, registered with Tokio.
    events: Option<AsyncFd<OwnedFd>>,
    /// Whether a notification has been requested and its event not yet taken. Requesting one is a call into the kernel,
    /// and this flag avoids most of those calls.
    armed: AtomicBool,
    device: Arc<Device>,
}

// SAFETY: this value owns the libibverbs objects at `queue` and `channel`, and frees them only in `drop`. libibverbs is
// thread-safe, so any thread may use or free them.
unsafe impl Send for CompletionQueue {}
// SAFETY: `queue` and `channel` never change, and libibverbs allows concurrent calls on them, because it locks their
// shared state itself. `armed` is atomic.
unsafe impl Sync for CompletionQueue {}

impl fmt::Debug for CompletionQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CompletionQueue")
            .field("device", &self.device)
            .finish_non_exhaustive()
    }
}

impl CompletionQueue {
    /// Creates a queue that holds `len` completions, or the device's maximum. Must be called in a runtime.
    pub(crate) fn new(device: &Arc<Device>, len: u32) -> Result<Self, DeviceError> {
        let verbs = device.verbs;
        // SAFETY: the borrowed `device` keeps its context open during the call.
        let channel = unsafe { (verbs.create_comp_channel)(device.context.as_ptr()) };
        let channel = NonNull::new(channel)
            .ok_or_else(|| device.call_failed("creating a completion channel", io::Error::last_os_error()))?;
        // Spread the queues over the device's interrupt vectors, so that different cores handle them.
        // SAFETY: `device` keeps its context open. Only `num_comp_vectors` is read, which does not change.
        let vectors = unsafe { device.context.as_ref() }.num_comp_vectors.max(1);
        let vector = Arc::strong_count(device) as i32 % vectors;
        let len = i32::try_from(len.min(device.limits().completions)).unwrap_or(i32::MAX);
        // SAFETY: `device` keeps its context open, and `channel` was just created on that context. The user context may
        // be null.
        let queue =
            unsafe { (verbs.create_cq)(device.context.as_ptr(), len, null_mut(), channel.as_ptr(), vector) };
        let Some(queue) = NonNull::new(queue) else {
            let error = device.call_failed("creating a completion queue", io::Error::last_os_error());
            // SAFETY: `channel` was created above, no queue is attached to it, and it is not used again.
            unsafe { (verbs.destroy_comp_channel)(channel.as_ptr()) };
            return Err(error);
        };
        let mut made = Self {
            queue,
            channel,
            events: None,
            armed: AtomicBool::new(false),
            device: device.clone(),
        };
        // SAFETY: `made` owns `channel`, and keeps it and its descriptor open until after `watched` has duplicated
        // `fd`.
        let fd = unsafe { BorrowedFd::borrow_raw(channel.as_ref().fd) };
        made.events = Some(watched(fd).map_err(|e| device.call_failed("watching a completion channel", e))?);
        Ok(made)
    }

    /// Appends the available completions to `out`, and returns how many there were. Does not wait.
    pub(crate) fn poll(&self, out: &mut Vec<Completion>) -> io::Result<usize> {
        let mut taken = 0;
        loop {
            // SAFETY: `Wc` contains only integers, so all zeros is a valid value.
            let mut batch: [Wc; POLL_BATCH] = unsafe { std::mem::zeroed() };
            // SAFETY: `self` owns `self.queue` until `drop`, and `self.device` keeps the queue's context open, whose
            // `ops` libibverbs has filled. The call writes at most `POLL_BATCH` entries, the length of the local
            // `batch`.
            let got = unsafe {
                let poll = (*(*self.queue.as_ptr()).context)
                    .ops
                    .poll_cq
                    .ok_or_else(incomplete)?;
                poll(self.queue.as_ptr(), POLL_BATCH as i32, batch.as_mut_ptr())
            };
            let got =
                usize::try_from(got).map_err(|_| io::Error::other("the completion queue cannot be read"))?;
            out.extend(batch[..got].iter().map(|wc| self.completion(wc)));
            taken += got;
            if got < POLL_BATCH {
                return Ok(taken);
            }
        }
    }

    fn completion(&self, wc: &Wc) -> Completion {
        let error = (wc.status != sys::WC_SUCCESS).then(|| ReadError {
            status: wc.status,
            text: status_text(self.device.verbs, wc.status),
            vendor: wc.vendor_err,
        });
        Completion {
            number: wc.wr_id,
            error,
        }
    }

    /// Requests an event on the channel for the next completion.
    fn arm(&self) -> io::Result<()> {
        if self.armed.load(Ordering::Relaxed) {
            return Ok(());
        }
        // SAFETY: `self` owns `self.queue` until `drop`, and `self.device` keeps the queue's context open, whose `ops`
        // libibverbs has filled.
        let rc = unsafe {
            let arm = (*(*self.queue.as_ptr()).context)
                .ops
                .req_notify_cq
                .ok_or_else(incomplete)?;
            arm(self.queue.as_ptr(), 0)
        };
        check(rc)?;
        self.armed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Takes and acknowledges the pending events. The queue cannot be destroyed while an event is unacknowledged.
    fn take_events(&self) -> io::Result<()> {
        loop {
            let (mut queue, mut context) = (null_mut(), null_mut());
            // SAFETY: `self` owns `self.channel` until the end of `drop`, and the call writes only to the two locals.
            // It does not block, because `watched` made the descriptor non-blocking.
            let rc =
                unsafe { (self.device.verbs.get_cq_event)(self.channel.as_ptr(), &mut queue, &mut context) };
            if rc != 0 {
                let error = io::Error::last_os_error();
                return match error.kind() {
                    io::ErrorKind::WouldBlock => Ok(()),
                    io::ErrorKind::Interrupted => continue,
                    _ => Err(error),
                };
            }
            self.armed.store(false, Ordering::Relaxed);
            // SAFETY: `queue` is `self.queue`, the channel's only queue, which `self` keeps alive. Exactly one event
            // was just taken from it.
            unsafe { (self.device.verbs.ack_cq_events)(queue, 1) };
        }
    }

    /// Waits for at least one completion, and appends it to `out`. Busy-polls for `spin` before sleeping. Cancel safe.
    pub(crate) async fn wait(&self, spin: Duration, out: &mut Vec<Completion>) -> io::Result<()> {
        if self.poll(out)? > 0 {
            return Ok(());
        }
        if !spin.is_zero() {
            let until = Instant::now() + spin;
            while Instant::now() < until {
                if self.poll(out)? > 0 {
                    return Ok(());
                }
                std::hint::spin_loop();
            }
        }
        let events = self.events.as_ref().expect("set where it is made");
        loop {
            self.arm()?;
            // Poll again, because a completion that arrived before the queue was armed raises no event.
            if self.poll(out)? > 0 {
                return Ok(());
            }
            let mut ready = events.ready(Interest::READABLE | Interest::ERROR).await?;
            self.take_events()?;
            ready.clear_ready();
        }
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        // Take and acknowledge the pending events before destroying the queue. If `events` is `None`, the queue was
        // never armed, and reading from its channel could block.
        if self.events.take().is_some() {
            let _ = self.take_events();
        }
        // SAFETY: `self` owns `queue` and `channel`, and destroys each only here, the queue first. The queue pair that
        // used the queue is already destroyed, because `Asking`, which owns both, drops the pair first.
        let rcs = unsafe {
            let queue = (self.device.verbs.destroy_cq)(self.queue.as_ptr());
            [
                queue,
                (self.device.verbs.destroy_comp_channel)(self.channel.as_ptr()),
            ]
        };
        if rcs.iter().any(|rc| self.device.destroyed(*rc).is_err()) {
            tracing::warn!(device = %self.device.name().name, ?rcs, "a completion queue was not destroyed cleanly");
        }
    }
}

fn incomplete() -> io::Error {
    io::Error::other("the device's driver lacks a required verbs call")
}

fn watched(fd: BorrowedFd<'_>) -> io::Result<AsyncFd<OwnedFd>> {
    let own = fd.try_clone_to_owned()?;
    // This also makes the original descriptor non-blocking, because duplicates share their status flags.
    set_nonblocking(own.as_raw_fd())?;
    // SAFETY: the `AsyncFd` takes ownership of `own`, so nothing can close or replace the descriptor while it is
    // registered.
    unsafe { AsyncFd::register_with_interest(own, Interest::READABLE | Interest::ERROR) }
        .map_err(io::Error::from)
}

/// The local port and addresses that a connection uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Way {
    /// The port number.
    pub port: u8,
    /// The GID that addresses the port.
    pub gid: Gid,
    /// The port's InfiniBand address (local identifier).
    pub lid: u16,
    /// The largest path MTU that this end will use.
    pub mtu: Mtu,
    /// The traffic class of outgoing packets. If the network classifies RoCE by DSCP, this is four times the code
    /// point.
    pub traffic_class: u8,
}

/// A reliable-connected queue pair: one end of an RDMA connection.
pub(crate) struct QueuePair {
    pair: NonNull<IbvQp>,
    phase: Phase,
    device: Arc<Device>,
    way: Way,
    /// Whether the port at either end requires a global route header.
    pub(crate) grh_required: bool,
}

// SAFETY: this value owns the libibverbs object at `pair` until `destroy` or `drop`. libibverbs is thread-safe, so any
// thread may use or destroy it.
unsafe impl Send for QueuePair {}
// SAFETY: methods that take `&self` only read `qp_num` through `pair`, and that never changes. Every call that modifies
// the queue pair needs `&mut self` or `self`.
unsafe impl Sync for QueuePair {}

impl fmt::Debug for QueuePair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueuePair")
            .field("number", &self.number())
            .field("phase", &self.phase)
            .finish_non_exhaustive()
    }
}

impl QueuePair {
    /// Creates a queue pair for the reading end, with up to `reads` work requests in flight that complete in `queue`.
    pub(crate) fn asking(
        device: &Arc<Device>,
        way: Way,
        queue: &CompletionQueue,
        reads: u32,
    ) -> Result<Self, DeviceError> {
        Self::new(device, way, queue.queue, reads)
    }

    /// Creates a queue pair for the serving end, which posts no work requests.
    pub(crate) fn answering(device: &Arc<Device>, way: Way) -> Result<Self, DeviceError> {
        Self::new(device, way, device.sink, 1)
    }

    fn new(
        device: &Arc<Device>,
        way: Way,
        queue: NonNull<IbvCq>,
        requests: u32,
    ) -> Result<Self, DeviceError> {
        let link = device.link(way.port);
        let pkey_index = link.pkey_index.ok_or_else(|| {
            device.call_failed("looking up the partition key", io::ErrorKind::NotFound.into())
        })?;
        let mut init = QpInitAttr {
            qp_context: null_mut(),
            send_cq: queue.as_ptr(),
            recv_cq: queue.as_ptr(),
            srq: null_mut(),
            cap: QpCap {
                max_send_wr: requests.clamp(1, device.limits().queue_len),
                max_recv_wr: 1,
                max_send_sge: 1,
                max_recv_sge: 1,
                max_inline_data: 0,
            },
            qp_type: sys::QPT_RC,
            sq_sig_all: 0,
        };
        // SAFETY: `init` is a local that outlives the call. The protection domain and `queue` outlive the new pair: the
        // pair holds an `Arc` of the device, and `queue` belongs to that device or to the pair's owner.
        let pair = unsafe { (device.verbs.create_qp)(device.domain.as_ptr(), &mut init) };
        let pair = NonNull::new(pair)
            .ok_or_else(|| device.call_failed("creating a queue pair", io::Error::last_os_error()))?;
        let mut made = Self {
            pair,
            phase: Phase::Reset,
            device: device.clone(),
            way,
            grh_required: link.grh_required,
        };
        let mut attr = QpAttr {
            qp_state: sys::QPS_INIT,
            pkey_index,
            port_num: way.port,
            // Peers may read the memory whose key they were given. No peer may ever write.
            qp_access_flags: sys::ACCESS_REMOTE_READ as u32,
            ..QpAttr::default()
        };
        let mask = sys::QP_STATE | sys::QP_PKEY_INDEX | sys::QP_PORT | sys::QP_ACCESS_FLAGS;
        made.modify(
            &mut attr,
            mask,
            Phase::Initialized,
            "binding a queue pair to its port",
        )?;
        Ok(made)
    }

    fn modify(
        &mut self,
        attr: &mut QpAttr,
        mask: i32,
        next: Phase,
        what: &'static str,
    ) -> Result<(), DeviceError> {
        assert!(self.phase.may_become(next), "{next:?} after {:?}", self.phase);
        // SAFETY: `self` owns `self.pair` until `destroy` or `drop`, and is borrowed exclusively. So is `attr`, which
        // has the layout of `struct ibv_qp_attr` (a test checks that).
        let rc = unsafe { (self.device.verbs.modify_qp)(self.pair.as_ptr(), attr, mask) };
        check(rc).map_err(|e| self.device.call_failed(what, e))?;
        self.phase = next;
        Ok(())
    }

    /// The queue pair number, which the peer needs in order to connect.
    pub(crate) fn number(&self) -> u32 {
        // SAFETY: `self.pair` came from `create_qp`, and stays valid until `self` is destroyed or dropped. Only
        // `qp_num` is read, which does not change.
        unsafe { self.pair.as_ref() }.qp_num
    }

    /// The parameters that the peer needs in order to connect. `first_packet` is this end's initial sequence number.
    pub(crate) fn endpoint(&self, first_packet: u32) -> Endpoint {
        Endpoint {
            queue_pair: self.number(),
            first_packet,
            gid: self.way.gid,
            lid: self.way.lid,
            mtu: self.way.mtu,
            reads: self.device.limits().reads_served,
        }
    }

    /// Connects this queue pair to `peer`. `first_packet` must be the initial sequence number that the peer is given.
    /// `asks` says whether this end will post reads.
    pub(crate) fn connect(
        &mut self,
        peer: &Endpoint,
        first_packet: u32,
        asks: bool,
    ) -> Result<(), DeviceError> {
        if peer.gid.kind != self.way.gid.kind {
            let what = format!("a GID of another kind, {:?}", peer.gid.kind);
            let source = io::Error::new(io::ErrorKind::InvalidInput, what);
            return Err(self
                .device
                .call_failed("connecting a queue pair to its peer", source));
        }
        let limits = *self.device.limits();
        let mut attr = QpAttr {
            qp_state: sys::QPS_RTR,
            path_mtu: self.way.mtu.min(peer.mtu).number() as i32,
            dest_qp_num: peer.queue_pair,
            rq_psn: peer.first_packet,
            max_dest_rd_atomic: limits.reads_served,
            min_rnr_timer: MIN_RNR_TIMER,
            ah_attr: address(
                &self.way,
                peer,
                self.grh_required,
                self.device.config.service_level,
            ),
            ..QpAttr::default()
        };
        let mask = sys::QP_STATE
            | sys::QP_AV
            | sys::QP_PATH_MTU
            | sys::QP_DEST_QPN
            | sys::QP_RQ_PSN
            | sys::QP_MAX_DEST_RD_ATOMIC
            | sys::QP_MIN_RNR_TIMER;
        self.modify(
            &mut attr,
            mask,
            Phase::ReadyToReceive,
            "connecting a queue pair to its peer",
        )?;
        if !asks {
            return Ok(());
        }
        let mut attr = QpAttr {
            qp_state: sys::QPS_RTS,
            timeout: ACK_TIMEOUT,
            retry_cnt: RETRIES,
            rnr_retry: RETRIES,
            sq_psn: first_packet,
            max_rd_atomic: limits.reads_asked.min(peer.reads).max(1),
            ..QpAttr::default()
        };
        let mask = sys::QP_STATE
            | sys::QP_TIMEOUT
            | sys::QP_RETRY_CNT
            | sys::QP_RNR_RETRY
            | sys::QP_SQ_PSN
            | sys::QP_MAX_QP_RD_ATOMIC;
        self.modify(
            &mut attr,
            mask,
            Phase::ReadyToSend,
            "making a queue pair ready to send",
        )
    }

    /// Posts a read of `len` bytes from the peer's memory at `address` into `slab` at `offset`.
    ///
    /// # Safety
    /// The caller must keep `slab` alive, and must not read or write it, until the read has completed or the queue pair
    /// has been destroyed.
    pub(crate) unsafe fn post_read(
        &mut self,
        number: u64,
        slab: &Slab,
        offset: u32,
        len: u32,
        (address, key): (u64, u32),
        signaled: bool,
    ) -> io::Result<()> {
        if self.phase != Phase::ReadyToSend {
            return Err(io::Error::new(
                io::ErrorKind::NotConnected,
                format!("the queue pair is {:?}", self.phase),
            ));
        }
        assert!(
            offset as usize + len as usize <= slab.len(),
            "a read past the end of a slab"
        );
        let mut sge = Sge {
            addr: slab.address() + u64::from(offset),
            length: len,
            lkey: slab.local_key(),
        };
        let mut request = SendWr::read(number, &mut sge, address, key, signaled);
        let mut bad = null_mut();
        // SAFETY: `self` owns `self.pair`, and `self.device` keeps its context open. `request` and `sge` are locals,
        // which the call copies. The destination lies within `slab` (asserted above), and the caller guarantees that
        // the slab stays alive and unused until the read ends.
        let rc = unsafe {
            let post = (*(*self.pair.as_ptr()).context)
                .ops
                .post_send
                .ok_or_else(incomplete)?;
            post(self.pair.as_ptr(), &mut request, &mut bad)
        };
        check(rc)
    }

    /// Moves the queue pair to the error state. Reads in flight then fail, and the peer's reads are no longer served.
    pub(crate) fn fail(&mut self) {
        if self.phase == Phase::Failed {
            return;
        }
        let mut attr = QpAttr {
            qp_state: sys::QPS_ERR,
            ..QpAttr::default()
        };
        // This fails on a removed device, but the removal has already stopped the queue pair.
        if let Err(error) = self.modify(&mut attr, sys::QP_STATE, Phase::Failed, "stopping a queue pair") {
            tracing::debug!(%error, "cannot move a queue pair to the error state");
            self.phase = Phase::Failed;
        }
    }

    /// Destroys the queue pair. After success, the device no longer accesses the pair's buffers. After an error, it
    /// still might.
    pub(crate) fn destroy(self) -> io::Result<()> {
        let this = std::mem::ManuallyDrop::new(self);
        // SAFETY: `this` owns `pair`, and `ManuallyDrop` keeps `drop` from destroying it a second time. `this` is
        // neither used nor dropped after `ptr::read`, so the `Arc` of the device is moved out exactly once.
        let (rc, device) = unsafe {
            let rc = (this.device.verbs.destroy_qp)(this.pair.as_ptr());
            (rc, std::ptr::read(&this.device))
        };
        device.destroyed(rc)
    }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        // SAFETY: `self` owns `self.pair`, which has not been destroyed yet, because `destroy` bypasses `drop`.
        let rc = unsafe { (self.device.verbs.destroy_qp)(self.pair.as_ptr()) };
        if let Err(error) = self.device.destroyed(rc) {
            tracing::warn!(device = %self.device.name().name, %error, "a queue pair was not destroyed");
        }
    }
}

/// The address vector for the peer: its LID on InfiniBand, and its GID on RoCE or if a global route header is required.
fn address(way: &Way, peer: &Endpoint, grh_required: bool, service_level: u8) -> AhAttr {
    let infiniband = peer.gid.kind.layer() == Layer::Infiniband;
    let mut address = AhAttr {
        port_num: way.port,
        sl: service_level,
        dlid: if infiniband { peer.lid } else { 0 },
        ..AhAttr::default()
    };
    if grh_required || !infiniband {
        address.is_global = 1;
        address.grh = GlobalRoute {
            dgid: sys::Gid { raw: peer.gid.raw },
            flow_label: 0,
            // The index always fits in a `u8`, because only the first 256 entries of a GID table are read.
            sgid_index: u8::try_from(way.gid.index).unwrap_or(u8::MAX),
            hop_limit: HOP_LIMIT,
            traffic_class: way.traffic_class,
        };
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::choice::GidKind;

    fn endpoint(kind: GidKind) -> Endpoint {
        Endpoint {
            queue_pair: 5,
            first_packet: 6,
            gid: Gid {
                index: 9,
                kind,
                raw: [7; 16],
            },
            lid: 77,
            mtu: Mtu::from_number(3).unwrap(),
            reads: 4,
        }
    }

    #[test]
    fn infiniband_peers_are_addressed_by_lid_and_roce_peers_by_gid() {
        let way = |kind| Way {
            port: 2,
            gid: Gid {
                index: 3,
                kind,
                raw: [1; 16],
            },
            lid: 1,
            mtu: Mtu::from_number(5).unwrap(),
            traffic_class: 104,
        };
        let ib = address(
            &way(GidKind::Infiniband),
            &endpoint(GidKind::Infiniband),
            false,
            0,
        );
        assert_eq!((ib.is_global, ib.dlid, ib.port_num), (0, 77, 2));
        let roce = address(&way(GidKind::RoceV2), &endpoint(GidKind::RoceV2), false, 0);
        assert_eq!((roce.is_global, roce.dlid, roce.port_num), (1, 0, 2));
        assert_eq!(roce.grh.dgid.raw, [7; 16], "the peer's address");
        assert_eq!(
            (roce.grh.sgid_index, roce.grh.traffic_class),
            (3, 104),
            "this end's own"
        );
    }
}
