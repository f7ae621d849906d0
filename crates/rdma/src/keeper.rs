//! The keeper thread, which does the background work that may block in the kernel. It scans for devices, and destroys
//! the queue pairs and memory of closed connections.
//!
//! It reads the kernel's device list every [`SCAN_INTERVAL`], because disappearing from that list is the only sign of
//! removal that every kind of device gives. A software device that is being deleted sends no event, and keeps working
//! until it is closed. A device that was removed and added again between two scans counts as a new one (see
//! [`DeviceName::birth`]). A device that returns only errors is closed and reopened, even if it is still listed.

use crate::{
    device::{Device, DeviceError, Port, is_cut_off},
    events,
    host::{self, DeviceName, Host},
    node::{Config, OpenWay, Rdma},
    pool::MAX_SLAB_BYTES,
    preflight::{self, Facts, Finding, Report},
    rail::PortInfo,
    reader::Asking,
    server::ServingPair,
    slab::Slab,
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        mpsc::{self, RecvTimeoutError},
    },
    time::{Duration, Instant},
};
use tokio::sync::OwnedSemaphorePermit;

/// How often the list of devices is read.
pub(crate) const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How long the keeper thread may go without finishing a scan, including its first, before the drivers are considered
/// hung. Cards normally respond within milliseconds.
pub(crate) const LOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// A port's GID table is reread only once in this many scans, unless the port changes, because that takes up to 256
/// calls.
const SCANS_PER_GID_LOOK: u32 = 10;
/// The number of consecutive scans with no slab in use after which idle registered memory is freed.
const SCANS_UNTIL_TRIM: u32 = 60;
/// Device names to remember before those of removed devices are dropped.
const MAX_SEEN_DEVICES: usize = 1024;

/// A resource for the keeper thread to destroy: one end of a closed connection, or a slab of a removed device.
pub(crate) enum Remains {
    Asking(Asking, Arc<Device>),
    ServingPair(ServingPair),
    /// The permit is the slab's share of the pool's limit, which stays in use until the slab is deregistered.
    Slab(Slab, OwnedSemaphorePermit),
}

impl Remains {
    fn bury(self) {
        match self {
            Self::Asking(asking, device) => {
                asking.bury(device.gone().is_cancelled());
                drop(device);
            }
            Self::ServingPair(pair) => pair.bury(),
            Self::Slab(slab, permit) => drop((slab, permit)),
        }
    }
}

/// Sends [`Remains`] to the keeper thread. The number of existing connections and slabs bounds the channel's length,
/// because no new ones are created while the thread hangs.
#[derive(Clone, Debug)]
pub(crate) struct Graveyard(mpsc::Sender<Remains>);

impl Graveyard {
    pub(crate) fn bury(&self, remains: Remains) {
        // If the keeper thread has already exited, destroy the resource on this thread.
        if let Err(mpsc::SendError(remains)) = self.0.send(remains) {
            remains.bury();
        }
    }
}

/// The keeper thread's end of the [`Graveyard`] channel.
pub(crate) struct Inbox(mpsc::Receiver<Remains>);

pub(crate) fn channel() -> (Graveyard, Inbox) {
    let (sender, receiver) = mpsc::channel();
    (Graveyard(sender), Inbox(receiver))
}

/// Starts the keeper thread, and waits for its first scan. Returns whether that finished within [`LOOK_TIMEOUT`]. The
/// thread exits once `rdma` and every other holder of a [`Graveyard`] have been dropped.
pub(crate) fn start(rdma: &Arc<Rdma>, inbox: Inbox) -> std::io::Result<bool> {
    start_with(rdma, inbox, LOOK_TIMEOUT, |rdma, scanner| scanner.scan(rdma))
}

fn start_with(
    rdma: &Arc<Rdma>,
    inbox: Inbox,
    timeout: Duration,
    first_look: impl FnOnce(&Rdma, &mut Scanner) + Send + 'static,
) -> std::io::Result<bool> {
    let weak = Arc::downgrade(rdma);
    let (looked, first) = mpsc::sync_channel(1);
    let mut scanner = Scanner::new(rdma.host());
    std::thread::Builder::new()
        .name("rdma-keeper".into())
        .spawn(move || {
            if let Some(rdma) = weak.upgrade() {
                first_look(&rdma, &mut scanner);
            }
            if looked.send(()).is_err()
                && let Some(rdma) = weak.upgrade()
            {
                tracing::info!(rdma = %rdma.report(), "the RDMA devices' drivers are responding again");
            }
            run(&weak, &inbox.0, scanner);
        })?;
    Ok(first.recv_timeout(timeout).is_ok())
}

fn run(rdma: &Weak<Rdma>, inbox: &mpsc::Receiver<Remains>, mut scanner: Scanner) {
    let mut next_scan = Instant::now() + SCAN_INTERVAL;
    loop {
        match inbox.recv_timeout(next_scan.saturating_duration_since(Instant::now())) {
            Ok(remains) => remains.bury(),
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {}
        }
        if Instant::now() >= next_scan {
            // The thread holds a strong reference to `rdma` only during a scan.
            if let Some(rdma) = rdma.upgrade() {
                scanner.scan(&rdma);
            }
            next_scan = Instant::now() + SCAN_INTERVAL;
        }
    }
}

/// The open devices, and the results of earlier scans.
pub(crate) struct Scanner {
    host: &'static Host,
    /// Whether this process ever saw a device.
    had_device: bool,
    open: BTreeMap<DeviceName, Open>,
    /// Port counts by device name. Removed devices stay, so that the other ports keep their positions.
    seen: BTreeMap<String, u8>,
    quiet: (u64, u32),
    reported: Option<String>,
}

struct Open {
    device: Result<Arc<Device>, DeviceError>,
    ports: Vec<Port>,
    looks: u32,
    /// Whether the device returns only `EIO`, or has reported a fatal event.
    cut_off: bool,
}

impl Open {
    fn new(host: &'static Host, name: &DeviceName, config: &Config) -> Self {
        let mut open = Self {
            device: Device::open(host, name, config),
            ports: Vec::new(),
            looks: 0,
            cut_off: false,
        };
        open.look();
        if let (true, Ok(device)) = (open.cut_off, &open.device) {
            // A device that fails immediately after it was opened is reported as unusable, not as removed.
            let error = std::io::Error::from_raw_os_error(libc::EIO);
            open.device = Err(device.call_failed("querying its ports", error));
        }
        open
    }

    fn look(&mut self) {
        let Ok(device) = &self.device else { return };
        let events = events::drain(device);
        let numbers = 1..=device.limits().ports;
        let states: Vec<_> = numbers.clone().map(|n| device.port_state(n)).collect();
        self.cut_off |= events.fatal || is_cut_off(&states);
        // Skip the ports whose state cannot be queried.
        let now = numbers
            .clone()
            .zip(states)
            .filter_map(|(n, s)| Some((n, s.ok()?)));
        let all = events.ports_changed || self.looks.is_multiple_of(SCANS_PER_GID_LOOK);
        self.looks += 1;
        if all || !now.eq(self.ports.iter().map(|p| (p.number, p.state))) {
            self.ports = numbers.filter_map(|n| device.port(n).ok()).collect();
        }
    }
}

impl Scanner {
    fn new(host: &'static Host) -> Self {
        Self {
            host,
            had_device: false,
            open: BTreeMap::new(),
            seen: BTreeMap::new(),
            quiet: (0, 0),
            reported: None,
        }
    }

    /// Opens new devices, closes removed ones, and gives `rdma` the current list of usable ports.
    pub(crate) fn scan(&mut self, rdma: &Rdma) {
        for open in self.open.values_mut() {
            open.look();
        }
        let listed = host::list(self.host);
        if let Ok(listed) = &listed {
            self.follow(rdma, listed);
        }
        if self.seen.len() > MAX_SEEN_DEVICES {
            self.seen.clear();
        }
        for (name, open) in &self.open {
            let ports = self.seen.entry(name.name.clone()).or_insert(1);
            if let Ok(device) = &open.device {
                *ports = device.limits().ports;
            }
        }
        self.had_device |= !self.open.is_empty() || (listed.is_err() && (self.host.has_device)());
        let config = rdma.config();
        let facts = Facts {
            devices: match &listed {
                Ok(_) => Ok(self
                    .open
                    .iter()
                    .map(|(name, open)| (name.name.clone(), &open.ports[..]))
                    .collect()),
                Err(DeviceError::Load(error)) => Err(("library", error.to_string())),
                // This need not be permanent: the kernel module may be loaded later.
                Err(error) => Err(("device", error.to_string())),
            },
            unopened: self
                .open
                .iter()
                .filter_map(|(name, open)| {
                    Some((name.name.clone(), open.device.as_ref().err()?.with_advice()))
                })
                .collect(),
            memlock: (self.host.memlock)(),
            had_device: self.had_device,
        };
        let mut report = preflight::judge(&facts, config);
        let ways = self.open_ways(&mut report);
        // Share slabs between devices only if the locked-memory limit allows it, because the kernel counts a page once
        // per registration.
        let shared = facts
            .memlock
            .allows(self.open.len() * config.memory_bytes + MAX_SLAB_BYTES);
        rdma.serving().set_shared(shared);
        rdma.receiving().set_shared(shared);
        let text = report.to_string();
        if self.reported.as_ref() != Some(&text) {
            if self.reported.is_some() {
                tracing::info!(rdma = %text, "RDMA devices changed");
            }
            self.reported = Some(text);
        }
        rdma.set_ways(ways, report);
        self.trim(rdma);
    }

    /// Pairs the report's usable ports with their open devices. A port outside the configured partition is removed from
    /// the report, and becomes a finding.
    fn open_ways(&self, report: &mut Report) -> Vec<OpenWay> {
        let devices = self.open.values().filter_map(|open| open.device.as_ref().ok());
        let ports = devices.flat_map(|device| (1..=device.limits().ports).map(move |port| (device, port)));
        let mut ways = Vec::new();
        for (device, port) in ports {
            let name = &device.name().name;
            let Some(at) = report
                .ways
                .iter()
                .position(|w| w.device == *name && w.port == port)
            else {
                continue;
            };
            let link = device.link(port);
            if let (None, Some(pkey)) = (link.pkey_index, device.config.pkey) {
                report.ways.remove(at);
                report.findings.push(Finding {
                    what: "link",
                    problem: format!("{name} port {port} is not in partition {pkey:#06x}"),
                    remedy: "add it in the subnet manager, or change --rdma-pkey".into(),
                    fatal: true,
                });
                continue;
            }
            let earlier = self.seen.iter().take_while(|(other, _)| *other < name);
            let position = earlier.map(|(_, ports)| u32::from(*ports)).sum::<u32>() + u32::from(port - 1);
            ways.push(OpenWay {
                device: device.clone(),
                way: report.ways[at].clone(),
                info: PortInfo {
                    mbps: link.mbps,
                    position,
                    grh_required: link.grh_required,
                },
            });
        }
        ways
    }

    fn follow(&mut self, rdma: &Rdma, listed: &[DeviceName]) {
        let wanted = |name: &DeviceName| rdma.config().wants(&name.name);
        self.open.retain(|name, open| {
            let stays = listed.contains(name) && !open.cut_off;
            if !stays && let Ok(device) = &open.device {
                tracing::warn!(device = %name.name, "an RDMA device was removed");
                // Mark the device as removed first, so that a slab returned after `forget` is not kept in the pool.
                device.gone().cancel();
                rdma.forget(device);
            }
            // Drop the entry of a device that could not be opened, so that opening is retried below.
            stays && open.device.is_ok()
        });
        for name in listed.iter().filter(|n| wanted(n)) {
            if !self.open.contains_key(name) {
                self.open
                    .insert(name.clone(), Open::new(self.host, name, rdma.config()));
            }
        }
    }

    /// Frees idle registered memory after a minute in which no slab was used.
    fn trim(&mut self, rdma: &Rdma) {
        let (lent, quiet) = rdma.lent();
        if !quiet || lent != self.quiet.0 {
            self.quiet = (lent, 0);
            return;
        }
        self.quiet.1 = self.quiet.1.saturating_add(1);
        if self.quiet.1 == SCANS_UNTIL_TRIM {
            rdma.forget_idle();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_times_out_instead_of_waiting_for_a_hung_driver() {
        let rdma = Rdma::start(crate::fake::config("no such device")).unwrap();
        let (answers, hangs) = mpsc::channel::<()>();
        let look = move |_: &Rdma, _: &mut Scanner| assert!(hangs.recv().is_err());
        let (_graveyard, inbox) = channel();
        assert!(!start_with(&rdma, inbox, Duration::from_millis(20), look).unwrap());
        drop(answers);
    }
}
