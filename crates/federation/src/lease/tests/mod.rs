mod commands;
mod failover;
mod forwarding;
mod model;
mod table;

use std::sync::Arc;
use std::time::Duration;

use mesh_core::mx::Profile;
use serde_json::Value;

use super::*;
use crate::testing::*;

const SUBSCRIBE: &str = "_federation.accepts.subscribe";
const REFRESH: &str = "_federation.accepts.refresh";
const UNSUBSCRIBE: &str = "_federation.accepts.unsubscribe";
const SOURCE: &str = "stock.emits.changed";
const STOCK: &str = r#"{"sourcePath": "stock.emits.changed", "sinkPath": "window.emits.stock"}"#;

async fn start(fixture: &Fixture, options: FederationOptions) -> FederationFacade {
    FederationFacade::start(&fixture.host("g1"), fixture.connect(), options).await.unwrap()
}

async fn facade(fixture: &Fixture) -> FederationFacade {
    start(fixture, FederationOptions::default()).await
}

async fn subscribe(fixture: &Fixture, from: Caller<'_>, body: &str) -> String {
    let reply = fixture.request(SUBSCRIBE, Some(from), body).await.unwrap();
    reply["id"].as_str().unwrap().to_owned()
}

fn by_id(id: &str) -> String {
    format!(r#"{{"id": "{id}"}}"#)
}

/// Returns the notices among the received events.
fn notices(received: &[ReceivedEvent]) -> Vec<NoticeKind> {
    let notices = received.iter().filter(|event| event.path == "window.emits.lease-notice");
    notices.map(|event| Notice::parse(&json(&event.body)).unwrap().kind).collect()
}

/// Returns the bodies of the forwarded events.
fn events(received: &[ReceivedEvent]) -> Vec<&str> {
    let events = received.iter().filter(|event| event.path == "window.emits.stock");
    events.map(|event| &*event.body).collect()
}

fn request(source: &str, sink_realm: &str) -> LeaseRequest {
    LeaseRequest {
        source: path(source),
        sink_realm: realm(sink_realm),
        sink_path: path("window.emits.stock"),
        profile: Profile::MxEnv1,
        duration: None,
    }
}
