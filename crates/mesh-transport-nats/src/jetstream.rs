//! JetStream API requests, responses and error codes.
//!
//! async-nats' JetStream context is not used: it relies on `Client::request`, and its consumers need
//! more `$JS.API` permissions than modules have (protocol §4).

use std::time::Duration;

#[cfg(any(feature = "admin", feature = "kv"))]
pub(crate) use api::{GetMessageResponse, call};
#[cfg(feature = "admin")]
pub(crate) use api::{request, require_leader};
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::{Error as ApiError, ErrorCode};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::error::{error, invalid_response, sanitize};
use crate::session::Session;

/// Parses an API response or a publish acknowledgement. `resource` names the subject in errors.
pub(crate) fn parse<T: DeserializeOwned>(
    operation: Operation,
    resource: &str,
    response: &[u8],
) -> Result<T, TransportError> {
    #[derive(Deserialize)]
    struct Status {
        error: Option<ApiError>,
    }

    let invalid = |error| invalid_response(operation, resource, error);
    let Some(cause) = serde_json::from_slice::<Status>(response).map_err(invalid)?.error else {
        return mesh_core::json::from_slice(response).map_err(invalid);
    };
    let (kind, retryable) = classify(&cause);
    let mut detail = sanitize(&cause.to_string());
    detail.extend(remedy(&cause).map(|remedy| format!("; {remedy}")));
    Err(error(kind, operation, resource)
        .with_detail(detail)
        .with_retryable(retryable)
        .with_source(cause))
}

pub(crate) fn parse_ack(subject: &str, response: &[u8]) -> Result<PublishAck, TransportError> {
    let ack: PublishAck = parse(Operation::Append, subject, response)?;
    if ack.sequence == 0 {
        return Err(invalid_response(Operation::Append, subject, "the sequence number is 0"));
    }
    Ok(ack)
}

/// Returns the JetStream error code, if `error` is an API error.
pub(crate) fn error_code(error: &TransportError) -> Option<ErrorCode> {
    error.downcast_source().map(ApiError::error_code)
}

/// Returns the kind of an API error and whether it is retryable.
fn classify(error: &ApiError) -> (ErrorKind, bool) {
    use ErrorKind::{Broker, Conflict, Full, Invalid, NoQuorum, NotFound, TooLarge, Unsupported};
    match error.error_code().0 {
        10014 | 10037 | 10043 | 10059 | 10149 => (NotFound, false),
        // The expected sequence, message ID or stream does not match.
        10060 | 10063 | 10070 | 10071 | 10164 => (Conflict, false),
        // Another publish with the same expected sequence or message ID is in progress.
        10158 | 10163 => (Broker, true),
        // "maximum bytes exceeded" and similar limits share their code with storage failures.
        10077 if error.to_string().starts_with("maximum") => (Full, true),
        // The store failed, or a deleted stream of the same name is still being removed.
        10049 | 10077 => (Broker, true),
        // The server or the account is out of storage or memory.
        10002 | 10023 | 10028 | 10047 => (Full, true),
        10054 | 10097 => (TooLarge, false),
        // JetStream is disabled on the server or for the account.
        10035 | 10039 | 10076 | 10120 => (Unsupported, false),
        // Malformed requests, the consumer limit and invalid stream configurations.
        10003 | 10025 | 10026 | 10052 | 10053 | 10074 | 10109 | 10111..=10113 => (Invalid, false),
        // Invalid consumer configurations.
        10079..=10096 | 10098..=10103 | 10116 | 10121 | 10122 | 10126 => (Invalid, false),
        10134 | 10136..=10139 | 10181..=10184 => (Invalid, false),
        // The stream does not allow TTL, counter, schedule or batch headers.
        10165 | 10166 | 10168..=10171 | 10174..=10177 | 10188..=10192 => (Invalid, false),
        // The cluster, the stream or the consumer has no leader.
        10008 | 10009 | 10118 | 10119 => (NoQuorum, true),
        // A peer is offline or has not joined yet, or the server is overloaded.
        10004 | 10005 | 10007 | 10041 | 10167 | 10194 | 10195 | 10202 => (Broker, true),
        _ => match error.code() {
            404 => (NotFound, false),
            413 => (TooLarge, false),
            408 | 429 | 503 => (Broker, true),
            _ => (Broker, false),
        },
    }
}

/// Names the setting of the server or the account that has caused an error.
fn remedy(error: &ApiError) -> Option<&'static str> {
    Some(match error.error_code().0 {
        10005 => "each replica needs its own running member of the cluster, with free storage",
        10026 => "raise the account's `max_consumers`",
        10027 => "raise the account's `max_streams`",
        10052 if error.to_string().contains("duplicates window") => {
            "raise the server's `jetstream.limits.duplicate_window`"
        }
        10065 => {
            "another application's stream has some of these subjects; narrow them to exclude those \
             in docs/reference/brokers.md, or give mesh its own account"
        }
        10120 => "give the account JetStream limits for this number of replicas",
        10121 => "raise `max_ack_pending` on the server, or lower the module's `max_in_flight`",
        10122 => "raise the account's `store_max_stream_bytes`",
        _ => return None,
    })
}

/// Returns whether the server says that its JetStream is not clustered.
///
/// A leaf node has a cluster name, and a single server can have one, so the `INFO` does not show this.
/// The request changes nothing, because it names no real stream, and only a cluster would look for
/// that stream. A cluster without a leader does not answer.
pub(crate) async fn is_unclustered(client: &async_nats::Client) -> bool {
    const SUBJECT: &str = "$JS.API.STREAM.LEADER.STEPDOWN.MESH_NO_SUCH_STREAM";
    const TIMEOUT: Duration = Duration::from_secs(5);
    let request = tokio::time::timeout(TIMEOUT, client.request(SUBJECT, bytes::Bytes::new()));
    let Ok(Ok(response)) = request.await else { return false };
    parse::<serde::de::IgnoredAny>(Operation::Connect, SUBJECT, &response.payload)
        .is_err_and(|error| error_code(&error) == Some(ErrorCode::CLUSTER_REQUIRED))
}

/// Decides when "no responders" means that a stream or consumer does not exist.
///
/// A stopping server shuts down JetStream before it closes connections, and a clustered stream does
/// not respond while it has no leader. Both look like a deletion, so "no responders" counts as "not
/// found" only after it has persisted for a grace period.
#[derive(Default)]
pub(crate) struct NotFoundTimer {
    /// The session ID, and the time at which the current run of "no responders" statuses began.
    started: Option<(u64, Instant)>,
}

impl NotFoundTimer {
    /// Grace period for a call on a single server.
    pub(crate) const CALL: Duration = Duration::from_secs(1);
    /// Grace period for a running consumer on a single server.
    pub(crate) const CONSUMER: Duration = Duration::from_secs(3);
    /// Grace period in a cluster, where a leader election takes several seconds.
    const CLUSTER: Duration = Duration::from_secs(60);

    /// Records a "no responders" status and returns whether the grace period is over.
    pub(crate) fn expired(&mut self, session: &Session, grace_period: Duration) -> bool {
        let clustered = session.info.cluster.is_some();
        let grace_period = if clustered { Self::CLUSTER } else { grace_period };
        !session.pending.has_ended()
            && !session.is_lame_duck()
            && self.elapsed(session.id, clustered) >= grace_period
    }

    /// Returns the time since the timer started. On a single server, a new session restarts the
    /// timer because the server may have restarted.
    fn elapsed(&mut self, session: u64, clustered: bool) -> Duration {
        let started = self.started.filter(|(id, _)| *id == session || clustered);
        let started = started.map_or_else(Instant::now, |(_, started)| started);
        self.started = Some((session, started));
        started.elapsed()
    }
}

#[cfg(any(feature = "admin", feature = "kv"))]
mod api {
    use async_nats::message::OutboundMessage;
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use bytes::Bytes;
    use serde_json::Value;

    use super::*;
    use crate::client::Shared;
    use crate::session::RESEND_INTERVAL;

    /// A change can take the server a while, and only a cluster loses one.
    const COMMAND_RESEND_INTERVAL: Duration = Duration::from_secs(5);

    /// Sends an API request in one session and returns the raw response.
    pub(crate) async fn request(
        session: &Session,
        operation: Operation,
        subject: &str,
        body: Option<&Value>,
        deadline: Instant,
    ) -> Result<Bytes, TransportError> {
        let payload = body.map(Value::to_string).unwrap_or_default().into();
        let message =
            OutboundMessage { subject: subject.into(), reply: None, payload, headers: None };
        let is_query =
            [".INFO.", ".NAMES", ".LIST.", ".GET."].iter().any(|verb| subject.contains(verb));
        let interval = match session.info.cluster {
            _ if is_query => RESEND_INTERVAL,
            Some(_) => COMMAND_RESEND_INTERVAL,
            None => Duration::MAX,
        };
        let response =
            session.request_with_resends(operation, || message.clone(), interval, deadline).await;
        if session.info.cluster.is_some() {
            let outcome = response.clone().and_then(|response| {
                require_leader(operation, subject, &response.payload)?;
                parse::<serde::de::IgnoredAny>(operation, subject, &response.payload)
            });
            session.record_outcome(operation, &outcome);
        }
        match response {
            Ok(response) => Ok(response.payload),
            Err(error) if error.kind() != ErrorKind::NoResponders => Err(error),
            Err(error) if session.client.server_info().jetstream => {
                Err(error.with_detail("JetStream is temporarily unavailable"))
            }
            Err(_) => Err(error(ErrorKind::Unsupported, operation, subject).with_detail(
                "JetStream is not enabled on this server; start it with `-js`, or if it is a leaf \
                 node, connect to its hub",
            )),
        }
    }

    /// Rejects stream or consumer info that does not come from a leader. A member of a cluster that
    /// is starting describes each of its consumers as empty and not paused.
    pub(crate) fn require_leader(
        operation: Operation,
        subject: &str,
        response: &[u8],
    ) -> Result<(), TransportError> {
        let is_stale = |info: Value| info["error"].is_null() && info["cluster"]["leader"].is_null();
        let is_info = subject.split('.').nth(3) == Some("INFO");
        if is_info && serde_json::from_slice(response).is_ok_and(is_stale) {
            return Err(error(ErrorKind::NoQuorum, operation, subject));
        }
        Ok(())
    }

    /// Sends an idempotent API request, repeating it after a reconnect, and parses the response.
    pub(crate) async fn call<T: DeserializeOwned>(
        shared: &Shared,
        operation: Operation,
        subject: &str,
        body: Option<&Value>,
        deadline: Instant,
    ) -> Result<T, TransportError> {
        let attempt = |session: std::sync::Arc<Session>| async move {
            request(&session, operation, subject, body, deadline).await
        };
        let response = shared.retry_on_disconnect(operation, subject, deadline, attempt).await?;
        parse(operation, subject, &response)
    }

    /// The response to `STREAM.MSG.GET`.
    #[derive(Deserialize)]
    pub(crate) struct GetMessageResponse {
        pub(crate) message: RawMessage,
    }

    #[derive(Deserialize)]
    pub(crate) struct RawMessage {
        pub(crate) subject: String,
        pub(crate) seq: u64,
        /// An RFC 3339 timestamp.
        #[cfg(feature = "admin")]
        pub(crate) time: String,
        /// The header block in wire format. Empty if the message has no headers.
        #[serde(default, rename = "hdrs", deserialize_with = "base64")]
        pub(crate) headers: Vec<u8>,
        #[serde(default, rename = "data", deserialize_with = "base64")]
        pub(crate) payload: Vec<u8>,
    }

    fn base64<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn api_error(code: u16, err_code: u64, description: &str) -> TransportError {
        // An error takes precedence over the other fields.
        let error = json!({ "code": code, "err_code": err_code, "description": description });
        let response = json!({ "error": error, "stream": "EVENTS", "seq": 3 });
        parse_ack("a.b", response.to_string().as_bytes()).unwrap_err()
    }

    #[test]
    fn classifies_api_errors() {
        for (code, err_code, description, kind, retryable) in [
            (404, 10059, "stream not found", ErrorKind::NotFound, false),
            (400, 10071, "wrong last sequence: 2", ErrorKind::Conflict, false),
            (503, 10077, "maximum bytes exceeded", ErrorKind::Full, true),
            (503, 10077, "write /js: input/output error", ErrorKind::Broker, true),
            (500, 10049, "error creating store for stream", ErrorKind::Broker, true),
            (500, 10047, "insufficient storage resources available", ErrorKind::Full, true),
            (400, 10054, "message size exceeds maximum allowed", ErrorKind::TooLarge, false),
            (400, 10097, "header size exceeds maximum allowed of 64k", ErrorKind::TooLarge, false),
            (503, 10039, "JetStream not enabled for account", ErrorKind::Unsupported, false),
            (400, 10026, "maximum consumers limit reached", ErrorKind::Invalid, false),
            (500, 10052, "maximum replicas is 5", ErrorKind::Invalid, false),
            (400, 10138, "consumer subject filters cannot overlap", ErrorKind::Invalid, false),
            (503, 10008, "JetStream system temporarily unavailable", ErrorKind::NoQuorum, true),
            (503, 19999, "unknown", ErrorKind::Broker, true),
            (404, 19999, "unknown", ErrorKind::NotFound, false),
            (500, 19999, "unknown", ErrorKind::Broker, false),
        ] {
            let error = api_error(code, err_code, description);
            assert_eq!((error.kind(), error.is_retryable()), (kind, retryable), "{error}");
            assert!(error.to_string().contains(description), "{error}");
            assert_eq!(error_code(&error), Some(ErrorCode(err_code)));
        }
        assert!(api_error(500, 10012, &"é".repeat(100_000)).to_string().len() < 600);
    }

    #[test]
    fn rejects_malformed_acks() {
        let ack = parse_ack("a.b", br#"{"stream":"EVENTS","seq":7,"duplicate":true,"new":1}"#);
        assert!(ack.is_ok_and(|ack| ack.sequence == 7 && ack.duplicate));
        for response in [
            "",
            "+ACK",
            "null",
            "{}",
            r#"{"stream":"EVENTS","seq":0}"#,
            r#"{"stream":"EVENTS","seq":-1}"#,
            r#"{"error":{},"stream":"EVENTS","seq":1}"#,
            &"[".repeat(100_000),
        ] {
            let error = parse_ack("a.b", response.as_bytes()).unwrap_err();
            assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Broker, false), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn not_found_timer_spans_sessions_only_in_a_cluster() {
        let second = Duration::from_secs(1);
        let mut timer = NotFoundTimer::default();
        assert_eq!(timer.elapsed(1, false), Duration::ZERO);
        tokio::time::advance(second).await;
        assert_eq!(timer.elapsed(1, false), second);
        assert_eq!(timer.elapsed(2, true), second);
        assert_eq!(timer.elapsed(3, false), Duration::ZERO);
    }
}
