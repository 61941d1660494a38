//! Signal handling for long-running commands.

use mesh_server::supervisor::{Command, Shutdown};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use super::{Exit, Failure};

/// The handlers for `SIGTERM`, `SIGINT` and `SIGHUP`.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

/// A received signal.
pub(crate) enum SignalEvent {
    /// `SIGTERM` or `SIGINT`: shut down with this exit code.
    Shutdown(Exit),
    /// `SIGHUP`.
    HangUp,
}

/// Installs a handler for a signal, which replaces the signal's default action.
fn register(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| {
        let hint = "check the limit on open files";
        Failure::new(format!("cannot install a signal handler: {error}"), hint)
    })
}

impl Signals {
    pub(crate) fn new() -> Result<Self, Failure> {
        Ok(Self {
            terminate: register(SignalKind::terminate())?,
            interrupt: register(SignalKind::interrupt())?,
            hang_up: register(SignalKind::hangup())?,
        })
    }

    /// Waits for `SIGTERM` or `SIGINT` and returns the exit code.
    pub(crate) async fn shutdown(&mut self) -> Exit {
        tokio::select! {
            _ = self.terminate.recv() => Exit::Success,
            _ = self.interrupt.recv() => Exit::Interrupted,
        }
    }

    pub(crate) async fn next(&mut self) -> SignalEvent {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => SignalEvent::Shutdown(Exit::Success),
            _ = self.interrupt.recv() => SignalEvent::Shutdown(Exit::Interrupted),
            _ = self.hang_up.recv() => SignalEvent::HangUp,
        }
    }
}

impl Signals {
    /// Waits for any of the signals and returns the exit code. A command that has nothing to reload
    /// must also stop on `SIGHUP`, or it would outlive its terminal.
    pub(crate) async fn any(&mut self) -> Exit {
        match self.next().await {
            SignalEvent::Shutdown(exit) => exit,
            SignalEvent::HangUp => Exit::Success,
        }
    }
}

/// Turns signals into commands for a nats-server's supervisor.
pub(crate) struct ServerSignals {
    pub(crate) signals: Signals,
    lame_duck: Signal,
    /// The exit code for the last signal that asked to stop.
    requested: Exit,
}

impl ServerSignals {
    /// Call this before the server starts, so that no signal is lost.
    pub(crate) fn new() -> Result<Self, Failure> {
        let lame_duck = register(SignalKind::user_defined2())?;
        Ok(Self { signals: Signals::new()?, lame_duck, requested: Exit::Success })
    }

    /// Sends commands until `server` completes.
    pub(crate) async fn forward<T>(
        &mut self,
        commands: &mpsc::Sender<Command>,
        server: impl Future<Output = T>,
    ) -> T {
        let mut server = std::pin::pin!(server);
        loop {
            let command = tokio::select! {
                output = &mut server => return output,
                _ = self.lame_duck.recv() => Command::LameDuck,
                signal = self.signals.next() => match signal {
                    SignalEvent::HangUp => Command::Reload,
                    SignalEvent::Shutdown(exit) => {
                        self.requested = exit;
                        Command::Stop
                    }
                },
            };
            // The channel is full only while earlier signals are still being handled.
            let _ = commands.try_send(command);
        }
    }

    /// Returns the exit code for the way in which the server, if there was one, has ended.
    pub(crate) fn exit(&self, shutdown: Option<Shutdown>) -> Exit {
        match shutdown {
            Some(shutdown) if !shutdown.requested => Exit::Code(shutdown.status.code()),
            Some(shutdown) if shutdown.killed => Exit::Failed,
            _ => self.requested,
        }
    }
}
