//! Calls, events and the choice of route.

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::mx::{EdgeCode, Envelope, MsgType};
use mesh_core::port::ErrorKind;
use mesh_core::time::Timestamp;
use parking_lot::Mutex;

use super::*;
use crate::{
    DirectError, DirectErrorKind, DirectRoute, RegisterError, RequestLimits, Sign, SignError,
};

#[tokio::test]
async fn request_encoding_is_stable_in_both_profiles() {
    let (_network, client, mut peer) = setup(RealmOptions::default()).await;
    let mxenv1 = r#"{"msgType":"Cmd","to":{"realm":"shop","path":"stock.accepts.count"},"from":{"realm":"acme.com"},"replyTo":{"realm":"acme.com","path":"client.accepts.reply"},"msgId":"m-1","correlationId":"ID","timestamp":1767225600000,"traceId":"t-1","principal":"ada","body":[1.0]}"#;
    let legacy = r#"{"fromRealm":"acme.com","toRealm":"shop","toPath":"stock.accepts.count","replyToRealm":"acme.com","replyToPath":"client.accepts.reply","correlationId":"ID","timestamp":1767225600000,"msgId":"m-1","principal":"ada","body":[1.0]}"#;
    let mut pending = Vec::new();
    for (profile, mailbox, expected) in
        [(Profile::MxEnv1, MX, mxenv1), (Profile::Matrix3, LEGACY, legacy)]
    {
        client.set_profile(realm("shop"), profile);
        let msg_id = Some("m-1".to_owned());
        let trace_id = Some("t-1".to_owned());
        let principal = Some(json(r#""ada""#));
        let call = call(&client, CallOptions { msg_id, trace_id, principal, ..Default::default() });
        let request = peer.next().await;
        assert_eq!(*request.subject(), mailbox.subject(&realm("shop")));
        assert_eq!(
            text(&request),
            expected.replace("ID", &decode_envelope(&request).correlation_id.unwrap())
        );
        pending.push((call, request));

        let uri = MxUri::parse(CHANGED_URI).unwrap();
        client.emit_to(&uri, &json("2"), &CallOptions::default()).await.unwrap();
        let event = peer.next().await;
        assert_eq!(*event.subject(), mailbox.subject(&realm("shop")));
        assert_eq!(
            (decode_envelope(&event).kind, decode_envelope(&event).body),
            (MsgType::Evt, Some(json("2")))
        );
    }
    // The first call completes although the profile has changed since.
    for (call, request) in pending {
        peer.reply(&request, Ok(r#"{"a": 1.00}"#)).await;
        assert_eq!(call.await.unwrap().unwrap(), json(r#"{"a": 1.00}"#));
    }
}

#[tokio::test]
async fn error_reply_keeps_its_code() {
    let (_network, client, mut peer) = setup(RealmOptions::default()).await;
    for (code, edge_code, retryable) in [
        ("STOCK.NONE", None, false),
        ("MX.EDGE.POLICY_DENIED", Some(EdgeCode::PolicyDenied), false),
        ("MX.EDGE.RATE_LIMITED", Some(EdgeCode::RateLimited), true),
        ("MX.EDGE.TIMEOUT", Some(EdgeCode::Timeout), true),
    ] {
        let call = call(&client, CallOptions::default());
        let request = peer.next().await;
        peer.reply(&request, Err(code)).await;
        let error = call.await.unwrap().unwrap_err();
        assert_eq!((error.edge_code(), error.is_retryable()), (edge_code, retryable));
        assert_eq!(error.to_string(), format!("{code}: refused"));
    }
    let call = call(&client, CallOptions::default());
    let request = peer.next().await;
    peer.reply(&request, Err("MX.EDGE.OUTCOME_UNKNOWN")).await;
    let error = call.await.unwrap().unwrap_err();
    assert!(matches!(error, RemoteError::OutcomeUnknown) && !error.is_retryable(), "{error}");
}

#[tokio::test]
async fn call_failures_have_distinct_errors() {
    let request_limits = RequestLimits { per_realm: 1, total: 10 };
    let (network, client, _peer) =
        setup(RealmOptions { request_limits, ..RealmOptions::default() }).await;
    let fail = async |uri, body| client.call(uri, &body).await.unwrap_err();
    assert!(matches!(fail("matrix://shop", json("1")).await, RemoteError::Uri(_)));
    assert!(matches!(fail(CHANGED_URI, json("1")).await, RemoteError::Plane { .. }));
    assert!(matches!(fail("matrix://a/b.accepts.c", json("1")).await, RemoteError::Unavailable(_)));
    assert!(matches!(fail(COUNT_URI, oversized()).await, RemoteError::TooLarge(_)));

    let slow = call(&client, CallOptions { timeout: Some(SECOND), ..CallOptions::default() });
    run_until_idle().await;
    let busy = fail(COUNT_URI, json("1")).await;
    assert!(matches!(busy, RemoteError::Busy(RegisterError::RealmFull { limit: 1 })));
    network.clock.advance(SECOND).await;
    assert!(matches!(poll_now(slow).await, Some(Ok(Err(RemoteError::TimedOut)))));

    let interrupted = call(&client, CallOptions::default());
    run_until_idle().await;
    client.close(SECOND).await;
    assert!(matches!(interrupted.await.unwrap(), Err(RemoteError::Closed)));
    assert!(matches!(fail(COUNT_URI, json("1")).await, RemoteError::Closed));

    let outbound = ResolvedClient::new(network.restricted(&["mx/in/1/shop/00"], &[]));
    let denied =
        call(&start(&network, outbound, RealmOptions::default()).await, CallOptions::default());
    assert!(matches!(denied.await.unwrap(), Err(RemoteError::Denied(_))));
}

#[tokio::test]
async fn own_realm_is_reached_over_the_local_bus() {
    let (network, client, _peer) = setup(RealmOptions::default()).await;
    let _echo = client.accept(path(COUNT), echo).await.unwrap();
    let reply = client.call("matrix://acme.com/stock.accepts.count", &json("1")).await;
    assert_eq!(reply.unwrap(), json("1"));
    let mut events = network.subscribe("mx/1/acme.com/a.emits.b").await;
    let uri = MxUri::parse("matrix://acme.com/a.emits.b").unwrap();
    client.emit_to(&uri, &json("2"), &CallOptions::default()).await.unwrap();
    assert_eq!((text(&next(&mut events).await), client.outbound().counts().backbone), ("2", 0));
}

/// Timed-out and cancelled calls must not leak memory, subscriptions or timers.
#[tokio::test]
async fn timed_out_and_cancelled_calls_leave_no_state() {
    const CALLS: usize = 10_000;
    let request_limits = RequestLimits { per_realm: CALLS, total: CALLS };
    let (network, client, mut peer) =
        setup(RealmOptions { request_limits, ..RealmOptions::default() }).await;
    let idle = network.resources().await;
    let mut calls = vec![call(&client, CallOptions::default())];
    let first = peer.next().await;
    calls.extend((1..CALLS).map(|_| call(&client, CallOptions::default())));
    network.clock.wait_for_timers(idle.2 + CALLS).await;
    calls.drain(..100).for_each(|call| call.abort());
    network.clock.advance(10 * SECOND).await;
    for call in calls {
        assert!(matches!(call.await.unwrap(), Err(RemoteError::TimedOut)));
    }
    peer.reply(&first, Ok("1")).await;
    let counts = client.pending_requests().counts();
    assert_eq!((counts.pending, counts.unknown, counts.cancelled), (0, 1, 10_000));
    assert_eq!(network.resources().await, idle);
}

#[tokio::test]
async fn awaited_replies_are_exempt_from_the_rate_limit() {
    let network = Network::new();
    let home =
        start(&network, ResolvedClient::new(network.backbone.connect()), RealmOptions::default())
            .await;
    let shop = start_shop(&network).await;
    let _echo = shop.accept(path(COUNT), echo).await.unwrap();
    let calls: Vec<_> = (0..300).map(|_| call(&home, CallOptions::default())).collect();
    let mut succeeded = 0;
    for call in calls {
        match tokio::time::timeout(60 * SECOND, call).await.unwrap().unwrap() {
            Ok(_) => succeeded += 1,
            Err(error) => assert_eq!(error.edge_code(), Some(EdgeCode::RateLimited)),
        }
    }
    assert_eq!(succeeded, 100);
}

/// A direct route that records the last envelope and returns a fixed result.
#[derive(Debug)]
struct FakeDirect(Option<DirectErrorKind>, Mutex<Bytes>);

#[async_trait]
impl DirectRoute for FakeDirect {
    async fn send(
        &self,
        _: &mesh_core::name::RealmName,
        envelope: Bytes,
    ) -> Result<(), DirectError> {
        *self.1.lock() = envelope;
        self.0.map_or(Ok(()), |kind| Err(DirectError::new(kind)))
    }
}

#[tokio::test]
async fn backbone_is_used_only_if_direct_delivery_certainly_failed() {
    use DirectErrorKind::{Failed, InDoubt, NoResponders, NoRoute, TooLarge};
    for (error, expected) in [
        (None, (1, 0, 0, 0)),
        (Some(InDoubt), (0, 1, 0, 0)),
        (Some(NoRoute), (0, 0, 0, 1)),
        (Some(NoResponders), (0, 0, 1, 1)),
        (Some(Failed), (0, 0, 1, 1)),
        (Some(TooLarge), (0, 0, 1, 1)),
    ] {
        let network = Network::new();
        let direct = Arc::new(FakeDirect(error, Mutex::default()));
        let outbound = ResolvedClient::new(network.backbone.connect()).with_direct(direct.clone());
        let client = start(&network, outbound, RealmOptions::default()).await;
        let mut peer = network.peer().await;
        let call = call(&client, CallOptions::default());
        let fallback = peer.try_next().await;
        let request = Message::new(MX.subject(&realm("shop")), direct.1.lock().clone());
        assert_eq!(fallback, (expected.3 == 1).then(|| request.clone()));
        peer.reply(&request, Ok("2")).await;
        assert_eq!(call.await.unwrap().unwrap(), json("2"));
        let counts = client.outbound().counts();
        assert_eq!((counts.direct, counts.in_doubt, counts.fell_back, counts.backbone), expected);
    }
}

#[tokio::test]
async fn unconfirmed_publish_is_not_repeated() {
    let network = Network::new();
    let backbone = FaultyTransport::new(network.backbone.connect());
    backbone.fail(MX.subject(&realm("shop")), ErrorKind::TimedOut);
    let client =
        start(&network, ResolvedClient::new(backbone.connection()), RealmOptions::default()).await;
    let _call = call(&client, CallOptions::default());
    run_until_idle().await;
    let uri = MxUri::parse(CHANGED_URI).unwrap();
    let result = client.emit_to(&uri, &json("1"), &CallOptions::default()).await;
    assert!(matches!(result, Err(RemoteError::TimedOut)));
    assert_eq!(
        (client.outbound().counts().in_doubt, client.pending_requests().counts().pending),
        (2, 1)
    );
}

/// Uses the `msgId` as the token, and fails for the ID `unsignable`.
#[derive(Debug)]
struct FakeSigner;

impl Sign for FakeSigner {
    fn sign(&self, envelope: &Envelope<'_>, _: Timestamp) -> Result<RawJson<'static>, SignError> {
        let id = envelope.msg_id.as_deref().filter(|id| *id != "unsignable");
        id.map(RawJson::string).ok_or_else(|| SignError::new("injected"))
    }
}

#[tokio::test]
async fn signer_signs_mxenv1_requests_and_replies() {
    let network = Network::new();
    let outbound =
        ResolvedClient::new(network.backbone.connect()).with_signer(Arc::new(FakeSigner));
    let client = start(&network, outbound, RealmOptions::default()).await;
    let mut peer = network.peer().await;
    let is_signed = |message: &Message| {
        let envelope = decode_envelope(message);
        envelope.auth == envelope.msg_id.as_deref().map(RawJson::string)
    };
    for profile in [Profile::MxEnv1, Profile::Matrix3] {
        call(&client, CallOptions { profile: Some(profile), ..CallOptions::default() });
        assert_eq!(is_signed(&peer.next().await), profile == Profile::MxEnv1);
    }
    let _echo = network.serve_echo().await;
    for to in [COUNT, "unserved.accepts.a"] {
        peer.send(encoded(MsgType::Cmd, to, to)).await;
        assert!(is_signed(&peer.next().await));
    }
    let unsignable =
        CallOptions { msg_id: Some("unsignable".to_owned()), ..CallOptions::default() };
    assert!(matches!(call(&client, unsignable).await.unwrap(), Err(RemoteError::Sign(_))));
    assert_eq!(peer.try_next().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn calls_and_cancellations_on_several_threads_leave_no_state() {
    let network = Network::new();
    let outbound = ResolvedClient::new(network.backbone.connect());
    let home = start(&network, outbound, RealmOptions::default()).await;
    let shop = start_shop(&network).await;
    let _echo = shop.accept(path(COUNT), echo).await.unwrap();
    let calls: Vec<_> = (0..100).map(|_| call(&home, CallOptions::default())).collect();
    calls.iter().step_by(3).for_each(JoinHandle::abort);
    for call in calls {
        match call.await {
            Ok(reply) => assert_eq!(reply.unwrap(), json("[1.0]")),
            Err(error) => assert!(error.is_cancelled()),
        }
    }
    let report = shop.gateway().unwrap().close(SECOND).await;
    assert_eq!(
        (home.pending_requests().counts().pending, report.timed_out, report.abandoned),
        (0, 0, 0)
    );
}
