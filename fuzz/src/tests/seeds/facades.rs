//! Bodies about leases and sessions.

use mesh_core::mx::Topic;
use mesh_core::name::RealmName;
use mesh_testkit::strategies as any;
use serde_json::json;

use super::{Seeds, kind, made};
use crate::targets::notices;

pub(super) fn facades() -> Seeds {
    let realm: RealmName = "acme.example".parse()?;
    let mut seeds = Vec::new();
    let mut asked = vec![
        json!(null),
        json!({ "principalKey": "ada" }),
        json!({ "principalKey": "eve" }),
        json!({ "id": format!("{:032x}", 7), "leaseMs": 1 }),
    ];
    for (source, sink) in made(10, (any::emits_path(), any::emits_path())) {
        seeds.extend(notices(&source, &sink).map(|body| kind(3, body.as_str())));
        asked.push(
            json!({ "sourcePath": source.as_str(), "sinkPath": sink.as_str(), "leaseMs": 9 }),
        );
        if let Ok(topic) = Topic::internal(&realm, &source) {
            asked.push(json!({ "sourceTopic": topic.to_string(), "sinkPath": sink.as_str() }));
        }
    }
    seeds.extend(asked.iter().map(|body| kind(3, body.to_string())));
    Ok(seeds)
}
