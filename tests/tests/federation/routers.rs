//! Routing through a tree of realms.

use mesh_core::message::Message;
use mesh_core::mx::{Address, Envelope, MsgType, Party, Shard, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::PublishOptions;
use mesh_federation::router::{DropReason, RouterBridge, RouterOptions, Routes};

use crate::federation::fixture::*;

test_on!(
    all:
    message_is_routed_from_leaf_to_leaf,
    message_with_exhausted_ttl_is_dropped,
    message_to_unknown_realm_is_dropped
);

/// Each realm with its parent and children.
const TREE: [(&str, Option<&str>, &[&str]); 4] = [
    ("acme", None, &["acme.eu", "acme.us"]),
    ("acme.eu", Some("acme"), &["acme.eu.berlin"]),
    ("acme.us", Some("acme"), &[]),
    ("acme.eu.berlin", Some("acme.eu"), &[]),
];
const US: usize = 2;
const BERLIN: usize = 3;
const GREET: &str = "app.accepts.greet";

struct Tree {
    network: Network,
    routers: Vec<RouterBridge>,
}

impl Tree {
    async fn start(backend: Backend) -> Self {
        let mut plans = Vec::new();
        for (number, (name, parent, children)) in TREE.into_iter().enumerate() {
            let neighbours: Vec<&str> =
                parent.into_iter().chain(children.iter().copied()).collect();
            let plan = RealmPlan::new(name).neighbours(&neighbours).accepts(GREET);
            plans.push(if number == US { plan.with_gateway() } else { plan });
        }
        let network = backend.start(plans, Arc::new(ManualClock::new())).await;
        let mut routers = Vec::new();
        for (member, (name, parent, children)) in network.realms.iter().zip(TREE) {
            let mut routes = Routes::new(realm(name));
            if let Some(parent) = parent {
                routes = routes.with_parent(realm(parent)).unwrap();
            }
            for child in children {
                assert!(routes.add_child(realm(child)).unwrap());
            }
            let options = RouterOptions::default();
            let router = RouterBridge::start(member.backbone.clone(), routes, options).await;
            routers.push(router.unwrap());
        }
        Self { network, routers }
    }

    /// Sends a command from `acme.eu.berlin` through its own router.
    async fn send(&self, to: &RealmName, id: &str, ttl: Option<u64>, body: &str) {
        let berlin = self.network.realm(BERLIN);
        let mut envelope = Envelope::new(
            MsgType::Cmd,
            Party::new(&berlin.name, None),
            Address::new(to, path(GREET)),
        );
        envelope.msg_id = Some(id.into());
        envelope.correlation_id = Some(id.into());
        envelope.reply_to = Some(Party::new(&berlin.name, Some(path("app.accepts.reply"))));
        envelope.ttl = ttl;
        envelope.body = Some(RawJson::new(body).unwrap());
        let inbox = Topic::route_inbox(&berlin.name, Shard::default());
        let message = Message::new(inbox, envelope.encode().unwrap());
        let options = PublishOptions::default();
        berlin.backbone.transport().publish(message, options).await.unwrap();
    }

    async fn wait_dropped(&self, name: &str, reason: DropReason, count: u64) {
        let number = TREE.iter().position(|(realm, ..)| *realm == name).unwrap();
        let dropped = || self.routers[number].status().counters.dropped(reason);
        wait_until(async || dropped() >= count).await;
        assert_eq!(dropped(), count, "{name}");
    }
}

async fn message_is_routed_from_leaf_to_leaf(backend: Backend) {
    let tree = Tree::start(backend).await;
    let mut home = Gateway::start(tree.network.realm(US)).await;
    home.register_echo(GREET).await;
    let mut peer = Peer::listen(tree.network.realm(BERLIN)).await;
    let body = r#"{"n": 1.50, "big": 12345678901234567890, "a": 1, "a": 2}"#;
    // Three routers forward the message and the fourth delivers it.
    for (id, ttl) in [("m-1", None), ("m-2", Some(64)), ("m-3", Some(4))] {
        tree.send(&realm("acme.us"), id, ttl, body).await;
        let received = peer.receive().await;
        let content = Content::Reply { id: id.to_owned(), outcome: Ok(body.to_owned()) };
        assert_eq!((received.profile, received.content), (Profile::MxEnv1, content));
    }
    // The destination's guards apply to routed messages.
    tree.send(&realm("acme.us"), "m-1", None, body).await;
    home.wait_refused("replay", 1).await;
    drop(peer);
    home.close().await;
}

async fn message_with_exhausted_ttl_is_dropped(backend: Backend) {
    let tree = Tree::start(backend).await;
    let home = Gateway::start(tree.network.realm(US)).await;
    let to = realm("acme.us");
    for (id, ttl, at) in [
        ("m-0", 0, "acme.eu.berlin"),
        ("m-1", 1, "acme.eu.berlin"),
        ("m-2", 2, "acme.eu"),
        ("m-3", 3, "acme"),
    ] {
        tree.send(&to, id, Some(ttl), "1").await;
        let count = if id == "m-1" { 2 } else { 1 };
        tree.wait_dropped(at, DropReason::TtlExpired, count).await;
    }
    assert_eq!(home.gateway.status().counters.received, 0);
    home.close().await;
}

async fn message_to_unknown_realm_is_dropped(backend: Backend) {
    let tree = Tree::start(backend).await;
    tree.send(&realm("acme.eu.paris"), "m-1", None, "1").await;
    tree.wait_dropped("acme.eu", DropReason::NoChild, 1).await;
    tree.send(&realm("other.example"), "m-2", None, "1").await;
    tree.wait_dropped("acme", DropReason::NoParent, 1).await;
    for (member, router) in tree.network.realms.iter().zip(&tree.routers) {
        let dropped = router.status().counters.total_dropped();
        let expected = u64::from(matches!(member.name.as_str(), "acme" | "acme.eu"));
        assert_eq!(dropped, expected, "{}", member.name);
    }
}
