use mesh_core::event::ExtraHeaders;

use super::*;
use crate::PublishError;

#[tokio::test]
async fn handler_receives_the_event_and_its_metadata() {
    let (fixture, audit) = Fixture::with_audit().await;
    let describe = |ReceivedEvent { module, name, event, .. }: &ReceivedEvent| {
        let id = event.id();
        let node = event.node();
        let time = event.time();
        let data = event.data().as_str();
        let schema = event.schema().unwrap();
        let cause = event.causation().unwrap();
        format!("{module}.{name} {id} {node} {time} {schema} {cause} {data}")
    };
    let runs = listen(&audit, "mail.sent", describe, ok).await;
    let sent =
        OutgoingEvent::new(event_name("sent")).schema("2").caused_by(EventId::new("e7").unwrap());
    let published = fixture.mail.publish(sent, &[7]).await.unwrap();
    assert_eq!(published.sequence, Some(1));
    let expected = format!("mail.sent {} n1 {} 2 e7 [7]", published.id, fixture.clock.now());
    assert_eq!(runs.wait(1).await, [expected]);
}

#[tokio::test]
async fn full_name_is_shortened_unless_the_manifest_declares_that_text() {
    let (fixture, audit) = Fixture::with_audit().await;
    let name = |event: &ReceivedEvent| event.name.to_string();
    let runs = listen(&audit, "mail.>", name, ok).await;
    let manifest = "name = 'mail'\nversion = '1'\nemits = ['sent', 'lost', 'mail.lost']";
    let manifest = mesh_manifest::ModuleManifest::parse("mail", manifest).unwrap();
    let grants = ModuleGrants { emits: manifest.emits.clone(), ..ModuleGrants::default() };
    let mail = builder(&fixture.broker, "mail", &grants).manifest(&manifest).build().unwrap();
    for name in ["mail.sent", "mail.lost"] {
        mail.publish(name, &()).await.unwrap();
    }
    assert_eq!(runs.wait(2).await, ["sent", "mail.lost"]);
}

#[tokio::test]
async fn event_published_by_a_handler_names_its_cause() {
    let (fixture, audit) = Fixture::with_audit().await;
    let cause = |event: &ReceivedEvent| {
        event.event.causation().map_or_else(String::new, EventId::to_string)
    };
    let mail = fixture.mail.clone();
    let publish = move |_| {
        let mail = mail.clone();
        async move { Ok(mail.publish("lost", &()).await.map(drop)?) }
    };
    let runs = listen(&audit, "mail.sent", cause, publish).await;
    runs.listen(&audit, "mail.lost", cause, ok).await;
    let root = fixture.mail.publish("sent", &()).await.unwrap();
    assert_eq!(runs.wait(2).await, ["", root.id.as_str()]);
}

#[tokio::test]
async fn invalid_publish_fails_and_stores_nothing() {
    let fixture = Fixture::new().await;
    let mail = &fixture.mail;
    assert_error(mail.publish("undeclared", &()).await, "denied");
    assert!(matches!(mail.publish("a b", &()).await, Err(PublishError::Name(_))));
    assert!(matches!(mail.publish("sent", &f64::NAN).await, Err(PublishError::Data(_))));
    let data = "x".repeat(Event::MAX_DATA_BYTES - 1);
    assert_error(mail.publish("sent", &data).await, "921601 bytes, the limit is 921600");
    assert_eq!(fixture.stored_events().await, 0);
    mail.publish("sent", &data[1..]).await.unwrap();
}

#[tokio::test]
async fn supplied_id_is_deduplicated_by_the_consumer_and_hidden_from_the_broker() {
    let (fixture, audit) = Fixture::with_audit().await;
    let describe = |ReceivedEvent { event, .. }: &ReceivedEvent| {
        format!("{} {}", event.id(), event.extra().text("x-tenant").unwrap())
    };
    let runs = listen(&audit, "mail.sent", describe, ok).await;
    let mut headers = ExtraHeaders::default();
    headers.insert("x-tenant", "a b").unwrap();
    let sent = OutgoingEvent::new(event_name("sent")).id(EventId::new("row-1").unwrap());
    for _ in 0..2 {
        let published =
            fixture.mail.publish(sent.clone().extra_headers(headers.clone()), &()).await;
        assert_eq!(published.unwrap().id.as_str(), "row-1");
    }
    assert_eq!((fixture.stored_events().await, fixture.backlog().await), (2, (0, 0)));
    assert_eq!(runs.read(), ["row-1 a b"]);
}

#[tokio::test]
async fn full_stream_is_retried_until_the_timeout() {
    for (refusals, stored) in [(3, 1), (100, 0)] {
        let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
        fake.faults.lock().append_errors = vec![ErrorKind::Full; refusals].into();
        let publish = tokio::spawn(async move { audit.publish("seen", &()).await });
        fixture.advance(20 * SECOND).await;
        let kind = publish.await.unwrap().err().map(|error| error.kind());
        assert_eq!(
            (kind, fixture.stored_events().await),
            ((stored == 0).then_some("full"), stored)
        );
    }
}

#[tokio::test]
async fn full_stream_uses_attempts_only_in_an_ordered_module() {
    for ordered in [false, true] {
        let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
        fixture.configure(|spec| spec.config.ordered = ordered).await;
        let client = audit.clone();
        let forward = move |_| {
            let client = client.clone();
            async move { client.publish("seen", &()).await.map(drop).map_err(|_| retry()) }
        };
        audit.subscribe("mail.sent", forward).await.unwrap();
        fake.faults.lock().append_errors = vec![ErrorKind::Full; 10_000].into();
        fixture.publish(()).await;
        fixture.advance(25 * SECOND).await;
        assert!(audit.health().handlers_cannot_publish && !audit.health().is_healthy());
        // This outlasts the broker's 100 deliveries. An ordered event has given up, and frees the stream.
        fixture.advance(3 * 3600 * SECOND).await;
        assert_eq!(fixture.dead_letters().await, u64::from(ordered));
        fake.faults.lock().append_errors.clear();
        fixture.advance(60 * SECOND).await;
        assert_eq!((fixture.backlog().await, audit.health().is_healthy()), ((0, 0), true));
    }
}

#[tokio::test]
async fn full_stream_does_not_postpone_another_event_with_the_same_id() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 4).await;
    let client = audit.clone();
    let clock = fixture.clock.clone();
    let handler = move |event: ReceivedEvent| {
        let client = client.clone();
        let clock = clock.clone();
        async move {
            if event.name.as_str() == "sent" {
                client.publish("seen", &()).await?;
            }
            clock.sleep(2 * SECOND).await;
            Err(retry())
        }
    };
    let describe = |event: &ReceivedEvent| format!("{} {}", event.name, event.attempt);
    let runs = listen(&audit, "mail.*", describe, handler).await;
    fake.faults.lock().append_errors = vec![ErrorKind::Full; 100].into();
    for name in ["sent", "lost"] {
        let event = OutgoingEvent::new(event_name(name)).id(EventId::new("7").unwrap());
        fixture.mail.publish(event, &()).await.unwrap();
    }
    fixture.advance(10 * SECOND).await;
    assert_eq!((runs.count("lost 1"), runs.count("lost 2")), (1, 1));
}

#[tokio::test]
async fn permanent_disconnect_is_not_retried() {
    let Fixture { clock, broker, mail, .. } = Fixture::new().await;
    broker.disconnect(mail.principal());
    let publish = tokio::spawn(async move { mail.publish("sent", &()).await });
    clock.advance(Duration::ZERO).await;
    assert!(publish.is_finished());
}

#[tokio::test]
async fn failed_append_is_retried_with_the_same_id() {
    use ErrorKind::{Closed, Disconnected, NoQuorum, TimedOut};
    for (errors, expected, stored) in [
        (vec![Disconnected, TimedOut, TimedOut], None, 1),
        // The event may have been stored, so the error must not claim otherwise.
        (vec![TimedOut, Closed], Some(TimedOut), 1),
        (vec![Disconnected; 100], Some(Disconnected), 0),
        ([vec![NoQuorum], vec![Disconnected; 100]].concat(), Some(NoQuorum), 0),
    ] {
        let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
        fake.faults.lock().append_errors = errors.into();
        let publish = tokio::spawn(async move { audit.publish("seen", &()).await });
        fixture.advance(20 * SECOND).await;
        assert!(publish.is_finished());
        let kind = publish.await.unwrap().err().map(|error| error.kind());
        assert_eq!(kind, expected.map(|kind| kind.as_str()));
        assert_eq!(fixture.stored_events().await, stored);
        let appends = fake.calls.read();
        assert!(appends.len() > 1 && appends.iter().all(|id| *id == appends[0]), "{appends:?}");
    }
}
