//! When a request reached this machine. A process that has stalled reads it much later.

use std::{
    mem::{self, MaybeUninit},
    os::fd::AsRawFd as _,
    time::{Duration, Instant},
};
use tokio::{net::TcpStream, sync::watch};

/// A request extension: when the kernel received the start of an HTTP/1 request, to within a few milliseconds.
///
/// The time that a TLS handshake took is subtracted for the connection's first request, which had to wait for it. The value
/// has no meaning for HTTP/2, whose requests share their packets.
#[derive(Clone, Copy, Debug)]
pub struct Arrival(pub Instant);

impl Arrival {
    /// When the socket last received data.
    pub(super) fn of_latest_data(socket: &TcpStream) -> Self {
        let mut info = MaybeUninit::<libc::tcp_info>::zeroed();
        let mut len = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the borrowed `socket` keeps `fd` open. `info` and `len` are locals, and the kernel writes at most
        // `len` bytes into `info`. The structure holds only integers, so it is valid even if the call fails and leaves
        // it zeroed.
        let info = unsafe {
            let (fd, to) = (socket.as_raw_fd(), info.as_mut_ptr().cast());
            libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut len);
            info.assume_init()
        };
        Self(Instant::now() - Duration::from_millis(info.tcpi_last_data_recv.into()))
    }
}

/// Tracks the arrival of one connection's latest request, which starts with the first bytes that follow a response.
pub(super) struct ArrivalClock {
    latest: watch::Sender<Arrival>,
    is_between_requests: bool,
    /// How long the TLS handshake took. Zero after the first request.
    handshake: Duration,
}

impl ArrivalClock {
    pub(super) fn new(handshake: Duration) -> Self {
        Self {
            latest: watch::Sender::new(Arrival(Instant::now())),
            is_between_requests: true,
            handshake,
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arrival> {
        self.latest.subscribe()
    }

    /// The arrival time of the request that the next read would start, or `None` in the middle of a request. Call this
    /// before the read: reading frees buffer space, so more of a large body arrives and updates the socket's time.
    pub(super) fn before_read(&self, socket: &TcpStream) -> Option<Arrival> {
        self.is_between_requests.then(|| Arrival::of_latest_data(socket))
    }

    pub(super) fn begin_request(&mut self, Arrival(time): Arrival) {
        self.latest
            .send_replace(Arrival(time - mem::take(&mut self.handshake)));
        self.is_between_requests = false;
    }

    pub(super) fn wrote(&mut self, bytes: usize) {
        self.is_between_requests |= bytes > 0;
    }
}
