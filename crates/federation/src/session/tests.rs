mod model;

use std::sync::Arc;
use std::time::Duration;

use mesh_core::guard::{Now, PrefixDeny};
use mesh_core::mx::Profile;
use mesh_core::port::ErrorKind;
use mesh_core::store::{KeyValue, Precondition, StoreKey, WriteOutcome};
use serde_json::json as value;

use super::directory::session_key;
use super::table::SessionTable;
use super::*;
use crate::edge::{Edge, EdgeConfig, EdgeRules};
use crate::testing::*;
use crate::{MemoryKv, SeededRandom};

const REGISTER: &str = "sessions.accepts.register";
const HEARTBEAT: &str = "sessions.accepts.heartbeat";
const LOOKUP: &str = "sessions.accepts.lookup";

async fn directory(fixture: &Fixture, store: Option<&MemoryKv>) -> Arc<SessionDirectory> {
    let store = store.map(|store| Arc::new(store.clone()) as Arc<dyn KeyValue>);
    let clock = Arc::new(fixture.clock.clone());
    Arc::new(SessionDirectory::open(clock, SessionLimits::default(), store).await.unwrap())
}

async fn facade(fixture: &Fixture) -> SessionsFacade {
    let options = SessionOptions::default();
    SessionsFacade::start(&fixture.host("g1"), fixture.connect(), options).await.unwrap()
}

#[tokio::test]
async fn register_heartbeat_and_lookup() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let laptop = Some(mx("ada.laptop").for_principal("ada"));
    let phone = Some(mx("ada.phone").for_principal("ada"));
    let reply = fixture.request(REGISTER, phone, "{}").await.unwrap();
    assert_eq!(reply, value!({"tabRealm": "ada.phone", "expiresAtMs": START + 30_000}));
    fixture.advance(10).await;
    fixture.request(REGISTER, laptop, "null").await.unwrap();
    fixture.advance(10).await;
    let reply = fixture.request(HEARTBEAT, phone, "{}").await.unwrap();
    assert_eq!(reply["expiresAtMs"], START + 50_000);
    let tabs = value!({"tabs": [
        {"tabRealm": "ada.laptop", "expiresAtMs": START + 40_000},
        {"tabRealm": "ada.phone", "expiresAtMs": START + 50_000},
    ]});
    assert_eq!(fixture.request(LOOKUP, laptop, "{}").await.unwrap(), tabs);
    // A local caller names the principal.
    assert_eq!(fixture.request(LOOKUP, None, r#"{"principalKey": "ada"}"#).await.unwrap(), tabs);
    fixture.advance(20).await;
    assert_eq!(facade.directory().status().sessions, 1);
    let remaining = fixture.request(LOOKUP, phone, "null").await.unwrap();
    assert_eq!(remaining["tabs"].as_array().unwrap().len(), 1);
    let late = fixture.request(HEARTBEAT, laptop, "{}").await.unwrap_err();
    assert_eq!(late.code, codes::NOT_FOUND);
    fixture.advance(10).await;
    assert_eq!(facade.directory().status().sessions, 0);
    assert_eq!(fixture.request(LOOKUP, phone, "{}").await.unwrap(), value!({"tabs": []}));
}

#[tokio::test]
async fn identity_comes_from_gateway_not_from_body() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let claims = r#"{"tabRealm": "ada.laptop", "principalKey": "ada", "principal": "ada",
        "_mx": {"fromRealm": "ada.laptop", "incomingProfile": "mxenv1", "principalKey": "ada"}}"#;
    let attacker = Some(mx("attacker").for_principal("eve"));
    fixture.request(REGISTER, attacker, claims).await.unwrap();
    let found = fixture.request(LOOKUP, None, r#"{"principalKey": "ada"}"#).await.unwrap();
    assert_eq!(found, value!({"tabs": []}));
    let found = fixture.request(LOOKUP, None, r#"{"principalKey": "eve"}"#).await.unwrap();
    assert_eq!(found["tabs"][0]["tabRealm"], "attacker");
    // Other principals cannot be looked up.
    fixture.request(REGISTER, Some(mx("ada.laptop").for_principal("ada")), "{}").await.unwrap();
    let denied = fixture.request(LOOKUP, attacker, r#"{"principalKey": "ada"}"#).await.unwrap_err();
    assert_eq!(denied.code, "MX.EDGE.POLICY_DENIED");
    let heartbeat =
        fixture.request(HEARTBEAT, Some(mx("attacker").for_principal("ada")), claims).await;
    assert_eq!(heartbeat.unwrap_err().code, codes::NOT_FOUND);
    // A session needs a remote caller with a principal.
    for (command, from) in [
        (REGISTER, None),
        (HEARTBEAT, None),
        (REGISTER, Some(mx("x"))),
        (HEARTBEAT, Some(mx("x"))),
        (LOOKUP, Some(mx("x"))),
    ] {
        let error = fixture.request(command, from, claims).await.unwrap_err();
        assert_eq!(error.code, "MX.EDGE.BAD_REQUEST", "{command}");
    }
    let error = fixture.request(LOOKUP, None, "[1]").await.unwrap_err();
    assert_eq!(error.code, "MX.EDGE.BAD_REQUEST");
    let long = "x".repeat(600);
    let error =
        fixture.request(REGISTER, Some(mx("x").for_principal(&long)), "{}").await.unwrap_err();
    assert_eq!(error.code, "MX.EDGE.BAD_REQUEST");
    assert_eq!(facade.directory().status().sessions, 2);
}

#[tokio::test]
async fn push_reports_the_outcome_for_each_tab() {
    let fixture = Fixture::new();
    let backbone = FaultyTransport::new(fixture.connect());
    let backbone =
        backbone.fail(mailbox("ada.denied", Profile::MxEnv1), ErrorKind::Denied).connection();
    let options = SessionOptions::default();
    let facade = SessionsFacade::start(&fixture.host("g1"), backbone, options).await.unwrap();
    let mut laptop = fixture.mailbox("ada.laptop", Profile::MxEnv1).await;
    let mut old = fixture.mailbox("ada.old", Profile::Matrix3).await;
    let mut bob = fixture.mailbox("bob", Profile::MxEnv1).await;
    for from in [mx("ada.laptop"), mx("ada.denied"), legacy("ada.old")] {
        fixture.request(REGISTER, Some(from.for_principal("ada")), "{}").await.unwrap();
    }
    fixture.request(REGISTER, Some(mx("bob").for_principal("bob")), "{}").await.unwrap();
    let body = json(r#"{"n": 1e400}"#);
    let results = facade.push("ada", &path("root.push.emits.message"), &body).await;
    let outcomes: Vec<_> =
        results.iter().map(|tab| (tab.tab_realm.as_str(), tab.outcome.is_ok())).collect();
    assert_eq!(outcomes, [("ada.denied", false), ("ada.laptop", true), ("ada.old", true)]);
    assert!(matches!(results[0].outcome, Err(PushError::Backbone(_))));
    for mailbox in [&mut laptop, &mut old] {
        let received = mailbox.drain().await;
        assert_eq!(received.len(), 1);
        assert_eq!(
            (&*received[0].path, &*received[0].body),
            ("root.push.emits.message", body.as_str())
        );
    }
    assert_eq!(bob.drain().await, []);
    // A legacy realm would treat an event on an `accepts` path as a command.
    let results = facade.push("ada", &path("root.accepts.message"), &body).await;
    assert!(matches!(results[2].outcome, Err(PushError::Event(_))));
    assert!(old.drain().await.is_empty());
    assert!(facade.push("unknown", &path("root.push.emits.message"), &body).await.is_empty());
}

#[tokio::test]
async fn restored_sessions_and_commands_follow_the_current_policy() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let previous = directory(&fixture, Some(&store)).await;
    previous.register("ada", &realm("laptop"), Profile::MxEnv1).await.unwrap();
    let config = EdgeConfig::new(realm("home"));
    let options = SessionOptions {
        store: Some(Arc::new(store)),
        policy: Some(config.facade_policy(Arc::new(fixture.clock.clone()))),
        ..SessionOptions::default()
    };
    let edge = Edge::new(config, Arc::new(SeededRandom::new(1))).unwrap();
    let host = fixture.host("g1");
    let facade = SessionsFacade::start(&host, fixture.connect(), options).await.unwrap();
    for (rules, open) in [
        (EdgeRules::default(), true),
        (EdgeRules::default().policy(PrefixDeny::new(["sessions"])), false),
        (EdgeRules::default().policy(PrefixDeny::new(["admin"])), true),
    ] {
        edge.reload(rules).unwrap();
        let pushed = facade.push("ada", &path("root.emits.message"), &json("1")).await;
        let found = fixture.request(LOOKUP, None, r#"{"principalKey": "ada"}"#).await.unwrap();
        assert_eq!([pushed.len(), found["tabs"].as_array().unwrap().len()], [usize::from(open); 2]);
        for command in [REGISTER, HEARTBEAT, LOOKUP] {
            let reply =
                fixture.request(command, Some(mx("laptop").for_principal("ada")), "{}").await;
            assert_eq!(reply.is_ok(), open, "{command}");
        }
    }
}

#[tokio::test]
async fn sessions_are_shared_and_survive_restart() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let one = directory(&fixture, Some(&store)).await;
    let two = directory(&fixture, Some(&store)).await;
    let laptop = realm("ada.laptop");
    one.register("ada", &laptop, Profile::Matrix3).await.unwrap();
    fixture.clock.advance(Duration::from_secs(5)).await;
    assert_eq!(two.heartbeat("ada", &laptop).await.unwrap().profile, Profile::Matrix3);
    run_until_idle().await;
    let now = Now::from_clock(&fixture.clock);
    for directory in [&one, &two] {
        let tabs = directory.lookup("ada");
        assert_eq!(tabs.len(), 1);
        assert_eq!(tabs[0].expires_at(now).as_millis(), START + 35_000);
    }
    drop((one, two));
    fixture.advance(10).await;
    assert_eq!(fixture.clock.pending_timers(), 0);
    let three = directory(&fixture, Some(&store)).await;
    assert_eq!(three.lookup("ada").len(), 1);
    fixture.advance(20).await;
    assert_eq!((three.lookup("ada").len(), three.status().sessions), (0, 0));
    assert!(three.heartbeat("ada", &laptop).await.is_err());
}

#[tokio::test]
async fn invalid_records_are_counted_and_skipped() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let record = |realm: &str, version: u8, profile: &str| {
        format!(
            r#"{{"v":{version},"principal":"ada","tabRealm":"{realm}","profile":"{profile}",
            "expiresAtMs":9999999999999}}"#
        )
    };
    let key = |name: &str| session_key("ada", &realm(name)).unwrap();
    let other = StoreKey::new("session.0123").unwrap();
    let entries = [
        (key("a"), record("a", 1, "matrix3")),
        (key("b"), record("b", 2, "mxenv1")),
        (key("c"), record("c", 1, "later")),
        (key("d"), record("not d", 1, "mxenv1")),
        (key("e"), "\u{0}".to_owned()),
        (other, record("a", 1, "mxenv1")),
        (StoreKey::new("lease.1").unwrap(), "{}".to_owned()),
    ];
    for (key, value) in entries {
        let day = Duration::from_secs(86_400);
        let written = store.write(&key, value.into(), day, Precondition::Any).await.unwrap();
        assert!(matches!(written, WriteOutcome::Done(_)));
    }
    let directory = directory(&fixture, Some(&store)).await;
    let status = directory.status();
    assert_eq!((status.sessions, status.invalid_records), (1, 5));
    // The stored expiry is capped at the session lifetime.
    fixture.advance(30).await;
    assert_eq!(directory.lookup("ada"), []);
}

#[tokio::test]
async fn listed_realm_is_exempt_from_shared_limits() {
    let limits = SessionLimits { per_principal: 1, total: 1, ..Default::default() };
    let directory = SessionDirectory::open(Arc::new(Fixture::new().clock), limits, None);
    let directory = directory.await.unwrap().with_listed(listed("shop"));
    for (tab, accepted) in [("a", true), ("b", false), ("shop", true)] {
        assert_eq!(directory.register("ada", &realm(tab), Profile::MxEnv1).await.is_ok(), accepted);
    }
}

#[test]
fn older_revision_is_ignored() {
    let mut table = SessionTable::default();
    let laptop = realm("laptop");
    let session = table.plan(&SessionLimits::default(), "ada", &laptop, Profile::MxEnv1, now_at(0));
    let session = Session { revision: 5, ..session.unwrap() };
    table.insert(session.clone());
    table.insert(Session { revision: 4, expiry_ms: 99, ..session.clone() });
    assert_eq!(table.get("ada", &laptop), Some(&session));
}
