//! Hosts on one bridge, each with a network namespace, a shaped link, and packet filters for partitions.
//!
//! The bridge has its own namespace, so the machine's packet filter does not see the traffic between hosts. The only
//! thing in the default namespace is the *door*, a veth pair with the address `.1`, through which tests and people
//! reach every host.
//!
//! Filters drop packets at the receiver's input hook. So the sender cannot tell a lost packet from a slow one, and
//! existing connections are cut too. [`Rule::Refuse`] responds instead, like a firewall that rejects.

use super::{namespace::Namespace, namespace::command, run::Run};
use anyhow::{Context, Result, ensure};
use std::{
    collections::BTreeMap,
    fmt::Write,
    net::{Ipv4Addr, SocketAddrV4},
};
use tokio::runtime::Runtime;

/// The firewall mark on the proxies' own packets, which keeps them from being redirected to the proxy again.
pub(super) const PROXY_MARK: u32 = 0x6d63;
/// How long a packet may wait in a shaped link's queue.
const QUEUE_MS: u64 = 50;
/// The minimum burst of a token bucket, in bytes, which is two whole segmentation-offload packets.
const LEAST_BURST_BYTES: u64 = 128 << 10;

/// What a host's packet filter does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Drops all packets from `from`.
    Drop {
        /// The sender.
        from: Ipv4Addr,
    },
    /// Rejects all packets from `from`: TCP with a reset, and others with an ICMP message.
    Refuse {
        /// The sender.
        from: Ipv4Addr,
    },
    /// Rejects outgoing TCP packets to `to` with a reset. This closes the local end of every connection with that host,
    /// whichever side opened it, and prevents new ones.
    RefuseTo {
        /// The receiver.
        to: Ipv4Addr,
    },
    /// Rejects packets from `from` to one local port with a reset. Connections that this host opened to `from` still
    /// work.
    RefusePort {
        /// The sender.
        from: Ipv4Addr,
        /// The port.
        port: u16,
    },
    /// Drops all incoming and outgoing packets, like a pulled cable.
    Unplug,
    /// Drops a share of the incoming packets.
    Lose {
        /// The percentage of packets to drop, from 0 to 100.
        percent: u8,
    },
    /// Redirects this host's new connections to `to` to a local port, and resets the existing ones.
    Redirect {
        /// The original destination.
        to: SocketAddrV4,
        /// The local port on which the proxy listens.
        port: u16,
    },
}

/// One host.
pub struct Host {
    /// The host's name, such as `m1`, `c0`, `lb` or `src`.
    pub name: String,
    /// Its address.
    pub address: Ipv4Addr,
    /// Its namespace.
    pub namespace: Namespace,
    rules: BTreeMap<u64, Rule>,
    runtime: Option<Runtime>,
}

impl Host {
    /// A runtime for running the test's futures on this host. The sockets that they create are in its namespace.
    pub fn runtime(&mut self) -> Result<&tokio::runtime::Handle> {
        if self.runtime.is_none() {
            self.runtime = Some(self.namespace.runtime()?);
        }
        Ok(self.runtime.as_ref().context("just made")?.handle())
    }

    fn apply_rules(&self) -> Result<()> {
        self.namespace.run("nft", &["-f", "-"], &render(&self.rules))?;
        Ok(())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Shut down in the background, because asynchronous code must not block on dropping a runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Renders the rules as an nftables script that replaces the whole table in one transaction.
fn render(rules: &BTreeMap<u64, Rule>) -> String {
    let (mut input, mut nat, mut output) = (String::new(), String::new(), String::new());
    for rule in rules.values() {
        let _ = match rule {
            Rule::Drop { from } => writeln!(input, "ip saddr {from} drop"),
            Rule::Refuse { from } => writeln!(
                input,
                "ip saddr {from} meta l4proto tcp reject with tcp reset\nip saddr {from} reject"
            ),
            Rule::RefuseTo { to } => {
                writeln!(output, "ip daddr {to} meta l4proto tcp reject with tcp reset")
            }
            Rule::RefusePort { from, port } => {
                writeln!(input, "ip saddr {from} tcp dport {port} reject with tcp reset")
            }
            Rule::Unplug => {
                let _ = writeln!(input, "iifname eth0 drop");
                writeln!(output, "oifname eth0 drop")
            }
            Rule::Lose { percent } => {
                writeln!(input, "iifname eth0 numgen random mod 100 < {percent} drop")
            }
            Rule::Redirect { to, port } => {
                let (ip, to_port) = (to.ip(), to.port());
                let _ = writeln!(
                    nat,
                    "meta mark != {PROXY_MARK} ip daddr {ip} tcp dport {to_port} redirect to :{port}"
                );
                // A packet that was not redirected belongs to an older connection, so reset it.
                writeln!(
                    output,
                    "meta mark != {PROXY_MARK} ip daddr {ip} tcp dport {to_port} reject with tcp reset"
                )
            }
        };
    }
    format!(
        "add table inet chaos\ndelete table inet chaos\ntable inet chaos {{\n\
         chain in {{ type filter hook input priority 0;\n{input}}}\n\
         chain nat {{ type nat hook output priority -100;\n{nat}}}\n\
         chain out {{ type filter hook output priority 0;\n{output}}}\n}}\n"
    )
}

/// The bytes that have passed through a host's shaped link since it was created. They include frame headers, of which a
/// segmentation-offload packet has one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The bytes that the host sent.
    pub sent_bytes: u64,
    /// The bytes that the host received.
    pub received_bytes: u64,
}

impl std::ops::Sub for Traffic {
    type Output = Self;
    /// The traffic since the `earlier` sample.
    fn sub(self, earlier: Self) -> Self {
        Self {
            sent_bytes: self.sent_bytes.saturating_sub(earlier.sent_bytes),
            received_bytes: self.received_bytes.saturating_sub(earlier.received_bytes),
        }
    }
}

/// Parses the counters of the bridge's ports, by port name. What a port receives is what its host sent.
fn parse_traffic(links: &str) -> Result<BTreeMap<String, Traffic>> {
    let links: serde_json::Value = serde_json::from_str(links).context("'ip -json' gave no JSON")?;
    let links = links.as_array().context("'ip -json' gave no list")?;
    let mut found = BTreeMap::new();
    for link in links {
        let name = link["ifname"].as_str().context("a link without a name")?;
        let bytes = |way: &str| {
            link["stats64"][way]["bytes"]
                .as_u64()
                .with_context(|| format!("the link {name} has no count of {way} bytes"))
        };
        let traffic = Traffic {
            sent_bytes: bytes("rx")?,
            received_bytes: bytes("tx")?,
        };
        found.insert(name.to_owned(), traffic);
    }
    Ok(found)
}

/// All hosts of a run.
pub struct Network {
    bridge: Namespace,
    prefix: [u8; 3],
    door: Ipv4Addr,
    hosts: BTreeMap<String, Host>,
    next_rule: u64,
    /// The prefix of the namespaces' names.
    name_prefix: String,
}

impl Network {
    /// Creates the bridge, the veth pair to the default namespace, and the hosts. Each host is given as its name and
    /// the last byte of its address.
    pub fn create(run: &Run, hosts: &[(String, u8)]) -> Result<Self> {
        let number = run.number();
        let prefix = [198, 18 + (number >> 8) as u8, number as u8];
        let address = |last| Ipv4Addr::new(prefix[0], prefix[1], prefix[2], last);
        let bridge = Namespace::create(&run.name("net"))?;
        let mut network = Self {
            bridge,
            prefix,
            door: address(1),
            hosts: BTreeMap::new(),
            next_rule: 0,
            name_prefix: run.name(""),
        };
        let door = run.door();
        let bridge = network.bridge.name().to_owned();
        network.bridge.ip(&[
            "link add br0 type bridge forward_delay 0 mcast_snooping 0".into(),
            "link set br0 up".into(),
            "link set lo up".into(),
        ])?;
        let peer = "door";
        command(
            "ip",
            &[
                "link", "add", &door, "type", "veth", "peer", "name", peer, "netns", &bridge,
            ],
            "",
        )?;
        network.bridge.ip(&[format!("link set {peer} master br0 up")])?;
        let with_mask = format!("{}/24", network.door);
        command("ip", &["addr", "add", &with_mask, "dev", &door], "")?;
        command("ip", &["link", "set", &door, "up"], "")?;
        for (name, last) in hosts {
            network.add(name, *last)?;
        }
        Ok(network)
    }

    /// Adds a host.
    pub fn add(&mut self, name: &str, last: u8) -> Result<Ipv4Addr> {
        ensure!(!self.hosts.contains_key(name), "there is a host {name} already");
        let [a, b, c] = self.prefix;
        let address = Ipv4Addr::new(a, b, c, last);
        let namespace = Namespace::create(&format!("{}{name}", self.name_prefix))?;
        self.bridge.ip(&[
            format!(
                "link add {name} type veth peer name eth0 netns {}",
                namespace.name()
            ),
            format!("link set {name} master br0 up"),
        ])?;
        namespace.ip(&[
            "link set lo up".into(),
            format!("addr add {address}/24 dev eth0"),
            "link set eth0 up".into(),
        ])?;
        let host = Host {
            name: name.to_owned(),
            address,
            namespace,
            rules: BTreeMap::new(),
            runtime: None,
        };
        self.hosts.insert(name.to_owned(), host);
        Ok(address)
    }

    /// The source address of this program's own connections to the hosts.
    pub fn door(&self) -> Ipv4Addr {
        self.door
    }

    /// The bridge's namespace, in which each port has the name of its host, such as `m1`.
    pub fn bridge(&self) -> &Namespace {
        &self.bridge
    }

    /// All hosts.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.values()
    }

    /// A host by name.
    pub fn host(&self, name: &str) -> Result<&Host> {
        self.hosts
            .get(name)
            .with_context(|| format!("there is no host {name}"))
    }

    /// A host by name.
    pub fn host_mut(&mut self, name: &str) -> Result<&mut Host> {
        self.hosts
            .get_mut(name)
            .with_context(|| format!("there is no host {name}"))
    }

    /// What the links of all hosts carried so far, by the hosts' names.
    pub fn traffic(&self) -> Result<BTreeMap<String, Traffic>> {
        let bridge = self.bridge.name();
        let links = command("ip", &["-n", bridge, "-json", "-statistics", "link", "show"], "")?;
        let mut traffic = parse_traffic(&links)?;
        traffic.retain(|name, _| self.hosts.contains_key(name));
        Ok(traffic)
    }

    /// Limits a host's link to this rate in both directions. `None` removes the limit.
    pub fn shape(&self, name: &str, bits_per_second: Option<u64>) -> Result<()> {
        let host = self.host(name)?;
        for (namespace, device) in [(&host.namespace, "eth0"), (&self.bridge, name)] {
            match bits_per_second {
                Some(rate) => {
                    let burst = burst_bytes(rate);
                    namespace.tc(&[format!(
                        "qdisc replace dev {device} root tbf rate {rate}bit burst {burst} latency {QUEUE_MS}ms"
                    )])?;
                }
                None => {
                    // Ignore the error, because the link may have no qdisc.
                    let _ = namespace.tc(&[format!("qdisc del dev {device} root")]);
                }
            }
        }
        Ok(())
    }

    /// Caps each flow that a host serves. Flows are told apart by eight bits of the destination port, so two
    /// occasionally share one cap. Rates are in bits per second.
    pub fn cap_flows(&self, name: &str, link: u64, cap: u64) -> Result<()> {
        // Match bits 1 to 8 of the port, because Linux prefers even ephemeral ports.
        let ports = (0..256).map(|n| format!("dport {} 0x1fe", 2 * n));
        self.cap_classes(name, link, cap, ports)?;
        // The host's outgoing connections all have the same destination port. Give them their own class, so that their
        // requests and acknowledgments do not share a single flow's cap.
        let port = super::DATA_PORT;
        self.host(name)?.namespace.tc(&[
            format!("class add dev eth0 parent 1:1 classid 1:fff htb rate {cap}bit ceil {link}bit quantum 65536"),
            format!("filter add dev eth0 parent 1: protocol ip prio 1 u32 match ip dport {port} 0xffff flowid 1:fff"),
        ])?;
        Ok(())
    }

    /// Caps what a host sends to each other host. Rates are in bits per second.
    pub fn cap_destinations(&self, name: &str, link: u64, cap: u64) -> Result<()> {
        self.cap_classes(
            name,
            link,
            cap,
            self.hosts().map(|host| format!("dst {}/32", host.address)),
        )
    }

    fn cap_classes(
        &self,
        name: &str,
        link: u64,
        cap: u64,
        matches: impl Iterator<Item = String>,
    ) -> Result<()> {
        let class = |parent: &str, id: u32, rate: u64, ceil: u64| {
            let burst = burst_bytes(ceil);
            format!(
                "class add dev eth0 parent {parent} classid 1:{id:x} htb rate {rate}bit ceil {ceil}bit \
                 burst {burst} cburst {burst} quantum 65536"
            )
        };
        let mut commands = vec![
            "qdisc replace dev eth0 root handle 1: htb".to_owned(),
            class("1:", 1, link, link),
        ];
        for (id, matched) in (2..).zip(matches) {
            commands.push(class("1:1", id, (link / 256).min(cap), cap));
            commands.push(format!(
                "filter add dev eth0 parent 1: protocol ip prio 2 u32 match ip {matched} flowid 1:{id:x}"
            ));
        }
        self.host(name)?.namespace.tc(&commands)?;
        Ok(())
    }

    /// Adds a rule on the host `at`. Returns a token for [`Self::remove_rules`].
    pub fn add_rule(&mut self, at: &str, rule: Rule) -> Result<u64> {
        let token = self.next_rule;
        self.next_rule += 1;
        let host = self.host_mut(at)?;
        host.rules.insert(token, rule);
        host.apply_rules()?;
        Ok(token)
    }

    /// Removes the rules with these tokens. Unknown tokens are ignored.
    pub fn remove_rules(&mut self, tokens: &[u64]) -> Result<()> {
        for host in self.hosts.values_mut() {
            let before = host.rules.len();
            host.rules.retain(|token, _| !tokens.contains(token));
            if host.rules.len() != before {
                host.apply_rules()?;
            }
        }
        Ok(())
    }

    /// Cuts one direction, so that nothing that `from` sends reaches `to`.
    pub fn cut(&mut self, from: &str, to: &str) -> Result<u64> {
        let from = self.host(from)?.address;
        self.add_rule(to, Rule::Drop { from })
    }

    /// Cuts the link between two hosts in both directions.
    pub fn cut_both(&mut self, a: &str, b: &str) -> Result<Vec<u64>> {
        Ok(vec![self.cut(a, b)?, self.cut(b, a)?])
    }

    /// Partitions the network, so that no host of one group reaches a host of another. Hosts in no group reach all
    /// hosts, and a host in several groups reaches each of those groups.
    pub fn partition(&mut self, groups: &[&[&str]]) -> Result<Vec<u64>> {
        let mut names: Vec<&str> = groups.iter().copied().flatten().copied().collect();
        names.sort_unstable();
        names.dedup();
        let mut tokens = Vec::new();
        for &from in &names {
            for &to in &names {
                let together = groups.iter().any(|g| g.contains(&from) && g.contains(&to));
                if from != to && !together {
                    tokens.push(self.cut(from, to)?);
                }
            }
        }
        Ok(tokens)
    }

    /// Cuts one host off from all others and from the test process, in both directions simultaneously.
    pub fn isolate(&mut self, name: &str) -> Result<u64> {
        self.add_rule(name, Rule::Unplug)
    }

    /// Removes all rules.
    pub fn heal(&mut self) -> Result<()> {
        for host in self.hosts.values_mut() {
            if !host.rules.is_empty() {
                host.rules.clear();
                host.apply_rules()?;
            }
        }
        Ok(())
    }
}

/// The token bucket's burst size: 4 ms of traffic, so that a 250 Hz kernel timer does not reduce the rate.
fn burst_bytes(bits_per_second: u64) -> u64 {
    (bits_per_second / 8 / 250).max(LEAST_BURST_BYTES)
}

/// Parses a rate in `tc`'s units, such as `400mbit`, `1gbit`, `800kbit` or a plain number, into bits per second.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    let with_unit = || mooncake_runtime::units::rate(text).ok()?.checked_mul(8);
    match text.parse().ok().or_else(with_unit) {
        Some(rate) if rate >= 8_000 => Ok(rate),
        _ => Err(format!("'{text}' is no rate of at least 8kbit, such as 400mbit")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_rate_converts_units_to_bits_per_second_and_rejects_invalid_rates() {
        assert_eq!(parse_rate("400mbit"), Ok(400_000_000));
        assert_eq!(parse_rate("800kbit"), Ok(800_000));
        assert_eq!(parse_rate("9000"), Ok(9_000));
        for bad in ["", "mbit", "1kbit", "4mb", "99999999999gbit"] {
            assert!(parse_rate(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parse_traffic_counts_bridge_port_rx_as_bytes_sent_by_host() {
        let links = r#"[{"ifname": "c0", "stats64": {"rx": {"bytes": 7, "packets": 1}, "tx": {"bytes": 5, "packets": 1}}}]"#;
        let traffic = parse_traffic(links).unwrap();
        let c0 = Traffic {
            sent_bytes: 7,
            received_bytes: 5,
        };
        assert_eq!(traffic, BTreeMap::from([("c0".to_owned(), c0)]));
        assert!(parse_traffic(r#"[{"ifname": "c0"}]"#).is_err());
    }

    #[test]
    fn rendered_rules_replace_the_whole_nftables_table() {
        let rule = Rule::Drop {
            from: Ipv4Addr::new(198, 18, 0, 11),
        };
        let text = render(&BTreeMap::from([(1, rule)]));
        assert!(text.starts_with("add table inet chaos\ndelete table inet chaos\n"));
        assert!(text.contains("ip saddr 198.18.0.11 drop"));
    }
}
