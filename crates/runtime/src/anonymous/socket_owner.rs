//! Asks the kernel which user owns the other end of a loopback connection. `sock_diag(7)` describes the messages.

use mooncake_proto::http::Connection;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use std::{io, net::SocketAddr};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;
const TCP_LISTEN: u8 = 10;
/// Offsets in a response: of `nlmsg_type`, and of the fields of the `nlmsgerr` or `inet_diag_msg` that follows the header.
const TYPE_AT: usize = 4;
const ERROR_AT: usize = 16;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

/// The id of the user who owns the peer's socket. The kernel responds during the send call, so this does not block.
pub(super) fn of_peer(connection: &Connection) -> io::Result<u32> {
    let (SocketAddr::V4(peer), SocketAddr::V4(local)) = (connection.peer, connection.local) else {
        return Err(io::Error::other("it does not use IPv4"));
    };
    let request = [
        // `nlmsghdr`, without a sequence number or port id.
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        // `inet_diag_req_v2`, for any state.
        &[libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &[0xff; 4],
        // `inet_diag_sockid`, for any interface and cookie.
        &peer.port().to_be_bytes(),
        &local.port().to_be_bytes(),
        &peer.ip().octets(),
        &[0; 12],
        &local.ip().octets(),
        &[0; 12 + 4],
        &[0xff; 8],
    ];
    let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::SOCK_DIAG));
    let kernel = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    rustix::net::send(&kernel, &request.concat(), SendFlags::empty())?;
    let mut response = [0; INODE_AT + 4];
    rustix::net::recv(&kernel, &mut response, RecvFlags::DONTWAIT)?;
    let word = |at: usize| [0, 1, 2, 3].map(|byte| response[at + byte]);
    if !response[TYPE_AT..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes()) {
        return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(word(ERROR_AT))));
    }
    // Reject two misleading responses. The kernel reports root as the owner of a closed socket, and if the socket is
    // gone, it may describe a listener on the same port instead.
    if word(INODE_AT) == [0; 4] || response[STATE_AT] == TCP_LISTEN {
        return Err(io::Error::other("the caller has closed it"));
    }
    Ok(u32::from_ne_bytes(word(UID_AT)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn owner_of_the_peer_socket_is_found_only_until_the_peer_closes_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let caller = TcpStream::connect(local).unwrap();
        let (_accepted, peer) = listener.accept().unwrap();
        let connection = Connection {
            peer,
            local,
            is_tls: false,
        };
        assert_eq!(of_peer(&connection).unwrap(), rustix::process::geteuid().as_raw());
        drop(caller);
        assert!(of_peer(&connection).is_err());
    }
}
