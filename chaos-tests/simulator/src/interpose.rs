//! The C library's clocks, randomness, name service, threads and sockets, as simulated processes see them.
//!
//! The linker prefers these definitions, so Tokio, hyper, openraft and the master run unchanged. Outside a simulation they
//! call the C library's own.

use crate::{
    network, process,
    sockets::{self, Socket},
};
use libc::{
    addrinfo, c_char, c_int, c_uint, c_void, clockid_t, epoll_event, iovec, pthread_attr_t, pthread_t,
    sockaddr, sockaddr_in, socklen_t, timespec,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::{
    ffi::{CStr, CString},
    io,
    net::{Ipv4Addr, SocketAddr},
    slice,
    sync::{
        Arc, Barrier, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// One step of virtual time. It is just over the resolution of Tokio's timers, so that a timer that is set for the
/// present fires in the next tick.
pub const TICK: Duration = Duration::from_nanos(1_000_001);
/// The wall clock at the start, in seconds since the Unix epoch.
const START_S: i64 = 1_800_000_000;

/// The seeded random generator. It is set only while a simulation is active.
static RANDOM: OnceLock<Mutex<StdRng>> = OnceLock::new();
static NOW_NS: AtomicU64 = AtomicU64::new(0);
/// The offset of the running process's wall clock, in seconds.
pub static CLOCK_ERROR_S: AtomicI64 = AtomicI64::new(0);
pub static IS_DNS_DOWN: AtomicBool = AtomicBool::new(false);

/// Makes time and randomness virtual for the rest of this program.
pub fn activate(seed: u64) {
    RANDOM.get_or_init(|| Mutex::new(StdRng::seed_from_u64(!seed)));
}

/// The virtual time.
pub fn now() -> Duration {
    Duration::from_nanos(NOW_NS.load(Relaxed))
}

pub fn tick() {
    NOW_NS.fetch_add(TICK.as_nanos() as u64, Relaxed);
}

/// Defines C functions. A body returns `None` to call the original, which is also available under the function's name.
macro_rules! interpose {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($arg: $type),*) -> $output {
            type Function = unsafe extern "C" fn($($type),*) -> $output;
            static ORIGINAL: OnceLock<Function> = OnceLock::new();
            // SAFETY: `$name` has the signature of the C library's function, so the symbol from `dlsym` can be cast to
            // it. The pointer arguments belong to the caller, who keeps them valid for the call, and each body uses
            // them only as that function's contract allows.
            unsafe {
                let $name = *ORIGINAL.get_or_init(|| {
                    let symbol = libc::dlsym(libc::RTLD_NEXT, concat!(stringify!($name), "\0").as_ptr().cast());
                    std::mem::transmute::<*mut c_void, Function>(symbol)
                });
                RANDOM.get().and_then(|_| $body).unwrap_or_else(|| $name($($arg),*))
            }
        }
    )*};
}

interpose! {
    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
        let (offset_s, now) = match clock {
            libc::CLOCK_REALTIME => (START_S + CLOCK_ERROR_S.load(Relaxed), now()),
            libc::CLOCK_THREAD_CPUTIME_ID => (0, Duration::ZERO),
            _ => (0, now()),
        };
        *time = timespec { tv_sec: offset_s + now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() };
        Some(0)
    }

    fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
        let mut random = RANDOM.get()?.lock().ok()?;
        (0..len).for_each(|at| buffer.add(at).write(random.random()));
        Some(len as isize)
    }

    fn getaddrinfo(name: *const c_char, port: *const c_char, hints: *const addrinfo, found: *mut *mut addrinfo) -> c_int {
        let ip = network::resolve(&CStr::from_ptr(name).to_string_lossy()).filter(|_| !IS_DNS_DOWN.load(Relaxed));
        let literal = ip.and_then(|ip| CString::new(ip.to_string()).ok());
        Some(literal.map_or(libc::EAI_AGAIN, |literal| getaddrinfo(literal.as_ptr(), port, hints, found)))
    }

    fn pthread_create(id: *mut pthread_t, attributes: *const pthread_attr_t, main: ThreadMain, argument: *mut c_void) -> c_int {
        let gate = process::with_current(|current| current.defer_thread())?;
        let deferred: Box<Deferred> = Box::new((gate, main, argument));
        Some(pthread_create(id, attributes, run_deferred, Box::into_raw(deferred).cast()))
    }

    fn epoll_ctl(epoll: c_int, operation: c_int, fd: c_int, event: *mut epoll_event) -> c_int {
        let token = (operation != libc::EPOLL_CTL_DEL).then(|| (*event).u64);
        with_socket(fd, |socket| socket.register(token)).map(|()| 0)
    }

    fn epoll_wait(epoll: c_int, events: *mut epoll_event, capacity: c_int, timeout_ms: c_int) -> c_int {
        let tokens = process::with_current(|current| current.poll(capacity as usize, timeout_ms.try_into().ok()))?;
        for (at, token) in tokens.iter().enumerate() {
            events.add(at).write(epoll_event { events: (libc::EPOLLIN | libc::EPOLLOUT) as u32, u64: *token });
        }
        Some(tokens.len() as c_int)
    }

    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        process::with_current(|current| {
            // An unconnected Unix socket reserves the descriptor, and handles the calls that are not simulated.
            let fd = socket(libc::AF_UNIX, libc::SOCK_DGRAM | libc::SOCK_NONBLOCK, 0);
            assert!(fd >= 0, "{}", io::Error::last_os_error());
            current.sockets.open(fd);
            fd
        })
    }

    fn close(fd: c_int) -> c_int {
        process::with_current(|current| current.sockets.close(fd));
        None
    }

    fn bind(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        with_socket(fd, |socket| socket.listen(read_address(address))).map(status)
    }

    fn listen(fd: c_int, backlog: c_int) -> c_int {
        with_socket(fd, |_| 0)
    }

    fn accept4(fd: c_int, address: *mut sockaddr, len: *mut socklen_t, flags: c_int) -> c_int {
        let accepted = with_socket(fd, Socket::accept)?.map(|(stream, peer)| {
            let fd = socket(libc::AF_INET, libc::SOCK_STREAM, 0);
            with_socket(fd, |socket| socket.state = sockets::State::Connected(stream));
            write_address(peer, address, len);
            fd as usize
        });
        Some(count(accepted) as c_int)
    }

    fn connect(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        with_socket(fd, |socket| socket.connect(read_address(address)))?;
        Some(status(Err(io::Error::from_raw_os_error(libc::EINPROGRESS))))
    }

    fn getsockname(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
        let local = with_socket(fd, |socket| socket.local_address())?;
        Some(status(local.map(|local| write_address(local, address, len))))
    }

    fn getpeername(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
        let peer = with_socket(fd, |socket| socket.stream()?.peer_addr())?;
        Some(status(peer.map(|peer| write_address(peer, address, len))))
    }

    fn setsockopt(fd: c_int, level: c_int, name: c_int, value: *const c_void, len: socklen_t) -> c_int {
        with_socket(fd, |_| 0)
    }

    fn getsockopt(fd: c_int, level: c_int, name: c_int, value: *mut c_int, len: *mut socklen_t) -> c_int {
        let error = with_socket(fd, |socket| socket.stream().err())??;
        ((level, name) == (libc::SOL_SOCKET, libc::SO_ERROR)).then(|| *value = errno(&error))?;
        Some(0)
    }

    fn recv(fd: c_int, buffer: *mut u8, len: usize, flags: c_int) -> isize {
        with_socket(fd, |socket| socket.read(slice::from_raw_parts_mut(buffer, len))).map(count)
    }

    fn send(fd: c_int, buffer: *const u8, len: usize, flags: c_int) -> isize {
        with_socket(fd, |socket| socket.write(slice::from_raw_parts(buffer, len))).map(count)
    }

    fn writev(fd: c_int, parts: *const iovec, len: c_int) -> isize {
        let bytes = |part: &iovec| slice::from_raw_parts(part.iov_base.cast::<u8>(), part.iov_len);
        let joined = || Vec::from_iter(slice::from_raw_parts(parts, len as usize).iter().map(bytes)).concat();
        with_socket(fd, |socket| socket.write(&joined())).map(count)
    }

    fn shutdown(fd: c_int, how: c_int) -> c_int {
        with_socket(fd, Socket::shutdown).map(status)
    }
}

type ThreadMain = unsafe extern "C" fn(*mut c_void) -> *mut c_void;
type Deferred = (Arc<Barrier>, ThreadMain, *mut c_void);

/// Runs a thread's function while the simulation waits for it.
unsafe extern "C" fn run_deferred(deferred: *mut c_void) -> *mut c_void {
    // SAFETY: `deferred` comes from `Box::into_raw` in `pthread_create` above, and only this thread receives it. `main`
    // and `argument` are the pair that the caller of `pthread_create` supplied.
    unsafe {
        let (gate, main, argument) = *Box::from_raw(deferred.cast::<Deferred>());
        gate.wait();
        let result = main(argument);
        gate.wait();
        result
    }
}

fn with_socket<T>(fd: c_int, access: impl FnOnce(&mut Socket) -> T) -> Option<T> {
    process::with_current(|current| current.sockets.get(fd).map(access))?
}

fn errno(error: &io::Error) -> c_int {
    error.raw_os_error().unwrap_or(match error.kind() {
        io::ErrorKind::WouldBlock => libc::EAGAIN,
        io::ErrorKind::ConnectionRefused => libc::ECONNREFUSED,
        io::ErrorKind::BrokenPipe => libc::EPIPE,
        io::ErrorKind::NotConnected => libc::ENOTCONN,
        _ => libc::ECONNRESET,
    })
}

fn count(result: io::Result<usize>) -> isize {
    if let Err(error) = &result {
        // SAFETY: `__errno_location` points to this thread's own `errno`, which is valid for the thread's lifetime.
        unsafe { *libc::__errno_location() = errno(error) };
    }
    result.map_or(-1, |count| count as isize)
}

fn status(result: io::Result<()>) -> c_int {
    count(result.map(|()| 0)) as c_int
}

unsafe fn read_address(address: *const sockaddr) -> SocketAddr {
    // SAFETY: `address` is the argument of `bind` or `connect`, which the caller keeps valid during the call. It holds
    // a `sockaddr_in`, because every simulated address is IPv4.
    let address = unsafe { address.cast::<sockaddr_in>().read_unaligned() };
    (
        Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)),
        u16::from_be(address.sin_port),
    )
        .into()
}

unsafe fn write_address(address: SocketAddr, to: *mut sockaddr, len: *mut socklen_t) {
    let SocketAddr::V4(address) = address else { return };
    let address = sockaddr_in {
        sin_family: libc::AF_INET as u16,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr {
            s_addr: address.ip().to_bits().to_be(),
        },
        sin_zero: [0; 8],
    };
    // SAFETY: `to` and `len` are the output arguments of a socket call, which its caller owns and keeps valid during
    // the call. All callers pass a buffer that is large enough for any socket address.
    unsafe {
        to.cast::<sockaddr_in>().write_unaligned(address);
        *len = size_of::<sockaddr_in>() as socklen_t;
    }
}
