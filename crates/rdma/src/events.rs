//! Asynchronous device events. The kernel queues them until they are read.

use crate::{
    device::Device,
    sys::{self, AsyncEvent},
};

/// The maximum number of events to read per device and scan, so that a flood cannot stall the keeper thread.
const MAX_EVENTS: usize = 4096;

/// The actions that a device's events since the last scan require.
#[derive(Default)]
pub(crate) struct Events {
    /// The device must be closed and reopened.
    pub(crate) fatal: bool,
    /// A port's state, address or partition table must be read again.
    pub(crate) ports_changed: bool,
}

/// Reads and acknowledges the pending events. Does not wait.
pub(crate) fn drain(device: &Device) -> Events {
    let mut events = Events::default();
    let mut queue_errors = 0_u32;
    for _ in 0..MAX_EVENTS {
        let mut event = AsyncEvent::default();
        // SAFETY: the borrowed `device` keeps its context open, and `event` is a local that only this call writes.
        if unsafe { (device.verbs.get_async_event)(device.context.as_ptr(), &mut event) } != 0 {
            break;
        }
        match event.event_type {
            sys::EVENT_DEVICE_FATAL => events.fatal = true,
            sys::EVENT_PORT_ACTIVE..=sys::EVENT_SM_CHANGE
            | sys::EVENT_CLIENT_REREGISTER
            | sys::EVENT_GID_CHANGE => {
                events.ports_changed = true;
            }
            // Queue errors are only counted. The reading end sees them as failed reads, and closes the connection.
            sys::EVENT_CQ_ERR..=sys::EVENT_QP_ACCESS_ERR => queue_errors += 1,
            _ => {}
        }
        // SAFETY: `event` was filled by `get_async_event` above, and is acknowledged exactly once. The queue that it
        // refers to still exists, because libibverbs delays destroying a queue until its events are acknowledged.
        unsafe { (device.verbs.ack_async_event)(&mut event) };
    }
    if events.fatal || queue_errors > 0 {
        tracing::warn!(device = %device.name().name, fatal = events.fatal, queue_errors, "an RDMA device reported errors; check `dmesg`");
    }
    events
}
