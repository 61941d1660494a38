//! Permissions on the backbone and on the local bus.

use mesh_core::message::Message;
use mesh_core::mx::ErrorBody;
use mesh_core::port::{Connection, ErrorKind, PublishOptions, QueueGroup, SubscribeOptions};
use mesh_core::subject::Filter;
use mesh_federation::{
    Call, ComponentHost, HostOptions, LocalError, LocalOptions, LocalRequestReplyClient,
};
use std::collections::BTreeSet;

use crate::federation::fixture::*;

test_on!(all: only_owner_can_subscribe_to_mailbox, wildcard_subscriptions_are_refused);
test_on!({ nats: Nats, amqp: AmqpMemoryBus }: gateways_share_their_realms_mailboxes);
test_on!(
    { memory: Memory, nats: Nats, amqp: Amqp }:
    local_request_returns_reply_error_or_no_responders
);
test_on!({ nats: Nats, amqp: Amqp }: component_can_use_only_its_own_paths);

async fn start(backend: Backend) -> Network {
    let plans = vec![RealmPlan::new("acme.com"), RealmPlan::new("matrix-3"), RealmPlan::new("été")];
    backend.start(plans, Arc::new(ManualClock::new())).await
}

async fn only_owner_can_subscribe_to_mailbox(backend: Backend) {
    let network = start(backend).await;
    let [home, peer, third] = [0, 1, 2].map(|number| network.realm(number));
    for kind in MAILBOXES {
        let mailbox = kind.subject(&home.name);
        let own = home.backbone.transport();
        let mut received =
            own.subscribe(mailbox.clone().into(), SubscribeOptions::default()).await.unwrap();
        for sender in [peer, third] {
            let text = format!("from {}", sender.name);
            let message = Message::new(mailbox.clone(), text.clone().into_bytes());
            sender.backbone.transport().publish(message, PublishOptions::default()).await.unwrap();
            assert_eq!(received.next().await.unwrap().unwrap().payload(), text.as_bytes());
        }
        if backend != Backend::Memory {
            let options = SubscribeOptions::default();
            let denied =
                third.backbone.transport().subscribe(mailbox.clone().into(), options).await;
            assert_eq!(denied.unwrap_err().kind(), ErrorKind::Denied);
            let message = Message::new(mailbox, b"to myself".to_vec());
            let denied = own.publish(message, PublishOptions::default()).await;
            assert_eq!(denied.unwrap_err().kind(), ErrorKind::Denied);
        }
    }
    network.assert_subscriptions(&BTreeSet::new()).await;
}

async fn wildcard_subscriptions_are_refused(backend: Backend) {
    let network = start(backend).await;
    for wildcard in ["mx/in/1/acme.*", "public.ingress.*", "public.>", "*.*", ">"] {
        let filter = Filter::new(wildcard).unwrap();
        for realm in &network.realms {
            let transport = realm.backbone.transport();
            let refused = transport.subscribe(filter.clone(), SubscribeOptions::default()).await;
            let kind = refused.unwrap_err().kind();
            let expected =
                if backend == Backend::Memory { ErrorKind::Unsupported } else { ErrorKind::Denied };
            assert_eq!(kind, expected, "{wildcard}");
        }
    }
    let mut subscriptions = Vec::new();
    for realm in &network.realms {
        for topic in realm.mailboxes() {
            let transport = realm.backbone.transport();
            let options = SubscribeOptions::default();
            subscriptions.push(transport.subscribe(topic.into(), options).await.unwrap());
        }
    }
    network.assert_subscriptions(&network.mailboxes()).await;
    drop(subscriptions);
    network.assert_subscriptions(&BTreeSet::new()).await;
}

async fn gateways_share_their_realms_mailboxes(backend: Backend) {
    let plans = vec![RealmPlan::new("acme.com").with_gateway(), RealmPlan::new("matrix-3")];
    let network = backend.start(plans, Arc::new(ManualClock::new())).await;
    let [home, peer] = [0, 1].map(|number| network.realm(number));
    let group = QueueGroup::new("mx-edge").unwrap();
    let options = SubscribeOptions { group: Some(group), ..SubscribeOptions::default() };
    for mailbox in home.mailboxes() {
        let subscribe = async |connection: &Connection, options: &SubscribeOptions| {
            let transport = connection.transport();
            transport.subscribe(mailbox.clone().into(), options.clone()).await
        };
        let ungrouped = subscribe(&home.backbone, &SubscribeOptions::default()).await;
        assert_eq!(ungrouped.unwrap_err().kind(), ErrorKind::Denied);
        let mut one = subscribe(&home.backbone, &options).await.unwrap();
        let mut other = subscribe(&home.replica, &options).await.unwrap();
        for number in 0..20_u8 {
            let message = Message::new(mailbox.clone(), vec![number]);
            peer.backbone.transport().publish(message, PublishOptions::default()).await.unwrap();
        }
        let mut received = BTreeSet::new();
        while received.len() < 20 {
            let message = tokio::select! {
                message = one.next() => message,
                message = other.next() => message,
            };
            let message = message.unwrap().unwrap();
            assert!(received.insert(message.payload().to_vec()), "duplicate: {message:?}");
        }
    }
}

async fn local_request_returns_reply_error_or_no_responders(backend: Backend) {
    let plan = RealmPlan::new("acme.com")
        .accepts("app.accepts.echo")
        .accepts("app.accepts.fail")
        .accepts("app.accepts.unserved");
    let network = backend.start(vec![plan], Arc::new(ManualClock::new())).await;
    let realm = network.realm(0);
    let host = ComponentHost::new(realm.name.clone(), realm.app.clone(), HostOptions::default());
    let echo = |call: Call| async move {
        assert!(call.is_local());
        Ok(call.params)
    };
    let fail = |_: Call| async { Err(ErrorBody::new("app.CLOSED", "service is closed")) };
    let _echo = host.accept(path("app.accepts.echo"), echo).await.unwrap();
    let _fail = host.accept(path("app.accepts.fail"), fail).await.unwrap();

    let options = LocalOptions::default();
    let name = realm.name.clone();
    let bus = realm.gateway.clone();
    let client = LocalRequestReplyClient::new(name, bus, options).await.unwrap();
    let body = RawJson::new(r#"{"n": 12.50, "big": 12345678901234567890}"#).unwrap();
    assert_eq!(client.request(&path("app.accepts.echo"), &body).await.unwrap(), body);
    let failed = client.request(&path("app.accepts.fail"), &body).await.unwrap_err();
    let LocalError::Failed(error_body) = failed else { panic!("{failed}") };
    assert_eq!(error_body.code, "app.CLOSED");
    let error = client.request(&path("app.accepts.unserved"), &body).await.unwrap_err();
    assert!(matches!(error, LocalError::NoResponders { .. }), "{error}");
    assert_eq!(client.counts().pending, 0);
}

async fn component_can_use_only_its_own_paths(backend: Backend) {
    let plan = RealmPlan::new("acme.com").accepts("app.accepts.echo").emits("app.emits.updated");
    let network = backend.start(vec![plan], Arc::new(ManualClock::new())).await;
    let realm = network.realm(0);
    let host = ComponentHost::new(realm.name.clone(), realm.app.clone(), HostOptions::default());
    host.emit(&path("app.emits.updated"), &RawJson::NULL).await.unwrap();
    let echo = |call: Call| async move { Ok(call.params) };
    let denied = host.accept(path("shop.accepts.buy"), echo).await.unwrap_err();
    assert!(denied.to_string().contains("denied"), "{denied}");
    let denied = host.emit(&path("shop.emits.sold"), &RawJson::NULL).await.unwrap_err();
    assert!(denied.to_string().contains("denied"), "{denied}");
}
