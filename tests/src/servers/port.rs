//! Reserves loopback ports for test servers.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A loopback port that is reserved until this value is dropped.
///
/// On Linux, a socket stays bound to the port without listening. The kernel then does not assign
/// the port to another socket as an ephemeral port, so a killed server can restart on it. The
/// server can still bind because both sockets set `SO_REUSEADDR`. Other systems would reject the
/// server's bind, so there the port is released immediately and another process could take it.
#[derive(Debug)]
pub struct Port {
    address: SocketAddr,
    _socket: Option<TcpSocket>,
}

impl Port {
    /// Reserves a free port. Requires a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be created or bound.
    pub fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?;
        Ok(Self { address, _socket: cfg!(target_os = "linux").then_some(socket) })
    }

    /// Returns the address for a server to listen on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}
