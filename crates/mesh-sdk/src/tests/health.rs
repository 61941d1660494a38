//! Health reports, and the recovery of lost subscriptions.

use super::*;
use crate::SubscriptionState;
use crate::ready::ReadySignal;

/// Describes the first subscription or tool.
fn describe_state(broker: &Broker) -> String {
    let health = broker.health();
    let state = health.subscriptions.values().chain(health.tools.values()).next().unwrap();
    assert_eq!(health.is_healthy(), state.is_active(), "{health:?}");
    match state {
        SubscriptionState::Active => "active".to_owned(),
        SubscriptionState::Lost(error) => format!("lost: {:?}", error.kind()),
        SubscriptionState::Closed(error) => format!("closed: {:?}", error.kind()),
    }
}

#[tokio::test]
async fn retired_consumer_is_retried_with_backoff_until_it_returns() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    let runs = listen(&audit, "mail.sent", data, ok).await;
    fixture.retire_consumer().await;
    assert!(audit.health().is_connected());
    for (duration, attempts) in [(SECOND, 3..=8), (600 * SECOND, 58..=148)] {
        fixture.advance(duration).await;
        assert_eq!(describe_state(&audit), "lost: NotFound");
        assert!(attempts.contains(&fake.calls.count("consume")), "{:?}", fake.calls);
    }
    fixture.create_consumer().await;
    fixture.advance(10 * SECOND).await;
    assert_eq!(describe_state(&audit), "active");
    fixture.publish(7).await;
    assert_eq!(runs.wait(1).await, ["7 #1"]);
}

#[tokio::test]
async fn subscribe_retries_a_lost_consumer_immediately() {
    let (fixture, audit) = Fixture::with_audit().await;
    audit.subscribe("mail.lost", ok).await.unwrap();
    fixture.retire_consumer().await;
    assert_eq!(
        audit.subscribe("mail.sent", ok).await.unwrap_err().kind(),
        ErrorKind::NotFound.as_str()
    );
    assert_eq!(audit.health().subscriptions.len(), 1, "the failed handler is not registered");
    fixture.create_consumer().await;
    let runs = listen(&audit, "mail.sent", data, ok).await;
    fixture.publish(7).await;
    assert_eq!(runs.wait(1).await, ["7 #1"]);
}

#[tokio::test]
async fn subscription_and_tool_recover_when_permissions_are_restored() {
    let (fixture, audit) = Fixture::with_audit().await;
    let runs = listen(&audit, "mail.sent", data, ok).await;
    fixture.mail.handle("send", ok).await.unwrap();
    for (permissions, expected) in
        [(Permissions::default(), "lost: Denied"), (Permissions::allow_all(), "active")]
    {
        for broker in [&audit, &fixture.mail] {
            fixture.broker.set_permissions(broker.principal(), &permissions);
            fixture.advance(10 * SECOND).await;
            assert_eq!(describe_state(broker), expected);
        }
        fixture.append(fixture.event("mail", "e-1")).await;
    }
    assert_eq!(runs.wait(1).await, ["{} #1"]);
    spawn_request(&audit, "send", (), SECOND).await.unwrap().unwrap();
}

#[tokio::test]
async fn permanent_disconnect_and_closed_transport_close_subscription() {
    let (fixture, audit) = Fixture::with_audit().await;
    audit.subscribe("mail.sent", ok).await.unwrap();
    fixture.mail.handle("send", ok).await.unwrap();
    fixture.broker.disconnect(audit.principal());
    fixture.mail.0.connection.transport().close(SECOND).await;
    fixture.run_until_idle().await;
    assert_eq!(
        [describe_state(&audit), describe_state(&fixture.mail)],
        ["closed: Disconnected", "closed: Closed"]
    );
    assert_eq!((audit.health().is_connected(), fixture.clock.pending_timers()), (false, 0));
    assert_error(audit.subscribe("mail.lost", ok).await, "disconnected");
    assert_error(fixture.mail.handle("send", ok).await, "closed");
}

#[tokio::test]
async fn close_interrupts_an_attempt_to_reopen() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    audit.subscribe("mail.sent", ok).await.unwrap();
    fake.faults.lock().hang = Some(Operation::Consume);
    fixture.retire_consumer().await;
    fixture.advance(SECOND).await;
    assert_eq!(fake.calls.count("consume"), 2);
    let close = spawn_close(&audit, SECOND);
    fixture.run_until_idle().await;
    assert!(close.is_finished());
}

#[tokio::test]
async fn reader_panic_closes_subscription() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    fake.faults.lock().panic_on_delivery = true;
    audit.subscribe("mail.sent", ok).await.unwrap();
    fixture.publish(()).await;
    fixture.run_until_idle().await;
    assert_eq!(describe_state(&audit), "closed: Broker");
    assert!(audit.subscribe("mail.lost", ok).await.is_err());
}

#[tokio::test]
async fn refusals_are_counted_and_unhealthy_only_until_a_valid_event_or_a_timeout() {
    let state = |broker: &Broker| (broker.health().refused_messages, broker.health().is_healthy());
    for valid_event_arrives in [true, false] {
        let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
        audit.subscribe("mail.sent", ok).await.unwrap();
        fixture.append(Message::new(event("mail", "sent"), "undecodable")).await;
        fixture.advance(59 * SECOND).await;
        assert_eq!(state(&audit), (1, false));
        if valid_event_arrives {
            fixture.publish(()).await;
            fixture.run_until_idle().await;
        } else {
            fixture.advance(SECOND).await;
        }
        fake.faults.lock().refuse_messages = true;
        fixture.publish(()).await;
        fixture.run_until_idle().await;
        assert!(matches!(state(&audit), (2.., true)), "{:?}", audit.health());
    }

    let (fixture, audit) = Fixture::with_audit().await;
    let fake = fixture.fake("mail");
    fake.faults.lock().refuse_messages = true;
    let mail = fake.builder().build().unwrap();
    mail.handle("send", ok).await.unwrap();
    drop(spawn_request(&audit, "send", (), SECOND));
    fixture.run_until_idle().await;
    assert_eq!(state(&mail), (1, true));
}

#[tokio::test]
async fn standby_with_a_backlog_is_ready_once_it_has_every_handler_of_its_manifest() {
    let fixture = Fixture::new().await;
    fixture.make_ordered().await;
    let active = fixture.audit().build().unwrap();
    active.subscribe("mail.sent", |_| pending::<HandlerResult>()).await.unwrap();
    fixture.publish(1).await;
    fixture.run_until_idle().await;

    let manifest = "name = 'audit'\nversion = '1'\nconsumes = ['mail.>']
        tools = [{ name = 'count', description = 'Counts.' }]";
    let manifest = mesh_manifest::ModuleManifest::parse("audit.toml", manifest).unwrap();
    for is_tool_first in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ready");
        let audit = Broker::builder(fixture.connect("audit")).manifest(&manifest).build().unwrap();
        *audit.0.ready_signal.lock() = Some(ReadySignal::new(file.clone(), &manifest));
        for is_tool in [is_tool_first, !is_tool_first] {
            assert!(!file.exists());
            if is_tool {
                audit.handle("count", |_| ready(Ok::<_, ToolFailure>(0))).await.unwrap();
            } else {
                audit.subscribe("mail.sent", |_| pending::<HandlerResult>()).await.unwrap();
            }
        }
        fixture.run_until_idle().await;
        assert!(file.exists() && audit.health().standby);
    }
}
