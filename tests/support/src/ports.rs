//! Ports for tests that need an address before a server listens on it, or without any server.

use std::net::{Ipv4Addr, SocketAddr};
use tokio::net::TcpSocket;

/// Returns a loopback address whose port the kernel assigns to nobody else until this process ends. It refuses connections, except
/// while a server listens on it with `SO_REUSEADDR`.
pub fn reserve_addr() -> SocketAddr {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    // Reserved on all addresses, because engines listen on all.
    socket.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    // The socket stays bound without listening, which keeps the port reserved.
    std::mem::forget(socket);
    (Ipv4Addr::LOCALHOST, port).into()
}
