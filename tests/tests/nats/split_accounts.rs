//! The SDK and the adapter on a mesh with separate NATS accounts for the streams and the clients,
//! with TLS and the permissions of protocol §4.

use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, ErrorKind};
use mesh_core::topology::Inbox;
use mesh_sdk::{Broker, HandlerError, PublishError, ReceivedEvent, ToolCall};
use mesh_testkit::fixtures::{event, filter, group};
use mesh_tests::split::{Isolation, MeshFixture, Setup, TAP, layout};
use serde_json::Value;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::nats::fixture::with_timeout;

/// Returns an SDK broker for `user` that consumes the given events.
async fn module(mesh: &MeshFixture, user: &str, consumes: &[&str]) -> Broker {
    let connection = mesh.connect(user).await.unwrap();
    let consumes = consumes.iter().map(|text| filter(text));
    Broker::builder(connection).consumes(consumes).build().unwrap()
}

#[tokio::test]
async fn undeclared_tool_cannot_be_served() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    let failure = with_timeout(svc.handle("undeclared", |_| async { Ok(()) })).await.unwrap_err();
    let mesh_sdk::HandleError::Transport(error) = failure else { panic!("{failure}") };
    assert_eq!(error.kind(), ErrorKind::Denied);
}

/// Subscribes to `svc.made` and returns a channel of the events passed to `outcome`.
async fn subscribe_with(
    mesh: &MeshFixture,
    user: &str,
    outcome: impl Fn(&ReceivedEvent) -> Result<(), HandlerError> + Send + Sync + 'static,
) -> (Broker, UnboundedReceiver<ReceivedEvent>) {
    let broker = module(mesh, user, &["svc.made"]).await;
    let (sender, received) = unbounded_channel();
    let handler = move |event: ReceivedEvent| {
        let result = outcome(&event);
        sender.send(event).unwrap();
        async move { result }
    };
    broker.subscribe("svc.made", handler).await.unwrap();
    (broker, received)
}

async fn next(received: &mut UnboundedReceiver<ReceivedEvent>) -> ReceivedEvent {
    with_timeout(received.recv()).await.expect("the handler was dropped")
}

#[tokio::test]
async fn failed_event_is_retried_with_both_ack_subject_formats() {
    for ack_subject_v2 in [false, true] {
        let mesh = MeshFixture::start(Setup { ack_subject_v2, ..Setup::split() }).await.unwrap();
        let (_n1, mut received) = subscribe_with(&mesh, "evil.n1", |event| {
            if event.attempt < 3 {
                Err(HandlerError::retry_after("not yet", Duration::from_millis(20)))
            } else {
                Ok(())
            }
        })
        .await;
        let svc = module(&mesh, "svc.n1", &[]).await;
        let id = svc.publish("made", &1).await.unwrap().id;
        for attempt in 1..=3 {
            let event = next(&mut received).await;
            assert_eq!((event.event.id(), event.attempt), (&id, attempt));
        }
        // The event was acknowledged, so the next delivery is a new event.
        let id = svc.publish("made", &2).await.unwrap().id;
        assert_eq!(*next(&mut received).await.event.id(), id);
    }
}

#[tokio::test]
async fn undeclared_events_are_denied() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = module(&mesh, "svc.n1", &["evil.>"]).await;
    match with_timeout(svc.publish("undeclared", &())).await.unwrap_err() {
        PublishError::Transport(error) => assert_eq!(error.kind(), ErrorKind::Denied),
        other => panic!("{other}"),
    }
    // The manifest of `mute` declares no consumer.
    let mute = module(&mesh, "mute.n1", &["svc.made"]).await;
    let failure = with_timeout(mute.subscribe("svc.made", |_| async { Ok(()) })).await.unwrap_err();
    let mesh_sdk::SubscribeError::Transport(error) = failure else { panic!("{failure}") };
    assert_eq!(error.kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn append_over_the_stream_limit_reports_the_size_and_the_limit() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = mesh.connect("svc.n1").await.unwrap();
    let append = |size: usize| {
        // The header block with the message ID takes 59 bytes.
        let message = Message::new(event("svc", "made"), vec![b'x'; size - 59]);
        svc.streams().unwrap().append(message, AppendOptions::default())
    };
    append(983_040).await.unwrap();
    let error = append(983_041).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge);
    let expected = "983041 bytes including headers, at most 983040 are allowed";
    assert!(error.to_string().contains(expected), "{error}");
}

#[test]
fn no_user_has_broad_wildcard_permissions() {
    for isolation in [Isolation::Split, Isolation::OneAccount] {
        let layout = layout(&Setup::scoped(isolation)).unwrap();
        assert!(layout.users().len() > 12);
        for user in layout.users().iter().filter(|user| user.name() != TAP) {
            for text in
                [">", "*", "_INBOX.>", "_INBOX.*", "_INBOX.*.>", "_R_.>", "$JS.>", "$JS.ACK.>"]
            {
                for rules in [&user.permissions.publish, &user.permissions.subscribe] {
                    assert!(!rules.permits_filter(&filter(text), None), "{} {text}", user.name());
                }
            }
        }
    }
}

#[tokio::test]
async fn modules_use_only_permitted_subscriptions_and_their_own_inboxes() {
    // One account, so that a single observer sees every message.
    let mesh = MeshFixture::start(Setup::scoped(Isolation::OneAccount)).await.unwrap();
    let mut tap = mesh.raw(TAP).await.unwrap();
    tap.subscribe("mesh.>", None).await.unwrap();
    tap.subscribe("$JS.ACK.>", None).await.unwrap();
    tap.flush().await.unwrap();

    let db = module(&mesh, "db.n1", &[]).await;
    with_timeout(db.handle("drop", |call: ToolCall| async move { call.decode::<Value>() }))
        .await
        .unwrap();
    let evil = module(&mesh, "evil.n1", &["svc.made"]).await;
    let (sender, mut handled) = unbounded_channel();
    let handler = move |_| {
        sender.send(()).unwrap();
        async { Ok(()) }
    };
    with_timeout(evil.subscribe("svc.made", handler)).await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    with_timeout(svc.publish("made", &1)).await.unwrap();
    with_timeout(handled.recv()).await.unwrap();
    let _: Value = with_timeout(svc.request(("db", "drop"), &1)).await.unwrap();

    // Check the subscriptions that the server reports.
    let connections = mesh.server.connz().await.unwrap();
    let mut checked = 0;
    for name in ["svc.n1", "db.n1", "evil.n1"] {
        let user = mesh.user(name);
        let own = connections["connections"].as_array().unwrap().iter();
        for connection in own.filter(|connection| connection["authorized_user"] == name) {
            let listed = connection["subscriptions_list_detail"].as_array();
            for subscription in listed.into_iter().flatten() {
                let subject = filter(subscription["subject"].as_str().unwrap());
                let queue = subscription["qgroup"].as_str().map(group);
                let permitted = user.permissions.subscribe.permits_filter(&subject, queue.as_ref());
                assert!(permitted, "{name} subscribes to {subject}");
                checked += 1;
            }
        }
    }
    assert!(checked >= 5, "three inboxes, a tool and a consumer: {connections}");

    // Check the reply subjects.
    let inboxes = ["svc.n1", "db.n1", "evil.n1"]
        .map(|name| format!("{}.", Inbox::for_principal(&mesh.user(name).principal)));
    let mut checked_replies = 0;
    for message in tap.flush().await.unwrap().messages {
        let Some(reply) = message.reply.filter(|reply| !reply.starts_with("$JS.ACK.")) else {
            continue;
        };
        assert!(inboxes.iter().any(|inbox| reply.starts_with(inbox)), "{reply}");
        checked_replies += 1;
    }
    assert!(checked_replies >= 3, "an append, a call and a consumer ping");
}
