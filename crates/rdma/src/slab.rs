//! Slabs: buffers that are registered for RDMA. Each has its own pages, one purpose, and separate keys for each device.
//!
//! A slab stays registered with every device that has used it, and the kernel counts each registration against the
//! locked-memory limit. Slabs use ordinary pages, so at 512 MiB a NIC holds 128 to 2,048 keys and translations for
//! 131,072 pages. The effect of huge pages and of relaxed ordering on throughput is unmeasured.

use crate::{
    device::{Device, DeviceError},
    sys::{ACCESS_LOCAL_WRITE, ACCESS_RELAXED_ORDERING, ACCESS_REMOTE_READ, IbvMr},
};
use std::{fmt, io, ptr::NonNull, sync::Arc};

/// What a slab is used for, which determines the network card's access rights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Peers that have the slab's key may read it. Only this process writes it.
    Serve,
    /// The card writes the data that this node reads from peers into the slab. No peer can access it.
    Receive,
}

/// An anonymous memory mapping that child processes do not inherit.
struct Pages {
    start: NonNull<u8>,
    len: usize,
}

impl Pages {
    fn map(len: usize) -> io::Result<Self> {
        // SAFETY: with a null address and without `MAP_FIXED`, `mmap` creates a new mapping and affects no existing
        // memory.
        let start = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                -1,
                0,
            )
        };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start = NonNull::new(start.cast()).expect("a mapping is not at address zero");
        let pages = Self { start, len };
        // After a fork, the kernel would copy shared pages on the next write, while the card kept using the old ones.
        // So keep the pages out of child processes.
        // SAFETY: `start` and `len` describe the mapping that `pages` owns, and the advice does not change its
        // contents.
        if unsafe { libc::madvise(start.as_ptr().cast(), len, libc::MADV_DONTFORK) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(pages)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping that `map` created, and unmaps it only here. Every reference into it borrows
        // the owning `Slab`, so none is left. `Slab::drop` has already ended its registrations.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.len) };
    }
}

/// The registration of a slab with one device.
struct Region {
    handle: NonNull<IbvMr>,
    lkey: u32,
    rkey: u32,
    device: Arc<Device>,
}

/// Pages that are registered with one or more devices. On drop, the registrations end before the pages are unmapped,
/// and the devices stay open until then. No read into or out of a slab may be in flight when it is dropped, so code
/// that posts a read gives up the slab until the read has ended.
pub struct Slab {
    /// The slab's registrations. The first belongs to the currently selected device.
    regions: Vec<Region>,
    /// This is `None` only in `drop`, which leaks the pages if deregistering them fails.
    pages: Option<Pages>,
}

// SAFETY: this value alone owns its mapping and its registration handles, and libibverbs allows any thread to use or
// free a handle.
unsafe impl Send for Slab {}
// SAFETY: the methods that take `&self` only read the pages and the keys. The unsafe code that writes through `address`
// (`Lease::fill` and `Reader::begin`) owns the lease meanwhile, so no other borrow can exist.
unsafe impl Sync for Slab {}

impl fmt::Debug for Slab {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slab")
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}

impl Slab {
    /// Maps `len` bytes (a multiple of the page size) and registers them with `device`. Blocks while the kernel pins
    /// the pages.
    pub(crate) fn register(device: &Arc<Device>, len: usize, purpose: Purpose) -> Result<Self, DeviceError> {
        let pages = Pages::map(len).map_err(|e| device.call_failed("mapping memory", e))?;
        let mut slab = Self {
            regions: Vec::new(),
            pages: Some(pages),
        };
        slab.add_device(device, purpose)?;
        Ok(slab)
    }

    /// Registers the same pages with another device, and selects it. Blocks.
    pub(crate) fn add_device(&mut self, device: &Arc<Device>, purpose: Purpose) -> Result<(), DeviceError> {
        let access = match purpose {
            Purpose::Serve => ACCESS_REMOTE_READ,
            Purpose::Receive => ACCESS_LOCAL_WRITE,
        };
        let (domain, start, len) = (
            device.domain.as_ptr(),
            self.pages().start.as_ptr().cast(),
            self.len(),
        );
        // Relaxed ordering is safe here: data is used only after its completion, never by polling memory.
        let relaxed = device
            .verbs
            .reg_mr_iova2
            .filter(|_| !device.config.strict_ordering);
        let flags = (access | ACCESS_RELAXED_ORDERING) as u32;
        // SAFETY: `device` keeps `domain` alive, and the new `Region` holds an `Arc` of it. `start` and `len` describe
        // this slab's mapping, which `drop` unmaps only after ending the registration.
        let handle = unsafe {
            relaxed
                .and_then(|register| NonNull::new(register(domain, start, len, self.address(), flags)))
                // A driver may reject the flag instead of ignoring it.
                .or_else(|| NonNull::new((device.verbs.reg_mr)(domain, start, len, access)))
        };
        let Some(handle) = handle else {
            return Err(device.not_registered(len, io::Error::last_os_error()));
        };
        // SAFETY: `handle` is the non-null registration that libibverbs just returned, and nothing else refers to it
        // yet.
        let (lkey, rkey) = unsafe { (handle.as_ref().lkey, handle.as_ref().rkey) };
        self.regions.insert(
            0,
            Region {
                handle,
                lkey,
                rkey,
                device: device.clone(),
            },
        );
        Ok(())
    }

    /// Switches to the keys of `device`; false if the slab is not registered with it.
    pub(crate) fn select(&mut self, device: &Arc<Device>) -> bool {
        let at = self.regions.iter().position(|r| Arc::ptr_eq(&r.device, device));
        if let Some(at) = at {
            self.regions.swap(0, at);
        }
        at.is_some()
    }

    /// Whether the slab is registered with a device that has been removed.
    pub(crate) fn is_stale(&self) -> bool {
        self.regions.iter().any(|r| r.device.gone().is_cancelled())
    }

    fn pages(&self) -> &Pages {
        self.pages.as_ref().expect("taken in drop only")
    }

    /// The slab's size in bytes.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> usize {
        self.pages().len
    }

    /// The address of the slab's first byte, as used by peers and work requests.
    pub fn address(&self) -> u64 {
        self.pages().start.as_ptr() as u64
    }

    /// The key that a peer needs in order to read the slab through the selected device.
    pub(crate) fn remote_key(&self) -> u32 {
        self.regions[0].rkey
    }

    pub(crate) fn local_key(&self) -> u32 {
        self.regions[0].lkey
    }

    /// The currently selected device, for which the slab's keys are valid.
    pub fn device(&self) -> &Arc<Device> {
        &self.regions[0].device
    }

    /// The slab's first `len` bytes.
    pub fn bytes(&self, len: usize) -> &[u8] {
        let pages = self.pages();
        assert!(len <= pages.len, "{len} bytes of a slab of {}", pages.len);
        // SAFETY: `self` owns the mapping, which covers `len` bytes (asserted above) and was zeroed by the kernel.
        // Nothing writes to it while `self` is borrowed, because a read in flight owns the lease of its slab.
        unsafe { std::slice::from_raw_parts(pages.start.as_ptr(), len) }
    }

    /// The slab's first `len` bytes, for writing.
    pub fn bytes_mut(&mut self, len: usize) -> &mut [u8] {
        let pages = self.pages();
        assert!(len <= pages.len, "{len} bytes of a slab of {}", pages.len);
        // SAFETY: `self` owns the initialized mapping, which covers `len` bytes (asserted above), and `&mut self`
        // excludes every other reference. A peer that kept the key of an earlier block can read the bytes while they
        // change, but only the card makes that access, and only that peer sees inconsistent data.
        unsafe { std::slice::from_raw_parts_mut(pages.start.as_ptr(), len) }
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        for Region { handle, device, .. } in &self.regions {
            // SAFETY: this slab owns `handle`, which `add_device` registered and only this loop deregisters. The
            // region's `device` keeps the protection domain alive, and the pages are still mapped.
            let rc = unsafe { (device.verbs.dereg_mr)(handle.as_ptr()) };
            if let Err(error) = device.destroyed(rc) {
                // The card may still access the pages, so leak them rather than let them be reused.
                tracing::warn!(
                    device = %device.name().name, %error,
                    "cannot deregister RDMA memory; leaving it allocated"
                );
                std::mem::forget(self.pages.take());
            }
        }
    }
}
