//! A TCP proxy between the driver and the broker, for the cases that disturb a working connection.
//!
//! It forwards TLS unchanged, so the driver sees the broker's own certificate. A case can then make
//! it [stall](Proxy::stall) or [impersonate](Proxy::impersonate) the broker. Both are permanent.

use std::future::pending;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, stream};
use mesh_core::credential::ServerAddress;
use mesh_transport_util::connect_tcp;
use tokio::io;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::sdk::impostor::{PASSWORD_SENT, read_password, wrong_certificate};
use crate::sdk::test_mesh::BrokerKind;
use crate::sdk::wire::WireError;

/// Some client libraries leave a refused connection open. A driver that has opened this many without
/// logging in is retrying, so it has refused the first.
const MAX_OPEN_ATTEMPTS: usize = 4;

/// A running proxy. Dropping it closes its connections.
pub(crate) struct Proxy {
    listener: Arc<TcpListener>,
    stalled: Arc<Notify>,
    /// The task that owns the forwarded connections.
    task: JoinSet<()>,
}

impl Proxy {
    pub(crate) async fn start(broker: ServerAddress) -> io::Result<Self> {
        let listener = Arc::new(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?);
        let stalled = Arc::new(Notify::new());
        let mut task = JoinSet::new();
        task.spawn(serve(Arc::clone(&listener), broker, Arc::clone(&stalled)));
        Ok(Self { listener, stalled, task })
    }

    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Stops forwarding, but keeps the connections open.
    pub(crate) fn stall(&self) {
        self.stalled.notify_one();
    }

    /// Closes the connections, and waits until the driver reconnects and refuses a wrong certificate.
    pub(crate) async fn impersonate(
        &mut self,
        broker: BrokerKind,
        password: &str,
    ) -> Result<(), WireError> {
        let tls = wrong_certificate()?;
        self.task.shutdown().await;
        let mut logins = FuturesUnordered::new();
        while logins.len() < MAX_OPEN_ATTEMPTS {
            tokio::select! {
                biased;
                Some(login) = logins.next() => match login {
                    Some(()) => return Err(PASSWORD_SENT.into()),
                    None => break,
                },
                client = self.listener.accept() => {
                    logins.push(read_password(client?.0, Some(tls.clone()), broker, password));
                }
            }
        }
        Ok(())
    }
}

async fn serve(listener: Arc<TcpListener>, broker: ServerAddress, stalled: Arc<Notify>) {
    let clients = stream::poll_fn(|context| listener.poll_accept(context).map(Result::ok));
    // This outlives the `select!`, so that a stall does not drop the connections.
    let forwarding = pin!(clients.for_each_concurrent(None, |(client, _)| async {
        // The driver sees a failure as a closed connection.
        let _ = forward(client, &broker).await;
    }));
    tokio::select! {
        biased;
        () = stalled.notified() => pending().await,
        () = forwarding => {}
    }
}

async fn forward(mut client: TcpStream, broker: &ServerAddress) -> Result<(), WireError> {
    client.set_nodelay(true)?;
    io::copy_bidirectional(&mut client, &mut connect_tcp(broker).await?).await?;
    Ok(())
}
