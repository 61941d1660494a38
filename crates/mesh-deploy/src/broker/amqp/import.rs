//! Gives a broker the definitions that it lacks.
//!
//! Only the rows that differ are sent, because a broker can close the connections of a user whose
//! rows it imports.
//!
//! RabbitMQ imports `permissions` before `topic_permissions`, keeps what it has imported when a row
//! fails, and may even report success. A user with the first but not the second can publish with any
//! routing key. So the grants follow in a second request, after the rest has been read back.

use mesh_policy::compose::rabbit::Definitions;
use serde_json::{Value, json};

use super::export::Export;
use super::management::{Management, api_error};
use crate::error::{Error, Result};

/// The sections that are verified after an import. An existing queue keeps its arguments.
const VERIFIED: [&str; 5] = ["users", "permissions", "topic_permissions", "policies", "bindings"];

/// Imports the rows of `definitions` that differ from `existing`. The caller must [`verify`] them.
pub(super) async fn run(
    management: &Management<'_>,
    definitions: &Definitions,
    existing: &Export,
) -> Result<()> {
    let api = &management.api;
    let mut document = changed_rows(definitions, existing);
    if existing.is_lavinmq() {
        let permissions = split_for_lavinmq(&mut document, definitions, existing);
        api.import(&document).await.map_err(api_error)?;
        for row in &permissions {
            api.set_permissions(row).await.map_err(api_error)?;
        }
        return Ok(());
    }
    let grants = std::mem::replace(&mut document["permissions"], json!([]));
    api.import(&document).await.map_err(api_error)?;
    if !grants.is_null() {
        confirm(definitions, &management.export().await?, &["topic_permissions"])?;
        api.import(&json!({ "permissions": grants })).await.map_err(api_error)?;
    }
    Ok(())
}

/// Fails unless the broker has all of `definitions`.
pub(super) fn verify(definitions: &Definitions, export: &Export) -> Result<()> {
    confirm(definitions, export, &VERIFIED)
}

fn confirm(definitions: &Definitions, export: &Export, sections: &[&str]) -> Result<()> {
    let Some(row) = definitions.missing_in(&export.json, sections).into_iter().next() else {
        return Ok(());
    };
    Err(Error::unavailable(format!("the broker did not import {row}"), "check the broker's log"))
}

/// Returns the document to import. A user that was taken over keeps its management tags, because it
/// may be the administrator.
fn changed_rows(definitions: &Definitions, existing: &Export) -> Value {
    let mut document = definitions.difference(&existing.json).to_json();
    // A virtual host is compared only by its name, but its description can change too.
    document["vhosts"] = definitions.rows("vhosts").into();
    for row in document.get_mut("users").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(user) = row["name"].as_str().and_then(|login| existing.user(login)) {
            row["tags"] = user["tags"].clone();
        }
    }
    document
}

/// Adapts `document` to LavinMQ, and returns the `permissions` that must be set one by one afterwards.
///
/// There, importing a user erases its permissions in every virtual host, so the same document must
/// restore them. Those of the other users are set singly, which reaches their open connections.
fn split_for_lavinmq(
    document: &mut Value,
    definitions: &Definitions,
    existing: &Export,
) -> Vec<Value> {
    let users = document["users"].as_array().cloned().unwrap_or_default();
    let is_imported = |row: &&Value| users.iter().any(|user| user["name"] == row["user"]);
    let changed = document["permissions"].as_array().into_iter().flatten();
    let single = changed.filter(|row| !is_imported(row)).cloned().collect();

    let old_rows = existing.json["permissions"].as_array().into_iter().flatten();
    let elsewhere = old_rows.filter(|row| row["vhost"] != existing.vhost);
    let restored = definitions.rows("permissions").iter().chain(elsewhere).filter(is_imported);
    document["permissions"] = restored.cloned().collect();
    single
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns a recorded import, and what LavinMQ exported afterwards.
    fn recorded() -> (Definitions, Export) {
        let read = |name| -> Value {
            let path = format!("../../tests/fixtures/lavinmq-2.9.1/definitions-{name}.json");
            mesh_core::json::from_slice(&fs::read(path).unwrap()).unwrap()
        };
        let definitions = Definitions::parse(&read("post")["request"].to_string()).unwrap();
        (definitions, Export { json: read("get")["body"].take(), vhost: "mesh".to_owned() })
    }

    #[test]
    fn topic_permissions_are_verified_except_on_lavinmq() {
        let (definitions, mut export) = recorded();
        assert_eq!(export.adapt(definitions.clone()).missing_in(&export.json, &VERIFIED), [""; 0]);
        export.json["lavinmq_version"].take();
        assert_eq!(export.adapt(definitions).missing_in(&export.json, &VERIFIED).len(), 4);
    }

    #[test]
    fn lavinmq_imports_only_users_with_a_new_password() {
        let (definitions, mut export) = recorded();
        // `host.n1` has an old password and another virtual host, and `n1.shop` old permissions.
        export.json["users"][1]["password_hash"] = json!("old");
        export.json["permissions"][0]["user"] = json!("host.n1");
        export.json["permissions"][3]["write"] = json!("");
        let mut document = changed_rows(&definitions, &export);
        let permissions = split_for_lavinmq(&mut document, &definitions, &export);
        let column = |rows: &Value, field: &str| {
            Vec::from_iter(rows.as_array().unwrap().iter().map(|row| row[field].clone()))
        };
        assert_eq!(column(&document["users"], "name"), ["host.n1"]);
        assert_eq!(column(&document["permissions"], "vhost"), ["mesh", "/"]);
        assert_eq!(column(&permissions.into(), "user"), ["n1.shop"]);
    }
}
