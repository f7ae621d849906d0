//! Asynchronous device events. The kernel queues them until they are read.

use crate::{
    device::Device,
    sys::{self, AsyncEvent},
};

/// Maximum events read per device and scan, so that a flood cannot hold up the keeper.
const MAX_EVENTS: usize = 4096;

/// What the events since the last scan call for.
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
        // SAFETY: the context is open and `event` outlives the call.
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
            // The reading end sees these as failed reads, and closes the connection.
            sys::EVENT_CQ_ERR..=sys::EVENT_QP_ACCESS_ERR => queue_errors += 1,
            _ => {}
        }
        // SAFETY: acknowledged once. The library delays destroying the event's queue until then.
        unsafe { (device.verbs.ack_async_event)(&mut event) };
    }
    if events.fatal || queue_errors > 0 {
        tracing::warn!(device = %device.name().name, fatal = events.fatal, queue_errors, "an RDMA device reported errors; check `dmesg`");
    }
    events
}
