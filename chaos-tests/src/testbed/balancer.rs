//! The load balancers of `deploy/`, run as they are shipped: only the lines that a user is told to edit are edited.

use super::{command, namespace::Namespace, network::Host};
use crate::{Cluster, cluster::loopback, process::Process};
use anyhow::{Context, Result, ensure};
use std::{path::Path, time::Duration};

const HAPROXY: &str = include_str!("../../../deploy/haproxy.cfg");
const NGINX: &str = include_str!("../../../deploy/nginx.conf");
/// The addresses in the shipped files.
const LISTEN: &str = "127.0.0.1:9000";
const STATISTICS: &str = "127.0.0.1:9001";
const FIRST_MASTER: &str = "127.0.0.1:9003";
/// The path that the shipped configuration uses for a master's health check.
const READY: &str = "/readyz";
const PID_FILE: &str = "/run/mooncake-nginx.pid";
const TLS_DIR: &str = "/etc/mooncake/tls";
const STOPPED: Duration = Duration::from_secs(10);

/// The load balancer to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalancerKind {
    /// `deploy/haproxy.cfg`.
    HaProxy,
    /// `deploy/nginx.conf`.
    Nginx,
}

/// A running load balancer.
pub struct Balancer {
    /// Base URL for callers.
    pub url: String,
    /// HAProxy's statistics page.
    pub statistics: Option<String>,
    /// Its process.
    pub process: Process,
}

impl Balancer {
    /// Starts the balancer on `host`, in front of the cluster's masters. It uses TLS on both sides if the cluster is
    /// secured.
    pub(super) fn start(kind: BalancerKind, cluster: &Cluster, host: &Host) -> Result<Self> {
        let text = match kind {
            BalancerKind::HaProxy => HAPROXY,
            BalancerKind::Nginx => NGINX,
        };
        let masters: Vec<_> = (0..cluster.masters.len())
            .map(|i| cluster.http_address(i).to_owned())
            .collect();
        let Some(security) = cluster.security() else {
            return Self::start_text(kind, text, cluster.dir(), host, &masters);
        };
        security.issue_balancer(&host.address.to_string())?;
        let text = with_tls(text)?.replace(TLS_DIR, &security.dir.to_string_lossy());
        let mut balancer = Self::start_text(kind, &text, cluster.dir(), host, &masters)?;
        balancer.url = balancer.url.replace("http://", "https://");
        Ok(balancer)
    }

    /// Starts the balancer on loopback, in front of these masters.
    pub fn start_local(kind: BalancerKind, dir: &Path, masters: &[String]) -> Result<Self> {
        let text = match kind {
            BalancerKind::HaProxy => HAPROXY,
            BalancerKind::Nginx => NGINX,
        };
        Self::start_at(kind, text, dir, None, [loopback(), loopback()], masters)
    }

    fn start_text(
        kind: BalancerKind,
        text: &str,
        dir: &Path,
        host: &Host,
        masters: &[String],
    ) -> Result<Self> {
        let at = ["9000", "9001"].map(|port| format!("{}:{port}", host.address));
        Self::start_at(kind, text, dir, Some(host.namespace.clone()), at, masters)
    }

    fn start_at(
        kind: BalancerKind,
        text: &str,
        dir: &Path,
        namespace: Option<Namespace>,
        [listen, statistics]: [String; 2],
        masters: &[String],
    ) -> Result<Self> {
        let (file, program) = match kind {
            BalancerKind::HaProxy => ("haproxy.cfg", "/usr/sbin/haproxy"),
            BalancerKind::Nginx => ("nginx.conf", "/usr/sbin/nginx"),
        };
        ensure!(
            Path::new(program).exists(),
            "{program} is missing: install Debian's haproxy and nginx-light (scripts/setup.sh haproxy nginx-light)"
        );
        let pid_file = dir.join("nginx.pid").display().to_string();
        let text = edited(text, masters)?
            .replace(LISTEN, &listen)
            .replace(STATISTICS, &statistics)
            .replace(PID_FILE, &pid_file);
        let path = dir.join(file);
        std::fs::write(&path, text)?;
        let path = path.display().to_string();
        let args: &[&str] = match kind {
            BalancerKind::HaProxy => &["-db", "-f", &path],
            // On loopback, run nginx as one process, because nothing would kill its workers if the test aborted.
            BalancerKind::Nginx if namespace.is_none() => {
                &["-c", &path, "-g", "daemon off; master_process off;"]
            }
            BalancerKind::Nginx => &["-c", &path, "-g", "daemon off;"],
        };
        // Raise the priority in a testbed, because a balancer that waits for a core fails its own health checks. A real
        // one does not share cores with other tests.
        let niceness = if namespace.is_some() { "-n-10" } else { "-n0" };
        let args = [niceness, program].into_iter().chain(args.iter().copied());
        let args = args.map(String::from).collect();
        let mut process = Process::new(dir, "balancer", "nice".into(), args).in_namespace(namespace);
        process.start()?;
        Ok(Self {
            url: format!("http://{listen}"),
            statistics: (kind == BalancerKind::HaProxy).then(|| format!("http://{statistics}/")),
            process,
        })
    }

    /// HAProxy on `host` as it is shipped, but for another service: `servers` instead of the masters, and `check` as
    /// the path of its health check.
    pub(super) fn start_for(dir: &Path, host: &Host, servers: &[String], check: &str) -> Result<Self> {
        ensure!(HAPROXY.contains(READY), "the shipped file does not check {READY}");
        Self::start_text(
            BalancerKind::HaProxy,
            &HAPROXY.replace(READY, check),
            dir,
            host,
            servers,
        )
    }

    /// Stops the balancer with SIGTERM, so that nginx also stops its workers.
    pub async fn stop(&mut self) -> Result<()> {
        self.process.terminate(STOPPED).await.map(drop)
    }
}

/// Enables TLS in the shipped configuration, by running the `sed` command from its header.
fn with_tls(text: &str) -> Result<String> {
    let script = text
        .split_once("sed -i '")
        .and_then(|(_, rest)| rest.split_once('\''));
    let (script, _) = script.context("the shipped file has no sed command")?;
    command("sed", &[script], text)
}

/// The shipped file with its list of masters replaced: one line per master, in the form of the first one.
fn edited(text: &str, masters: &[String]) -> Result<String> {
    let is_server = |line: &&str| {
        let starts = ["server ", "setenv MASTER_"].map(|start| line.trim_start().starts_with(start));
        starts.contains(&true) && line.contains("# EDIT")
    };
    ensure!(
        text.lines()
            .any(|line| is_server(&line) && line.contains(FIRST_MASTER)),
        "the shipped file has no server line for {FIRST_MASTER}"
    );
    let mut out = String::new();
    for line in text.lines() {
        if !is_server(&line) {
            out += line;
            out.push('\n');
        } else if line.contains(FIRST_MASTER) {
            // The HAProxy file needs three lines, so with fewer masters the last one is repeated.
            let count = masters.len().max(if line.contains("setenv") { 3 } else { 1 });
            for (i, master) in masters
                .iter()
                .chain(masters.last())
                .chain(masters.last())
                .take(count)
                .enumerate()
            {
                let name = format!("MASTER_{}", i + 1);
                out += &line.replace(FIRST_MASTER, master).replace("MASTER_1", &name);
                out.push('\n');
            }
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn editing_shipped_config_changes_only_lines_marked_edit() {
        for (text, masters) in [(HAPROXY, 5), (NGINX, 2)] {
            let masters: Vec<_> = (0..masters).map(|i| format!("198.18.0.{i}:9003")).collect();
            let edited = edited(text, &masters).unwrap();
            for master in &masters {
                assert_eq!(edited.matches(master.as_str()).count(), 1, "{edited}");
            }
            assert!(!edited.contains(FIRST_MASTER) && !edited.contains("127.0.0.1:9013"));
            assert_eq!(edited.matches(LISTEN).count(), 2, "plain and TLS");
            let marked = |t: &str| t.lines().filter(|l| !l.contains("EDIT")).count();
            assert_eq!(marked(&edited), marked(text));
        }
    }
}
