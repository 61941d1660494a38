//! The private nats-server of a conformance run.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use mesh_bus::dir::BusDir;
use mesh_bus::supervisor::{Command, LogSink, Settings, Supervisor};
use mesh_transport_util::SystemClock;
use tokio::net::TcpSocket;
use tokio::sync::mpsc;

use super::TestMesh;
use crate::bus::run::{find_server, start_failure};
use crate::credential::local;
use crate::shell::{Failure, Shell};
use crate::up;

/// Starts a server for the test mesh, awaits `suite`, and stops the server.
pub(super) async fn with_server<T>(
    mesh: &TestMesh,
    shell: &mut Shell,
    suite: impl Future<Output = T>,
) -> Result<T, Failure> {
    let project = &mesh.project;
    let mut settings = Settings::new(BusDir::new(project.bus_dir()), find_server(None)?);
    settings.log = LogSink::new(up::log_server_line);
    // As a container's first process, the supervisor would take the driver's exit status.
    settings.reap_orphans = false;

    let no_port = |error| {
        Failure::new(format!("cannot find a free port: {error}"), "check the loopback interface")
    };
    let (listen, _listen_socket) = reserve_port().map_err(no_port)?;
    let (monitor, _monitor_socket) = reserve_port().map_err(no_port)?;
    let loaded = mesh.write(&format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'\n"))?;
    up::prepare(project, &loaded, local::lock_store(project, "mesh conformance", shell)?)?;

    let started = Supervisor::start(settings, Arc::new(SystemClock::new()), drop).await;
    let supervisor = started.map_err(|error| start_failure(&error))?;
    let (commands, receiver) = mpsc::channel(1);
    let test = async {
        let result = match up::run_genesis(project, &loaded).await {
            Ok(()) => Ok(suite.await),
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
