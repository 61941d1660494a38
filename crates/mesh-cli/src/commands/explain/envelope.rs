//! `mesh explain envelope`.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use mesh_core::dead_letter::DeadLetter;
use mesh_core::event::{CONTENT_TYPE, EVENT_ID, Event, STRUCTURED};
use mesh_core::guard::{
    GuardChain, GuardConfig, HashSecret, Inbound, Mode, Now, Outcome, PrefixDeny,
};
use mesh_core::identity::Responder;
use mesh_core::json::RawJson;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message};
use mesh_core::mx::{
    self, CrossRealmEnvelopeLegacy, DEFAULT_MAX_BYTES, Decoded, Envelope as MxEnvelope, ErrorBody,
    InternalRequest, ReplyEnvelopeLegacy, principal_key,
};
use mesh_core::name::RealmName;
use mesh_core::port::Clock as _;
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{MeshSubject, ReplyAddress};
use mesh_federation::edge::InternalPathGuard;
use mesh_transport_util::SystemClock;

use super::capture::{self, Captured};
use super::{Explanation, print, topic};
use crate::gateway_config::load_config;
use crate::shell::snippet::Diagnostic;
use crate::shell::{Exit, Failure, Shell, input};

const MAX_CAPTURE_BYTES: usize = 64 * 1024 * 1024;

/// The hash key for guards that evaluate a capture. Hash flooding is not a risk offline.
const OFFLINE_SECRET: HashSecret = HashSecret::new([0; 16]);

/// Show the fields of captured messages, and which gateway check would reject them.
///
/// Exits with 1 if a message is invalid or would be rejected.
#[derive(Debug, Args)]
pub(super) struct Envelope {
    #[command(flatten)]
    capture: CaptureArgs,
    /// Check each envelope as this realm's gateway would, with the default settings.
    #[arg(long, value_name = "REALM")]
    realm: Option<RealmName>,
    /// A path prefix that the realm's policy denies, such as `admin`. May be repeated.
    #[arg(long, value_name = "PATH", requires = "realm")]
    deny: Vec<String>,
    /// Check each envelope with the policy and rate limits in this gateway configuration.
    /// Authentication (MXSEC) and the shared replay store are not evaluated.
    #[arg(long, value_name = "FILE", conflicts_with = "realm")]
    config: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct CaptureArgs {
    /// A JSON document, one JSON document per line, or the output of `nats sub`. `-` reads stdin.
    #[arg(value_name = "FILE", default_value = input::STDIN)]
    file: PathBuf,
    /// The arrival time for expiry and rate limits: `now`, `sent` (each message's own timestamp),
    /// an RFC 3339 time or Unix milliseconds.
    #[arg(long, value_name = "WHEN", default_value = "now")]
    at: Arrival,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Arrival {
    At(Timestamp),
    /// Each message arrives at its own timestamp, but not before the previous message.
    Sent,
}

impl FromStr for Arrival {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let time = match (text, text.parse::<i64>()) {
            ("sent", _) => return Ok(Self::Sent),
            ("now", _) => Some(SystemClock::new().now()),
            (_, Ok(millis)) => Timestamp::try_from(millis).ok(),
            _ => text.parse().ok(),
        };
        time.map(Self::At).ok_or("expected `now`, `sent` or a time such as 2026-03-01T12:00:00Z")
    }
}

pub(super) fn run(args: &Envelope, shell: &mut Shell) -> Result<Exit, Failure> {
    let Envelope { capture, realm, deny, config } = args;
    let guards = match config {
        Some(path) => {
            let config = load_config(path, shell)?;
            Some((config.realm().clone(), config.guards(OFFLINE_SECRET)))
        }
        None => realm.as_ref().map(|realm| {
            let mut guards = GuardConfig::new(realm.clone(), OFFLINE_SECRET);
            guards.policy = Some(Arc::new(PrefixDeny::new(deny)));
            (realm.clone(), guards)
        }),
    };
    // A gateway rejects envelopes for its realm's internal paths, whatever the policy allows.
    let gateway = guards.map(|(realm, guards)| {
        (realm, GuardChain::standard(guards).guard(Mode::Enforce, InternalPathGuard).build())
    });
    explain_capture(capture, gateway, shell)
}

/// Explains each message of a capture, and passes envelopes through the guards of `gateway`.
fn explain_capture(
    args: &CaptureArgs,
    gateway: Option<(RealmName, GuardChain)>,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let file = input::display_name(&args.file);
    let bytes = input::read(&args.file, MAX_CAPTURE_BYTES)?;
    // A capture may contain a binary message, which is reported by itself.
    let messages = capture::split(mesh_core::text::decode(&bytes).map_or(&bytes, str::as_bytes));
    if messages.is_empty() {
        let hint = "provide JSON documents or the output of `nats sub`";
        return Err(Failure::new("the capture is empty", hint).with_location(file));
    }
    let mut explainer = Explainer::new(&file, gateway, args.at);
    print(messages.iter().map(|message| explainer.explain(message)), shell)
}

/// Explains messages in order. The guards keep their state, so they detect replays and bursts.
pub(super) struct Explainer<'a> {
    file: &'a str,
    gateway: Option<(RealmName, GuardChain)>,
    arrival: Arrival,
    /// The first and the latest timestamp of the capture so far.
    sent: Option<(Timestamp, Timestamp)>,
}

impl<'a> Explainer<'a> {
    pub(super) fn new(
        file: &'a str,
        gateway: Option<(RealmName, GuardChain)>,
        arrival: Arrival,
    ) -> Self {
        Self { file, gateway, arrival, sent: None }
    }

    pub(super) fn explain(&mut self, message: &Captured<'_>) -> Explanation {
        let subject = message.subject.and_then(|subject| Subject::new(subject).ok());
        let parsed = subject.as_ref().and_then(|subject| MeshSubject::parse(subject).ok());
        let is_event = message.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(EVENT_ID))
            || matches!(
                parsed,
                Some(
                    MeshSubject::Event { .. }
                        | MeshSubject::Replay { .. }
                        | MeshSubject::DeadLetter
                )
            );
        // A message on a federation topic contains an envelope. On any other known subject, the
        // subject determines the kind of message.
        let by_subject =
            subject.as_ref().filter(|subject| subject.as_str().parse::<mx::Topic>().is_err());
        let by_subject = by_subject.map(|subject| (subject, topic::subject(subject)));
        let explanation = match by_subject {
            _ if is_event => self.event(message, parsed.as_ref()),
            Some((subject, known)) if known.valid => plain_message(known, message, subject, parsed),
            _ => self.envelope(message),
        };
        Explanation { line: Some(message.line), ..explanation }
    }

    fn invalid(&self, message: &Captured<'_>, error: Diagnostic, offset: usize) -> Explanation {
        let body = String::from_utf8_lossy(message.body);
        let error = error.with_source(self.file, message.line, &body, offset..offset);
        // The source line could contain a bearer token.
        Explanation::invalid(if body.contains("\"auth\"") { error.without_source() } else { error })
    }

    fn event(&self, message: &Captured<'_>, subject: Option<&MeshSubject>) -> Explanation {
        let dead_letter = dead_letter(message);
        let body = Bytes::copy_from_slice(message.body);
        let explanation = match (Event::decode(message.headers.iter().copied(), body), dead_letter)
        {
            (Ok(event), Some(letter)) => event_fields(letter, &event),
            // A dead letter may contain only a reference to its event, or an event that could not
            // be decoded.
            (Err(error), Some(letter)) => letter.field("event", error),
            (Ok(event), None) => event_fields(Explanation::new("event", "event"), &event),
            (Err(error), None) => {
                let hint = "docs/protocol.md §3 lists the headers of an event";
                return self.invalid(
                    message,
                    Diagnostic::new("invalid-event", error.to_string(), hint),
                    0,
                );
            }
        };
        let emitter = match subject {
            Some(MeshSubject::Event { module, .. } | MeshSubject::Replay { module, .. }) => {
                Some(module)
            }
            _ => None,
        };
        explanation.optional("subject", message.subject).optional("emitter", emitter)
    }

    fn envelope(&mut self, message: &Captured<'_>) -> Explanation {
        let decoded = match mx::decode(message.body, DEFAULT_MAX_BYTES) {
            Ok(decoded) => decoded,
            Err(error) => {
                return other_document(message.body).unwrap_or_else(|| {
                    let hint = "docs/protocol.md §8 defines the envelope formats";
                    let diagnostic = Diagnostic::new("invalid-envelope", error.to_string(), hint);
                    self.invalid(message, diagnostic, error.offset_in(message.body))
                });
            }
        };
        let size = message.body.len();
        let profile = decoded.profile();
        let explanation = match &decoded {
            Decoded::MxEnv(envelope) => mxenv(envelope),
            Decoded::LegacyRequest(request) => {
                legacy(Explanation::new("matrix3-request", "matrix3 request"), request)
            }
            Decoded::LegacyEvent(event) => {
                legacy(Explanation::new("matrix3-event", "matrix3 event"), event)
            }
            Decoded::LegacyReply(reply) => {
                return self.check(legacy_reply(reply), &Inbound::from_legacy_reply(reply, size));
            }
        };
        // A legacy envelope without `toRealm` is addressed to the realm of its mailbox.
        let realm = match message.subject.map(str::parse) {
            Some(Ok(mx::Topic::Mailbox(_, realm))) => Some(realm),
            _ => self.gateway.as_ref().map(|(realm, _)| realm.clone()),
        };
        let Some(envelope) = realm.as_ref().and_then(|realm| decoded.into_envelope(realm)) else {
            return explanation;
        };
        let key = envelope.principal.as_ref().and_then(principal_key);
        self.check(explanation, &Inbound::from_envelope(&envelope, profile, key.as_deref(), size))
    }

    fn check(&mut self, explanation: Explanation, inbound: &Inbound<'_>) -> Explanation {
        let now = self.arrival_time(inbound.timestamp);
        let Some((_, guards)) = &self.gateway else { return explanation };
        match guards.check(inbound, now).outcome {
            Outcome::Pass => explanation.field("guards", "passed"),
            Outcome::Drop { guard, reason } => explanation.reject(guard, None, reason),
            Outcome::Nack { guard, code, message } => {
                explanation.reject(guard, Some(code), message)
            }
        }
    }

    fn arrival_time(&mut self, sent: Option<Timestamp>) -> Now {
        if let Some(sent) = sent {
            self.sent =
                Some(self.sent.map_or((sent, sent), |(first, last)| (first, last.max(sent))));
        }
        match (self.arrival, self.sent) {
            (Arrival::At(wall), _) => Now { wall, monotonic: Duration::ZERO },
            (Arrival::Sent, Some((first, wall))) => {
                Now { wall, monotonic: wall.saturating_since(first) }
            }
            (Arrival::Sent, None) => {
                Now { wall: SystemClock::new().now(), monotonic: Duration::ZERO }
            }
        }
    }
}

/// Adds the headers and body to the explanation of the subject, and validates a call's reply subject.
fn plain_message(
    explanation: Explanation,
    message: &Captured<'_>,
    subject: &Subject,
    parsed: Option<MeshSubject>,
) -> Explanation {
    let headers = message.headers.iter().map(|(name, value)| format!("{name}: {value}"));
    let explanation = explanation
        .optional("reply", message.reply)
        .list("headers", headers)
        .field("body", String::from_utf8_lossy(message.body));
    let responder = match parsed {
        Some(MeshSubject::Tool { module, .. }) => Responder::Module(module),
        Some(MeshSubject::Ask { .. }) => Responder::Controller,
        _ => return explanation,
    };
    let reply = message.reply.map(Subject::new);
    match reply.map(|reply| reply.map(|reply| ReplyAddress::check(subject, &reply, &responder))) {
        Some(Err(error)) => explanation.reject("responder", None, error),
        Some(Ok(Err(error))) => {
            explanation.reject("responder", None, format!("reply subject: {error}"))
        }
        _ => explanation,
    }
}

fn dead_letter(message: &Captured<'_>) -> Option<Explanation> {
    let headers = message.headers.iter().filter_map(|&(name, value)| {
        Some((HeaderName::new(name.to_owned()).ok()?, HeaderValue::new(value.to_owned()).ok()?))
    });
    let message = Message::new(MeshSubject::DeadLetter.to_subject().ok()?, Bytes::new());
    let letter = DeadLetter::parse(&message.with_headers(headers.collect::<Headers>())).ok()?;
    let explanation = Explanation::new("dead-letter", "dead letter")
        .optional("original_subject", letter.subject)
        .field("consumer", letter.consumer.consumer)
        .optional("sequence", letter.sequence)
        .optional("attempts", letter.deliveries)
        .field("reason", letter.reason)
        .optional("error", letter.error)
        .field("dead_lettered", letter.time);
    Some(explanation)
}

fn event_fields(explanation: Explanation, event: &Event) -> Explanation {
    explanation
        .field("id", event.id().as_str())
        .field("source", event.source())
        .field("node", event.node())
        .field("time", event.time())
        .optional("causation_id", event.causation().map(|id| id.as_str()))
        .optional("schema", event.schema())
        .optional("traceparent", event.trace().traceparent.as_deref())
        .list("other_headers", event.extra().iter().map(|(name, _)| name))
        .field("data", event.data().as_str())
}

/// Explains JSON that is not an envelope: a structured-mode event or a request inside a realm.
fn other_document(body: &[u8]) -> Option<Explanation> {
    if let Ok(event) = Event::decode([(CONTENT_TYPE, STRUCTURED)], Bytes::copy_from_slice(body)) {
        return Some(event_fields(
            Explanation::new("structured-event", "structured-mode event"),
            &event,
        ));
    }
    let request = InternalRequest::decode(body, DEFAULT_MAX_BYTES).ok()?;
    let origin = request.mx.as_ref();
    let explanation = Explanation::new("internal-request", "request inside a realm")
        .field("correlationId", &request.correlation_id)
        .field("replyTo", &request.reply_to)
        .field("params", request.params.as_str())
        .optional("_mx.fromRealm", origin.map(|mx| &mx.from_realm))
        .optional("_mx.msgId", origin.and_then(|mx| mx.msg_id.as_deref()))
        .optional("_mx.principalKey", origin.and_then(|mx| mx.principal_key.as_deref()));
    Some(explanation)
}

fn format_timestamp(millis: u64) -> String {
    let time = i64::try_from(millis).ok().and_then(|millis| Timestamp::try_from(millis).ok());
    time.map_or_else(|| millis.to_string(), |time| format!("{millis} ({time})"))
}

fn mxenv(envelope: &MxEnvelope<'_>) -> Explanation {
    let reply_to = envelope.reply_to.as_ref();
    let auth =
        envelope.auth.as_ref().map(|auth| format!("<redacted, {} bytes>", auth.as_str().len()));
    let explanation = Explanation::new("mxenv1", "MXENV/1 envelope")
        .field("msgType", envelope.kind.as_str())
        .field("to.realm", envelope.to.realm.as_str())
        .field("to.path", &envelope.to.path)
        .field("from.realm", envelope.from.realm.as_str())
        .optional("from.path", envelope.from.path.as_ref())
        .optional("replyTo.realm", reply_to.map(|party| party.realm.as_str()))
        .optional("replyTo.path", reply_to.and_then(|party| party.path.as_ref()))
        .optional("msgId", envelope.msg_id.as_deref())
        .optional("correlationId", envelope.correlation_id.as_deref())
        .optional("ttl", envelope.ttl.map(|hops| format!("{hops} hops")))
        .optional("timestamp", envelope.timestamp.map(format_timestamp))
        .optional("traceId", envelope.trace_id.as_deref())
        .optional("principal", envelope.principal.as_ref().map(RawJson::as_str))
        .optional("auth", auth)
        .optional("body", envelope.body.as_ref().map(RawJson::as_str))
        .list("unknown", envelope.unknown.iter().map(|(name, _)| name));
    error_fields(explanation, envelope.error.as_ref())
}

fn legacy(explanation: Explanation, request: &CrossRealmEnvelopeLegacy<'_>) -> Explanation {
    explanation
        .field("fromRealm", request.from_realm.as_str())
        .optional("fromPath", request.from_path.as_ref())
        .optional("toRealm", request.to_realm.as_ref().map(|realm| realm.as_str()))
        .field("toPath", &request.to_path)
        .optional("replyToRealm", request.reply_to_realm.as_ref().map(|realm| realm.as_str()))
        .optional("replyToPath", request.reply_to_path.as_ref())
        .field("correlationId", &request.correlation_id)
        .optional("msgId", request.msg_id.as_deref())
        .optional("timestamp", request.timestamp.map(format_timestamp))
        .optional("ttlMs", request.ttl_ms)
        .optional("principal", request.principal.as_ref().map(RawJson::as_str))
        .optional("body", request.body.as_ref().map(RawJson::as_str))
        .list("unknown", request.unknown.iter().map(|(name, _)| name))
}

fn legacy_reply(reply: &ReplyEnvelopeLegacy<'_>) -> Explanation {
    let explanation = Explanation::new("matrix3-reply", "matrix3 reply")
        .field("correlationId", &reply.correlation_id)
        .field("ok", reply.ok)
        .optional("fromRealm", reply.from_realm.as_ref().map(|realm| realm.as_str()))
        .optional("timestamp", reply.timestamp.map(format_timestamp))
        .optional("body", reply.body.as_ref().map(RawJson::as_str))
        .list("unknown", reply.unknown.iter().map(|(name, _)| name));
    error_fields(explanation, reply.error.as_ref())
}

fn error_fields(explanation: Explanation, error: Option<&ErrorBody<'_>>) -> Explanation {
    let Some(error) = error else { return explanation };
    explanation
        .field("error.code", &error.code)
        .field("error.message", &error.message)
        .optional("error.details", error.details.as_ref().map(RawJson::as_str))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain_all(capture: &str, arrival: Arrival) -> Vec<Explanation> {
        let realm: RealmName = "acme.com".parse().unwrap();
        let guards = GuardChain::standard(GuardConfig::new(realm.clone(), OFFLINE_SECRET)).build();
        let mut explainer = Explainer::new("capture", Some((realm, guards)), arrival);
        capture::split(capture.as_bytes())
            .iter()
            .map(|message| explainer.explain(message))
            .collect()
    }

    #[test]
    fn auth_is_never_printed() {
        let valid = r#"{"msgType":"Evt","to":{"realm":"acme.com","path":"a.emits.m"},"from":{"realm":"b"},"msgId":"1","auth":"secret"}"#;
        let explanations =
            explain_all(&format!("{valid}\n{}", valid.replace("emits", "x")), Arrival::Sent);
        assert_eq!((explanations[0].kind, explanations[1].kind), ("mxenv1", "invalid"));
        for explanation in explanations {
            let output = format!("{explanation}{}", serde_json::to_string(&explanation).unwrap());
            assert!(!output.contains("secret"), "{output}");
        }
    }

    #[test]
    fn arrival_at_send_time_avoids_expiry_and_rate_limits() {
        let request = |second: u64| {
            let timestamp = 1_700_000_000_000 + second * 1000;
            format!(
                r#"{{"fromRealm":"b","toPath":"a.accepts.m","correlationId":"{second}","timestamp":{timestamp},"ttlMs":10}}"#
            )
        };
        let capture = (0..500).map(request).collect::<Vec<_>>().join("\n");
        assert!(explain_all(&capture, Arrival::Sent).iter().all(|explanation| explanation.valid));
        assert!(!explain_all(&capture, "now".parse().unwrap())[0].valid);
    }
}
