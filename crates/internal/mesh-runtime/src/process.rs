//! Ties the runtime's process to the module's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, getppid, kill_process};
use tokio::io::BufReader;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::peer::Peer;
use crate::session::Session;
use crate::stdio;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a failed module has to exit by itself.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the module on standard input and output, and returns once it has closed the session.
///
/// The environment is the same as for `mesh-service`: `MESH_CREDENTIAL` or `MESH_URL`, and
/// `MESH_STATE`. SIGINT, SIGTERM and SIGHUP are ignored, because the module decides when to stop.
///
/// If the module ends without `close`, this exits the process with status 1 instead of returning.
/// Running any destructor would record the module's unfinished handlers as cancelled, and an event
/// that crashes the module would never be dead-lettered.
///
/// # Errors
/// Fails if the async runtime, a signal handler or a standard stream cannot be set up.
pub fn run() -> io::Result<()> {
    // The module runs the handlers, so more threads would only compete with it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(serve());
    // Dropping the runtime would wait for a pending read from stdin.
    runtime.shutdown_background();
    result
}

async fn serve() -> io::Result<()> {
    let parent = Parent::watch()?;
    let (peer, writer) = Peer::new(stdio::output()?);
    let session = Session::new(
        peer,
        Box::new(|manifest, store, if_unavailable, tasks| {
            Box::pin(mesh_service::internal::connect(manifest, store, if_unavailable, tasks))
        }),
    );
    let input = BufReader::with_capacity(1 << 16, stdio::input()?);
    // As tasks, these are polled only when they are ready.
    let reader = tokio::spawn(Arc::clone(&session).serve(input));
    let writer = tokio::spawn(writer);
    tokio::select! {
        _ = reader => {}
        _ = writer => {}
        () = parent.supervise(&session.peer) => {}
    }
    if !session.is_closed() {
        std::process::exit(1);
    }
    Ok(())
}

struct Parent(Option<Pid>);

impl Parent {
    /// Also ignores the signals that a terminal or a supervisor sends to the whole group.
    fn watch() -> io::Result<Self> {
        for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
            // Tokio keeps its handler installed after the stream is dropped.
            drop(signal(kind)?);
        }
        Ok(Self(getppid()))
    }

    /// Returns when the parent has exited, and kills it if it has failed. The input does not
    /// always end with the parent, because a process that it has forked may keep the pipe open.
    async fn supervise(&self, peer: &Peer) {
        let kill = async {
            peer.failed.notified().await;
            sleep(EXIT_TIMEOUT).await;
            // The parent could also be a shell or a wrapper script.
            let module = peer.process_id.lock().and_then(|id| Pid::from_raw(id.try_into().ok()?));
            match module.filter(|module| getppid() == Some(*module)) {
                Some(module) if module.is_init() => tracing::error!(
                    "cannot kill the module, because it is process 1 of its container; its \
                     events stay held; start it under an init process, as `docker run --init` does"
                ),
                Some(module) => {
                    if let Err(error) = kill_process(module, Signal::KILL) {
                        tracing::error!(%error, "failed to kill the module");
                    }
                }
                None => {}
            }
            std::future::pending::<()>().await;
        };
        let exit = async {
            while getppid() == self.0 {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = kill => {}
            () = exit => {}
        }
    }
}
