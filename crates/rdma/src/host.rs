//! What devices there are. Everything here asks the kernel and may block.

use crate::{
    device::DeviceError,
    memlock::Memlock,
    sys::{IbvDevice, LoadError, Verbs},
};
use std::{ffi::c_int, io, os::unix::fs::MetadataExt, ptr::NonNull};

/// Where the kernel lists its RDMA devices, once it has any.
const CLASS: &str = "/sys/class/infiniband";
/// Where it lists what programs open of them.
const NODES: &str = "/sys/class/infiniband_verbs";

/// Where devices are found: the library, and what the kernel shows beside it. Tests have one of their own.
pub(crate) struct Host {
    /// The library.
    pub(crate) verbs: fn() -> Result<&'static Verbs, LoadError>,
    /// Whether the kernel has RDMA devices, or ever had.
    pub(crate) present: fn() -> io::Result<()>,
    /// Whether it has a device now, usable or not, with or without the library.
    pub(crate) has_device: fn() -> bool,
    /// [`DeviceName::birth`] of a device node.
    pub(crate) birth: fn(&str) -> u64,
    /// What the kernel writes of an entry of a GID table: device, port, index.
    pub(crate) gid_type: fn(&str, u8, u32) -> String,
    /// What this process may pin.
    pub(crate) memlock: fn() -> Memlock,
}

/// This machine.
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

/// A device as it is listed: `name` (`mlx5_0`) is a person's, `node` (`uverbs3`) the kernel's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceName {
    /// Its name.
    pub name: String,
    /// Its device node.
    pub node: String,
    /// Tells it from an earlier one that had both names: a driver that is unbound and bound again brings them back, and
    /// what was opened before is dead all the same. The number that the kernel gives the node in its own file system.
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
        // The library asks the kernel for devices in a way that makes it look for a module, each time.
        (host.present)().map_err(DeviceError::NoKernel)?;
        let mut len: c_int = 0;
        // SAFETY: `len` outlives the call; the result is null or a list that is freed in `drop`.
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
            // SAFETY: the list has `len` entries and lives as long as `self`.
            let device = NonNull::new(unsafe { *self.devices.as_ptr().add(at) })?;
            let text = |field: &[libc::c_char; 64]| {
                let bytes: Vec<u8> = field.iter().map(|c| *c as u8).take_while(|b| *b != 0).collect();
                String::from_utf8_lossy(&bytes).into_owned()
            };
            // SAFETY: an entry is a device, which is only read.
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
        // SAFETY: it came from the call that makes such lists; opened devices do not need it.
        unsafe { (self.verbs.free_device_list)(self.devices.as_ptr()) }
    }
}

/// The devices that there are now.
pub(crate) fn list(host: &'static Host) -> Result<Vec<DeviceName>, DeviceError> {
    Ok(List::get(host)?.iter().map(|(_, name)| name).collect())
}
