//! The DNS resolver of all programs. It wraps the system's resolver to tolerate a slow or dead name server.
//!
//! Every connection looks its name up again. A look-up runs on its own thread, is shared by concurrent callers, and
//! finishes even if they give up. If it fails or is slow, callers get the name's last good addresses. They wait longer
//! for a name that has been idle, because its addresses may belong to someone else by now.

use std::{
    collections::{HashMap, VecDeque},
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::{net::TcpStream, sync::watch};

/// Maximum concurrent look-ups. Each occupies a thread for as long as the name server hangs.
const MAX_LOOKUPS: usize = 32;
/// Beyond this many names, the least recently used one is forgotten.
const MAX_NAMES: usize = 8192;
/// How long a caller waits for a look-up if there is an earlier result to use instead.
const PATIENCE: Duration = Duration::from_millis(50);
/// Replaces [`PATIENCE`] for a name that nobody has asked for within [`IDLE_AFTER`]. It exceeds the 5 s that the C
/// library gives each name server.
const IDLE_PATIENCE: Duration = Duration::from_secs(6);
const IDLE_AFTER: Duration = Duration::from_secs(300);
/// How long addresses stay in use while their name does not resolve.
const KEEP_ADDRESSES: Duration = Duration::from_secs(7 * 86_400);
/// How long a failed look-up's error is returned instead of waiting for a slow new look-up. This keeps one bad name
/// from delaying every attempt to reach the others.
const KEEP_FAILURE: Duration = Duration::from_secs(15);
/// [`prefetch`] renews addresses that are older than this.
const PREFETCH_AFTER: Duration = Duration::from_secs(60);

/// The process's only resolver, shared like the C library's resolver that it calls.
static SYSTEM: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(|host| (host, 0).to_socket_addrs().map(Vec::from_iter)));

/// Resolves `HOST` or `HOST:PORT` to at least one address, in the system's order. The port defaults to 0.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = split(address);
    let mut found = match literal(host) {
        Some(literal) => vec![literal],
        None => SYSTEM.resolve(host).await?,
    };
    found.iter_mut().for_each(|address| address.set_port(port));
    Ok(found)
}

/// Returns once [`resolve`] no longer has to wait for a name server. Call it before starting a deadline.
pub async fn prepare(address: &str) -> io::Result<()> {
    let (host, _) = split(address);
    if literal(host).is_none() && SYSTEM.address_age(host).is_none_or(|age| age > IDLE_AFTER) {
        SYSTEM.resolve(host).await?;
    }
    Ok(())
}

/// Looks a name up in the background, so that its addresses are known if the name servers fail before it is needed.
pub fn prefetch(address: &str) {
    let (host, _) = split(address);
    if literal(host).is_none() && SYSTEM.address_age(host).is_none_or(|age| age > PREFETCH_AFTER) {
        SYSTEM.start(host);
    }
}

/// Connects to the first address of `HOST:PORT` that accepts. `timeout` starts after the look-up, and is divided among
/// the addresses.
pub async fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let addresses = resolve(address).await?;
    let deadline = Instant::now() + timeout;
    let mut result = Err(io::ErrorKind::NotFound.into());
    for (left, address) in (1..=addresses.len() as u32).rev().zip(addresses) {
        let share = deadline.saturating_duration_since(Instant::now()) / left;
        let attempt = tokio::time::timeout(share, TcpStream::connect(address)).await;
        result = attempt.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Splits an address into its host, without the brackets of an IPv6 address, and its port, which defaults to 0.
pub fn split(address: &str) -> (&str, u16) {
    let parts = address
        .rsplit_once(':')
        .filter(|(host, _)| host.ends_with(']') || !host.contains(':'))
        .and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.unwrap_or((address, 0));
    (host.trim_matches(['[', ']']), port)
}

fn literal(host: &str) -> Option<SocketAddr> {
    Some((host.parse::<IpAddr>().ok()?, 0).into())
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

struct Resolver {
    /// The blocking function that looks a name up.
    lookup: Box<Lookup>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    names: HashMap<String, Name>,
    /// The names that wait for a thread.
    queue: VecDeque<String>,
    threads: usize,
}

struct Name {
    used: Instant,
    /// The last good addresses or, if there are none, the last error, and when that look-up ended.
    result: Option<(Result<Vec<SocketAddr>, String>, Instant)>,
    /// When the current look-up began, how long callers wait for it, and a channel that closes when it ends.
    pending: Option<(Instant, Duration, watch::Sender<()>)>,
    /// The last look-up took longer than [`PATIENCE`].
    was_slow: bool,
}

impl Name {
    fn usable_result(&self) -> Option<&Result<Vec<SocketAddr>, String>> {
        let (result, at) = self.result.as_ref()?;
        let keep = if result.is_ok() {
            KEEP_ADDRESSES
        } else {
            KEEP_FAILURE
        };
        (at.elapsed() < keep).then_some(result)
    }

    fn finish(&mut self, found: io::Result<Vec<SocketAddr>>, host: &str) {
        let pending = self.pending.take();
        self.was_slow = pending.is_some_and(|(began, ..)| began.elapsed() > PATIENCE);
        let result = match found {
            Ok(addresses) if !addresses.is_empty() => Ok(addresses),
            _ if matches!(self.usable_result(), Some(Ok(_))) => {
                return tracing::debug!(host, "the name does not resolve; using its last addresses");
            }
            Ok(_) => Err(format!("{host} has no address")),
            Err(error) => Err(format!("cannot resolve {host}: {error}")),
        };
        self.result = Some((result, Instant::now()));
    }
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            lookup: Box::new(lookup),
            table: Mutex::default(),
        })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn address_age(&self, host: &str) -> Option<Duration> {
        match &self.table().names.get(host)?.result {
            Some((Ok(_), at)) => Some(at.elapsed()).filter(|age| *age < KEEP_ADDRESSES),
            _ => None,
        }
    }

    async fn resolve(self: &Arc<Self>, host: &str) -> io::Result<Vec<SocketAddr>> {
        let (mut ended, deadline) = self.start(host);
        match deadline {
            Some(deadline) if deadline <= Instant::now() => {}
            Some(deadline) => drop(tokio::time::timeout_at(deadline.into(), ended.changed()).await),
            None => drop(ended.changed().await),
        }
        let result = self.table().names.get(host).and_then(|name| name.result.clone());
        match result {
            Some((result, _)) => result.map_err(io::Error::other),
            None => Err(io::Error::other(format!(
                "cannot resolve {host}: too many look-ups"
            ))),
        }
    }

    /// Starts a look-up unless one is running. Returns a channel that closes when it ends and, if an earlier result can
    /// be used instead, a deadline for waiting.
    fn start(self: &Arc<Self>, host: &str) -> (watch::Receiver<()>, Option<Instant>) {
        let (table, now) = (&mut *self.table(), Instant::now());
        if table.names.len() >= MAX_NAMES && !table.names.contains_key(host) {
            let oldest = table.names.iter().min_by_key(|(_, name)| name.used);
            let oldest = oldest.map(|(host, _)| host.clone()).unwrap_or_default();
            table.names.remove(&oldest);
            table.queue.retain(|host| *host != oldest);
        }
        let name = table.names.entry(host.into()).or_insert(Name {
            used: now,
            result: None,
            pending: None,
            was_slow: false,
        });
        let patience = match now.duration_since(std::mem::replace(&mut name.used, now)) {
            idle if idle > IDLE_AFTER => IDLE_PATIENCE,
            _ if name.was_slow => Duration::ZERO,
            _ => PATIENCE,
        };
        let has_result = name.usable_result().is_some();
        let (began, patience, ended) = name.pending.get_or_insert_with(|| {
            table.queue.push_back(host.into());
            (now, patience, watch::Sender::new(()))
        });
        let waiting = (ended.subscribe(), has_result.then_some(*began + *patience));
        if table.queue.back().is_some_and(|last| last == host) && table.threads < MAX_LOOKUPS {
            // Use a plain thread, because a hung look-up on a Tokio thread would delay the runtime's shutdown.
            let (resolver, thread) = (self.clone(), std::thread::Builder::new().name("dns".into()));
            match thread.spawn(move || resolver.work()) {
                Ok(_) => table.threads += 1,
                Err(error) => {
                    table.queue.pop_back();
                    name.finish(Err(error), host);
                }
            }
        }
        waiting
    }

    fn work(&self) {
        let mut table = self.table();
        while let Some(host) = table.queue.pop_front() {
            drop(table);
            let found = (self.lookup)(&host);
            table = self.table();
            if let Some(name) = table.names.get_mut(&host) {
                name.finish(found, &host);
            }
        }
        table.threads -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::sync::mpsc;

    /// A resolver whose look-ups block until the test sends the last byte of an address, or `None` for a failure.
    fn scripted() -> (Arc<Resolver>, mpsc::Sender<Option<u8>>) {
        let (responses, queue) = mpsc::channel::<Option<u8>>();
        let queue = Mutex::new(queue);
        let resolver = Resolver::new(move |_| match queue.lock().unwrap().recv() {
            Ok(Some(last)) => Ok(vec![([10, 0, 0, last], 0).into()]),
            _ => Err(io::Error::other("no name server responds")),
        });
        (resolver, responses)
    }

    async fn respond(resolver: &Arc<Resolver>, responses: &mpsc::Sender<Option<u8>>, response: Option<u8>) {
        let (mut ended, _) = resolver.start("a");
        responses.send(response).unwrap();
        ended.changed().await.unwrap_err();
    }

    #[tokio::test]
    async fn last_good_addresses_are_used_when_a_lookup_hangs_or_fails() {
        let (resolver, responses) = scripted();
        let address = async || resolver.resolve("a").await.unwrap()[0].to_string();
        assert!(
            resolver.resolve("a").now_or_never().is_none(),
            "this caller gives up"
        );
        respond(&resolver, &responses, Some(1)).await;
        assert_eq!(address().await, "10.0.0.1:0");
        respond(&resolver, &responses, None).await;
        assert_eq!(address().await, "10.0.0.1:0");
        respond(&resolver, &responses, Some(2)).await;
        assert_eq!(address().await, "10.0.0.2:0");
    }

    #[tokio::test]
    async fn resolving_a_long_unused_name_waits_for_a_slow_lookup_instead_of_using_old_addresses() {
        let (resolver, responses) = scripted();
        respond(&resolver, &responses, Some(1)).await;
        resolver.table().names.get_mut("a").unwrap().used -= IDLE_AFTER + PATIENCE;
        let late = async {
            tokio::time::sleep(2 * PATIENCE).await;
            responses.send(Some(2)).unwrap();
        };
        let (found, ()) = tokio::join!(resolver.resolve("a"), late);
        assert_eq!(found.unwrap()[0].to_string(), "10.0.0.2:0");
    }

    #[tokio::test]
    async fn recent_lookup_error_is_returned_until_the_name_resolves() {
        let (resolver, responses) = scripted();
        respond(&resolver, &responses, None).await;
        let error = resolver.resolve("a").await.unwrap_err();
        assert_eq!(error.to_string(), "cannot resolve a: no name server responds");
        respond(&resolver, &responses, Some(1)).await;
        assert!(resolver.resolve("a").await.is_ok());
    }

    #[test]
    fn lookup_threads_and_cached_names_are_bounded() {
        let (resolver, _responses) = scripted();
        (0..MAX_NAMES + 10).for_each(|n| drop(resolver.start(&n.to_string())));
        let table = resolver.table();
        assert_eq!((table.names.len(), table.threads), (MAX_NAMES, MAX_LOOKUPS));
        assert!(table.queue.len() <= MAX_NAMES);
    }

    #[test]
    fn ip_literals_resolve_without_a_lookup() {
        for (text, expected) in [
            ("10.0.0.1:80", "10.0.0.1:80"),
            ("[::1]:80", "[::1]:80"),
            ("[::1]", "[::1]:0"),
            ("::1", "[::1]:0"),
        ] {
            let found = resolve(text).now_or_never().unwrap().unwrap();
            assert_eq!(found[0].to_string(), expected);
        }
    }
}
