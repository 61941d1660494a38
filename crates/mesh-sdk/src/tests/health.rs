//! Health reports, and the recovery of lost subscriptions.

use super::*;
use crate::Binding;

/// Describes the first subscription or tool.
fn binding(broker: &Broker) -> String {
    let health = broker.health();
    let binding = health.subscriptions.values().chain(health.tools.values()).next().unwrap();
    assert_eq!(health.is_well(), binding.is_bound(), "{health:?}");
    match binding {
        Binding::Bound => "bound".to_owned(),
        Binding::Lost(error) => format!("lost: {:?}", error.kind()),
        Binding::Over(error) => format!("over: {:?}", error.kind()),
    }
}

#[tokio::test]
async fn retired_consumer_is_retried_with_backoff_until_it_returns() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    let seen = listen(&audit, "mail.sent", data, ok).await;
    fixture.retire_consumer().await;
    assert!(audit.health().is_connected());
    for (duration, attempts) in [(SECOND, 3..=8), (600 * SECOND, 58..=148)] {
        fixture.advance(duration).await;
        assert_eq!(binding(&audit), "lost: NotFound");
        assert!(attempts.contains(&fake.calls.count("consume")), "{:?}", fake.calls);
    }
    fixture.create_consumer().await;
    fixture.advance(10 * SECOND).await;
    assert_eq!(binding(&audit), "bound");
    fixture.publish(7).await;
    assert_eq!(seen.wait(1).await, ["7 #1"]);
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
    let seen = listen(&audit, "mail.sent", data, ok).await;
    fixture.publish(7).await;
    assert_eq!(seen.wait(1).await, ["7 #1"]);
}

#[tokio::test]
async fn subscription_and_tool_recover_when_permissions_are_restored() {
    let (fixture, audit) = Fixture::with_audit().await;
    let seen = listen(&audit, "mail.sent", data, ok).await;
    fixture.mail.handle("send", ok).await.unwrap();
    for (permissions, expected) in
        [(Permissions::default(), "lost: Denied"), (Permissions::everything(), "bound")]
    {
        for broker in [&audit, &fixture.mail] {
            fixture.broker.set_permissions(broker.principal(), &permissions);
            fixture.advance(10 * SECOND).await;
            assert_eq!(binding(broker), expected);
        }
        fixture.append(fixture.event("mail", "e-1")).await;
    }
    assert_eq!(seen.wait(1).await, ["{} #1"]);
    spawn_request(&audit, "send", (), SECOND).await.unwrap().unwrap();
}

#[tokio::test]
async fn permanent_disconnect_and_closed_transport_end_the_binding() {
    let (fixture, audit) = Fixture::with_audit().await;
    audit.subscribe("mail.sent", ok).await.unwrap();
    fixture.mail.handle("send", ok).await.unwrap();
    fixture.broker.sever(audit.principal());
    fixture.mail.0.connection.transport().close(SECOND).await;
    fixture.settle().await;
    assert_eq!([binding(&audit), binding(&fixture.mail)], ["over: Disconnected", "over: Closed"]);
    assert_eq!((audit.health().is_connected(), fixture.clock.asleep()), (false, 0));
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
    fixture.settle().await;
    assert!(close.is_finished());
}

#[tokio::test]
async fn panic_in_the_reader_ends_the_binding() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    fake.faults.lock().panic_on_delivery = true;
    audit.subscribe("mail.sent", ok).await.unwrap();
    fixture.publish(()).await;
    fixture.settle().await;
    assert_eq!(binding(&audit), "over: Broker");
    assert!(audit.subscribe("mail.lost", ok).await.is_err());
}
