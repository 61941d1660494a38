//! `mesh explain topic`.

use clap::Args;
use mesh_core::binding::BindingPattern;
use mesh_core::event::EventPattern;
use mesh_core::mx::{MailboxKind, MxUri, Plane, Topic as FederationTopic};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{
    AckAddress, Advisory, AmqpExchange, AmqpQueue, AmqpRoute, ConsumerRef, DeliverySubject, Inbox,
    InboxAddress, InboxPurpose, MeshSubject, Topology,
};

use super::{Explanation, print, uri};
use crate::shell::snippet::Diagnostic;
use crate::shell::{Exit, Failure, Shell};

/// Show the parts of a subject, routing key, topic or pattern, and convert it between NATS and
/// AMQP.
///
/// Exits with 1 if the name is not one that a mesh uses. `mesh perm who` lists the users who
/// may publish or subscribe to a subject.
#[derive(Debug, Args)]
pub(super) struct Topic {
    /// For example mesh.events.mail.letter.sent, `mail.>` or mx/in/1/acme.com/00
    topic: String,
    /// Treat the argument as a routing key of this exchange. Use `default` to treat it as a
    /// queue name.
    #[arg(long, value_name = "NAME", value_parser = parse_exchange)]
    exchange: Option<AmqpExchange>,
}

fn parse_exchange(name: &str) -> Result<AmqpExchange, String> {
    let exchange =
        if name == "default" { Some(AmqpExchange::Default) } else { AmqpExchange::from_name(name) };
    let names = AmqpExchange::NAMED.map(AmqpExchange::as_str);
    exchange.ok_or_else(|| format!("expected default, {}", names.join(", ")))
}

pub(super) fn run(args: &Topic, shell: &mut Shell) -> Result<Exit, Failure> {
    let Topic { topic, exchange } = args;
    print(explain(topic, *exchange), shell)
}

/// Returns at least one explanation. A pattern can have several.
pub(super) fn explain(text: &str, exchange: Option<AmqpExchange>) -> Vec<Explanation> {
    let filter = match Filter::new(text) {
        Ok(filter) => filter,
        Err(error) => {
            let hint =
                "a subject consists of non-empty tokens separated by dots, without whitespace";
            return vec![invalid(text, error.kind.offset(), error.kind.to_string(), hint)];
        }
    };
    let is_binding = filter.tokens().any(|token| token == "#");
    match (filter.as_subject().filter(|_| !is_binding), exchange) {
        (Some(key), Some(exchange)) => vec![routing_key(exchange, &key)],
        (Some(name), None) => vec![subject(&name)],
        (None, _) => patterns(&filter, is_binding || exchange.is_some()),
    }
}

fn invalid(text: &str, offset: usize, message: String, hint: &'static str) -> Explanation {
    Explanation::invalid_argument(Diagnostic::new("invalid-topic", message, hint), text, offset)
}

pub(super) fn subject(subject: &Subject) -> Explanation {
    let text = subject.as_str();
    if text.starts_with("mx/") || text.starts_with("public.ingress.") {
        return federation_topic(subject);
    }
    address(subject).unwrap_or_else(|| match MeshSubject::parse(subject) {
        Ok(parsed) => mesh_subject(&parsed),
        Err(error) => {
            let hint =
                "docs/protocol.md §2 lists the subjects; use --exchange for an AMQP routing key";
            invalid(text, error.offset().unwrap_or(0), error.to_string(), hint)
        }
    })
}

fn mesh_subject(subject: &MeshSubject) -> Explanation {
    let new = Explanation::new;
    let explanation = match subject {
        MeshSubject::Event { module, event } => {
            new("event", "event").field("module", module).field("event", event)
        }
        MeshSubject::Tool { module, tool } => {
            new("tool-call", "tool call").field("module", module).field("tool", tool)
        }
        MeshSubject::Replay { consumer, module, event } => new("replay", "replayed dead letter")
            .field("consumer", consumer)
            .field("module", module)
            .field("event", event),
        MeshSubject::Ask { node, command } => new("ask", "request from a node to the controller")
            .field("node", node)
            .field("command", command),
        MeshSubject::Report { node } => new("report", "node report").field("node", node),
        MeshSubject::Alive { node } => new("heartbeat", "node heartbeat").field("node", node),
        MeshSubject::Declare { node } => new("declaration", "node declaration").field("node", node),
        MeshSubject::DeadLetter => new("dead-letter", "dead letter"),
        MeshSubject::FailureRecord { consumer } => {
            new("failure-record", "record of an event to dead-letter").field("consumer", consumer)
        }
        MeshSubject::Enrol => new("enrolment", "enrolment request"),
        MeshSubject::BuildRequest => new("build-request", "build request"),
        MeshSubject::Built => new("build-outcome", "build result"),
        _ => new("subject", "mesh subject"),
    };
    let explanation = explanation
        .optional("subject", subject.to_subject().ok())
        .optional("stream", subject.stream());
    match subject {
        // Failure records are not used on AMQP.
        MeshSubject::FailureRecord { .. } => explanation,
        _ => route_fields(explanation, subject.to_amqp()),
    }
}

fn route_fields(explanation: Explanation, route: AmqpRoute) -> Explanation {
    let exchange = Some(route.exchange.as_str()).filter(|name| !name.is_empty());
    explanation.field("amqp_exchange", exchange.unwrap_or("default")).field("amqp_key", route.key)
}

fn consumer_fields(explanation: Explanation, consumer: &ConsumerRef) -> Explanation {
    explanation
        .field("stream", consumer.stream)
        .field("consumer", &consumer.consumer)
        .list("amqp_queues", consumer.amqp_queues())
}

/// Explains the subjects that clients and servers generate.
fn address(subject: &Subject) -> Option<Explanation> {
    let new = Explanation::new;
    let text = subject.as_str();
    Some(if let Ok(InboxAddress { owner, purpose, .. }) = InboxAddress::parse(subject) {
        let inbox = match purpose {
            InboxPurpose::Reply { responder, .. } => {
                new("reply", "reply to a call").field("responder", responder.as_str())
            }
            InboxPurpose::Confirmation { .. } => new("confirmation", "reply from the broker"),
            InboxPurpose::Echo { .. } => new("echo", "round-trip barrier"),
            InboxPurpose::EnrolmentReply => new("enrolment-reply", "reply to an enrolment request"),
            _ => new("inbox", "inbox address"),
        };
        inbox.field("owner", owner)
    } else if let Ok(ack) = AckAddress::parse(subject) {
        consumer_fields(new("acknowledgement", "JetStream acknowledgement"), &ack.consumer)
            .field("attempt", ack.delivered)
            .field("stream_sequence", ack.stream_sequence)
            .field("consumer_sequence", ack.consumer_sequence)
            .field("pending", ack.pending)
    } else if let Ok(delivery) = DeliverySubject::parse(subject) {
        consumer_fields(new("delivery", "delivery to a consumer"), delivery.consumer())
    } else if let Ok(Advisory { kind, consumer }) = Advisory::parse(subject) {
        consumer_fields(new("advisory", "JetStream advisory"), &consumer)
            .field("advisory", kind.as_str())
    } else if let Some(endpoint) = text.strip_prefix("$JS.API.") {
        new("api", "JetStream API request").field("endpoint", endpoint)
    } else if let Some(consumer) = text.strip_prefix("mesh.info.") {
        new("api", "JetStream API request")
            .field("endpoint", format!("CONSUMER.INFO.EVENTS.{consumer}"))
    } else if text.starts_with("$SYS.") || Inbox::is_reserved_reply(subject) {
        new("system", "internal subject of the NATS server")
    } else {
        return None;
    })
}

fn federation_topic(subject: &Subject) -> Explanation {
    let new = Explanation::new;
    let text = subject.as_str();
    let explanation = match text.parse::<FederationTopic>() {
        Ok(FederationTopic::Mailbox(MailboxKind::Mx(shard), realm)) => {
            new("mailbox", "MXENV/1 mailbox").field("realm", realm).field("shard", shard)
        }
        Ok(FederationTopic::Mailbox(_, realm)) => {
            new("legacy-mailbox", "legacy mailbox").field("realm", realm)
        }
        Ok(FederationTopic::Internal(realm, path)) => {
            let explanation = match path.plane() {
                Plane::Accepts => new("component-command", "command inside a realm"),
                Plane::Emits => new("component-event", "event inside a realm"),
            };
            uri::path_fields(explanation.field("realm", &realm), &path)
                .field("uri", MxUri::new(&realm, path.borrowed()))
        }
        Ok(FederationTopic::InternalReply(realm, id)) => {
            new("component-reply", "reply inside a realm").field("realm", realm).field("id", id)
        }
        Ok(FederationTopic::RouteInbox(realm, shard)) => {
            new("route-inbox", "router inbox").field("realm", realm).field("shard", shard)
        }
        Ok(_) => new("topic", "federation topic"),
        Err(error) => {
            let hint = "docs/protocol.md §8 lists the federation topics";
            return invalid(text, error.offset_in(text), error.to_string(), hint);
        }
    };
    route_fields(explanation, AmqpRoute::for_subject(subject))
}

fn routing_key(exchange: AmqpExchange, key: &Subject) -> Explanation {
    let new = Explanation::new;
    let text = key.as_str();
    let is_queue = exchange == AmqpExchange::Default;
    if let Some(caller) =
        AmqpQueue::reply_queue_owner(text).filter(|_| is_queue || exchange == AmqpExchange::Rpc)
    {
        new("reply", "reply to a call").field("owner", caller)
    } else if let Some(consumer) = ConsumerRef::from_amqp_event_queue(text).filter(|_| is_queue) {
        consumer_fields(new("queue", "event queue of a consumer"), &consumer)
    } else if let Some((owner, filter)) = AmqpQueue::parse_subscription(text).filter(|_| is_queue) {
        new("subscription-queue", "queue of a subscription")
            .field("owner", owner)
            .field("filter", filter)
    } else if let Ok(parsed) = MeshSubject::from_amqp(exchange, key, None) {
        mesh_subject(&parsed)
    } else if let Some(name) = AmqpRoute::subject(exchange, key, None) {
        Some(subject(&name)).filter(|explanation| explanation.valid).unwrap_or_else(|| {
            new("application-subject", "application subject").field("subject", name)
        })
    } else {
        let hint = "docs/protocol.md §7 lists the routing keys of each exchange";
        invalid(text, 0, "not a routing key of this exchange".to_owned(), hint)
    }
}

/// Explains a wildcard as a NATS filter or an AMQP binding, and as an event pattern if it is one.
fn patterns(filter: &Filter, is_binding: bool) -> Vec<Explanation> {
    let text = filter.as_str();
    let mut explanations = vec![if is_binding { binding(text) } else { nats_filter(filter) }];
    if let Some(pattern) = EventPattern::new(text).ok().filter(|_| !text.starts_with("mesh.")) {
        let filters = pattern.filters().iter().map(|filter| format!("mesh.events.{filter}"));
        let explanation = Explanation::new("event-pattern", "event pattern in a manifest");
        explanations.push(explanation.list("nats_filters", filters));
    }
    explanations
}

fn binding(text: &str) -> Explanation {
    let explanation = Explanation::new("binding-pattern", "AMQP binding pattern");
    match BindingPattern::new(text).map(|pattern| pattern.to_filters()) {
        Ok(Ok(filters)) => explanation.list("nats_filters", filters.iter()),
        Ok(Err(error)) => explanation.field("untranslatable", error),
        Err(error) => invalid(text, 0, error.to_string(), "the AMQP wildcards are `*` and `#`"),
    }
}

fn nats_filter(filter: &Filter) -> Explanation {
    let topology = Topology::new();
    let streams = topology.streams().iter();
    let streams =
        streams.filter(|stream| stream.subjects.iter().any(|stored| stored.overlaps(filter)));
    let bindings = AmqpExchange::bindings(filter).into_iter();
    Explanation::new("filter", "NATS filter")
        .list("streams", streams.map(|stream| stream.name))
        .list("amqp_bindings", bindings.map(|(exchange, key)| format!("{exchange} {key}")))
        .optional("untranslatable", BindingPattern::from_filter(filter).err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_classified() {
        let rpc = Some(AmqpExchange::Rpc);
        let queue = Some(AmqpExchange::Default);
        for (text, exchange, expected) in [
            ("mesh.control.n1.report", None, &["report"][..]),
            ("mesh.replay.n1_audit.mail.letter.sent", None, &["replay"]),
            ("_INBOX.mail.n1.vault.0000000000000000000000000000002a", None, &["reply"]),
            ("$JS.ACK.EVENTS.n1_mail.2.17.9.1700000000000000000.0", None, &["acknowledgement"]),
            ("$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.n1_mail", None, &["advisory"]),
            ("mesh.deliver.NODES.n1", None, &["delivery"]),
            ("public.ingress.acme%2Ecom", None, &["legacy-mailbox"]),
            ("mx/1/acme.com/a.accepts.b", None, &["component-command"]),
            ("serve.mail.send", rpc, &["tool-call"]),
            ("reply.n1.mail", rpc, &["reply"]),
            ("n1.mail.events", queue, &["queue"]),
            ("mx/in/1/acme.com/00", Some(AmqpExchange::Live), &["mailbox"]),
            ("mail.>", None, &["filter", "event-pattern"]),
            ("a.#.b", None, &["binding-pattern"]),
            ("mesh.tools.mail.send", Some(AmqpExchange::Live), &["invalid"]),
            ("mesh.events.Mail.sent", None, &["invalid"]),
            ("mx/in/1/acme.com/0", None, &["invalid"]),
            ("a..b", None, &["invalid"]),
        ] {
            let kinds: Vec<_> = explain(text, exchange).iter().map(|found| found.kind).collect();
            assert_eq!(kinds, expected, "{text}");
        }
    }
}
