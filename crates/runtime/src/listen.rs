//! Waits for the host names in listen addresses, whose DNS records may appear only after the process starts.

use std::io;
use std::net::{IpAddr, TcpListener, ToSocketAddrs};
use std::time::{Duration, Instant};

/// How long to wait for a name. It is long enough that a supervisor's limit on rapid restarts is never reached.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(500);

/// Blocks for up to a minute, until the name in `address` (`HOST:PORT`) resolves to an address of this machine.
/// IP literals and malformed addresses pass immediately. On an error, exit with a code that allows a restart.
pub fn wait_for_host(flag: &str, address: &str) -> Result<(), String> {
    let Some((host, port)) = address.rsplit_once(':') else {
        return Ok(());
    };
    let is_name = !host.is_empty()
        && host.parse::<IpAddr>().is_err()
        && host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if !is_name || port.parse::<u16>().is_err() {
        return Ok(());
    }
    let deadline = Instant::now() + TIMEOUT;
    let mut logged = String::new();
    while let Err(cause) = check_local(host) {
        if Instant::now() >= deadline {
            return Err(format!("{flag}: {cause}. Correct the name or its DNS record"));
        }
        if cause != logged {
            tracing::warn!("{flag}: {cause}. Retrying for up to {} s", TIMEOUT.as_secs());
            logged = cause;
        }
        std::thread::sleep(RETRY);
    }
    Ok(())
}

fn check_local(host: &str) -> Result<(), String> {
    let resolved = (host, 0).to_socket_addrs();
    let resolved: Vec<_> = resolved
        .map_err(|error| format!("cannot resolve {host}: {error}"))?
        .collect();
    match (TcpListener::bind(&resolved[..]), resolved.first()) {
        (Err(error), Some(first)) if error.kind() == io::ErrorKind::AddrNotAvailable => Err(format!(
            "{host} resolves to {}, which is not an address of this machine",
            first.ip()
        )),
        _ => Ok(()),
    }
}
