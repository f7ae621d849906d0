//! Lists the host's RDMA devices. The functions here call into the kernel and may block.

use crate::{
    device::DeviceError,
    memlock::Memlock,
    sys::{IbvDevice, LoadError, Verbs},
};
use std::{ffi::c_int, io, os::unix::fs::MetadataExt, ptr::NonNull};

/// The sysfs directory of RDMA devices. It exists only once the kernel has had one.
const CLASS: &str = "/sys/class/infiniband";
/// The sysfs directory of the device nodes (`uverbsN`) that programs open.
const NODES: &str = "/sys/class/infiniband_verbs";

/// The functions that discover devices through libibverbs and sysfs. Tests substitute their own.
pub(crate) struct Host {
    /// Loads libibverbs.
    pub(crate) verbs: fn() -> Result<&'static Verbs, LoadError>,
    /// Succeeds if the kernel has RDMA devices, or ever had one.
    pub(crate) present: fn() -> io::Result<()>,
    /// Whether the kernel has a device now, usable or not. This works without libibverbs.
    pub(crate) has_device: fn() -> bool,
    /// Returns the [`DeviceName::birth`] of a device node.
    pub(crate) birth: fn(&str) -> u64,
    /// Reads the type of a GID table entry from sysfs, given the device name, port number and index.
    pub(crate) gid_type: fn(&str, u8, u32) -> String,
    /// Returns how much memory this process may pin.
    pub(crate) memlock: fn() -> Memlock,
}

/// The real host, as opposed to a test's fake.
pub(crate) static KERNEL: Host = Host {
    verbs: Verbs::get,
    present: || std::fs::metadata(CLASS).map(drop),
    has_device: || std::fs::read_dir(CLASS).is_ok_and(|mut devices| devices.next().is_some()),
    birth: |node| std::fs::metadata(format!("{NODES}/{node}")).map_or(0, |m| m.ino()),
    gid_type: |device, port, index| {
        let path = format!("{CLASS}/{device}/ports/{port}/gid_attrs/types/{index}");
        std::fs::read_to_string(path).unwrap_or_default()
    },
    memlock: Memlock::read,
};

/// The identity of a listed device.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceName {
    /// The name that operators use, such as `mlx5_0`.
    pub name: String,
    /// The name of the kernel's device node, such as `uverbs3`.
    pub node: String,
    /// The inode number of the device node in sysfs, which distinguishes this device from an earlier one with the same
    /// names. Rebinding a driver brings both names back, but contexts that were opened before no longer work.
    pub birth: u64,
}

/// The list of devices, freed when dropped.
pub(crate) struct List {
    host: &'static Host,
    pub(crate) verbs: &'static Verbs,
    devices: NonNull<*mut IbvDevice>,
    len: usize,
}

impl List {
    pub(crate) fn get(host: &'static Host) -> Result<Self, DeviceError> {
        let verbs = (host.verbs)()?;
        // Check sysfs first. Without RDMA support, each query by libibverbs makes the kernel search for a module.
        (host.present)().map_err(DeviceError::NoKernel)?;
        let mut len: c_int = 0;
        // SAFETY: `len` is a local that only this call writes. The result is null, or a list that `drop` frees.
        let devices = unsafe { (verbs.get_device_list)(&mut len) };
        let devices =
            NonNull::new(devices).ok_or_else(|| DeviceError::NoKernel(io::Error::last_os_error()))?;
        let len = usize::try_from(len).unwrap_or(0);
        Ok(Self {
            host,
            verbs,
            devices,
            len,
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NonNull<IbvDevice>, DeviceName)> {
        (0..self.len).filter_map(|at| {
            // SAFETY: `at` is less than `self.len`, the length of the array at `self.devices`. The iterator borrows
            // `self`, so the array cannot be freed meanwhile.
            let device = NonNull::new(unsafe { *self.devices.as_ptr().add(at) })?;
            let text = |field: &[libc::c_char; 64]| {
                let bytes: Vec<u8> = field.iter().map(|c| *c as u8).take_while(|b| *b != 0).collect();
                String::from_utf8_lossy(&bytes).into_owned()
            };
            // SAFETY: `device` is a non-null entry of the list, so it is valid until `self` is dropped. It is only
            // read.
            let about = unsafe { device.as_ref() };
            let node = text(&about.dev_name);
            let name = DeviceName {
                name: text(&about.name),
                birth: (self.host.birth)(&node),
                node,
            };
            Some((device, name))
        })
    }
}

impl Drop for List {
    fn drop(&mut self) {
        // SAFETY: `self.devices` came from `get_device_list`, and is freed only here. Devices that were opened from the
        // list stay valid without it.
        unsafe { (self.verbs.free_device_list)(self.devices.as_ptr()) }
    }
}

/// Lists the devices that are present now.
pub(crate) fn list(host: &'static Host) -> Result<Vec<DeviceName>, DeviceError> {
    Ok(List::get(host)?.iter().map(|(_, name)| name).collect())
}
