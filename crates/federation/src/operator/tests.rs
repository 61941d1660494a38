use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::mx::Profile;

use super::*;
use crate::lease::FederationOptions;
use crate::session::SessionLimits;
use crate::testing::{Fixture, mx, realm};

struct TestContext {
    fixture: Fixture,
    facade: FederationFacade,
    sessions: Arc<SessionDirectory>,
    _api: AdminApi,
}

async fn setup() -> TestContext {
    let fixture = Fixture::new();
    let host = fixture.host("g1");
    let facade = FederationFacade::start(&host, fixture.connect(), FederationOptions::default())
        .await
        .unwrap();
    let clock = Arc::new(fixture.clock.clone());
    let sessions = SessionDirectory::open(clock, SessionLimits::default(), None).await.unwrap();
    let sessions = Arc::new(sessions);
    let api = AdminApi::start(&host, &facade, &sessions).await.unwrap();
    TestContext { fixture, facade, sessions, _api: api }
}

#[tokio::test]
async fn leases_can_be_paged_and_evicted() {
    let context = setup().await;
    let body = r#"{"sourcePath": "stock.emits.changed", "sinkPath": "window.emits.stock"}"#;
    for n in 0..5 {
        let shop = format!("shop{n}");
        context
            .fixture
            .request("_federation.accepts.subscribe", Some(mx(&shop)), body)
            .await
            .unwrap();
    }
    let mut realms = BTreeSet::new();
    let mut request = r#"{"limit": 2}"#.to_owned();
    let mut pages = 0;
    let last = loop {
        let page =
            context.fixture.request("_operator.accepts.leases", None, &request).await.unwrap();
        assert_eq!(page["total"], 5);
        pages += 1;
        for lease in page["leases"].as_array().unwrap() {
            assert_eq!(lease["sourcePath"], "stock.emits.changed");
            assert_eq!(lease["profile"], "mxenv1");
            realms.insert(lease["sinkRealm"].as_str().unwrap().to_owned());
        }
        match page.get("next") {
            Some(next) => request = format!(r#"{{"limit": 2, "offset": {next}}}"#),
            None => break page,
        }
    };
    assert_eq!((pages, realms.len()), (3, 5));
    let id = last["leases"][0]["id"].as_str().unwrap();
    let evict = format!(r#"{{"id": "{id}"}}"#);
    for ended in [true, false] {
        let reply = context.fixture.request("_operator.accepts.evict", None, &evict).await.unwrap();
        assert_eq!(reply["ended"], ended);
    }
    assert_eq!(context.facade.status().leases, 4);
    let unknown =
        context.fixture.request("_operator.accepts.evict", None, r#"{"id": "x"}"#).await.unwrap();
    assert_eq!(unknown["ended"], false);
}

#[tokio::test]
async fn sessions_are_listed() {
    let context = setup().await;
    for tab in ["ada.laptop", "ada.phone"] {
        context.sessions.register("ada", &realm(tab), Profile::Matrix3).await.unwrap();
    }
    let page = context.fixture.request("_operator.accepts.sessions", None, "null").await.unwrap();
    assert_eq!(page["total"], 2);
    assert!(page.get("next").is_none());
    assert_eq!(page["sessions"][0]["principalKey"], "ada");
    assert_eq!(page["sessions"][0]["profile"], "matrix3");
    let clamped = context
        .fixture
        .request("_operator.accepts.sessions", None, r#"{"limit": 0}"#)
        .await
        .unwrap();
    assert_eq!(clamped["sessions"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn remote_callers_and_invalid_requests_are_rejected() {
    let context = setup().await;
    for command in ["leases", "evict", "sessions"] {
        let path = format!("_operator.accepts.{command}");
        let result = context.fixture.request(&path, Some(mx("shop")), r#"{"id": "x"}"#).await;
        assert_eq!(result.unwrap_err().code, "MX.EDGE.POLICY_DENIED", "{command}");
    }
    for body in ["[]", r#"{"limit": -1}"#, r#"{"offset": "a"}"#] {
        let result = context.fixture.request("_operator.accepts.leases", None, body).await;
        assert_eq!(result.unwrap_err().code, "MX.EDGE.BAD_REQUEST", "{body}");
    }
}
