//! Chooses the broker that stores a message during a cutover.
//!
//! An armed process tries the target first if the marker exists, and the source first otherwise. The
//! phase decides instead while the marker is unknown, and once it shows a rollback. The process tries
//! the other broker only if the first has certainly not stored the message. A timeout does not show
//! that, so it fails the append.
//!
//! A switch creates the marker before the target accepts events. In between, the target has no stream
//! for the message, and the process falls back to the source.
//!
//! That fallback ends once the target has stored an event. Ordered consumers read the source first, so
//! a later event there could overtake it. A target that is closed for a rollback looks like one that is
//! restarting, so the process returns to the source only when the marker is gone or the phase shows a
//! rollback. Until then, an append retries the target, and fails at its deadline.
//!
//! The source may close an ordered module's connections when a rollback lets it read again. An event
//! that was stored but not yet confirmed would then be sent twice, so the orchestrator first *pauses*
//! the module's appends.

use std::time::Duration;

use mesh_core::cutover::UserPhase;
use mesh_core::message::Message;
use mesh_core::port::{AppendAck, AppendOptions, ErrorKind, Operation, TransportError, timeout};

use super::marker::{CHECK_TIMEOUT, Marker};
use super::{NO_TARGET, Route, Shared, Side};

/// How often an unconfirmed append checks whether its broker is still worth waiting for.
const RECONNECT_GRACE: Duration = Duration::from_secs(2);
/// How long the first append of an armed process waits for the marker.
const MARKER_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(20);

type Result<T> = std::result::Result<T, TransportError>;

/// The outcome of the recent appends.
#[derive(Debug, Default)]
pub(super) struct Appends {
    /// Whether the target stored the latest message.
    on_target: bool,
    /// Whether the source denied the latest message that was sent to it.
    pub(super) source_denied: bool,
}

/// One call to `append`.
pub(super) struct Append<'a> {
    pub(super) shared: &'a Shared,
    pub(super) message: Message,
    pub(super) options: AppendOptions,
    /// In monotonic time.
    pub(super) started: Duration,
}

impl Append<'_> {
    pub(super) async fn run(&self) -> Result<AppendAck> {
        match self.shared.route() {
            Route::Source(_) if self.shared.prefers_target() => Err(self.retry_later(NO_TARGET)),
            Route::Source(_) => match self.send_to_source().await {
                Err(error) if error.kind() == ErrorKind::Denied && self.shared.may_be_fenced() => {
                    Err(self.retry_later(NO_TARGET))
                }
                result => result,
            },
            Route::Both { target, .. } => self.on_either(&target).await,
            Route::Target(target) => self.send(&target, self.options.clone()).await,
        }
    }

    async fn on_either(&self, target: &Side) -> Result<AppendAck> {
        // The phase lags behind the marker, so an earlier process may have used the target.
        let Marker { exists, is_stale, .. } = *target.marker.lock();
        if exists.is_none() && !is_stale && self.shared.phase() == Some(UserPhase::Armed) {
            self.shared.check_marker(target, MARKER_TIMEOUT).await;
        }
        let stored = if self.shared.prefers_target() {
            self.on_target_first(target).await?
        } else {
            self.on_source_first(target).await?
        };
        stored.ok_or_else(|| {
            self.retry_later("each broker is unavailable or fenced; see `mesh cutover status`")
        })
    }

    /// Returns `None` if neither broker has stored the message.
    async fn on_source_first(&self, target: &Side) -> Result<Option<AppendAck>> {
        if let Some(ack) = self.on_source().await? {
            return Ok(Some(ack));
        }
        // The source may be fenced because of a marker that this process has not seen yet.
        self.check_marker(target).await;
        self.on_target(target).await
    }

    /// Returns `None` if neither broker has stored the message.
    async fn on_target_first(&self, target: &Side) -> Result<Option<AppendAck>> {
        loop {
            if let Some(ack) = self.on_target(target).await? {
                return Ok(Some(ack));
            }
            // A switch creates the marker before it opens the target.
            let has_marker = self.check_marker(target).await == Some(true);
            let is_opening = has_marker && !self.shared.state.lock().appends.on_target;
            if is_opening || !self.shared.prefers_target() {
                return self.on_source().await;
            }
            if self.remaining() <= RETRY_DELAY {
                return Err(self.retry_later(NO_TARGET));
            }
            self.shared.clock().sleep(RETRY_DELAY).await;
        }
    }

    async fn check_marker(&self, target: &Side) -> Option<bool> {
        self.shared.check_marker(target, self.remaining().min(CHECK_TIMEOUT)).await
    }

    /// Returns `None` if the source is disconnected or fenced.
    async fn on_source(&self) -> Result<Option<AppendAck>> {
        timeout(self.shared.clock(), self.remaining() / 2, self.wait_while_paused()).await;
        if self.shared.source.is_disconnected() {
            return Ok(None);
        }
        match self.send_to_source().await {
            Err(error) if error.kind() == ErrorKind::Denied => Ok(None),
            result => result.map(Some),
        }
    }

    async fn wait_while_paused(&self) {
        let clock = self.shared.clock();
        loop {
            let changed = self.shared.changed.notified();
            let pause = self.shared.state.lock().paused_until.saturating_sub(clock.monotonic());
            if pause.is_zero() {
                return;
            }
            timeout(clock, pause, changed).await;
        }
    }

    /// Sends the message to the source, and records whether that is fenced.
    async fn send_to_source(&self) -> Result<AppendAck> {
        let result = self.send(&self.shared.source, self.options.clone()).await;
        let is_denied = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Denied);
        let is_fenced = is_denied && self.shared.may_be_fenced();
        let appends = &mut self.shared.state.lock().appends;
        if appends.source_denied != is_fenced {
            self.shared.changed.notify_waiters();
        }
        if is_fenced {
            appends.source_denied = true;
        } else {
            *appends = Appends::default();
        }
        result
    }

    /// Returns `None` if the target is disconnected, or no stream receives the message.
    async fn on_target(&self, target: &Side) -> Result<Option<AppendAck>> {
        if target.is_disconnected() {
            return Ok(None);
        }
        // A target that is closed for a rollback must fail at once, so that the source can be tried.
        let options = AppendOptions { wait_for_stream: false, ..self.options.clone() };
        let ack = match self.send(target, options).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        self.shared.state.lock().appends.on_target = true;
        Ok(Some(ack))
    }

    async fn send(&self, side: &Side, options: AppendOptions) -> Result<AppendAck> {
        let _running = side.operations.begin();
        let options = AppendOptions { timeout: self.remaining(), ..options };
        // The adapter would wait for a lost broker until the deadline, although the other may be up.
        let lost = async {
            loop {
                self.shared.clock().sleep(RECONNECT_GRACE).await;
                if side.is_disconnected() && self.shared.target().is_some() {
                    return self.retry_later("the connection was lost");
                }
                if !side.is_source() && self.shared.phase() == Some(UserPhase::Unordered) {
                    return self.retry_later("the cutover was rolled back");
                }
            }
        };
        tokio::select! {
            biased;
            result = side.connection.streams()?.append(self.message.clone(), options) => result,
            error = lost => Err(error),
        }
    }

    fn remaining(&self) -> Duration {
        let elapsed = self.shared.clock().monotonic().saturating_sub(self.started);
        self.options.timeout.saturating_sub(elapsed)
    }

    fn retry_later(&self, detail: &'static str) -> TransportError {
        let error = TransportError::new(ErrorKind::Disconnected, Operation::Append);
        error.with_subject(self.message.subject()).with_detail(detail)
    }
}
