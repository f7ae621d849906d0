//! Decides whether RDMA can work on this host and, if not, what the operator can do about it. This module does no I/O.

use crate::{
    choice::{Gid, GidKind, Layer, Mtu, choose_gid},
    device::Port,
    memlock::{Memlock, REMEDY},
    node::Config,
    pool::MAX_SLAB_BYTES,
};
use std::fmt;

/// A device's name and its ports.
pub type DevicePorts<'a> = (String, &'a [Port]);
/// What is missing (`library` or `device`), and a message in the form "problem; remedy".
pub type Missing = (&'static str, String);

/// The results of a device scan.
pub struct Facts<'a> {
    /// The open devices with their ports, or the reason that devices cannot be listed.
    pub devices: Result<Vec<DevicePorts<'a>>, Missing>,
    /// The name and the error message of each device that could not be opened.
    pub unopened: Vec<(String, String)>,
    /// The locked-memory limit of this process.
    pub memlock: Memlock,
    /// Whether any device, usable or not, has been present since this process started.
    pub had_device: bool,
}

/// A port that connections can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsableWay {
    /// The device's name.
    pub device: String,
    /// The port number.
    pub port: u8,
    /// The GID that this node offers when it initiates a connection.
    pub gid: Gid,
    /// All GIDs that may be used. When a peer initiates a connection, the one that best matches the peer's is chosen.
    pub gids: Vec<Gid>,
    /// The port's InfiniBand address (local identifier).
    pub lid: u16,
    /// Path MTU.
    pub mtu: Mtu,
    /// The maximum size of one work request, in bytes.
    pub largest_message: u32,
}

/// A problem that the operator should know about, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The category: `memlock`, `library`, `driver`, `device`, `link`, `gid` or `mtu`. Programs may rely on these.
    pub what: &'static str,
    /// What is wrong, and on which device or port.
    pub problem: String,
    /// How the operator can fix the problem.
    pub remedy: String,
    /// Whether the problem prevents the use of a port, or of RDMA altogether.
    pub fatal: bool,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.what, self.problem, self.remedy)
    }
}

/// The usable ports of this host, and the problems that were found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The usable ports, sorted by device name and port number.
    pub ways: Vec<UsableWay>,
    /// The problems, in the order in which they should be fixed.
    pub findings: Vec<Finding>,
    /// Whether the operator probably expects RDMA to work: a device is or was present, or the settings name one.
    pub is_expected: bool,
}

impl Report {
    /// The report of a node whose drivers have not responded for `waited`.
    pub(crate) fn unanswered(waited: std::time::Duration) -> Self {
        Self {
            ways: Vec::new(),
            findings: vec![Finding {
                what: "driver",
                problem: format!(
                    "the devices' drivers did not respond within {} s",
                    waited.as_secs()
                ),
                remedy: "look at the kernel's log (`dmesg`) to find the driver that hangs".into(),
                fatal: true,
            }],
            is_expected: true,
        }
    }

    /// Whether a connection can be made.
    pub fn is_usable(&self) -> bool {
        !self.ways.is_empty()
    }

    /// The category of the problem that prevents the use of RDMA, as one word for a table. `None` if RDMA is usable.
    pub fn hindrance(&self) -> Option<&'static str> {
        match self.is_usable() {
            true => None,
            false => Some(
                self.findings
                    .iter()
                    .find(|f| f.fatal)
                    .map_or("device", |f| f.what),
            ),
        }
    }

    /// The problems that prevent the use of RDMA or, if it is usable, all problems, each with its remedy. The list is
    /// empty on a host where RDMA is not expected.
    pub fn problems(&self) -> Vec<String> {
        let matters = |f: &&Finding| self.is_expected && (f.fatal || self.is_usable());
        let findings = self.findings.iter().filter(matters);
        findings.map(|f| format!("{}; {}", f.problem, f.remedy)).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ways = self.ways.iter().map(|w| {
            let mtu = w.mtu.bytes();
            format!("{} port {} by {:?}, MTU {mtu}", w.device, w.port, w.gid)
        });
        let findings = self.findings.iter().map(ToString::to_string);
        let all: Vec<_> = ways.chain(findings).collect();
        match all.is_empty() {
            true => f.write_str("the devices have not been scanned yet"),
            false => f.write_str(&all.join(". ")),
        }
    }
}

/// Builds the report from the results of a scan and the operator's settings.
pub fn judge(facts: &Facts<'_>, config: &Config) -> Report {
    let mut report = Report {
        is_expected: facts.had_device || !config.devices.is_empty(),
        ..Report::default()
    };
    let mut find = |what, fatal, problem: String, remedy: &str| {
        report.findings.push(Finding {
            what,
            problem,
            remedy: remedy.to_owned(),
            fatal,
        });
    };
    let devices = match &facts.devices {
        Ok(devices) => devices,
        Err((what, why)) => {
            let (problem, remedy) = why.split_once("; ").unwrap_or((why, "see docs/rdma.md"));
            find(what, true, problem.to_owned(), remedy);
            return report;
        }
    };
    for (device, why) in &facts.unopened {
        let (why, remedy) = why.split_once("; ").unwrap_or((
            why,
            "check that /dev/infiniband exists and that this user may open it",
        ));
        find("device", true, format!("{device} cannot be used: {why}"), remedy);
    }
    if devices.is_empty() {
        let remedy = "load the card's driver (`ibv_devices` lists the devices); without a card, \
                      `rdma link add rxe0 type rxe netdev eth0` makes a software device";
        find("device", true, "there is no RDMA device".into(), remedy);
    }
    let known = |name: &String| {
        devices.iter().any(|(d, _)| d == name) || facts.unopened.iter().any(|(d, _)| d == name)
    };
    for name in config.devices.iter().filter(|n| !known(n)) {
        let problem = format!("there is no device {name}, which --rdma-device names");
        find(
            "device",
            config.devices.len() == 1,
            problem,
            "`ibv_devices` lists the available devices",
        );
    }
    let needed = config.memory_bytes + MAX_SLAB_BYTES;
    let may_pin = facts.memlock.allows(needed);
    if let Memlock::Bytes(limit) = facts.memlock
        && !may_pin
    {
        let problem = format!(
            "this process may lock {} KiB of memory and needs {} KiB (--rdma-memory and one 4 MiB buffer)",
            limit >> 10,
            needed >> 10
        );
        find("memlock", true, problem, REMEDY);
    }
    let mut ways = Vec::new();
    for (device, ports) in devices {
        for port in ports.iter().filter(|p| config.port.is_none_or(|n| n == p.number)) {
            if let Some(way) = judge_port(device, port, config, &mut find) {
                ways.push(way);
            }
        }
        if let Some(number) = config.port
            && !ports.iter().any(|p| p.number == number)
        {
            let problem = format!("{device} has no port {number}, which --rdma-port names");
            find("device", true, problem, "port numbers start at 1");
        }
    }
    if may_pin {
        ways.sort_by(|a, b| (&a.device, a.port).cmp(&(&b.device, b.port)));
        report.ways = ways;
    }
    report
}

fn judge_port(
    device: &str,
    port: &Port,
    config: &Config,
    find: &mut impl FnMut(&'static str, bool, String, &str),
) -> Option<UsableWay> {
    let at = format!("{device} port {}", port.number);
    if !port.active {
        let remedy = match port.layer {
            Layer::Ethernet => "bring its network interface up (`ip link`), check cable and switch",
            Layer::Infiniband => "check the cable, and that a subnet manager (opensm) runs in the fabric",
        };
        find("link", true, format!("{at} is {}", port.state), remedy);
        return None;
    }
    if port.layer == Layer::Infiniband && port.lid == 0 {
        find(
            "link",
            true,
            format!("{at} has no LID"),
            "a subnet manager (opensm) must run in the fabric",
        );
        return None;
    }
    let Some(gid) = choose_gid(&port.gids, config.gid_index) else {
        let (problem, remedy) = match config.gid_index {
            Some(index) => (
                format!("{at} has no GID {index}, which --rdma-gid-index names"),
                "`show_gids` or /sys/class/infiniband/*/ports/*/gids list them",
            ),
            None => (
                format!("{at} has no GID"),
                "give its network interface an IP address",
            ),
        };
        find("gid", true, problem, remedy);
        return None;
    };
    if port.layer == Layer::Ethernet && gid.rank().is_some_and(|rank| rank >= 2) {
        let problem = match gid.kind {
            GidKind::RoceV1 => format!("{at} uses only {gid:?}: RoCE v1 cannot cross a router"),
            _ => format!("{at} uses only {gid:?}: a link-local address cannot cross a router"),
        };
        find(
            "gid",
            false,
            problem,
            "give its network interface an IPv4 address",
        );
    }
    let mtu = match config.mtu {
        Some(wanted) if wanted > port.mtu => {
            let problem = format!(
                "{at} has an active MTU of {}, below the requested {}",
                port.mtu.bytes(),
                wanted.bytes()
            );
            find(
                "mtu",
                false,
                problem,
                "raise its network interface's MTU, or lower --rdma-mtu",
            );
            port.mtu
        }
        Some(wanted) => wanted,
        None => {
            if port.mtu < port.largest_mtu && port.layer == Layer::Ethernet && port.mtu.bytes() < 4096 {
                let problem = format!(
                    "{at} uses an MTU of {}, but supports {}",
                    port.mtu.bytes(),
                    port.largest_mtu.bytes()
                );
                let remedy =
                    "jumbo frames are faster: set an MTU of 4200 or more on the interface and the switches";
                find("mtu", false, problem, remedy);
            }
            port.mtu
        }
    };
    let gids = match config.gid_index {
        Some(_) => vec![gid],
        None => port.gids.clone(),
    };
    Some(UsableWay {
        device: device.to_owned(),
        port: port.number,
        gid,
        gids,
        lid: port.lid,
        mtu,
        largest_message: port.largest_message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn config() -> Config {
        Config {
            devices: Vec::new(),
            port: None,
            gid_index: None,
            mtu: None,
            traffic_class: 0,
            memory_bytes: 64 << 20,
            depth: 8,
            spin: Duration::ZERO,
            service_level: 0,
            pkey: None,
            strict_ordering: false,
        }
    }

    fn gid(index: u32, kind: GidKind, text: &str) -> Gid {
        let raw = text.parse::<std::net::Ipv6Addr>().unwrap().octets();
        Gid { index, kind, raw }
    }

    fn port() -> Port {
        Port {
            number: 1,
            active: true,
            state: "active",
            layer: Layer::Ethernet,
            mtu: Mtu::from_bytes(4096).unwrap(),
            largest_mtu: Mtu::from_bytes(4096).unwrap(),
            largest_message: 1 << 30,
            lid: 0,
            gids: vec![
                gid(0, GidKind::RoceV2, "fe80::1"),
                gid(1, GidKind::RoceV2, "::ffff:10.0.0.1"),
            ],
        }
    }

    fn judged(ports: &[Port], memlock: Memlock, config: &Config) -> Report {
        let facts = Facts {
            devices: Ok(vec![("rxe0".to_owned(), ports)]),
            unopened: Vec::new(),
            memlock,
            had_device: true,
        };
        judge(&facts, config)
    }

    #[test]
    fn healthy_port_is_usable_and_has_no_findings() {
        let report = judged(&[port()], Memlock::Unlimited, &config());
        assert_eq!(report.findings, []);
        let way = &report.ways[0];
        assert_eq!((way.gid.index, way.mtu.bytes(), way.gids.len()), (1, 4096, 2));
        assert_eq!(report.hindrance(), None);
        assert!(report.to_string().contains("10.0.0.1"), "{report}");
        let enough = Memlock::Bytes((64 << 20) + (4 << 20));
        assert!(judged(&[port()], enough, &config()).is_usable());
    }

    #[test]
    fn each_port_or_memory_problem_is_reported_with_its_remedy() {
        let set = |change: &dyn Fn(&mut Config)| {
            let mut c = config();
            change(&mut c);
            c
        };
        let with = |change: &dyn Fn(&mut Port)| {
            let mut p = port();
            change(&mut p);
            p
        };
        let small = Mtu::from_bytes(1024).unwrap();
        // Each case has the port, the memory limit, the settings, whether RDMA is usable, the finding's category, and
        // text that the report must contain.
        let cases = [
            (
                port(),
                Memlock::Bytes(8 << 20),
                config(),
                false,
                "memlock",
                "LimitMEMLOCK",
            ),
            (
                with(&|p| (p.active, p.state) = (false, "down")),
                Memlock::Unlimited,
                config(),
                false,
                "link",
                "port 1 is down",
            ),
            (
                with(&|p| p.gids.clear()),
                Memlock::Unlimited,
                config(),
                false,
                "gid",
                "IP address",
            ),
            (
                with(&|p| p.gids.truncate(1)),
                Memlock::Unlimited,
                config(),
                true,
                "gid",
                "link-local",
            ),
            (
                with(&|p| p.mtu = small),
                Memlock::Unlimited,
                config(),
                true,
                "mtu",
                "jumbo",
            ),
            (
                with(&|p| p.mtu = small),
                Memlock::Unlimited,
                set(&|c| c.mtu = Mtu::from_bytes(4096)),
                true,
                "mtu",
                "--rdma-mtu",
            ),
            (
                port(),
                Memlock::Unlimited,
                set(&|c| c.gid_index = Some(7)),
                false,
                "gid",
                "--rdma-gid-index",
            ),
            (
                port(),
                Memlock::Unlimited,
                set(&|c| c.port = Some(2)),
                false,
                "device",
                "--rdma-port",
            ),
            (
                with(&|p| p.layer = Layer::Infiniband),
                Memlock::Unlimited,
                config(),
                false,
                "link",
                "subnet manager",
            ),
        ];
        for (port, memlock, config, usable, what, words) in cases {
            let report = judged(&[port], memlock, &config);
            assert_eq!(report.is_usable(), usable, "{report}");
            assert_eq!(report.problems().len(), 1, "the masters hear of it: {report}");
            assert_eq!(report.findings.len(), 1, "{report}");
            assert_eq!(
                (report.findings[0].what, report.findings[0].fatal),
                (what, !usable)
            );
            assert!(report.to_string().contains(words), "{report}");
            assert_eq!(report.hindrance(), (!usable).then_some(what));
        }
    }

    #[test]
    fn missing_library_and_missing_or_unopened_devices_are_reported() {
        let none = |devices, config: &Config| {
            let facts = Facts {
                devices,
                unopened: vec![],
                memlock: Memlock::Unlimited,
                had_device: false,
            };
            judge(&facts, config)
        };
        let report = none(Ok(vec![]), &config());
        assert_eq!(report.hindrance(), Some("device"));
        assert!(report.to_string().contains("rdma link add"), "{report}");
        let report = none(
            Err((
                "library",
                "libibverbs.so.1 cannot be loaded: no such file; install it".into(),
            )),
            &config(),
        );
        assert_eq!(report.hindrance(), Some("library"));
        assert!(report.to_string().contains("install it"), "{report}");
        let mut named = config();
        named.devices = vec!["mlx5_9".into()];
        let report = none(Ok(vec![]), &named);
        assert!(report.to_string().contains("mlx5_9"), "{report}");
        let ports = [port()];
        let facts = Facts {
            devices: Ok(vec![("rxe0".into(), &ports[..])]),
            unopened: vec![("mlx5_0".into(), "permission denied".into())],
            memlock: Memlock::Unlimited,
            had_device: true,
        };
        let report = judge(&facts, &config());
        assert!(report.is_usable(), "the other one works");
        assert!(report.to_string().contains("mlx5_0 cannot be used"), "{report}");
    }

    #[test]
    fn problems_are_listed_only_if_a_device_was_seen_or_configured() {
        let too_little = judged(&[port()], Memlock::Bytes(8 << 20), &config());
        let said = too_little.problems();
        assert_eq!(said.len(), 1);
        assert!(
            said[0].contains("may lock 8192 KiB") && said[0].contains("; set LimitMEMLOCK"),
            "{said:?}"
        );
        assert_eq!(
            judged(&[port()], Memlock::Unlimited, &config()).problems(),
            [""; 0]
        );
        let facts = |had_device| Facts {
            devices: Ok(vec![]),
            unopened: vec![],
            memlock: Memlock::Unlimited,
            had_device,
        };
        assert_eq!(
            judge(&facts(false), &config()).problems(),
            [""; 0],
            "a node without any"
        );
        assert_eq!(
            judge(&facts(true), &config()).problems().len(),
            1,
            "it was taken away"
        );
        let mut named = config();
        named.devices = vec!["mlx5_9".into()];
        assert!(judge(&facts(false), &named).problems()[1].contains("mlx5_9"));
    }
}
