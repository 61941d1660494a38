//! The private nats-server of a conformance run.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use mesh_deploy::server;
use mesh_server::supervisor::{Command, LogSink, Supervisor};
use mesh_transport_util::SystemClock;
use tokio::net::TcpSocket;
use tokio::sync::mpsc;

use super::{BrokerKind, Environment, TestMesh};
use crate::shell::Failure;

/// Starts a server for the test mesh, awaits `suite`, and stops the server.
pub(super) async fn with_server<T>(
    mesh: &TestMesh,
    suite: impl AsyncFnOnce(Environment) -> T,
) -> Result<T, Failure> {
    let mut settings = server::settings(mesh.project.bus_dir(), None)?;
    settings.log = LogSink::new(server::log_line);
    // As a container's first process, the supervisor would take the driver's exit status.
    settings.reap_orphans = false;

    let no_port = |error| {
        Failure::new(format!("cannot find a free port: {error}"), "check the loopback interface")
    };
    let (listen, _listen_socket) = reserve_port().map_err(no_port)?;
    let (monitor, _monitor_socket) = reserve_port().map_err(no_port)?;
    mesh.write(BrokerKind::Nats, &format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'\n"))?;
    // The first `apply` writes the server's configuration, and the second creates the streams.
    mesh.apply().await?;

    let started = Supervisor::start(settings, Arc::new(SystemClock::new()), drop).await;
    let supervisor = started.map_err(mesh_deploy::Error::from)?;
    let (commands, receiver) = mpsc::channel(1);
    let environment = Environment { monitor: Some(monitor), ..mesh.environment(BrokerKind::Nats) };
    let test = async {
        let result = match mesh.apply().await {
            Ok(()) => Ok(suite(environment).await),
            Err(failure) => Err(failure),
        };
        // This fails only if the server has exited already.
        let _ = commands.send(Command::Stop).await;
        result
    };
    let (shutdown, result) = tokio::join!(supervisor.run(receiver), test);
    if !shutdown.requested {
        let message = format!("nats-server exited unexpectedly with {}", shutdown.status);
        return Err(Failure::new(message, "set MESH_LOG=nats_server=debug to see its log"));
    }
    result
}

/// Returns a free loopback address, and a socket that keeps the kernel from assigning it again.
/// Only Linux lets the server bind while such a socket exists.
fn reserve_port() -> io::Result<(SocketAddr, Option<TcpSocket>)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    Ok((socket.local_addr()?, cfg!(target_os = "linux").then_some(socket)))
}
