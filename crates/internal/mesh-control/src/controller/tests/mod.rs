mod catalog;
mod fixture;
mod rollout;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use mesh_core::declaration::DeclarationRevision;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, Message};
use mesh_core::permissions::Permissions;
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::StreamName;
use mesh_manifest::Mesh;
use mesh_testkit::fixtures::{filter, message, node, subject};
use tokio::time::sleep;

use self::fixture::{Fixture, NEEDS_DB, desired};
use super::*;
use crate::messages::*;

const REPORT: &str = "mesh.control.n1.report";
const ENROL: &str = "mesh.control.enrol";
const BUILT: &str = "mesh.control.built";

fn signed(to: &str, body: &impl Signed, key: &SigningKey) -> Message {
    body.sign(subject(to), key).unwrap()
}

/// Returns an edited copy.
fn with<T: Clone>(value: &T, edit: impl FnOnce(&mut T)) -> T {
    let mut value = value.clone();
    edit(&mut value);
    value
}

/// Sends each message, and checks that it is refused for its reason.
async fn assert_refused(f: &Fixture, cases: Vec<(Message, &str)>) {
    let to = cases[0].0.subject().to_string();
    let oversized = message(&to, &" ".repeat(MAX_BODY_BYTES + 1));
    let common = [(message(&to, "{"), "malformed body"), (oversized, "the limit is 122880")];
    for (message, reason) in cases.into_iter().chain(common) {
        f.controller.state.lock().refusals.clear();
        f.send(message).await;
        let refusals = f.controller.status().await.unwrap().refusals;
        assert!(matches!(&refusals[..], [it] if it.contains(reason)), "{reason}: {refusals:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_enrolment_and_rollout_survive_kill_at_every_step() {
    for step in 1.. {
        let mut f = Fixture::start().await;
        let _provider = f.start_provider().await;
        let request = f.token("t1", Timestamp::MAX).await;
        let inbox = f.client.transport().subscribe(filter("_INBOX.enrol.>"), <_>::default());
        let mut inbox = inbox.await.unwrap();
        let thief = SigningKey::generate();
        let stolen = with(&request, |it| it.keys = f.keys(&thief));
        f.ports.steps_left.store(step, Ordering::Relaxed);
        for (request, key) in [(&request, &f.key), (&stolen, &thief), (&request, &f.key)] {
            f.send(signed(ENROL, request, key)).await;
        }
        f.run(10).await;
        let trusted = f.controller.key.verifying_key();
        let replies = std::iter::from_fn(|| inbox.next().now_or_never()??.ok());
        let replies = replies.map(|it| EnrolmentReply::verify(&it, |_| Some(trusted)).unwrap());
        let [first, second, third] =
            replies.map(|it| it.decision).collect::<Vec<_>>().try_into().unwrap();
        assert!(
            matches!(second, EnrolmentDecision::Refused(why) if why.contains("already been used"))
        );
        assert!(matches!(first, EnrolmentDecision::Accepted(_)) && first == third, "step {step}");

        for (version, extra) in [("2", NEEDS_DB), ("3", "")] {
            f.apply(desired(version, extra));
            f.run(10).await;
            let n1 = f.n1().await;
            assert_eq!(
                (n1.state, n1.modules[0].version.as_deref()),
                (NodeState::Complete, Some(version))
            );
        }
        f.ports.calls.lock().dedup();
        assert_eq!(*f.ports.calls.lock(), ["remove t1", "grant", "withdraw"], "step {step}");
        if f.ports.steps_left.load(Ordering::Relaxed) > 0 {
            return assert!(step > 20, "only {step} steps");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn declaration_changes_only_with_its_inputs() {
    let mut f = Fixture::joined().await;
    f.apply(desired("1", "emits = ['served']"));
    f.restart().await;
    f.run(60).await;
    assert_eq!((f.received.len(), f.n1().await.is_quiet), (1, false));
    f.apply(Desired { routing: Routing::Switched, ..desired("1", "") });
    assert!(!f.n1().await.is_current);
    f.run(5).await;
    assert_eq!((f.received.len(), f.n1().await.is_current), (2, true));

    let ask = message("mesh.ask.n1.declare", "{}");
    let reply = f.client.requests().unwrap().request(Responder::Controller, ask, QUIET_AFTER);
    assert_eq!(reply.await.unwrap().payload(), "{}");
    f.run(5).await;
    assert_eq!(f.received[1], f.received[2]);
    sleep(QUIET_AFTER).await;
    assert!(f.n1().await.is_quiet);
}

#[tokio::test(start_paused = true)]
async fn cloned_host_fails_its_node_but_a_restarted_one_does_not() {
    let f = Fixture::joined().await;
    for (process, expected) in
        [(1, NodeState::Complete), (2, NodeState::Complete), (1, NodeState::Failed)]
    {
        let heartbeat = message("mesh.control.n1.alive", &format!(r#"{{"process":{process}}}"#));
        f.client.transport().publish(heartbeat, <_>::default()).await.unwrap();
        sleep(HEARTBEAT_INTERVAL / 2).await;
        assert_eq!(f.n1().await.state, expected);
    }
    sleep(QUIET_AFTER).await;
    assert_eq!(f.n1().await.state, NodeState::Complete);
}

#[tokio::test(start_paused = true)]
async fn store_outage_loses_nothing() {
    let mut f = Fixture::joined().await;
    f.ports.store.set_available(false);
    let report = with(&f.report(), |it| it.modules[0].state = ModuleState::Failed);
    f.send(signed(REPORT, &report, &f.key)).await;
    f.apply(desired("2", ""));
    f.run(10).await;
    let status = f.controller.status().await.unwrap();
    assert_eq!(status.warnings, ["cannot write to the controller's store: simulated outage"]);
    assert_eq!(
        (f.received.len(), status.nodes[0].modules[0].state),
        (1, Some(ModuleState::Running))
    );
    f.apply(desired("1", ""));
    f.ports.store.set_available(true);
    f.run(2).await;
    let status = f.controller.status().await.unwrap();
    assert_eq!((status.nodes[0].state, status.warnings.len()), (NodeState::Failed, 0));
}

#[tokio::test(start_paused = true)]
async fn restored_controller_overtakes_node() {
    let mut f = Fixture::joined().await;
    let backup = f.ports.store.load().await.unwrap();
    f.apply(desired("2", ""));
    f.run(5).await;
    // The lost controller's clock was far ahead.
    f.received[1].revision.epoch *= 2;
    f.ports.store.commit(backup.into_iter().map(|(k, v)| (k, Some(v))).collect()).await.unwrap();
    f.apply(desired("1", ""));
    f.restart().await;
    // The restored report is out of date, both before and after the first heartbeat.
    assert_eq!(f.n1().await.state, NodeState::Pending);
    f.run(2).await;
    assert_eq!(f.n1().await.state, NodeState::Pending);
    f.run(30).await;
    assert_eq!((&*f.web().unwrap().version, f.n1().await.state), ("1", NodeState::Complete));
}

#[tokio::test(start_paused = true)]
async fn oversized_declaration_fails_rollout() {
    let mut f = Fixture::joined().await;
    f.apply(desired("2", &format!("run.env.LARGE = '{}'", "x".repeat(600_000))));
    f.run(2).await;
    let n1 = f.n1().await;
    assert_eq!((n1.state, f.received.len()), (NodeState::Failed, 1));
    assert!(n1.detail.unwrap().ends_with("the limit is 524288"));
}

#[tokio::test(start_paused = true)]
async fn grants_follow_requirements_and_nodes() {
    let mut f = Fixture::joined().await;
    f.apply(desired("2", NEEDS_DB));
    f.run(5).await;
    assert_eq!((&*f.web().unwrap().version, f.n1().await.state), ("1", NodeState::Pending));
    assert!(f.n1().await.detail.unwrap().contains("no responders"));
    f.run(30).await;
    assert_eq!(f.controller.status().await.unwrap().warnings.len(), 1);
    let _provider = f.start_provider().await;
    f.run(20).await;
    assert_eq!(f.n1().await.state, NodeState::Complete);

    // A replacement gets the same grant, sealed to its own key.
    f.controller.remove_node(node("n1"), GrantDisposal::Keep).await.unwrap();
    f.identity = mesh_secrets::Identity::generate();
    f.controller.add_node(node("n1"), f.keys(&f.key)).await.unwrap();
    f.run(5).await;
    assert!(f.web().unwrap().grants["sql"].open(&f.identity).unwrap().expose().contains("s3cr3t"));
    assert!(f.ports.store.load().await.unwrap().values().all(|it| !it.contains("s3cr3t")));

    // The withdrawal waits for a node that has not applied the change, until the node is quiet.
    f.apply(desired("3", ""));
    sleep(QUIET_AFTER / 2).await;
    assert_eq!(*f.ports.calls.lock(), ["grant"]);
    sleep(QUIET_AFTER).await;
    assert_eq!(*f.ports.calls.lock(), ["grant", "withdraw"]);

    f.apply(desired("4", NEEDS_DB));
    f.run(5).await;
    let db = f.bus.mesh().modules().next().unwrap().manifest.clone();
    f.apply(Desired { mesh: Mesh::on_one_node(&node("n2"), [db]).unwrap(), ..desired("4", "") });
    f.run(5).await;
    assert_eq!(*f.ports.calls.lock(), ["grant", "withdraw", "grant", "withdraw"]);
    assert!(!f.ports.store.load().await.unwrap().contains_key("node/n1"));
}

/// Returns the fixture after the provider has sent this reply to a request for a grant.
async fn after_grant_reply(headers: Headers, body: Vec<u8>) -> Fixture {
    let mut f = Fixture::joined().await;
    let provider = f.bus.connect(mesh_testkit::fixtures::module("n2", "db")).unwrap();
    let tool = filter("mesh.tools.db.provision_grant");
    let mut calls = provider.requests().unwrap().serve(tool, <_>::default()).await.unwrap();
    f.apply(desired("2", NEEDS_DB));
    calls.next().await.unwrap().unwrap().reply(headers, body.into()).await.unwrap();
    f.run(2).await;
    f
}

#[tokio::test(start_paused = true)]
async fn error_of_a_provider_counts_as_contents() {
    let mut headers = Headers::default();
    let body = ToolFailure::new("failed", "s3cr3t").encode(&mut headers);
    let f = after_grant_reply(headers, body.into()).await;
    for access in [Inspect::Status, Inspect::Contents] {
        let status = format!("{:?}", f.controller.status_for(access).await.unwrap());
        assert!(status.contains("cannot call"), "{status}");
        assert_eq!(status.contains("s3cr3t"), access == Inspect::Contents, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn long_provider_error_is_truncated() {
    let mut headers = Headers::default();
    let body = ToolFailure::new("hostile", "\u{7f}".repeat(500_000)).encode(&mut headers);
    let detail = after_grant_reply(headers, body.into()).await.n1().await.detail.unwrap();
    assert!(detail.contains("hostile") && detail.len() < 1024, "{} bytes", detail.len());
}

#[tokio::test(start_paused = true)]
async fn grant_that_the_host_cannot_open_is_not_declared() {
    let body = serde_json::json!({ "credential": { "url": "x".repeat(70_000) } }).to_string();
    let n1 = after_grant_reply(Headers::default(), body.into()).await.n1().await;
    assert!(n1.detail.as_ref().is_some_and(|it| it.ends_with("the limit is 65536")), "{n1:?}");
}

#[tokio::test(start_paused = true)]
async fn invalid_reports_are_refused() {
    let mut f = Fixture::joined().await;
    let good = f.report();
    let long = Some("x".repeat(MAX_ERROR_BYTES + 1));
    let cases = vec![
        (signed(REPORT, &good, &SigningKey::generate()), "not trusted"),
        (message(REPORT, &serde_json::to_string(&good).unwrap()), "missing x-signature"),
        (signed("mesh.control.n2.report", &good, &f.key), "not enrolled"),
        (signed(REPORT, &with(&good, |it| it.node = node("n2")), &f.key), "about node n2"),
        (signed(REPORT, &with(&good, |it| it.counter -= 1), &f.key), "replayed"),
        (signed(REPORT, &with(&good, |it| it.error = long.clone()), &f.key), "513 bytes"),
        (signed(REPORT, &with(&good, |it| it.modules[0].error = long), &f.key), "513 bytes"),
    ];
    assert_refused(&f, cases).await;
    let applied = Some(DeclarationRevision { epoch: u64::MAX, version: u64::MAX });
    f.send(signed(REPORT, &Report { applied, ..good }, &f.key)).await;
    assert_eq!(f.n1().await.applied, applied);
    f.run(5).await;
    assert_eq!(f.n1().await.state, NodeState::Complete);
}

#[tokio::test(start_paused = true)]
async fn invalid_enrolments_are_refused() {
    let mut f = Fixture::start().await;
    let replaced = f.token("t1", Timestamp::MAX).await;
    let expired = f.token("t2", Timestamp::from_millis(1)).await;
    assert_refused(&f, vec![(signed(ENROL, &expired, &f.key), "expired")]).await;
    let good = f.token("t3", Timestamp::MAX).await;
    let inbox = f.client.transport().subscribe(filter("_INBOX.enrol.>"), <_>::default());
    let mut inbox = inbox.await.unwrap();
    let edited = |edit: fn(&mut EnrolmentRequest)| signed(ENROL, &with(&good, edit), &f.key);
    let unauthenticated = vec![
        (signed(ENROL, &good, &SigningKey::generate()), "not trusted"),
        (edited(|it| it.proof.push('x')), "invalid proof"),
        (edited(|it| it.node = node("n2")), "unknown token"),
        (edited(|it| it.reply = "_INBOX.enrol.t1.reply".into()), "not the token's inbox"),
    ];
    assert_refused(&f, unauthenticated).await;
    assert!(inbox.next().now_or_never().is_none());
    let long = edited(|it| it.tunnel = Some("x".repeat(4097)));
    assert_refused(&f, vec![(long, "4097 bytes"), (signed(ENROL, &replaced, &f.key), "replaced")])
        .await;
    f.send(edited(|it| it.tunnel = Some("wg0".into()))).await;
    sleep(QUIET_AFTER).await;
    assert_eq!(f.n1().await.tunnel.as_deref(), Some("wg0"));
    assert_eq!(*f.ports.calls.lock(), ["remove t1", "remove t2"]);
    f.run(5).await;
    assert_refused(&f, vec![(signed(ENROL, &good, &f.key), "unknown token")]).await;
}

#[tokio::test(start_paused = true)]
async fn first_valid_build_outcome_wins_and_history_is_bounded() {
    let f = Fixture::joined().await;
    let n2 = SigningKey::generate();
    let log = String::new();
    f.controller.add_node(node("n2"), f.keys(&n2)).await.unwrap();
    let new = NewBuild { source: "repo".into(), revision: "main".into(), ..NewBuild::default() };
    assert!(f.controller.submit_build(with(&new, |it| it.revision.insert(0, '-'))).await.is_err());
    let id = f.controller.submit_build(new.clone()).await.unwrap().request.id;
    let good = BuildOutcome { id, node: node("n1"), ok: false, artefact: None, log };
    let edited = |edit: fn(&mut BuildOutcome)| signed(BUILT, &with(&good, edit), &f.key);
    let cases = vec![
        (signed(BUILT, &good, &n2), "not trusted"),
        (signed(BUILT, &with(&good, |it| it.node = node("n2")), &n2), "not a builder"),
        (edited(|it| it.id.push('0')), "unknown build"),
        (edited(|it| it.ok = true), "needs an artefact"),
        (edited(|it| it.log = "x".repeat(MAX_LOG_BYTES + 1)), "8193 bytes"),
    ];
    assert_refused(&f, cases).await;
    f.send(edited(|_| {})).await;
    assert_refused(&f, vec![(edited(|it| it.log.push('x')), "already has an outcome")]).await;
    assert_eq!(f.controller.builds().await[0].outcome.as_ref(), Some(&good));
    for _ in 0..100 {
        let id = f.controller.submit_build(new.clone()).await.unwrap().request.id;
        f.send(signed(BUILT, &BuildOutcome { id, ..good.clone() }, &f.key)).await;
    }
    let builds = f.controller.builds().await;
    assert!(builds.len() == 100 && builds.iter().all(|it| it.request.id != good.id));
}

#[tokio::test(start_paused = true)]
async fn subscriptions_resume_after_denial() {
    let mut f = Fixture::joined().await;
    let broker = f.bus.broker().clone();
    let principal = f.bus.controller().principal().clone();
    broker.set_permissions(&principal, &Permissions::default());
    f.apply(desired("2", ""));
    sleep(QUIET_AFTER).await;
    assert_eq!(f.controller.status().await.unwrap().warnings.len(), 5);
    broker.set_permissions(&principal, &Permissions::for_controller());
    f.run(20).await;
    let status = f.controller.status().await.unwrap();
    assert_eq!((status.nodes[0].state, status.warnings.len()), (NodeState::Complete, 0));
}

#[tokio::test(start_paused = true)]
async fn missing_report_causes_resend_only_after_backlog() {
    let mut f = Fixture::joined().await;
    f.report();
    for _ in 0..60 {
        f.send(message(BUILT, "{")).await;
        f.run(1).await;
    }
    assert_eq!(f.received.len(), 1);
    f.run(10).await;
    assert_eq!(f.received.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn restart_repeats_only_build_requests_that_the_broker_has_lost() {
    let mut f = Fixture::joined().await;
    let new = NewBuild { source: "repo".into(), revision: "main".into(), ..NewBuild::default() };
    f.controller.submit_build(new).await.unwrap();
    for is_lost in [false, true] {
        // The broker's deduplication must not hide a repeat.
        sleep(Duration::from_secs(3600)).await;
        if is_lost {
            let builder = mesh_testkit::fixtures::consumer(StreamName::Builds, "builder");
            let queue = f.client.streams().unwrap().consume(builder, <_>::default());
            queue.await.unwrap().next().await.unwrap().unwrap().ack().await.unwrap();
        }
        f.restart().await;
        f.run(2).await;
        let queue = f.bus.controller().administration().unwrap().inspect(StreamName::Builds).await;
        assert_eq!(queue.unwrap().unwrap().messages, 1, "lost: {is_lost}");
    }
}
