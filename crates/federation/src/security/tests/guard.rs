//! The MXSEC/1 guard inside a gateway.

use std::collections::HashSet;
use std::sync::Arc;

use mesh_core::guard::{Inbound, Mode, Now, Policy, PolicyDecision};
use mesh_core::mx::MailboxKind;
use mesh_testkit::clock::ManualClock;

use super::*;
use crate::SeededRandom;
use crate::edge::{Action, Edge, EdgeConfig};

/// Allows only authenticated messages.
#[derive(Debug)]
struct RequireAuthentication;

impl Policy for RequireAuthentication {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        if inbound.authenticated {
            PolicyDecision::Allow
        } else {
            PolicyDecision::Deny("not authenticated".into())
        }
    }
}

fn edge(mode: Mode, guard: MxSec, policy: bool) -> Edge {
    let mut config = EdgeConfig::new(realm("acme.com"));
    config.rules = config.rules.async_guard(mode, guard);
    if policy {
        config.rules = config.rules.policy(RequireAuthentication);
    }
    Edge::new(config, Arc::new(SeededRandom::new(1))).unwrap()
}

/// Passes a message through the gateway and returns a summary of the outcome.
async fn receive(edge: &Edge, bytes: &[u8]) -> String {
    let clock = ManualClock::new();
    let mut action = edge.receive(bytes, MailboxKind::default(), Now::from_clock(&clock));
    while let Action::AwaitGuard(check) = action {
        action = check.run(edge, &clock).await;
    }
    match action {
        Action::Drop(dropped) => format!("{}: {}", dropped.guard, dropped.reason),
        Action::Reject(reply) => {
            let text = String::from_utf8_lossy(reply.bytes()).into_owned();
            format!("rejected, policy denied: {}", text.contains("POLICY_DENIED"))
        }
        Action::RejectDuplicate { .. } => "duplicate".into(),
        Action::ForwardRequest(request) => {
            let authenticated =
                crate::test_network::text(&request.message).contains(r#""authenticated":true"#);
            if authenticated { "authenticated" } else { "forwarded" }.into()
        }
        other => format!("{other:?}"),
    }
}

fn message(id: &str, signer: Option<&TestKey>) -> Vec<u8> {
    let mut envelope = command();
    envelope.msg_id = Some(id.to_owned().into());
    if let Some(key) = signer {
        key.signer.sign_in_place(&mut envelope, NOW).unwrap();
    }
    envelope.encode().unwrap()
}

fn counter(edge: &Edge, name: &str) -> u64 {
    let totals = edge.guard_counters();
    let counters = &totals.get("mxsec").unwrap().metrics;
    counters.iter().find(|(key, _)| *key == name).map_or(0, |(_, count)| *count)
}

const LEGACY: &[u8] = br#"{"fromRealm":"shop","toPath":"mail.accepts.send","correlationId":"c-9"}"#;

#[tokio::test]
async fn unauthenticated_messages_are_dropped_and_counted() {
    let edge = edge(Mode::Enforce, guard(), true);
    let outcome = receive(&edge, &message("a", None)).await;
    assert_eq!(outcome, "mxsec: missing token");
    let outcome = receive(&edge, &message("b", Some(&generate_key(Algorithm::EdDsa)))).await;
    assert_eq!(outcome, "mxsec: unknown key ID");
    assert_eq!(receive(&edge, LEGACY).await, "mxsec: matrix3 messages cannot be authenticated");
    let counts = ["authenticated", "no_token", "unknown_key", "matrix3", "signature"];
    assert_eq!(counts.map(|name| counter(&edge, name)), [0, 1, 1, 1, 0]);
    assert_eq!(edge.guard_counters().get("mxsec").unwrap().refused, 3);
}

#[tokio::test]
async fn policy_sees_authentication_result() {
    let edge = edge(Mode::Enforce, guard(), true);
    assert_eq!(receive(&edge, &message("a", Some(&EDDSA))).await, "authenticated");
    assert_eq!(receive(&edge, &message("b", Some(&ES256))).await, "authenticated");
    assert_eq!(counter(&edge, "authenticated"), 2);
}

#[tokio::test]
async fn shadow_mode_counts_failure_and_leaves_message_unauthenticated() {
    let edge = edge(Mode::Shadow, guard(), true);
    assert_eq!(receive(&edge, &message("a", None)).await, "rejected, policy denied: true");
    assert_eq!(receive(&edge, &message("b", Some(&EDDSA))).await, "authenticated");
    let counters = edge.guard_counters();
    assert_eq!((counters.get("mxsec").unwrap().shadow_refused, counter(&edge, "no_token")), (1, 1));
}

#[tokio::test]
async fn replay_guard_rejects_reused_token() {
    let edge = edge(Mode::Enforce, guard(), false);
    let bytes = message("a", Some(&EDDSA));
    assert_eq!(receive(&edge, &bytes).await, "authenticated");
    assert_eq!(receive(&edge, &bytes).await, "duplicate");
}

#[tokio::test]
async fn forged_messages_use_neither_message_id_nor_quota() {
    let edge = edge(Mode::Enforce, guard(), false);
    // The default burst is 100.
    for _ in 0..101 {
        assert!(receive(&edge, &message("a", None)).await.starts_with("mxsec"));
    }
    assert_eq!(receive(&edge, &message("a", Some(&EDDSA))).await, "authenticated");
}

#[tokio::test]
async fn only_listed_realms_must_authenticate() {
    let listed = AuthRequirement::Realms(HashSet::from([realm("bank")]));
    let edge_requiring = |required| edge(Mode::Enforce, guard().with_required(required), false);
    let edge = edge_requiring(listed);
    assert_eq!(receive(&edge, &message("a", None)).await, "forwarded");
    assert_eq!(receive(&edge, LEGACY).await, "forwarded");
    let edge = edge_requiring(AuthRequirement::Realms(HashSet::from([realm("shop")])));
    assert!(receive(&edge, &message("a", None)).await.starts_with("mxsec"));
    assert!(receive(&edge, LEGACY).await.starts_with("mxsec"));
    let edge = edge_requiring(AuthRequirement::Off);
    assert_eq!(receive(&edge, &message("a", None)).await, "forwarded");
    // A token is not verified unless it is required.
    assert_eq!(receive(&edge, &message("b", Some(&EDDSA))).await, "forwarded");
    assert_eq!(counter(&edge, "authenticated"), 0);
}

#[tokio::test]
async fn allowed_legacy_realm_stays_unauthenticated() {
    let guard = guard().allow_matrix3(realm("shop"));
    let edge = edge(Mode::Enforce, guard, true);
    // The message passes the guard, but the policy denies it.
    assert_eq!(receive(&edge, LEGACY).await, "rejected, policy denied: true");
    assert!(receive(&edge, &message("a", None)).await.starts_with("mxsec"));
}

#[tokio::test]
async fn realm_may_assert_only_principals_of_its_issuers() {
    const DENIED: &str = "rejected, policy denied: true";
    let own =
        || MxSec::new(realm("acme.com"), StaticKeys::new().with(realm("shop"), jwks(&[&EDDSA])));
    let exempt = || own().with_required(AuthRequirement::Realms(HashSet::from([realm("bank")])));
    let shop = r#"{"iss":"shop","sub":"ada"}"#;
    let other = r#"{"iss":"https://id","sub":"ada"}"#;
    for (mode, guard, principal, expected) in [
        (Mode::Enforce, own(), shop, "authenticated"),
        (Mode::Enforce, own(), other, DENIED),
        (Mode::Enforce, own(), r#""https%3A%2F%2Fid|ada""#, DENIED),
        (Mode::Enforce, own(), r#""ada""#, DENIED),
        (Mode::Enforce, own(), r#"{"sub":"ada"}"#, DENIED),
        (Mode::Enforce, guard(), other, "authenticated"),
        (Mode::Enforce, guard(), shop, DENIED),
        (Mode::Enforce, exempt(), shop, "forwarded"),
        (Mode::Enforce, exempt(), other, DENIED),
        (Mode::Enforce, own().with_required(AuthRequirement::Off), other, "forwarded"),
        (Mode::Shadow, own(), other, "forwarded"),
    ] {
        let mut envelope = command();
        envelope.principal = Some(RawJson::new(principal).unwrap());
        EDDSA.signer.sign_in_place(&mut envelope, NOW).unwrap();
        let outcome = receive(&edge(mode, guard, false), &envelope.encode().unwrap()).await;
        assert_eq!(outcome, expected, "{mode:?} {principal}");
    }

    // The same rule applies to stored sessions.
    let mut config = EdgeConfig::new(realm("acme.com"));
    config.rules = config.rules.async_guard(Mode::Enforce, own()).policy(RequireAuthentication);
    let policy = config.facade_policy(Arc::new(ManualClock::new()));
    let mut session = Inbound::new(MsgType::Cmd);
    (session.from_realm, session.to_path) = (Some("shop"), Some("sessions.accepts.register"));
    for (key, allowed) in [("shop|ada", true), ("bank|ada", false)] {
        (session.principal_key, session.authenticated) = (Some(key), true);
        assert_eq!(policy.decide(&session) == PolicyDecision::Allow, allowed);
    }
}

#[tokio::test]
async fn legacy_replies_are_rejected() {
    let anonymous = br#"{"correlationId":"c-1","ok":true}"#;
    let named = br#"{"correlationId":"c-1","ok":true,"fromRealm":"shop"}"#;
    let edge = edge(Mode::Enforce, guard(), false);
    for reply in [&anonymous[..], named] {
        assert!(receive(&edge, reply).await.starts_with("mxsec: matrix3"));
    }
}
