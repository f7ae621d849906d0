//! Open RDMA devices and their ports. The functions here call into the kernel and may block.

use crate::{
    choice::{Gid, GidKind, Layer, Mtu},
    host::{self, DeviceName, Host, List},
    memlock,
    node::Config,
    rail::link_mbps,
    sys::{self, DeviceAttr, IbvContext, IbvCq, IbvPd, LoadError, PortAttr, Verbs},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    ffi::{CStr, c_int},
    fmt, io,
    ptr::NonNull,
    sync::Arc,
};
use tokio_util::sync::CancellationToken;

/// The maximum number of GID table entries to query. Cards have 16 to 256, and each query is a system call.
const MAX_GIDS: u32 = 256;
/// The bit of a partition key that marks full membership. Two limited members cannot communicate.
const FULL_MEMBER: u16 = 0x8000;
/// The libibverbs transport type of both InfiniBand and RoCE devices.
const TRANSPORT_INFINIBAND: c_int = 0;
/// The libibverbs codes for an active port and for the two link layers.
const PORT_ACTIVE: c_int = 4;
const LAYER_INFINIBAND: u8 = 1;
const LAYER_ETHERNET: u8 = 2;

/// Why a device cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// libibverbs cannot be loaded.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// libibverbs is loaded, but the kernel lists no RDMA devices.
    #[error(
        "the kernel lists no RDMA devices: {0}; load the card's module and ib_uverbs (and give a container \
         /dev/infiniband)"
    )]
    NoKernel(io::Error),
    /// The device is neither InfiniBand nor RoCE, so it would need a different connection setup.
    #[error(
        "{device} is not an InfiniBand or RoCE device (iWARP, EFA and usNIC are not supported); name others with \
         --rdma-device"
    )]
    OtherTransport {
        /// The device's name.
        device: String,
    },
    /// A libibverbs or system call failed.
    #[error("{device}: {what} failed: {source}")]
    Call {
        /// The device's name.
        device: String,
        /// The operation that failed.
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// Registering memory failed with `ENOMEM`. That usually means that the process has reached its locked-memory
    /// limit, and only rarely that the machine is out of memory.
    #[error(
        "{device}: registering {} KiB of memory failed: {source}; this probably exceeds the locked-memory limit: {}",
        bytes >> 10,
        memlock::REMEDY
    )]
    Memlock {
        /// The device's name.
        device: String,
        /// The number of bytes that were to be registered.
        bytes: usize,
        /// The operating system's error.
        source: io::Error,
    },
}

impl DeviceError {
    /// Whether this error from listing devices means that there are none, rather than that the list was unreadable.
    fn means_no_device(&self) -> bool {
        matches!(self, Self::NoKernel(error) if error.kind() == io::ErrorKind::NotFound)
    }

    /// Whether this is `EIO`, which every call returns after an open device has been removed.
    fn is_cut_off(&self) -> bool {
        matches!(self, Self::Call { source, .. } if source.raw_os_error() == Some(libc::EIO))
    }

    /// The message for a device that could not be opened, with advice added if the error is `EIO`.
    pub(crate) fn with_advice(&self) -> String {
        match self.is_cut_off() {
            true => format!("{self}; look at the kernel's log (`dmesg`) for what its driver says"),
            false => self.to_string(),
        }
    }
}

/// Whether the queries of all of a device's ports failed with `EIO`. This process has then lost the device, even if the
/// kernel still lists it.
pub(crate) fn is_cut_off<T>(answers: &[Result<T, DeviceError>]) -> bool {
    !answers.is_empty()
        && answers
            .iter()
            .all(|a| a.as_ref().is_err_and(DeviceError::is_cut_off))
}

/// An open device with its protection domain. Every object created from it holds an `Arc` that keeps it open.
pub struct Device {
    host: &'static Host,
    pub(crate) verbs: &'static Verbs,
    pub(crate) context: NonNull<IbvContext>,
    pub(crate) domain: NonNull<IbvPd>,
    /// The completion queue of the queue pairs that never post work requests. Every queue pair must have one.
    pub(crate) sink: NonNull<IbvCq>,
    name: DeviceName,
    limits: Limits,
    gone: CancellationToken,
    pub(crate) config: Config,
    /// The link properties of each port number, as of the last call of [`Device::port`].
    links: Mutex<BTreeMap<u8, Link>>,
}

/// The link properties of a port.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Link {
    pub(crate) mbps: u32,
    pub(crate) grh_required: bool,
    /// `None` if the port is not in the configured partition.
    pub(crate) pkey_index: Option<u16>,
}

/// The capabilities of a device.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of concurrent reads that one queue pair can initiate.
    pub reads_asked: u8,
    /// The maximum number of concurrent reads that one queue pair can serve.
    pub reads_served: u8,
    /// The maximum number of work requests in one queue.
    pub queue_len: u32,
    /// The maximum number of entries in one completion queue.
    pub completions: u32,
    /// The number of ports.
    pub ports: u8,
}

// SAFETY: `context`, `domain` and `sink` point to libibverbs objects that this value owns and frees only in `drop`.
// libibverbs is thread-safe, so any thread may use or free them.
unsafe impl Send for Device {}
// SAFETY: `context`, `domain` and `sink` never change after `open`, and libibverbs allows concurrent calls on them,
// because it locks their shared state itself. `links`, which does change, is behind a mutex.
unsafe impl Sync for Device {}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Device")
            .field("name", &self.name.name)
            .field("gone", &self.gone.is_cancelled())
            .finish()
    }
}

impl Device {
    /// Opens the device of this name.
    pub(crate) fn open(
        host: &'static Host,
        name: &DeviceName,
        config: &Config,
    ) -> Result<Arc<Self>, DeviceError> {
        let list = List::get(host)?;
        let failed = |what| {
            let source = io::Error::last_os_error();
            let device = name.name.clone();
            DeviceError::Call { device, what, source }
        };
        let Some((device, _)) = list.iter().find(|(_, n)| n == name) else {
            return Err(DeviceError::Call {
                device: name.name.clone(),
                what: "opening",
                source: io::ErrorKind::NotFound.into(),
            });
        };
        // SAFETY: `device` points to an entry of `list`, which is freed only when this function returns. The entry is
        // only read.
        if unsafe { device.as_ref() }.transport_type != TRANSPORT_INFINIBAND {
            let device = name.name.clone();
            return Err(DeviceError::OtherTransport { device });
        }
        let verbs = list.verbs;
        // SAFETY: `device` is an entry of `list`, which is still alive. The new context stays valid after the list is
        // freed.
        let context = unsafe { (verbs.open_device)(device.as_ptr()) };
        let context = Opened {
            verbs,
            context: NonNull::new(context).ok_or_else(|| failed("opening"))?,
        };
        let mut attr = std::mem::MaybeUninit::<DeviceAttr>::zeroed();
        // SAFETY: the `Opened` guard keeps the context open. `attr` is a local that only this call writes, and it is as
        // large as `struct ibv_device_attr` (a test checks the layout).
        let rc = unsafe { (verbs.query_device)(context.context.as_ptr(), attr.as_mut_ptr()) };
        check(rc).map_err(|source| DeviceError::Call {
            device: name.name.clone(),
            what: "querying its limits",
            source,
        })?;
        // SAFETY: `DeviceAttr` contains only integers, so the zeroed `attr` was already valid before the call filled
        // it.
        let attr = unsafe { attr.assume_init() };
        // SAFETY: the `Opened` guard keeps the context open during the call.
        let domain = unsafe { (verbs.alloc_pd)(context.context.as_ptr()) };
        let domain = NonNull::new(domain).ok_or_else(|| failed("creating a protection domain"))?;
        // SAFETY: the `Opened` guard keeps the context open. The user context and the completion channel are optional,
        // so both may be null.
        let sink = unsafe {
            let null = std::ptr::null_mut();
            (verbs.create_cq)(context.context.as_ptr(), 1, null, std::ptr::null_mut(), 0)
        };
        let Some(sink) = NonNull::new(sink) else {
            let error = failed("creating a completion queue");
            // SAFETY: `domain` was allocated above, nothing was created in it, and it is not used again.
            unsafe { (verbs.dealloc_pd)(domain.as_ptr()) };
            return Err(error);
        };
        let small = |n: c_int| u8::try_from(n.clamp(1, 255)).expect("in range");
        let device = Self {
            host,
            verbs,
            context: context.context,
            domain,
            sink,
            name: name.clone(),
            limits: Limits {
                reads_asked: small(attr.max_qp_init_rd_atom),
                reads_served: small(attr.max_qp_rd_atom),
                queue_len: u32::try_from(attr.max_qp_wr).unwrap_or(1),
                completions: u32::try_from(attr.max_cqe).unwrap_or(1),
                ports: attr.phys_port_cnt,
            },
            gone: CancellationToken::new(),
            config: config.clone(),
            links: Mutex::default(),
        };
        std::mem::forget(context);
        // SAFETY: `device` now owns the context and closes it only when dropped. The reference is used only to read
        // `async_fd`, which does not change.
        let events = unsafe { device.context.as_ref() }.async_fd;
        set_nonblocking(events).map_err(|e| device.call_failed("watching its events", e))?;
        Ok(Arc::new(device))
    }

    /// The device's name.
    pub fn name(&self) -> &DeviceName {
        &self.name
    }

    /// The device's capabilities.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// A token that is cancelled when the device is removed. Its users must then release the device, because the kernel
    /// waits for that to finish the removal.
    pub fn gone(&self) -> &CancellationToken {
        &self.gone
    }

    pub(crate) fn call_failed(&self, what: &'static str, source: io::Error) -> DeviceError {
        DeviceError::Call {
            device: self.name.name.clone(),
            what,
            source,
        }
    }

    /// Converts the error from registering `bytes` bytes of memory into a [`DeviceError`].
    pub(crate) fn not_registered(&self, bytes: usize, source: io::Error) -> DeviceError {
        match source.raw_os_error() {
            Some(libc::ENOMEM) => DeviceError::Memlock {
                device: self.name.name.clone(),
                bytes,
                source,
            },
            _ => self.call_failed("registering memory", source),
        }
    }

    /// Returns `Ok` if the return code `rc` of a destroy call means that the object no longer exists. This may list the
    /// kernel's devices, and so may block.
    pub(crate) fn destroyed(&self, rc: c_int) -> io::Result<()> {
        destroyed(rc, || {
            !self.gone.is_cancelled()
                && match host::list(self.host) {
                    Ok(devices) => devices.contains(&self.name),
                    // If the list is unreadable, assume that the device is still present and may still write.
                    Err(error) => !error.means_no_device(),
                }
        })
    }

    fn port_attr(&self, number: u8) -> Result<PortAttr, DeviceError> {
        // SAFETY: `PortAttr` contains only integers, so all zeros is a valid value.
        let mut attr: PortAttr = unsafe { std::mem::zeroed() };
        // SAFETY: `self` keeps the context open, and `attr` is a local that only this call writes. The call fills the
        // library's version of the structure, which is a prefix of `PortAttr`.
        let rc = unsafe { (self.verbs.query_port)(self.context.as_ptr(), number, &mut attr) };
        check(rc).map_err(|e| self.call_failed("querying a port's state", e))?;
        Ok(attr)
    }

    /// Queries only the state of port `number`, and returns it in the form of [`Port::state`].
    pub(crate) fn port_state(&self, number: u8) -> Result<&'static str, DeviceError> {
        Ok(state_name(self.port_attr(number)?.state))
    }

    /// Queries the state, link properties and GIDs of port `number`.
    pub fn port(&self, number: u8) -> Result<Port, DeviceError> {
        let attr = self.port_attr(number)?;
        let layer = match attr.link_layer {
            LAYER_ETHERNET => Layer::Ethernet,
            // Old InfiniBand drivers report 0 (unspecified) as their link layer.
            LAYER_INFINIBAND | 0 => Layer::Infiniband,
            _ => Layer::Ethernet,
        };
        let entries = u32::try_from(attr.gid_tbl_len).unwrap_or(0).min(MAX_GIDS);
        let gids = (0..entries)
            .filter_map(|index| self.gid(number, index, layer))
            .collect();
        let mtu = |number: c_int| u32::try_from(number).ok().and_then(Mtu::from_number);
        let link = Link {
            mbps: link_mbps(attr.active_width, attr.active_speed),
            grh_required: attr.flags & sys::QPF_GRH_REQUIRED != 0,
            pkey_index: match (layer, self.config.pkey) {
                (Layer::Infiniband, Some(pkey)) => self.pkey_index(number, attr.pkey_tbl_len, pkey),
                _ => Some(0),
            },
        };
        self.links.lock().insert(number, link);
        Ok(Port {
            number,
            active: attr.state == PORT_ACTIVE,
            state: state_name(attr.state),
            layer,
            mtu: mtu(attr.active_mtu)
                .or_else(|| Mtu::from_number(1))
                .expect("1 is one"),
            largest_mtu: mtu(attr.max_mtu)
                .or_else(|| Mtu::from_number(1))
                .expect("1 is one"),
            largest_message: attr.max_msg_sz,
            lid: attr.lid,
            gids,
        })
    }

    pub(crate) fn link(&self, port: u8) -> Link {
        self.links.lock().get(&port).copied().unwrap_or_default()
    }

    /// Finds a partition in the port's table, preferring full membership. The index differs between hosts.
    fn pkey_index(&self, port: u8, entries: u16, wanted: u16) -> Option<u16> {
        let matches = (0..entries).filter_map(|index| {
            let mut pkey = 0;
            // SAFETY: `self` keeps the context open, and `pkey` is a local that only this call writes.
            let rc = unsafe { (self.verbs.query_pkey)(self.context.as_ptr(), port, index.into(), &mut pkey) };
            let pkey = u16::from_be(pkey);
            (rc == 0 && pkey | FULL_MEMBER == wanted | FULL_MEMBER).then_some((pkey, index))
        });
        matches.max().map(|(_, index)| index)
    }

    fn gid(&self, port: u8, index: u32, layer: Layer) -> Option<Gid> {
        let mut gid = sys::Gid::default();
        // SAFETY: `self` keeps the context open, and `gid` is a local that only this call writes.
        let rc = unsafe { (self.verbs.query_gid)(self.context.as_ptr(), port, index as c_int, &mut gid) };
        if rc != 0 || gid.raw == [0; 16] {
            return None;
        }
        let kind = match layer {
            Layer::Infiniband => GidKind::Infiniband,
            Layer::Ethernet => roce_kind(&(self.host.gid_type)(&self.name.name, port, index)),
        };
        Some(Gid {
            index,
            kind,
            raw: gid.raw,
        })
    }
}

/// Parses the GID type that sysfs shows for an Ethernet port. A kernel that shows none supports only RoCE v1.
fn roce_kind(text: &str) -> GidKind {
    match text.trim() {
        "RoCE v2" => GidKind::RoceV2,
        _ => GidKind::RoceV1,
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // SAFETY: `self` owns `sink`, `domain` and `context`, and frees each once, in dependency order. Every object
        // created from them held an `Arc` of this device, so nothing uses them any more. If the device was removed, the
        // kernel has already cleaned up, and the calls only return errors.
        let rcs = unsafe {
            [
                (self.verbs.destroy_cq)(self.sink.as_ptr()),
                (self.verbs.dealloc_pd)(self.domain.as_ptr()),
                (self.verbs.close_device)(self.context.as_ptr()),
            ]
        };
        if rcs.iter().any(|rc| self.destroyed(*rc).is_err()) {
            tracing::warn!(device = %self.name.name, ?rcs, "an RDMA device was not closed cleanly");
        }
    }
}

/// A guard that closes a new context if a later step of [`Device::open`] fails.
struct Opened {
    verbs: &'static Verbs,
    context: NonNull<IbvContext>,
}

impl Drop for Opened {
    fn drop(&mut self) {
        // SAFETY: this guard owns the open context, because `Device::open` forgets the guard when a `Device` takes the
        // context over. No object created from the context exists at this point.
        unsafe { (self.verbs.close_device)(self.context.as_ptr()) };
    }
}

/// The state of a port at the time of the query.
#[derive(Clone, Debug)]
pub struct Port {
    /// The port number, starting at 1.
    pub number: u8,
    /// Whether the port can send and receive packets.
    pub active: bool,
    /// The name of the port's state, for messages.
    pub state: &'static str,
    /// The port's link layer.
    pub layer: Layer,
    /// The active MTU.
    pub mtu: Mtu,
    /// The largest MTU that the port supports.
    pub largest_mtu: Mtu,
    /// The maximum size of one work request, in bytes.
    pub largest_message: u32,
    /// The port's InfiniBand address (local identifier), or 0 if it has none.
    pub lid: u16,
    /// The non-empty entries of the port's GID table.
    pub gids: Vec<Gid>,
}

fn state_name(state: c_int) -> &'static str {
    match state {
        1 => "down",
        2 => "initializing",
        3 => "armed",
        4 => "active",
        5 => "active, deferred",
        _ => "unknown",
    }
}

pub(crate) fn set_nonblocking(fd: c_int) -> io::Result<()> {
    // SAFETY: these `fcntl` commands take no pointers. They only read and set the status flags of `fd`.
    unsafe {
        let flags = libc::fcntl(fd, libc::F_GETFL);
        if flags < 0 || libc::fcntl(fd, libc::F_SETFL, flags | libc::O_NONBLOCK) < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Converts the return code of a libibverbs call. A failed call returns either an error number, or -1 with `errno` set.
pub(crate) fn check(rc: c_int) -> io::Result<()> {
    match rc {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        number => Err(io::Error::from_raw_os_error(number.abs())),
    }
}

/// Interprets the return code of a destroy call. When a card is removed, the kernel destroys all of a process's objects
/// on it, and every later call fails with `EIO`, including destroy calls. But a driver can also return `EIO` for a card
/// that is still present and may still write to memory. So `EIO` counts as success only if `is_there` returns false:
/// the device is no longer listed, or this process has abandoned it. A late write by an abandoned card is harmless,
/// because the kernel keeps pages pinned while they are registered, even after this process unmaps them.
fn destroyed(rc: c_int, is_there: impl FnOnce() -> bool) -> io::Result<()> {
    check(rc).or_else(|error| match error.raw_os_error() {
        Some(libc::EIO) if !is_there() => Ok(()),
        _ => Err(error),
    })
}

/// The libibverbs description of a completion status.
pub(crate) fn status_text(verbs: &Verbs, status: c_int) -> String {
    // SAFETY: `ibv_wc_status_str` takes no pointer, and accepts any status number.
    let text = unsafe { (verbs.wc_status_str)(status) };
    if text.is_null() {
        return format!("status {status}");
    }
    // SAFETY: `text` is not null, and points to a static C string in libibverbs, which is never unloaded.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysfs_gid_type_is_parsed_and_defaults_to_roce_v1() {
        assert_eq!(roce_kind("RoCE v2\n"), GidKind::RoceV2);
        assert_eq!(roce_kind("IB/RoCE v1\n"), GidKind::RoceV1);
        assert_eq!(roce_kind(""), GidKind::RoceV1);
    }

    #[test]
    fn eio_from_a_destroy_call_is_success_only_if_the_device_was_removed() {
        let (listed, pulled) = (|| true, || false);
        destroyed(0, listed).unwrap();
        destroyed(libc::EIO, pulled).unwrap();
        assert!(destroyed(libc::EIO, listed).is_err(), "it may still write");
        assert!(destroyed(libc::EBUSY, pulled).is_err());
        let failed = |number| DeviceError::NoKernel(io::Error::from_raw_os_error(number)).means_no_device();
        assert!(failed(libc::ENOENT) && !failed(libc::EMFILE) && !failed(libc::ENOMEM));
    }

    #[test]
    fn positive_and_negative_verbs_return_codes_become_io_errors() {
        check(0).unwrap();
        assert_eq!(
            check(libc::ENOMEM).unwrap_err().kind(),
            io::ErrorKind::OutOfMemory
        );
        assert_eq!(
            check(-libc::EACCES).unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
    }
}
