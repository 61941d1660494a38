//! Requests and events from other realms, in both profiles.

use mesh_federation::Call;

use crate::federation::fixture::*;

test_on!(
    all:
    reply_uses_profile_of_request,
    reply_uses_mailbox_kind_of_request,
    backbone_has_only_mailbox_subscriptions,
    silent_component_causes_a_timeout,
    unserved_command_is_refused_immediately,
    event_is_published_locally_with_its_bare_body
);

async fn start(backend: Backend, clock: &ManualClock) -> Network {
    let home = RealmPlan::new("acme.com").with_gateway();
    let home = home.accepts("shop/app.accepts.greet").accepts("app.accepts.other");
    let plans = vec![home, RealmPlan::new("été.example"), RealmPlan::new("matrix-3")];
    backend.start(plans, Arc::new(clock.clone())).await
}

async fn reply_uses_profile_of_request(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let mut home = Gateway::start(network.realm(0)).await;
    let echo = |call: Call| async move {
        let remote = call.remote.unwrap();
        assert_eq!(remote.realm.as_str(), "été.example");
        assert_eq!(remote.principal_key.as_deref(), Some("https%3A%2F%2Fid|ada"));
        Ok(call.params)
    };
    home.register("shop/app.accepts.greet", echo).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    for profile in PROFILES {
        let mut command =
            peer.command(&network.realm(0).name, "shop/app.accepts.greet", profile.name(), BODY);
        command.principal = Some(r#"{"iss":"https://id","sub":"ada"}"#.to_owned());
        assert_eq!(peer.request(profile, &command).await.as_deref(), Ok(BODY));
    }
    drop(peer);
    home.close().await;
}

async fn reply_uses_mailbox_kind_of_request(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let mut home = Gateway::start(network.realm(0)).await;
    home.register_echo("app.accepts.other").await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let acme = &network.realm(0).name;
    for (number, mailbox) in MAILBOXES.into_iter().enumerate() {
        for profile in PROFILES {
            let id = format!("m-{number}-{profile}");
            let command = peer.command(acme, "app.accepts.other", &id, "[1]");
            peer.publish(acme, mailbox, command.bytes(profile)).await;
            let content = Content::Reply { id, outcome: Ok("[1]".to_owned()) };
            assert_eq!(peer.receive().await, Received { mailbox, profile, content });
        }
    }
    home.close().await;
}

async fn backbone_has_only_mailbox_subscriptions(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let mut home = Gateway::start(network.realm(0)).await;
    home.register_echo("app.accepts.other").await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let third = Peer::listen(network.realm(2)).await;
    network.assert_subscriptions(&network.mailboxes()).await;
    for profile in PROFILES {
        let command =
            peer.command(&network.realm(0).name, "app.accepts.other", profile.name(), "1");
        assert_eq!(peer.request(profile, &command).await.as_deref(), Ok("1"));
    }
    network.assert_subscriptions(&network.mailboxes()).await;
    drop((peer, third));
    home.close().await;
    network.assert_subscriptions(&[].into()).await;
}

async fn silent_component_causes_a_timeout(backend: Backend) {
    let clock = ManualClock::new();
    let network = start(backend, &clock).await;
    let mut home = Gateway::start(network.realm(0)).await;
    let silent = |_: Call| async {
        std::future::pending::<()>().await;
        Ok(RawJson::NULL)
    };
    home.register("app.accepts.other", silent).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    for profile in PROFILES {
        let command =
            peer.command(&network.realm(0).name, "app.accepts.other", profile.name(), "1");
        peer.send(profile, &command).await;
        home.wait_pending(1).await;
        clock.advance(Duration::from_secs(5)).await;
        let outcome = Err("MX.EDGE.TIMEOUT".to_owned());
        let content = Content::Reply { id: profile.name().to_owned(), outcome };
        assert_eq!(peer.receive().await.content, content);
        home.wait_pending(0).await;
    }
    home.close().await;
}

async fn unserved_command_is_refused_immediately(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let home = Gateway::start(network.realm(0)).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    for profile in PROFILES {
        let command =
            peer.command(&network.realm(0).name, "app.accepts.other", profile.name(), "1");
        let refused = peer.request(profile, &command).await.unwrap_err();
        assert!(refused.starts_with("MX.EDGE.") && refused != "MX.EDGE.TIMEOUT", "{refused}");
    }
    home.close().await;
}

async fn event_is_published_locally_with_its_bare_body(backend: Backend) {
    let clock = ManualClock::new();
    let plan = RealmPlan::new("acme.com").with_gateway().receives("app.emits.notified");
    let plans = vec![plan, RealmPlan::new("été.example")];
    let network = backend.start(plans, Arc::new(clock)).await;
    let home = Gateway::start(network.realm(0)).await;
    let topic = mesh_core::mx::Topic::internal(&network.realm(0).name, &path("app.emits.notified"));
    let transport = network.realm(0).app.transport();
    let received = transport.subscribe(topic.unwrap().into(), Default::default()).await;
    let mut received = received.unwrap();
    let peer = Peer::listen(network.realm(1)).await;
    for profile in PROFILES {
        let event =
            peer.command(&network.realm(0).name, "app.emits.notified", profile.name(), BODY);
        peer.send(profile, &event.event()).await;
        assert_eq!(received.next().await.unwrap().unwrap().payload(), BODY.as_bytes());
    }
    drop(peer);
    home.close().await;
}
