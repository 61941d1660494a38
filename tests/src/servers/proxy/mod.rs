mod control;
mod forward;

use std::fmt;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use super::ServerError;
use super::port::Port;
use control::FaultControl;

/// The direction of traffic on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    ToServer,
    /// From the server to the client.
    ToClient,
}

impl Direction {
    const BOTH: [Self; 2] = [Self::ToServer, Self::ToClient];
}

/// An in-process TCP proxy that injects network faults.
///
/// It buffers at most 16 KiB per direction and connection, in addition to the kernel's buffers.
/// Dropping it closes all connections.
pub struct Proxy {
    port: Port,
    shared: Arc<Shared>,
    listener_task: tokio::sync::Mutex<Option<(JoinHandle<()>, OwnedFd)>>,
}

struct Shared {
    target: Mutex<SocketAddr>,
    control: FaultControl,
    tasks: Mutex<JoinSet<()>>,
    connections: AtomicU64,
}

impl Proxy {
    /// Starts a proxy that forwards connections to `target`.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if there is no free port.
    pub async fn start(target: SocketAddr) -> Result<Self, ServerError> {
        let port = Port::reserve().map_err(ServerError::io("reserving a port"))?;
        let shared = Arc::new(Shared {
            target: Mutex::new(target),
            control: FaultControl::new(),
            tasks: Mutex::new(JoinSet::new()),
            connections: AtomicU64::new(0),
        });
        let proxy = Self { port, shared, listener_task: tokio::sync::Mutex::new(None) };
        proxy.refuse(false).await?;
        Ok(proxy)
    }

    /// Returns the address for clients to connect to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Closes or reopens the listener. Open connections are not affected.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if the listener cannot be reopened.
    pub async fn refuse(&self, refused: bool) -> Result<(), ServerError> {
        let mut listener_task = self.listener_task.lock().await;
        if refused {
            if let Some((task, socket)) = listener_task.take() {
                task.abort();
                // Wait for the task to drop its listener.
                let _ = task.await;
                // A process that another test is spawning has a copy of the socket until it calls
                // `exec`, so closing the socket is not enough.
                let _ = std::net::TcpStream::from(socket).shutdown(std::net::Shutdown::Both);
            }
        } else if listener_task.is_none() {
            let listener =
                listen(self.address()).map_err(ServerError::io("binding the proxy listener"))?;
            let socket = listener.as_fd().try_clone_to_owned();
            let socket = socket.map_err(ServerError::io("duplicating the proxy listener"))?;
            *listener_task =
                Some((tokio::spawn(accept(listener, Arc::clone(&self.shared))), socket));
        }
        Ok(())
    }

    /// Resets all open connections and waits until they are closed. New connections are still
    /// accepted.
    pub async fn cut(&self) {
        let tasks = std::mem::take(&mut *self.shared.tasks.lock());
        self.shared.control.update(|state| state.cuts += 1);
        tasks.join_all().await;
    }

    /// Stops forwarding in one direction. No more bytes are forwarded once this returns.
    /// Connections stay open, and new ones are accepted.
    pub fn stall(&self, direction: Direction) {
        self.shared.control.update(|state| state.direction_mut(direction).stalled = true);
    }

    /// Resumes forwarding in both directions, starting with any buffered bytes.
    pub fn resume(&self) {
        self.shared.control.update(|state| {
            for direction in Direction::BOTH {
                state.direction_mut(direction).stalled = false;
            }
        });
    }

    /// Closes one direction of every open connection. The receiver sees the end of the stream, and
    /// further data from the sender is not read. The other direction is not affected.
    pub fn half_close(&self, direction: Direction) {
        self.shared.control.update(|state| state.direction_mut(direction).close_count += 1);
    }

    /// Delays everything that the server sends from now on by `delay`.
    pub fn delay(&self, delay: Duration) {
        self.shared.control.update(|state| state.delay = delay);
    }

    /// Limits the rate of each connection in one direction.
    pub fn throttle(&self, direction: Direction, bytes_per_second: u32) {
        let time = Duration::from_secs(1) / bytes_per_second;
        self.shared.control.update(|state| state.direction_mut(direction).time_per_byte = time);
    }

    /// Forwards new connections to another address, such as an impostor or a relocated server.
    pub fn set_target(&self, target: SocketAddr) {
        *self.shared.target.lock() = target;
    }

    /// Returns the number of connections accepted, including those still open.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.shared.connections.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some((task, _)) = self.listener_task.get_mut().take() {
            task.abort();
        }
        self.shared.tasks.lock().abort_all();
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("address", &self.address())
            .field("target", &*self.shared.target.lock())
            .field("connections", &self.connections())
            .finish_non_exhaustive()
    }
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(128)
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    loop {
        let Ok((client, _)) = listener.accept().await else {
            // The process may be out of file descriptors, so retry.
            sleep(Duration::from_millis(5)).await;
            continue;
        };
        shared.connections.fetch_add(1, Ordering::Relaxed);
        let cut = shared.control.next_cut();
        let mut tasks = shared.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(proxy_connection(client, cut, Arc::clone(&shared)));
    }
}

/// Forwards one connection until both directions close, one fails, or the connection is cut.
async fn proxy_connection(
    mut client: TcpStream,
    cut: impl Future<Output = ()>,
    shared: Arc<Shared>,
) {
    let mut cut = pin!(cut);
    let target = *shared.target.lock();
    let mut server = tokio::select! {
        () = &mut cut => return reset(&client),
        connected = TcpStream::connect(target) => match connected {
            Ok(server) => server,
            Err(_) => return reset(&client),
        },
    };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let closed_cleanly = {
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let forwarding = async {
            tokio::try_join!(
                forward::run(from_client, to_server, Direction::ToServer, &shared),
                forward::run(from_server, to_client, Direction::ToClient, &shared),
            )
        };
        tokio::select! {
            () = &mut cut => false,
            result = forwarding => result.is_ok(),
        }
    };
    if !closed_cleanly {
        reset(&client);
        reset(&server);
    }
}

/// Makes the socket send RST instead of FIN when it is dropped.
fn reset(stream: &TcpStream) {
    // If this fails, the peer sees a normal close.
    let _ = stream.set_zero_linger();
}
