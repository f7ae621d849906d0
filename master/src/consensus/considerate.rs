//! A bulk connection that yields to other traffic.
//!
//! A snapshot written at full speed fills the queue at the slowest link with megabytes, or seconds on many routers.
//! That delays heartbeats, even on a separate connection. So a considerate connection compares the kernel's current and
//! minimum round-trip times, and sizes the send buffer to keep the queueing delay within about [`LATE`]. The principle
//! is LEDBAT's (RFC 6817); the kernel does the waiting.
//!
//! Guaranteed: at most one send buffer is in flight, [`START_BYTES`] before the first measurement. A 1 Mbit/s link
//! carries that in 125 ms, a third of the shortest election timeout.
//!
//! Not guaranteed, by design: a fair share against ordinary connections. If the kernel does not report round-trip
//! times, the buffer stays at [`START_BYTES`].

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use mooncake_tls::Stream;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// The target queueing delay: a small part of an election timeout, but above the delayed-ACK time (40 ms), which would
/// be mistaken for queueing.
const LATE: Duration = Duration::from_millis(60);
/// The send buffer's size at the start and on low-latency paths. It allows 40 MB/s at a 0.2 ms round trip. The kernel
/// doubles it for bookkeeping, so up to twice as much is in flight. Twice this size deposed leaders on 1 Mbit/s links
/// that allow an initial burst: the delay was 262 ms, plus a heartbeat interval and other traffic.
const START_BYTES: usize = 8 << 10;
/// The smallest send buffer: one to three TCP segments.
const LEAST_BYTES: usize = 4 << 10;
const MOST_BYTES: usize = 4 << 20;
/// On high-latency paths with empty queues, the buffer grows to sustain this rate, in bytes per second.
const FASTEST: u64 = 64 << 20;

/// A stream that resizes its send buffer to limit queueing delay. See the module docs.
pub(crate) struct Considerate {
    inner: Stream,
    buffer_bytes: usize,
    changed: Instant,
}

impl Considerate {
    pub(crate) fn new(inner: Stream) -> io::Result<Self> {
        set_socket_send_buffer_size(inner.socket(), START_BYTES)?;
        Ok(Self {
            inner,
            buffer_bytes: START_BYTES,
            changed: Instant::now(),
        })
    }

    /// Waits until the send buffer has space. A write alone would not: the kernel checks the buffer only when it starts a
    /// packet, and then fills that with up to 64 KiB.
    fn poll_free_space(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = self.inner.socket();
        let check = || match poll(
            &mut [PollFd::new(socket, PollFlags::OUT)],
            Some(&Timespec::default()),
        ) {
            Ok(0) => Err(io::ErrorKind::WouldBlock.into()),
            // The socket is writable, or `poll` failed. The write that follows reports any socket error.
            _ => Ok(()),
        };
        loop {
            ready!(socket.poll_write_ready(cx))?;
            if socket.try_io(Interest::WRITABLE, check).is_ok() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Resizes the buffer, at most once per round trip.
    fn adapt(&mut self) {
        let Some(trip) = RoundTrip::of(self.inner.socket().as_raw_fd()) else {
            return;
        };
        if self.changed.elapsed() < trip.now {
            return;
        }
        let fit = fit(self.buffer_bytes, trip);
        if fit != self.buffer_bytes && set_socket_send_buffer_size(self.inner.socket(), fit).is_ok() {
            tracing::trace!(from = self.buffer_bytes, to = fit, ?trip, "send buffer");
            self.buffer_bytes = fit;
            self.changed = Instant::now();
        }
    }
}

/// The kernel's current and minimum round-trip times for one connection.
#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    now: Duration,
    least: Duration,
}

/// Returns the next send buffer size, given the current size in `bytes` and the measured round-trip times.
fn fit(bytes: usize, trip: RoundTrip) -> usize {
    let queued = trip.now.saturating_sub(trip.least);
    let full = u64::try_from(trip.least.as_micros()).unwrap_or(u64::MAX);
    let full = usize::try_from(full.saturating_mul(FASTEST) / 1_000_000).unwrap_or(MOST_BYTES);
    let most = full.clamp(START_BYTES, MOST_BYTES);
    if queued > LATE {
        (bytes / 2).max(LEAST_BYTES)
    } else {
        (bytes + bytes / 4).min(most)
    }
}

/// Byte offsets of `tcpi_rtt` and `tcpi_min_rtt` in the kernel's `struct tcp_info`. They are stable, because new fields
/// are only appended.
const TCP_INFO_RTT: usize = 68;
const TCP_INFO_MIN_RTT: usize = 148;

impl RoundTrip {
    fn of(socket: RawFd) -> Option<Self> {
        let mut info = [0u8; 256];
        let mut len = info.len() as libc::socklen_t;
        // SAFETY: `info` and `len` are locals that outlive the call and are not otherwise borrowed. `len` is the size
        // of `info`, so the kernel writes within it, and then stores the number of bytes written in `len`.
        let result = unsafe {
            libc::getsockopt(
                socket,
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                info.as_mut_ptr().cast(),
                &raw mut len,
            )
        };
        if result != 0 {
            return None;
        }
        let known = info.get(..len as usize)?;
        let micros = |at: usize| {
            let bytes = known.get(at..at + 4)?.try_into().ok()?;
            // The values 0 and `u32::MAX` mean that nothing has been measured yet.
            let micros = u32::from_ne_bytes(bytes);
            (micros != 0 && micros != u32::MAX).then(|| Duration::from_micros(micros.into()))
        };
        Some(Self {
            now: micros(TCP_INFO_RTT)?,
            least: micros(TCP_INFO_MIN_RTT)?,
        })
    }
}

impl AsyncRead for Considerate {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for Considerate {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.adapt();
        ready!(self.poll_free_space(cx))?;
        let len = buf.len().min(self.buffer_bytes);
        Pin::new(&mut self.inner).poll_write(cx, &buf[..len])
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    fn trip(now_ms: u64, least_ms: u64) -> RoundTrip {
        RoundTrip {
            now: Duration::from_millis(now_ms),
            least: Duration::from_millis(least_ms),
        }
    }

    fn settled(mut bytes: usize, trip: RoundTrip) -> usize {
        for _ in 0..100 {
            bytes = fit(bytes, trip);
        }
        bytes
    }

    #[test]
    fn buffer_adapts_to_round_trip_time() {
        assert_eq!(settled(START_BYTES, trip(300, 1)), LEAST_BYTES, "a queue");
        assert_eq!(settled(START_BYTES, trip(0, 0)), START_BYTES, "a short way");
        assert_eq!(
            settled(LEAST_BYTES, trip(0, 0)),
            START_BYTES,
            "a queue that is gone"
        );
        assert_eq!(settled(START_BYTES, trip(120, 120)), MOST_BYTES, "a long way");
        assert_eq!(
            settled(START_BYTES, trip(10, 10)),
            FASTEST as usize / 100,
            "a way between"
        );
        assert_eq!(fit(64 << 10, trip(180, 120)), 80 << 10, "as late as it may be");
        assert_eq!(fit(64 << 10, trip(200, 120)), 32 << 10);
        assert_eq!(
            settled(LEAST_BYTES, trip(40, 0)),
            START_BYTES,
            "a delayed acknowledgement"
        );
    }

    #[tokio::test]
    async fn large_writes_do_not_overfill_the_send_buffer() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let socket = tokio::net::TcpStream::connect(listener.local_addr()?).await?;
        let (receiver, _) = listener.accept().await?;
        let (mut sender, bytes) = (Considerate::new(socket.into())?, vec![0; 1 << 20]);
        // Postpone resizing, so that the buffer keeps its initial size.
        sender.changed += Duration::from_secs(3600);
        let mut written = 0;
        while let Ok(len) = tokio::time::timeout(Duration::from_millis(200), sender.write(&bytes)).await {
            written += len?;
        }
        let queued = written - rustix::io::ioctl_fionread(&receiver)? as usize;
        assert!(queued < 3 * START_BYTES, "{queued} of {written} bytes");
        Ok(())
    }

    #[tokio::test]
    async fn throttled_tcp_stream_delivers_all_bytes_and_reads_its_round_trip_time_from_the_kernel()
    -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let near = tokio::net::TcpStream::connect(listener.local_addr()?).await?;
        let (mut far, _) = listener.accept().await?;
        let mut near = Considerate::new(near.into())?;
        let sent: Vec<u8> = (0..1u32 << 20).map(|n| (n % 251) as u8).collect();
        let expected = sent.clone();
        let writer = tokio::spawn(async move {
            near.write_all(&sent).await?;
            near.flush().await?;
            Ok::<_, io::Error>(near)
        });
        let mut received = vec![0; expected.len()];
        far.read_exact(&mut received).await?;
        assert!(received == expected);
        let near = writer.await.map_err(io::Error::other)??;
        let trip = RoundTrip::of(near.inner.socket().as_raw_fd()).ok_or(io::ErrorKind::Unsupported)?;
        assert!(trip.least <= Duration::from_secs(1), "{trip:?}");
        assert!((LEAST_BYTES..=MOST_BYTES).contains(&near.buffer_bytes));
        Ok(())
    }
}
