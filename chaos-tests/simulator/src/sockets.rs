//! One process's non-blocking sockets, on turmoil's TCP stack.

use crate::network;
use futures_util::{FutureExt, future::LocalBoxFuture};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddr,
    os::fd::RawFd,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};
use tokio::io::{AsyncWrite, ReadBuf};
use turmoil_net::shim::tokio::net::{TcpListener, TcpStream};

#[derive(Default)]
pub struct Sockets {
    open: BTreeMap<RawFd, Socket>,
    /// The sockets that may have become ready.
    woken: Arc<Mutex<VecDeque<RawFd>>>,
}

pub struct Socket {
    pub state: State,
    /// The token that identifies this socket in epoll events.
    token: Option<u64>,
    waker: Waker,
}

pub enum State {
    New,
    Listening(Rc<TcpListener>),
    Connecting(LocalBoxFuture<'static, io::Result<TcpStream>>),
    Connected(TcpStream),
    Refused,
}

struct SocketWaker(RawFd, Arc<Mutex<VecDeque<RawFd>>>);

impl Wake for SocketWaker {
    fn wake(self: Arc<Self>) {
        self.1.lock().push_back(self.0);
    }
}

impl Sockets {
    pub fn open(&mut self, fd: RawFd) {
        let waker = Arc::new(SocketWaker(fd, self.woken.clone())).into();
        self.open.insert(
            fd,
            Socket {
                state: State::New,
                token: None,
                waker,
            },
        );
    }

    pub fn close(&mut self, fd: RawFd) {
        self.open.remove(&fd);
    }

    pub fn get(&mut self, fd: RawFd) -> Option<&mut Socket> {
        self.open.get_mut(&fd)
    }

    pub fn has_events(&self) -> bool {
        !self.woken.lock().is_empty()
    }

    /// The token of the next socket that may be ready.
    pub fn next_event(&mut self) -> Option<u64> {
        loop {
            let fd = self.woken.lock().pop_front()?;
            if let Some(token) = self.get(fd).and_then(Socket::event) {
                return Some(token);
            }
        }
    }
}

impl Socket {
    pub fn register(&mut self, token: Option<u64>) {
        self.token = token;
        self.waker.wake_by_ref();
    }

    fn event(&mut self) -> Option<u64> {
        if let State::Connecting(connecting) = &mut self.state {
            let Poll::Ready(result) = connecting.poll_unpin(&mut Context::from_waker(&self.waker)) else {
                return None;
            };
            self.state = result.map_or(State::Refused, State::Connected);
        }
        self.token
    }

    pub fn listen(&mut self, address: SocketAddr) -> io::Result<()> {
        self.state = State::Listening(network::listen(address)?);
        Ok(())
    }

    pub fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        let State::Listening(listener) = &self.state else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        or_would_block(listener.poll_accept(&mut Context::from_waker(&self.waker)))
    }

    pub fn connect(&mut self, address: SocketAddr) {
        self.state = State::Connecting(TcpStream::connect(address).boxed_local());
    }

    pub fn stream(&mut self) -> io::Result<&mut TcpStream> {
        match &mut self.state {
            State::Connected(stream) => Ok(stream),
            State::Refused => Err(io::ErrorKind::ConnectionRefused.into()),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    pub fn local_address(&mut self) -> io::Result<SocketAddr> {
        match &self.state {
            State::Listening(listener) => listener.local_addr(),
            _ => self.stream()?.local_addr(),
        }
    }

    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (waker, stream) = (self.waker.clone(), self.stream()?);
        let read = stream.try_read(buffer);
        // Raise a new event if more data is waiting, because after a short read Tokio does not read again until the
        // next event.
        if stream
            .poll_peek(&mut Context::from_waker(&waker), &mut ReadBuf::new(&mut [0]))
            .is_ready()
        {
            waker.wake();
        }
        read
    }

    pub fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (waker, stream) = (self.waker.clone(), self.stream()?);
        or_would_block(Pin::new(stream).poll_write(&mut Context::from_waker(&waker), bytes))
    }

    pub fn shutdown(&mut self) -> io::Result<()> {
        or_would_block(Pin::new(self.stream()?).poll_shutdown(&mut Context::from_waker(Waker::noop())))
    }
}

fn or_would_block<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}
