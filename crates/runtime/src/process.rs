//! Signals, the service manager and resource limits.

use std::{fmt, io};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A signal that asks the process to stop. The discriminant is its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGINT.
    Interrupt = 2,
    /// SIGTERM.
    Terminate = 15,
}

impl Stop {
    /// `SIGINT` or `SIGTERM`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Interrupt => "SIGINT",
            Self::Terminate => "SIGTERM",
        }
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Receives SIGINT and SIGTERM, which no longer end the process once this was created.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Installs the handlers. Needs a Tokio runtime.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) -> Stop {
        tokio::select! {
            _ = self.interrupt.recv() => Stop::Interrupt,
            _ = self.terminate.recv() => Stop::Terminate,
        }
    }
}

/// Keeps SIGHUP from ending the process. A service calls this at startup, because the real handler can be installed
/// only once a runtime exists.
pub fn ignore_hangups() {
    // SAFETY: `SIG_IGN` installs no handler, so no code runs in signal context, and the call takes no pointers.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// Runs `reload` on a blocking thread after each SIGHUP. Needs a Tokio runtime.
pub fn reload_on_hangup(reload: impl Fn() + Clone + Send + 'static) -> io::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!("SIGHUP: rereading certificates and token files. Other settings need a restart");
            let _ = tokio::task::spawn_blocking(reload.clone()).await;
        }
    });
    Ok(())
}

/// Tells systemd, if it started this process with `Type=notify`, that the ports are open.
pub fn notify_ready() {
    use std::os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    };
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let address = match name.as_encoded_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(name),
    };
    if let Err(error) =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(b"READY=1\n", &address))
    {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Raises the open-file limit to the hard limit: every peer, long poll and staged model needs a descriptor.
pub fn raise_open_files() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the open-file limit");
    }
}
