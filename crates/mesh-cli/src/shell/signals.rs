//! What the process is told from outside.

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Exit, Failure};

/// The signals that each long-running command hears.
#[cfg(unix)]
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

/// What one of them means.
pub(crate) enum Told {
    /// It is to end, with this code.
    End(Exit),
    /// `SIGHUP`.
    #[cfg_attr(not(unix), expect(dead_code, reason = "there is no SIGHUP"))]
    HangUp,
}

/// From now on a signal of this kind is heard, and ends nothing by itself.
#[cfg(unix)]
pub(crate) fn hear(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| {
        let hint = "end some programs: the system has no place for it";
        Failure::new(format!("can't listen to signals: {error}"), hint)
    })
}

#[cfg(unix)]
impl Signals {
    pub(crate) fn new() -> Result<Self, Failure> {
        Ok(Self {
            terminate: hear(SignalKind::terminate())?,
            interrupt: hear(SignalKind::interrupt())?,
            hang_up: hear(SignalKind::hangup())?,
        })
    }

    /// Returns when it is to end.
    pub(crate) async fn end(&mut self) -> Exit {
        tokio::select! {
            _ = self.terminate.recv() => Exit::Good,
            _ = self.interrupt.recv() => Exit::Interrupted,
        }
    }

    pub(crate) async fn next(&mut self) -> Told {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => Told::End(Exit::Good),
            _ = self.interrupt.recv() => Told::End(Exit::Interrupted),
            _ = self.hang_up.recv() => Told::HangUp,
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

    pub(crate) async fn end(&mut self) -> Exit {
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
        Exit::Interrupted
    }

    pub(crate) async fn next(&mut self) -> Told {
        Told::End(self.end().await)
    }
}
