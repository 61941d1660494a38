//! Typed requests to the JetStream API.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::port::{ErrorKind, Operation, Resource, Setting, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_transport_util::deadline;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::replicas::ClusterInfo;
use super::settings::{Config, key};
use crate::client::Handle;
use crate::jetstream::{self, error_code};

/// The timeout of a request, including its repeats while a cluster elects a leader.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Sends requests to `$JS.API`. Tests replace the connection with scripted responses.
#[async_trait]
pub(crate) trait Requester: Send + Sync {
    async fn request(
        &self,
        operation: Operation,
        subject: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<Bytes, TransportError>;

    fn is_clustered(&self) -> bool {
        false
    }

    fn is_standalone(&self) -> bool {
        false
    }
}

#[async_trait]
impl Requester for Handle {
    async fn request(
        &self,
        operation: Operation,
        subject: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        self.slot.check_open(operation)?;
        let deadline = deadline(timeout);
        let session = self.slot.session_for_subject(operation, subject, deadline).await?;
        let send = || jetstream::request(&session, operation, subject, body, deadline);
        // The API has no responders for a moment while the server reloads its configuration.
        for _ in 0..20 {
            match send().await {
                Err(error) if error.kind() == ErrorKind::NoResponders => {}
                response => return response,
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        send().await
    }

    fn is_clustered(&self) -> bool {
        self.is_clustered
    }

    fn is_standalone(&self) -> bool {
        self.is_standalone
    }
}

// The info types of async-nats drop unknown settings, so these keep the configuration as JSON.

#[derive(Deserialize)]
pub(super) struct StreamInfo {
    pub(super) config: Config,
    pub(super) created: Option<String>,
    pub(super) state: StreamState,
    pub(super) cluster: Option<ClusterInfo>,
    /// The number of subjects, if they were requested.
    #[serde(default)]
    total: usize,
    /// The number of subjects in a full page.
    #[serde(default)]
    limit: usize,
}

#[derive(Deserialize)]
pub(super) struct StreamState {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    #[serde(default)]
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
    pub(super) consumer_count: u64,
    /// One page of message counts by subject, if requested.
    subjects: Option<BTreeMap<String, u64>>,
}

#[derive(Deserialize)]
pub(super) struct ConsumerInfo {
    #[serde(default)]
    pub(super) name: String,
    pub(super) config: Config,
    pub(super) cluster: Option<ClusterInfo>,
    pub(super) num_pending: u64,
    pub(super) num_ack_pending: u64,
    #[serde(default)]
    pub(super) num_redelivered: u64,
    /// Whether the deliver subject has a subscriber.
    #[serde(default)]
    push_bound: bool,
    /// The number of pulls that wait for a message.
    #[serde(default)]
    num_waiting: u64,
    /// The server's current time, in RFC 3339.
    ts: Option<String>,
    #[serde(default)]
    pub(super) paused: bool,
    #[serde(default)]
    pub(super) delivered: ConsumerPosition,
    #[serde(default)]
    pub(super) ack_floor: ConsumerPosition,
}

impl ConsumerInfo {
    pub(super) fn has_subscriber(&self) -> bool {
        if self.config.contains_key(key(Setting::DeliverSubject)) {
            return self.push_bound;
        }
        self.num_waiting > 0 || self.has_recent_progress().unwrap_or(false)
    }

    /// Returns whether the unsettled events have been delivered three times on average, although a
    /// subscriber is asking for more. Neither alone shows a failure: a busy subscriber hands back
    /// the events that it cannot start, and a restart delivers every running one a second time.
    pub(super) fn is_retrying(&self) -> bool {
        let deliveries = self.delivered.consumer_seq.saturating_sub(self.ack_floor.consumer_seq);
        self.num_waiting > 0 && self.num_redelivered > 0 && deliveries / 3 >= self.num_ack_pending
    }

    /// A busy subscriber has no waiting pull, but reports progress at every third of the ack wait.
    /// The server records each report as the time of the last delivery.
    fn has_recent_progress(&self) -> Option<bool> {
        let now: Timestamp = self.ts.as_ref()?.parse().ok()?;
        let time = |position: &ConsumerPosition| position.last_active.as_ref()?.parse().ok();
        let last_active = time(&self.delivered).max(time(&self.ack_floor))?;
        let ack_wait = Duration::from_nanos(self.config.get("ack_wait")?.as_u64()?);
        // After its last acknowledgement, a subscriber briefly has neither a pull nor a delivery.
        let limit = if self.num_ack_pending > 0 { ack_wait / 2 } else { Duration::from_secs(1) };
        Some(now.saturating_since(last_active) < limit)
    }
}

#[derive(Default, Deserialize)]
pub(super) struct ConsumerPosition {
    pub(super) stream_seq: u64,
    #[serde(default)]
    pub(super) consumer_seq: u64,
    /// An RFC 3339 timestamp. The server forgets it on a restart.
    pub(super) last_active: Option<String>,
}

#[derive(Clone, Copy)]
pub(super) enum ResourceRef<'a> {
    Stream(StreamName),
    Consumer(&'a ConsumerRef),
}

impl From<ResourceRef<'_>> for Resource {
    fn from(resource: ResourceRef<'_>) -> Self {
        match resource {
            ResourceRef::Stream(stream) => Self::Stream(stream),
            ResourceRef::Consumer(consumer) => Self::Consumer(consumer.clone()),
        }
    }
}

impl ResourceRef<'_> {
    /// Returns the name used in errors and drift reports.
    pub(super) fn name(self) -> String {
        match self {
            Self::Stream(stream) => stream.to_string(),
            Self::Consumer(consumer) => consumer.to_string(),
        }
    }

    /// Returns the API subject for `verb`, without the `$JS.API` prefix.
    pub(super) fn endpoint(self, verb: &str) -> String {
        match self {
            Self::Stream(stream) => format!("STREAM.{verb}.{stream}"),
            Self::Consumer(c) => format!("CONSUMER.{verb}.{}.{}", c.stream, c.consumer),
        }
    }
}

pub(super) struct Api<R> {
    pub(super) requester: R,
}

impl<R: Requester> Api<R> {
    /// Sends a request. On a cluster, it waits for a leader, which is safe because every request of
    /// this module is idempotent.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        operation: Operation,
        name: &str,
        endpoint: &str,
        body: Option<Value>,
    ) -> Result<T, TransportError> {
        let subject = format!("$JS.API.{endpoint}");
        let deadline = deadline(TIMEOUT);
        loop {
            let timeout = deadline.duration_since(Instant::now());
            let response =
                self.requester.request(operation, &subject, body.as_ref(), timeout).await;
            let response = response.and_then(|bytes| {
                if self.requester.is_clustered() {
                    jetstream::require_leader(operation, &subject, &bytes)?;
                }
                Ok(bytes)
            });
            let error = match response.and_then(|bytes| jetstream::parse(operation, name, &bytes)) {
                Err(error) if self.requester.is_clustered() && error.is_retryable() => error,
                result => return result,
            };
            if error.kind() == ErrorKind::Full || Instant::now() + ELECTION_RETRY_DELAY >= deadline
            {
                return Err(match error.kind() {
                    ErrorKind::TimedOut | ErrorKind::NoResponders => {
                        crate::error::error(ErrorKind::NoQuorum, operation, name).with_source(error)
                    }
                    _ => error,
                });
            }
            tokio::time::sleep(ELECTION_RETRY_DELAY).await;
        }
    }

    pub(super) async fn stream_info(
        &self,
        operation: Operation,
        stream: StreamName,
    ) -> Result<Option<StreamInfo>, TransportError> {
        let endpoint = ResourceRef::Stream(stream).endpoint("INFO");
        optional(self.send(operation, stream.as_str(), &endpoint, None).await)
    }

    pub(super) async fn consumer_info(
        &self,
        operation: Operation,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerInfo>, TransportError> {
        let endpoint = ResourceRef::Consumer(consumer).endpoint("INFO");
        let name = consumer.to_string();
        let info = optional(self.send::<ConsumerInfo>(operation, &name, &endpoint, None).await)?;
        Ok(info.map(|info| ConsumerInfo { config: normalize_filters(info.config), ..info }))
    }

    /// Returns every consumer of a stream.
    pub(super) async fn consumers(
        &self,
        stream: StreamName,
    ) -> Result<Vec<ConsumerInfo>, TransportError> {
        #[derive(Deserialize)]
        struct Page {
            total: usize,
            consumers: Option<Vec<ConsumerInfo>>,
        }

        let operation = Operation::Inspect;
        let name = stream.as_str();
        let names = self.names(name, &format!("CONSUMER.NAMES.{stream}")).await?;
        let endpoint = format!("CONSUMER.LIST.{stream}");
        let mut found = BTreeMap::new();
        let mut offset = 0;
        loop {
            let body = Some(json!({ "offset": offset }));
            let page: Page = self.send(operation, name, &endpoint, body).await?;
            let consumers = page.consumers.unwrap_or_default();
            offset += consumers.len();
            let is_last = consumers.is_empty() || offset >= page.total;
            found.extend(consumers.into_iter().map(|info| (info.name.clone(), info)));
            if is_last {
                break;
            }
        }
        // The list omits a consumer that has no leader, or that a deletion moved to an earlier page.
        let omitted: Vec<_> = names.into_iter().filter(|name| !found.contains_key(name)).collect();
        let mut consumers: Vec<_> = found.into_values().collect();
        for consumer in omitted {
            let endpoint = format!("CONSUMER.INFO.{stream}.{consumer}");
            consumers.extend(optional(self.send(operation, name, &endpoint, None).await)?);
        }
        let normalize =
            |info: ConsumerInfo| ConsumerInfo { config: normalize_filters(info.config), ..info };
        Ok(consumers.into_iter().map(normalize).collect())
    }

    /// Returns the number of messages on each subject of a stream.
    pub(super) async fn subjects(
        &self,
        operation: Operation,
        stream: StreamName,
    ) -> Result<BTreeMap<String, u64>, TransportError> {
        let endpoint = ResourceRef::Stream(stream).endpoint("INFO");
        let mut subjects = BTreeMap::new();
        let mut offset = 0;
        loop {
            let body = Some(json!({ "subjects_filter": ">", "offset": offset }));
            let page: StreamInfo = self.send(operation, stream.as_str(), &endpoint, body).await?;
            let counts = page.state.subjects.unwrap_or_default();
            // Subjects that are not UTF-8 can share a key, so a full page may have few entries.
            offset += counts.len().max(page.limit);
            let is_last = counts.is_empty() || offset >= page.total;
            subjects.extend(counts);
            if is_last {
                return Ok(subjects);
            }
        }
    }

    /// Returns all pages of a `NAMES` endpoint, or an empty list if the stream does not exist.
    pub(super) async fn names(
        &self,
        name: &str,
        endpoint: &str,
    ) -> Result<Vec<String>, TransportError> {
        #[derive(Deserialize)]
        struct Page {
            total: usize,
            #[serde(alias = "consumers")]
            streams: Option<Vec<String>>,
        }

        let mut names = Vec::new();
        loop {
            let body = Some(json!({ "offset": names.len() }));
            let page = self.send::<Page>(Operation::Inspect, name, endpoint, body).await;
            let Some(Page { total, streams }) = optional(page)? else { return Ok(Vec::new()) };
            let before = names.len();
            names.extend(streams.unwrap_or_default());
            if names.len() == before || names.len() >= total {
                return Ok(names);
            }
        }
    }

    /// Creates a resource and returns its configuration as stored by the server.
    pub(super) async fn create(
        &self,
        resource: ResourceRef<'_>,
        config: &Config,
    ) -> Result<Config, TransportError> {
        self.configure(resource, "create", config).await
    }

    /// Updates a resource and returns its new configuration, or `None` if the server permanently
    /// rejects the change.
    pub(super) async fn update(
        &self,
        resource: ResourceRef<'_>,
        config: &Config,
    ) -> Result<Option<Config>, TransportError> {
        let updated = match self.configure(resource, "update", config).await {
            Err(error) if is_rejection(&error) => return Ok(None),
            result => result?,
        };
        // The first consumer update after a server restart responds with the old configuration.
        let ResourceRef::Consumer(consumer) = resource else { return Ok(Some(updated)) };
        let info = self.consumer_info(Operation::Assert, consumer).await?;
        Ok(Some(info.map_or(updated, |info| info.config)))
    }

    async fn configure(
        &self,
        resource: ResourceRef<'_>,
        action: &str,
        config: &Config,
    ) -> Result<Config, TransportError> {
        #[derive(Deserialize)]
        struct Response {
            config: Config,
        }

        let (endpoint, body) = match resource {
            ResourceRef::Stream(_) => (resource.endpoint(&action.to_uppercase()), json!(config)),
            ResourceRef::Consumer(consumer) => (
                resource.endpoint("CREATE"),
                json!({ "stream_name": consumer.stream.as_str(), "action": action, "config": config }),
            ),
        };
        let response: Response =
            self.send(Operation::Assert, &resource.name(), &endpoint, Some(body)).await?;
        Ok(normalize_filters(response.config))
    }
}

/// Maps "stream not found" and "consumer not found" to `None`.
pub(crate) fn optional<T>(result: Result<T, TransportError>) -> Result<Option<T>, TransportError> {
    match result {
        Err(error) if is_missing(&error) => Ok(None),
        result => result.map(Some),
    }
}

fn is_missing(error: &TransportError) -> bool {
    matches!(error_code(error), Some(ErrorCode::STREAM_NOT_FOUND | ErrorCode::CONSUMER_NOT_FOUND))
}

/// Returns whether the resource already exists with a different configuration.
pub(crate) fn already_exists(error: &TransportError) -> bool {
    let code = error_code(error);
    matches!(code, Some(ErrorCode::STREAM_NAME_EXIST | ErrorCode::CONSUMER_ALREADY_EXISTS))
}

/// Returns whether the server refused a configuration, as opposed to being unavailable.
pub(super) fn is_rejection(error: &TransportError) -> bool {
    error_code(error).is_some()
        && (error.kind() == ErrorKind::Full || !(error.is_retryable() || is_missing(error)))
}

/// Rewrites a single `filter_subject` as `filter_subjects`.
fn normalize_filters(mut config: Config) -> Config {
    if let Some(Value::String(filter)) = config.remove("filter_subject")
        && !filter.is_empty()
    {
        config.insert("filter_subjects".to_owned(), json!([filter]));
    }
    config
}
