//! Keeps the `follow` processes of one server, such as those of its adapters, from reloading it at the same time.
//! Otherwise one could resume the server while another is replacing weights.

use mooncake_proto::digest::Digest;
use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};
use url::Url;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A lock that is held by binding a name in the abstract socket namespace. The containers of a pod share that
/// namespace, and the kernel frees the name when its process exits.
pub(super) struct ReloadLock {
    _socket: UnixDatagram,
}

impl ReloadLock {
    /// Waits while another process has the lock.
    pub(super) async fn acquire(server: &Url) -> io::Result<Self> {
        let name = format!("mooncake-follow/{}", Digest::sha256(server.as_str().as_bytes()));
        let address = SocketAddr::from_abstract_name(name)?;
        loop {
            match UnixDatagram::bind_addr(&address) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                bound => return Ok(Self { _socket: bound? }),
            }
        }
    }
}
