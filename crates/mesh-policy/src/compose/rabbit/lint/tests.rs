use mesh_core::identity::Principal;
use mesh_core::manifest::{Mesh, ModuleManifest};
use mesh_core::name::ModuleName;
use serde_json::json;

use super::*;
use crate::compose::rabbit::{VhostBuilder, VhostUser};

const HASH: &str = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR";

fn valid_definitions() -> Value {
    let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']\nconsumes = ['crm.>']";
    let mail = ModuleManifest::parse("mail.toml", mail).unwrap();
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), [mail]).unwrap();
    let module: ModuleName = "mail".parse().unwrap();
    let mail = Principal::Module { node: "n1".parse().unwrap(), module };
    let permissions = mesh.permissions(&mail).unwrap();
    let hash = || PasswordHash::new(HASH).unwrap();
    let controller = Principal::Controller { name: "c1".parse().unwrap() };
    let builder = VhostBuilder::new("mesh").unwrap();
    let builder = builder.user(VhostUser::controller(controller, hash())).unwrap();
    let builder = builder.user(VhostUser::new(mail, permissions, hash())).unwrap();
    builder.topology(&mesh.topology().unwrap()).unwrap().definitions().to_json()
}

fn findings(json: &Value) -> Vec<String> {
    let definitions = Definitions::parse(&json.to_string()).unwrap();
    definitions.findings().iter().map(ToString::to_string).collect()
}

fn find_row<'j>(json: &'j mut Value, section: &str, user: &str) -> &'j mut Value {
    let rows = json[section].as_array_mut().unwrap();
    rows.iter_mut().find(|row| row["user"] == user || row["name"] == user).unwrap()
}

#[test]
fn composed_definitions_have_no_findings() {
    assert_eq!(findings(&valid_definitions()), [""; 0]);
}

#[test]
fn reports_missing_topic_permissions() {
    let mut json = valid_definitions();
    let rows = json["topic_permissions"].as_array_mut().unwrap();
    rows.retain(|row| row["user"] != "n1.mail" || row["exchange"] != "mesh.rpc");
    assert_eq!(
        findings(&json),
        ["n1.mail has no topic permissions for mesh.rpc, so all routing keys are allowed"]
    );
}

#[test]
fn reports_unsafe_settings() {
    let change = |section: &str, user: &str, field: &str, value: Value| {
        let mut json = valid_definitions();
        find_row(&mut json, section, user)[field] = value;
        findings(&json)
    };
    let anchored = r"must be empty or anchored as ^(?:…)\z";
    for (section, field, value, expected) in [
        (
            "permissions",
            "write",
            json!("mesh.events"),
            format!(r#"permissions "n1.mail" "mesh": write {anchored}"#),
        ),
        (
            "permissions",
            "read",
            json!("^(?:a)$"),
            format!(r#"permissions "n1.mail" "mesh": read {anchored}"#),
        ),
        (
            "permissions",
            "configure",
            json!("^(?:n1)\\z"),
            "n1.mail has the configure permission, so it can forge messages".into(),
        ),
        (
            "topic_permissions",
            "write",
            json!(".*"),
            format!(r#"topic_permissions "n1.mail" "mesh" "mesh.alive": write {anchored}"#),
        ),
        (
            "users",
            "password_hash",
            json!("secret"),
            "n1.mail has no salted SHA-256 password hash".into(),
        ),
        (
            "users",
            "hashing_algorithm",
            json!("rabbit_password_hashing_md5"),
            "n1.mail has no salted SHA-256 password hash".into(),
        ),
        ("users", "tags", json!("administrator"), "n1.mail has the tag administrator".into()),
        ("users", "tags", json!(["monitoring"]), "n1.mail has the tag monitoring".into()),
    ] {
        assert_eq!(change(section, "n1.mail", field, value), [expected]);
    }
    let found = change("exchanges", "mesh.rpc", "type", json!("direct"));
    assert_eq!(found, ["mesh.rpc is not a topic exchange, so routing keys are not checked"]);
    let found = change("queues", "n1.mail.events", "arguments", json!({}));
    assert_eq!(found, ["n1.mail.events is not a quorum queue, so it has no delivery limit"]);
    let mut json = valid_definitions();
    let row = find_row(&mut json, "permissions", "n1.mail");
    for permission in ["configure", "write", "read"] {
        row[permission] = ".*".into();
    }
    let found = findings(&json);
    assert!(
        found.contains(&"substrate is not the only user with full access".to_owned())
            || found.contains(&"n1.mail is not the only user with full access".to_owned()),
        "{found:?}"
    );
}

#[test]
fn reports_invalid_rows() {
    let mut json = valid_definitions();
    json["users"].as_array_mut().unwrap().retain(|row| row["name"] != "n1.mail");
    let found = findings(&json);
    assert!(
        found.contains(&r#"permissions "n1.mail" "mesh": unknown user n1.mail"#.to_owned()),
        "{found:?}"
    );
    let mut json = valid_definitions();
    json["queues"] = json!([]);
    let found = findings(&json);
    assert!(
        found.iter().any(|finding| finding.ends_with("unknown queue n1.mail.events")),
        "{found:?}"
    );
    let mut json = valid_definitions();
    let duplicate = json["users"][0].clone();
    json["users"].as_array_mut().unwrap().push(duplicate);
    assert_eq!(findings(&json), [r#"users "n1.mail": duplicate row"#]);
    let mut json = valid_definitions();
    json["queues"]
        .as_array_mut()
        .unwrap()
        .push(json!({ "name": "q".repeat(256), "vhost": "mesh" }));
    assert!(findings(&json)[0].ends_with("longer than 255 bytes"), "{:?}", findings(&json));
    let mut json = valid_definitions();
    let mut guest = json["users"][0].clone();
    guest["name"] = "guest".into();
    json["users"].as_array_mut().unwrap().push(guest);
    assert_eq!(
        findings(&json),
        ["the default user guest is defined, and its password is well known"]
    );
}
