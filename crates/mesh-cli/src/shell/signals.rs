//! Signal handling for long-running commands.

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Exit, Failure};

/// The handlers for `SIGTERM`, `SIGINT` and `SIGHUP`.
#[cfg(unix)]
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
    #[cfg_attr(not(unix), expect(dead_code, reason = "SIGHUP exists only on Unix"))]
    HangUp,
}

/// Installs a handler for a signal, which replaces the signal's default action.
#[cfg(unix)]
pub(crate) fn register(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| {
        let hint = "check the limit on open files";
        Failure::new(format!("cannot install a signal handler: {error}"), hint)
    })
}

#[cfg(unix)]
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

/// Outside Unix, only Ctrl-C is handled.
#[cfg(not(unix))]
pub(crate) struct Signals;

#[cfg(not(unix))]
impl Signals {
    pub(crate) fn new() -> Result<Self, Failure> {
        Ok(Self)
    }

    pub(crate) async fn shutdown(&mut self) -> Exit {
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
        Exit::Interrupted
    }

    pub(crate) async fn next(&mut self) -> SignalEvent {
        SignalEvent::Shutdown(self.shutdown().await)
    }
}
