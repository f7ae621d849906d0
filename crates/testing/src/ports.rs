//! Ports for servers that start later, restart, or never start.

use rustix::process::{Resource, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};
use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Once,
};

/// A loopback address that the kernel assigns to no other socket until this process exits.
///
/// A socket stays bound to it without listening. A server that sets `SO_REUSEADDR`, as nearly all do, can still listen
/// there. While none does, connections are refused.
pub fn reserve_port() -> SocketAddr {
    static RAISE_LIMIT: Once = Once::new();
    RAISE_LIMIT.call_once(|| {
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        let _ = setrlimit(Resource::Nofile, limit);
    });
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket; see `ulimit -Hn`");
    socket.set_reuse_address(true).expect("SO_REUSEADDR");
    socket
        .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
        .expect("a free port on loopback");
    let address = socket.local_addr().expect("it is bound");
    std::mem::forget(socket);
    address.as_socket().expect("an IP address")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        collections::BTreeSet,
        net::{TcpListener, TcpStream},
    };

    #[test]
    fn reserved_ports_are_unique_and_a_server_can_listen_on_one() {
        // If the ports were released instead of reserved, dozens of these 900 would be duplicates.
        let reserved = BTreeSet::from_iter((0..900).map(|_| reserve_port()));
        assert_eq!(reserved.len(), 900);
        let address = reserve_port();
        assert!(TcpStream::connect(address).is_err());
        let _server = TcpListener::bind(address).unwrap();
        TcpStream::connect(address).unwrap();
    }
}
