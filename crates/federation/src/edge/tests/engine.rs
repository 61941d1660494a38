//! Routing, replies and limits.

use mesh_core::mx::ReplyId;

use super::*;

#[test]
fn reply_uses_profile_and_mailbox_of_request() {
    let edge = edge(|_| {});
    for (id, profile, mailbox, subject) in [
        ("1", Profile::MxEnv1, MX, "mx/in/1/shop/00"),
        ("2", Profile::MxEnv1, LEGACY, "public.ingress.shop"),
        ("3", Profile::Matrix3, LEGACY, "public.ingress.shop"),
        ("4", Profile::Matrix3, MX, "mx/in/1/shop/00"),
    ] {
        let bytes =
            if profile == Profile::Matrix3 { legacy_command("shop", id) } else { command(id) };
        let Action::ForwardRequest(request) = edge.receive(&bytes, mailbox, now_at(0)) else {
            panic!()
        };
        assert_eq!(request.message.subject().as_str(), COUNT_TOPIC);
        let reply = br#"{"correlationId":"wrong","body":[2]}"#;
        let reply = edge.handle_reply(request.id, reply, now_at(1)).into_reply().unwrap().message();
        let decoded = decode(reply.payload(), usize::MAX).unwrap();
        assert_eq!((reply.subject().as_str(), decoded.profile()), (subject, profile));
        assert_eq!(decoded.as_reply().unwrap().correlation_id, format!("c-{id}"));
        assert_eq!(outcome(reply.payload()), "[2]");
    }
    assert_eq!((edge.pending(), edge.in_flight(), edge.in_flight.realms()), (0, 0, 0));
}

#[test]
fn request_carries_gateway_metadata() {
    let mut request = envelope(MsgType::Cmd, COUNT, "m-1");
    request.principal = Some(json(r#"{"iss":"https://id","sub":"ada"}"#));
    request.trace_id = Some("t-1".into());
    let bytes = request.encode().unwrap();
    let request = admit(&edge(|_| {}), &bytes);
    let internal = InternalRequest::decode(request.message.payload(), usize::MAX).unwrap();
    assert_eq!((&*internal.correlation_id, internal.envelope), ("c-m-1", None));
    let mx = internal.mx.unwrap();
    assert_eq!((mx.from_realm.as_str(), mx.incoming_profile), ("shop", Profile::MxEnv1));
    assert_eq!((mx.msg_id.as_deref(), mx.trace_id.as_deref()), (Some("m-1"), Some("t-1")));
    assert_eq!(mx.principal_key.as_deref(), Some("https%3A%2F%2Fid|ada"));
}

#[test]
fn forged_metadata_is_stripped() {
    let edge = edge(|config| config.include_inbound_envelope = true);
    let request = br#"{"fromRealm":"shop","toPath":"a.accepts.b","correlationId":"c","_mx":{"fromRealm":"boss","incomingProfile":"matrix3"},"body":{"a":1}}"#;
    let request = admit(&edge, request).message;
    assert!(text(&request).contains(r#""body":{"a":1}"#) && !text(&request).contains("boss"));

    let forged = event(CHANGED, "e", r#"{"a": 1e400, "_mx": {"fromRealm":"boss"}, "b":2}"#);
    let empty = br#"{"fromRealm":"shop","toPath":"stock.emits.changed","correlationId":"e2"}"#;
    for (bytes, body) in [(&*forged, r#"{"a": 1e400,"b":2}"#), (&empty[..], "null")] {
        let Action::ForwardEvent(event) = edge.receive(bytes, MX, now_at(0)) else { panic!() };
        assert_eq!(event.message.subject().as_str(), "mx/1/acme.com/stock.emits.changed");
        assert_eq!(text(&event.message), body);
    }
}

#[test]
fn messages_are_routed_by_type_and_path() {
    use MsgType::{Cmd, Evt, Nack, Sub, Unsub};
    let long = format!("{}.accepts.b", "a".repeat(238));
    for (kind, to, expected) in [
        (Sub, "_federation.accepts.subscribe", "request"),
        (Unsub, "_federation.accepts.unsubscribe", "request"),
        (Cmd, "_federation.accepts.refresh", "request"),
        (Cmd, "a_.accepts.b", "request"),
        (Cmd, "_edge.accepts.stop", DENIED),
        (Cmd, "a._b.accepts.stop", DENIED),
        (Cmd, "_mount/a.accepts.stop", DENIED),
        (Cmd, "_federation.accepts.list", DENIED),
        (Cmd, "x/_federation.accepts.subscribe", DENIED),
        (Evt, "_edge.emits.reply", "dropped by closed"),
        (Cmd, CHANGED, BAD_REQUEST),
        (Cmd, &long, BAD_REQUEST),
        (Evt, COUNT, "dropped by route"),
        (MsgType::Result, "_client.accepts.reply", "reply c-1"),
        (Nack, "_client.accepts.reply", "reply c-1"),
    ] {
        assert_eq!(receive(&edge(|_| {}), encoded(kind, to, "1")), expected, "{kind} {to}");
    }
    assert_eq!(receive(&edge(|_| {}), r#"{"correlationId":"c-9","ok":false}"#), "reply c-9");
}

#[test]
fn unroutable_and_undecodable_messages_are_dropped() {
    let edge = edge(|_| {});
    let mut messages =
        [MsgType::Cmd, MsgType::Cmd, MsgType::Result].map(|k| envelope(k, COUNT, "1"));
    messages[0].reply_to = None;
    messages[1].correlation_id = Some("c".repeat(513).into());
    messages[2].correlation_id = None;
    for message in messages {
        assert_eq!(receive(&edge, message.encode().unwrap()), "dropped by route");
    }
    // An oversized ID is not echoed in an error reply either.
    let mut denied = envelope(MsgType::Cmd, "_a.accepts.b", "1");
    denied.trace_id = Some("c".repeat(513).into());
    assert_eq!(receive(&edge, denied.encode().unwrap()), "dropped by closed");
    assert_eq!(receive(&edge, "{}"), "dropped by decode");
    let counters = edge.counters();
    assert_eq!(
        (counters.unroutable, counters.dropped, edge.guard_counters().undecodable),
        (3, 5, 1)
    );
}

#[test]
fn requests_in_flight_are_limited_per_realm_and_in_total() {
    let edge = edge(|config| (config.limits.pending_per_realm, config.limits.pending) = (1, 2));
    let first = admit(&edge, &command("1")).id;
    assert_eq!(receive(&edge, command("2")), RATE_LIMITED);
    assert_eq!(receive(&edge, legacy_command("a", "1")), "request");
    assert_eq!(receive(&edge, legacy_command("b", "1")), RATE_LIMITED);
    // A request counts until its reply has been sent.
    let reply = edge.handle_reply(first, b"1", now_at(0)).into_reply().unwrap();
    assert_eq!(receive(&edge, command("2")), RATE_LIMITED);
    drop(reply);
    assert_eq!(receive(&edge, command("2")), "request");
    assert_eq!((edge.counters().overloaded, edge.in_flight(), edge.in_flight.realms()), (3, 2, 2));
}

#[test]
fn failed_publish_allows_retry_only_if_undelivered() {
    for (error, reply) in [
        (ErrorKind::NoResponders, Some(HANDLER_ERROR)),
        (ErrorKind::Denied, Some(HANDLER_ERROR)),
        (ErrorKind::TooLarge, Some(BAD_REQUEST)),
        (ErrorKind::TimedOut, None),
        (ErrorKind::Disconnected, None),
    ] {
        let edge = edge(|_| {});
        let request = command("1");
        let event = event(CHANGED, "2", "1");
        let failure = edge.request_failed(admit(&edge, &request), error, now_at(0));
        assert_eq!(failure.reply.map(|reply| outcome(reply.bytes())).as_deref(), reply);
        assert_eq!(edge.pending(), usize::from(reply.is_none()));
        let Action::ForwardEvent(admitted) = edge.receive(&event, MX, now_at(0)) else { panic!() };
        assert_eq!(edge.event_failed(admitted, error).is_some(), reply.is_some());
        let expected =
            if reply.is_some() { ["request", "event"] } else { ["duplicate", "dropped by replay"] };
        assert_eq!([receive(&edge, &request), receive(&edge, &event)], expected, "{error}");
    }
}

#[test]
fn request_completes_only_once() {
    let edge = edge(|_| {});
    let bytes = command("1");
    let request = admit(&edge, &bytes);
    assert!(edge.handle_reply(request.id, b"1", now_at(1)).into_reply().is_some());
    assert!(matches!(edge.handle_reply(request.id, b"2", now_at(1)), ReplyOutcome::Late));
    assert!(matches!(edge.handle_reply(ReplyId([7; 16]), b"3", now_at(1)), ReplyOutcome::Unknown));
    assert!(edge.request_failed(request, ErrorKind::NoResponders, now_at(2)).reply.is_none());
    assert_eq!(receive(&edge, &bytes), "duplicate");
    let counters = edge.counters();
    assert_eq!((counters.replied, counters.late_replies, counters.other_replies), (1, 1, 1));
}

#[test]
fn oversized_or_too_deep_reply_becomes_handler_error() {
    let edge = edge(|config| config.limits.max_reply_bytes = 1_000);
    let large = format!("\"{}\"", "x".repeat(1_000));
    let deep = "[".repeat(128) + &"]".repeat(128);
    for (id, body) in [("1", large), ("2", deep)] {
        let reply = edge.handle_reply(admit(&edge, &command(id)).id, body.as_bytes(), now_at(1));
        assert_eq!(outcome(reply.into_reply().unwrap().bytes()), HANDLER_ERROR);
    }
    assert_eq!(edge.counters().oversized, 1);
}

#[test]
fn loss_notices_are_limited_per_realm() {
    let edge = edge(|config| config.rules = rate_limited(2));
    for n in 0..400 {
        receive(&edge, event(&format!("window-{n}.emits.stock"), &n.to_string(), "1"));
    }
    let other = String::from_utf8(event("door.emits.b", "1", "1")).unwrap().replace("shop", "bank");
    assert_eq!([receive(&edge, &other), receive(&edge, &other)], ["event", "dropped by replay"]);
    assert_eq!(
        (edge.take_notices().len(), edge.counters().loss_notifications_failed),
        (256 + 1, 400 - 2 - 256)
    );
    assert!(edge.take_notices().is_empty());
}

#[test]
fn event_that_a_watch_has_missed_does_not_arrive_after_later_ones() {
    let watch = format!("watch.{:032x}.emits.event", 1);
    for (sink, resent) in [(&*watch, "dropped by route"), ("window.emits.stock", "event")] {
        let edge = edge(|config| config.rules = rate_limited(1));
        let receive = |id, time| summary(edge.receive(&event(sink, id, "1"), MX, now_at(time)));
        assert_eq!([receive("1", 0), receive("2", 0)], ["event", "dropped by rate"]);
        let third = event(sink, "3", "1");
        let Action::ForwardEvent(third) = edge.receive(&third, MX, now_at(2000)) else { panic!() };
        drop(edge.event_failed(third, ErrorKind::Denied));
        assert_eq!(receive("4", 4000), "event");
        assert_eq!([receive("2", 6000), receive("3", 8000)], [resent; 2]);
    }
}

#[test]
fn denied_sinks_and_events_without_source_get_no_loss_notice() {
    let edge = edge(|config| config.rules = rate_limited(1).policy(PrefixDeny::new(["window"])));
    assert_eq!(receive(&edge, command("1")), "request");
    let without_source = encoded(MsgType::Evt, CHANGED, "2");
    for lost in [event("window.emits.a", "2", "1"), event("_a.emits.b", "2", "1"), without_source] {
        assert_eq!(receive(&edge, lost), "dropped by rate");
    }
    assert_eq!((edge.take_notices().len(), edge.counters().loss_notifications_failed), (0, 3));
}
