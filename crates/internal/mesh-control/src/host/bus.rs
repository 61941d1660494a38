//! The host's connection: declarations, reports, heartbeats and requests.

use std::fmt::Display;
use std::time::Duration;

use mesh_core::declaration::Freshness;
use mesh_core::identity::Responder;
use mesh_core::log_limit::LogLimit;
use mesh_core::message::{Message, PublishId};
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AppendOptions, Connection, ConnectionState, ErrorKind, Operation, Reason, ReceiveError,
    TransportError, timeout,
};
use mesh_core::time::Backoff;
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};

use super::dir::Declared;
use super::{Host, HostDir, HostError, LastError, RETRY_DELAY, Status};
use crate::messages::{
    ASK_DECLARE, DeclarationResult, HEARTBEAT_INTERVAL, Heartbeat, MAX_BODY_BYTES, MachineUser,
    ModuleState, Report, Signed,
};
use crate::signed::Declaration;

pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(9) };
const ASK_INTERVAL: Duration = Duration::from_secs(30);
/// The time between two log lines about forged messages.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The time between reports. It grows while the modules keep changing without a declaration, so
/// that a crash loop takes hours to fill the node's 250 slots in `CONTROL`.
const REPORTS: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(120) };
/// How long a report waits for modules that are starting.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of reports before that time starts to grow.
const REPORT_BURST: u32 = 5;

impl Host {
    /// Connects and serves the connection, again and again. It never returns.
    pub(super) async fn stay_connected<F, E: Display>(&self, connect: impl Fn() -> F)
    where
        F: Future<Output = Result<Connection, E>>,
    {
        const FAILED: &str = "cannot connect; retrying while the modules keep running. If the login \
            is refused, the node may have been removed: enrol it again with a new token";
        let mut last_error = LastError::default();
        let mut attempt = 0_u32;
        loop {
            let result = connect().await.map_err(|error| error.to_string());
            last_error.log(&result, FAILED);
            if let Ok(connection) = result {
                tracing::info!("connected to the broker");
                *self.connection.lock() = Some(connection.clone());
                tokio::select! {
                    error = lost(&connection) => tracing::warn!(%error, "the connection has ended"),
                    () = self.receive_declarations(&connection) => {}
                    () = self.send_reports(&connection) => {}
                    Err(_) = self.send_heartbeats(&connection) => {}
                    Err(_) = self.request_declarations(&connection) => {}
                }
                // An open transport would retry, and log every refused login.
                connection.transport().close(CLOSE_TIMEOUT).await;
                attempt = 0;
            }
            self.clock.sleep(RECONNECT.min + RECONNECT.delay(attempt, rand::random())).await;
            attempt = attempt.saturating_add(1);
        }
    }

    async fn receive_declarations(&self, connection: &Connection) {
        let mut last_error = LastError::default();
        loop {
            last_error.log(&self.consume(connection).await, "cannot read declarations; retrying");
            self.clock.sleep(RETRY_DELAY).await;
        }
    }

    async fn consume(&self, connection: &Connection) -> Result<(), HostError> {
        let consumer = ConsumerRef::new(StreamName::Nodes, ConsumerName::for_node(&self.node));
        let mut deliveries = connection.streams()?.consume(consumer, <_>::default()).await?;
        let log_limit = LogLimit::new(1, LOG_INTERVAL);
        while let Some(item) = deliveries.next().await {
            match item {
                Ok(delivery) => {
                    self.accept(delivery.message()).await?;
                    delivery.ack().await?;
                }
                Err(ReceiveError::Ended(error)) => return Err(error.into()),
                // Any module can have the server send its replies to this subject. They are not
                // from the stream, so they say nothing about the node's declaration.
                Err(error @ ReceiveError::Refused { .. }) => {
                    if log_limit.admit(self.clock.monotonic()) {
                        tracing::warn!(%error, "ignoring messages that are not declarations");
                    }
                    // A flood must not starve the heartbeats and reports.
                    tokio::task::yield_now().await;
                }
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Stores a declaration if it is valid and newer. Fails only if it cannot be stored.
    async fn accept(&self, message: &Message) -> Result<(), HostError> {
        match self.verify(message) {
            Err(error) => {
                self.report_result(DeclarationResult::Unverifiable, Some(error.to_string()));
            }
            Ok((_, Freshness::Same)) => self.report_result(DeclarationResult::AlreadyApplied, None),
            Ok((_, Freshness::Stale)) => self.report_result(DeclarationResult::Stale, None),
            Ok((new, Freshness::Newer)) => {
                let copy = Some(new.clone());
                let stored = self.blocking(|dir| dir.update(|record| record.declared = copy)).await;
                stored.inspect_err(|error| {
                    self.status.send_modify(|status| status.refusal = Some(error.to_string()));
                })?;
                self.declared.send_replace(Some(new));
                self.report_result(DeclarationResult::Applied, None);
            }
        }
        Ok(())
    }

    fn verify(&self, message: &Message) -> Result<(Declared, Freshness), HostError> {
        let declaration = Declaration::verify(message, &self.node, &[self.controller_key]);
        let Declaration { revision, content, .. } = declaration.map_err(HostError::invalid)?;
        let spec = serde_json::from_str(content.as_str()).map_err(HostError::invalid)?;
        let declared = Declared { revision, spec };
        declared.open(&self.dir, &self.node)?;
        Ok((declared, revision.compare_to(self.stored_revision())))
    }

    fn report_result(&self, result: DeclarationResult, refusal: Option<String>) {
        tracing::info!(?result, error = refusal, "received a declaration");
        self.status.send_modify(|status| {
            status.result = Some(result);
            status.refusal = refusal;
            status.received += 1;
        });
    }

    /// Sends a report at first, and then whenever the status has changed. It never returns.
    async fn send_reports(&self, connection: &Connection) {
        let mut last_error = LastError::default();
        // The number of reports since the last declaration or the last long calm.
        let mut streak = 0_u32;
        loop {
            // One report after the modules have started is better than two.
            let is_settled = |status: &Status| {
                status.applied.is_some_and(|applied| Some(applied) == self.stored_revision())
                    && status.modules.values().all(|module| module.state != ModuleState::Starting)
            };
            timeout(&*self.clock, SETTLE_TIMEOUT, self.wait_until(is_settled)).await;
            let sent = self.status.borrow().clone();
            let result = self.report(connection, sent.clone()).await;
            self.clock.sleep(REPORTS.min).await;
            if last_error.log(&result, "cannot send the report; retrying") {
                self.clock.sleep(RETRY_DELAY).await;
                continue;
            }

            // The pause grows with the streak, but a new declaration ends it.
            streak = streak.saturating_add(1);
            let pause = REPORTS.max_delay(streak.saturating_sub(REPORT_BURST)) - REPORTS.min;
            let is_prompted = |status: &Status| status.received != sent.received;
            timeout(&*self.clock, pause, self.wait_until(is_prompted)).await;

            let stable_at = self.clock.monotonic() + REPORTS.max;
            self.wait_until(|status| *status != sent).await;
            if is_prompted(&self.status.borrow()) || self.clock.monotonic() >= stable_at {
                streak = 0;
            }
        }
    }

    pub(super) async fn report(&self, to: &Connection, status: Status) -> Result<(), HostError> {
        let now = self.clock.now().as_millis().try_into().unwrap_or(0);
        let node = self.node.clone();
        let counter = self.blocking(move |dir| {
            let counter = dir.record.lock().counter.saturating_add(1).max(now);
            // A full disk must not prevent the report. The time still orders the counters.
            let _ = dir.update(|record| record.counter = record.counter.max(counter));
            Ok(counter)
        });
        let logs = status.logs.into_iter().map(|module| {
            let output = self.runtime.output(&module);
            (module, output.earlier + &output.latest)
        });
        let mut report = Report {
            node: node.clone(),
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            user: Some(MachineUser::current()),
            counter: counter.await?,
            applied: status.applied,
            result: status.result.unwrap_or(DeclarationResult::AlreadyApplied),
            modules: status.modules.into_values().collect(),
            error: status.file_error.or(status.refusal).map(|it| Reason::new(it).to_string()),
            logs: logs.collect(),
        };
        shorten_to_fit(&mut report);
        append(&self.dir, to, &MeshSubject::Report { node }, &report).await?;
        self.confirmed.send_replace(Some(report));
        Ok(())
    }

    async fn send_heartbeats(&self, connection: &Connection) -> Result<(), HostError> {
        let subject = MeshSubject::Alive { node: self.node.clone() }.to_subject()?;
        let mut states = connection.transport().states();
        loop {
            // The first state is ready at once, and a reconnection also ends the wait.
            if let Some(None) = timeout(&*self.clock, HEARTBEAT_INTERVAL, states.next()).await {
                return Ok(());
            }
            let counter = self.confirmed.borrow().as_ref().map_or(0, |report| report.counter);
            let applied = self.stored_revision();
            let body = serde_json::to_vec(&Heartbeat { counter, applied, process: self.process });
            let message = Message::new(subject.clone(), body.map_err(HostError::invalid)?);
            let _ = connection.transport().publish(message, <_>::default()).await;
        }
    }

    /// Asks for a missing or unverifiable declaration, but only after that has been reported.
    async fn request_declarations(&self, connection: &Connection) -> Result<(), HostError> {
        let command = ASK_DECLARE.parse().map_err(HostError::invalid)?;
        let subject = MeshSubject::Ask { node: self.node.clone(), command }.to_subject()?;
        let is_needed = |report: &Report| {
            report.applied.is_none() || report.result == DeclarationResult::Unverifiable
        };
        let mut reports = self.confirmed.subscribe();
        while reports.wait_for(|report| report.as_ref().is_some_and(is_needed)).await.is_ok() {
            let request = Message::new(subject.clone(), "{}");
            let _ =
                connection.requests()?.request(Responder::Controller, request, RETRY_DELAY).await;
            self.clock.sleep(ASK_INTERVAL).await;
        }
        Ok(())
    }
}

/// Leaves out output until the controller would accept the report's size.
fn shorten_to_fit(report: &mut Report) {
    // Signing adds the format number.
    let limit = MAX_BODY_BYTES - 32;
    let is_too_large =
        |report: &Report| serde_json::to_vec(report).is_ok_and(|body| body.len() > limit);
    if is_too_large(report) {
        report.modules.iter_mut().for_each(|module| module.output.clear());
    }
    while is_too_large(report) && report.logs.pop_last().is_some() {}
}

/// Signs and appends a message. Its ID is random, so no other node can suppress it as a duplicate.
pub(super) async fn append(
    dir: &HostDir,
    connection: &Connection,
    subject: &MeshSubject,
    body: &(impl Signed + Sync),
) -> Result<(), HostError> {
    let message =
        body.sign(subject.to_subject()?, &dir.signing_key()).map_err(HostError::invalid)?;
    let id = PublishId::new(format!("{:032x}", rand::random::<u128>())).ok();
    connection.streams()?.append(message, AppendOptions { id, ..<_>::default() }).await?;
    Ok(())
}

/// Waits until the connection is closed or its login is refused.
pub(super) async fn lost(connection: &Connection) -> TransportError {
    let mut states = connection.transport().states();
    while let Some(state) = states.next().await {
        // During a cutover, the other broker may still deliver a working credential.
        let cutover = connection.transport().cutover();
        let has_two_brokers = cutover.is_some_and(|it| it.source.is_some() && it.target.is_some());
        if let ConnectionState::Disconnected(error) = state
            && (error.kind() == ErrorKind::Denied || !error.is_retryable())
            && !has_two_brokers
        {
            return error;
        }
    }
    TransportError::new(ErrorKind::Closed, Operation::Connect)
}
