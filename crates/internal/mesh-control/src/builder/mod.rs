//! The builder, which runs one build request at a time and publishes its outcome (protocol §6).

#[cfg(test)]
mod tests;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use async_trait::async_trait;
use mesh_core::message::Message;
use mesh_core::name::{ConsumerName, NodeName};
use mesh_core::port::{
    AppendOptions, Connection, ConsumeOptions, Delivery, ErrorKind, Operation, Reason,
    ReceiveError, TransportError, timeout,
};
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use mesh_manifest::{Artefact, DiagnosticKind};
use mesh_secrets::atomic_write;
use mesh_transport_util::flood_limit;

use crate::messages::{BuildOutcome, BuildRequest, MAX_LOG_BYTES, SdkCheck, SdkUsage, Signed as _};
use crate::signed::{SigningKey, VerifyingKey};

/// The time limit of a build. RabbitMQ takes back a delivery after 30 minutes.
pub const BUILD_TIMEOUT: Duration = Duration::from_secs(25 * 60);
const MAX_ATTEMPTS: u32 = 3;
/// The interval and the timeout of progress reports. A command stops at most three intervals after
/// the last confirmed report, which is within the ack wait of 30 s.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Builds a revision of a source.
#[async_trait]
pub trait BuildCommand: Send + Sync + fmt::Debug {
    /// Returns the artefact, or the reason for the failure. Dropping the future must stop the build.
    async fn run(&self, request: &BuildRequest, log: &mut BuildLog) -> Result<Artefact, String>;
}

/// The last [`MAX_LOG_BYTES`] of a build's output.
#[derive(Debug, Default)]
pub struct BuildLog(Vec<u8>);

impl BuildLog {
    /// Appends output, and discards the oldest if necessary.
    pub fn push(&mut self, output: &[u8]) {
        self.0.extend_from_slice(output);
        self.0.drain(..self.0.len().saturating_sub(MAX_LOG_BYTES));
    }

    /// Returns the output, with invalid UTF-8 replaced.
    #[must_use]
    pub fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.0);
        text[text.ceil_char_boundary(text.len().saturating_sub(MAX_LOG_BYTES))..].to_owned()
    }
}

/// A node's builder. It reports a request as failed without running it on the fourth delivery, or
/// if the module uses a capability that its SDK has not passed.
#[derive(Debug)]
pub struct Builder {
    node: NodeName,
    key: SigningKey,
    controller_key: VerifyingKey,
    command: Arc<dyn BuildCommand>,
    attempts_file: PathBuf,
}

impl Builder {
    /// Creates a builder that signs with the node's `key`, and runs only the controller's requests.
    /// It counts deliveries in `attempts_file`, because RabbitMQ's classic queues do not.
    #[must_use]
    pub fn new(
        node: NodeName,
        key: SigningKey,
        controller_key: VerifyingKey,
        command: Arc<dyn BuildCommand>,
        attempts_file: PathBuf,
    ) -> Self {
        Self { node, key, controller_key, command, attempts_file }
    }

    /// Runs builds until the connection is closed. Dropping the future stops the current build and
    /// releases its request.
    ///
    /// # Errors
    /// Fails if the subscription cannot be made or ends, or if an outcome is refused permanently.
    pub async fn run(&self, connection: &Connection) -> Result<(), TransportError> {
        let name = ConsumerName::new("builder").map_err(invalid)?;
        let consumer = ConsumerRef::new(StreamName::Builds, name);
        let options = ConsumeOptions { prefetch: NonZeroUsize::MIN, ..ConsumeOptions::default() };
        let mut deliveries = connection.streams()?.consume(consumer, options).await?;
        let log_limit = flood_limit();
        while let Some(delivery) = deliveries.next().await {
            match delivery {
                Ok(delivery) => self.handle(connection, delivery).await?,
                Err(ReceiveError::Ended(error)) => return Err(error),
                Err(error) if log_limit.admit(connection.clock().monotonic()) => {
                    tracing::warn!(%error, "cannot receive a build request");
                }
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Errors in settling are ignored, because they only cause a redelivery.
    async fn handle(&self, bus: &Connection, delivery: Delivery) -> Result<(), TransportError> {
        let verified = BuildRequest::verify(delivery.message(), |_| Some(self.controller_key));
        let request = match verified {
            Ok(request) => request,
            Err(error) => {
                tracing::warn!(%error, "refused a build request");
                let _ = delivery.terminate(Reason::unverifiable(error.to_string())).await;
                return Ok(());
            }
        };
        tracing::info!(id = request.id, "received a build request");
        let outcome = tokio::select! {
            outcome = self.build(bus, &request, delivery.info().delivery_count) => outcome,
            () = keep_delivery(bus, &delivery) => {
                tracing::warn!(id = request.id, "stopped a build: cannot report progress");
                return Ok(());
            }
        };
        let subject = MeshSubject::Built.to_subject().map_err(invalid)?;
        publish(bus, outcome.sign(subject, &self.key).map_err(invalid)?, &delivery).await?;
        tracing::info!(id = request.id, ok = outcome.ok, "published a build's outcome");
        let _ = delivery.ack().await;
        Ok(())
    }

    async fn build(&self, bus: &Connection, request: &BuildRequest, count: u32) -> BuildOutcome {
        let mut log = BuildLog::default();
        let result = match self.record_attempt(&request.id, count) {
            Ok(..=MAX_ATTEMPTS) => {
                timeout(&**bus.clock(), BUILD_TIMEOUT, self.run_command(request, &mut log))
                    .await
                    .unwrap_or_else(|| Err(format!("the build timed out after {BUILD_TIMEOUT:?}")))
            }
            Ok(_) => Err(format!("the build was interrupted {MAX_ATTEMPTS} times")),
            Err(error) => Err(format!("cannot record the attempt: {error}")),
        };
        let artefact = result.map_err(|error| log.push(format!("\n{error}").as_bytes())).ok();
        let id = request.id.clone();
        let node = self.node.clone();
        BuildOutcome { id, node, ok: artefact.is_some(), artefact, log: log.text() }
    }

    async fn run_command(
        &self,
        request: &BuildRequest,
        log: &mut BuildLog,
    ) -> Result<Artefact, String> {
        request.check.as_ref().map_or(Ok(()), check_capabilities)?;
        self.command.run(request, log).await
    }

    /// Returns the number of this attempt, from 1.
    fn record_attempt(&self, id: &str, delivery_count: u32) -> io::Result<u32> {
        let record = fs::read_to_string(&self.attempts_file).unwrap_or_default();
        let earlier = record.strip_prefix(id).and_then(|count| count.trim().parse().ok());
        let attempt = delivery_count.max(earlier.unwrap_or(0_u32).saturating_add(1));
        atomic_write::write(&self.attempts_file, format!("{id} {attempt}\n").as_bytes(), 0o600)?;
        Ok(attempt)
    }
}

/// Fails with one line for each capability that the module uses and its SDK has not passed.
fn check_capabilities(check: &SdkCheck) -> Result<(), String> {
    let SdkUsage { module, sdk, used } = &check.usage;
    let reasons = used.difference(&check.passed).map(|&capability| {
        let module = module.clone();
        let sdk = sdk.clone();
        let reason = DiagnosticKind::MissingCapability { module, sdk, capability };
        format!("refused: {reason} ({})\n", reason.hint())
    });
    let reasons: String = reasons.collect();
    if reasons.is_empty() { Ok(()) } else { Err(reasons) }
}

/// Publishes an outcome until it is confirmed, even if the delivery is lost in the meantime.
async fn publish(bus: &Connection, signed: Message, held: &Delivery) -> Result<(), TransportError> {
    loop {
        match bus.streams()?.append(signed.clone(), AppendOptions::default()).await {
            Err(error) if error.is_retryable() => tracing::warn!(%error, "outcome not stored yet"),
            result => return result.map(drop),
        }
        timeout(&**bus.clock(), PROGRESS_INTERVAL, held.progress()).await;
        bus.clock().sleep(RETRY_DELAY).await;
    }
}

/// Reports progress, and returns as soon as the broker may give the request to another builder.
async fn keep_delivery(bus: &Connection, delivery: &Delivery) {
    let mut states = bus.transport().states();
    let mut disconnected = std::pin::pin!(async {
        while states.next().await.is_some_and(|state| state.is_connected()) {}
    });
    while timeout(&**bus.clock(), PROGRESS_INTERVAL, &mut disconnected).await.is_none() {
        let report = async {
            delivery.progress().await?;
            bus.transport().flush(PROGRESS_INTERVAL).await
        };
        let Some(Ok(())) = timeout(&**bus.clock(), PROGRESS_INTERVAL, report).await else { return };
    }
}

fn invalid(error: impl fmt::Display) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Consume).with_detail(error.to_string())
}
