//! The rules of newer releases of RabbitMQ, which a proxy adds to the shared node.

use mesh_core::port::ErrorKind;
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, RequestError, ToolCall};
use mesh_tests::servers::rabbit::{self, Rules, RulesProxy};
use mesh_tests::wait::poll_api;
use serde_json::json;

use super::super::rabbitmq::OnRabbit;
use super::*;

/// Gives the mesh's broker these rules, for as long as the result exists.
async fn follow(mesh: &OnRabbit, rules: Rules) -> RulesProxy {
    let proxy = RulesProxy::start(rabbit::shared().await.unwrap(), rules).await.unwrap();
    let file = mesh.project.read("mesh.toml");
    let address = file.split("amqps://").nth(1).unwrap().split('/').next().unwrap();
    mesh.project.edit("mesh.toml", address, &proxy.address.to_string());
    mesh.project
        .write(".mesh/management.json", json!({ "url": proxy.management.url() }).to_string());
    proxy
}

/// Returns a mesh in which `mail` calls the tool of `shop`.
async fn with_tool(name: &'static str) -> OnRabbit {
    let mesh = OnRabbit::new(name).await;
    let project = &mesh.project;
    let shop = format!("{{ module = 'shop', manifest = 'shop.toml', nodes = ['{name}'] }}");
    project.edit("mesh.toml", "assignments = [", &format!("assignments = [{shop}, "));
    let tools = "tools = [{ name = 'echo', description = 'Echoes.' }]";
    project.write("shop.toml", format!("name = 'shop'\nversion = '1'\n{tools}"));
    project.write("mail.toml", format!("calls = ['shop.echo']\n{MAIL}"));
    mesh
}

async fn start(mesh: &OnRabbit, module: &str) -> Broker {
    let file = mesh.project.path(&mesh.mail_file().replace("mail", module));
    let manifest = mesh.project.read(&format!("{module}.toml"));
    let manifest = ModuleManifest::parse(module, &manifest).unwrap();
    let connection = mesh_sdk::connect_without_store(file).await.unwrap();
    Broker::builder(connection).manifest(&manifest).build().unwrap()
}

async fn echo(mail: &Broker) -> Result<u32, RequestError> {
    mail.request(("shop", "echo"), &7).await
}

/// Replaces `emits` with events whose names have little in common.
fn emit_unrelated_events(mesh: &OnRabbit, count: u64) {
    let name = |number: u64| format!("e{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let names = Vec::from_iter((0..count).map(name));
    mesh.project.write("mail.toml", format!("name = 'mail'\nversion = '1'\nemits = {names:?}"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn caller_may_look_its_tool_up_once_the_mesh_is_applied() {
    let mesh = with_tool("lookup").await;
    let project = &mesh.project;
    let proxy = follow(&mesh, Rules::NEWEST).await;
    project.ok(&[INSTALL]);
    assert_contains!(project.ok(&["status"]), "\nhealthy");

    // Only the lookup can show that nobody serves the tool.
    let mail = start(&mesh, "mail").await;
    let error = echo(&mail).await.unwrap_err();
    assert!(matches!(error, RequestError::Unavailable(_)), "{error:?}");
    let shop = start(&mesh, "shop").await;
    shop.handle("echo", async |call: ToolCall| Ok(call.decode::<u32>()?)).await.unwrap();
    assert_eq!(echo(&mail).await.unwrap(), 7);
    mail.close(Duration::ZERO).await;

    // These are the permissions that version 0.1.0 has given a caller.
    let path = ["permissions", mesh.host.name(), "lookup.mail"];
    let read = proxy.management.get(&path).await.unwrap()["read"].take();
    let old = json!({ "configure": "", "write": r"^(?:mesh\.events|mesh\.rpc)\z", "read": read });
    proxy.management.put(&path, &old).await.unwrap();
    assert_contains!(project.any_status(), "permissions of lookup.mail differ", "mesh apply");
    assert_contains!(project.ok(&["apply"]), "these reconnect: lookup.mail;");
    assert_contains!(project.ok(&["status"]), "\nhealthy");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn broker_that_refuses_the_modules_is_not_healthy_but_still_revokes() {
    let mesh = with_tool("refusing").await;
    let project = &mesh.project;
    let unknown = Rules { version: "9.0.0", lookup_permissions: &["configure"], ..Rules::NEWEST };
    let _unknown = follow(&mesh, unknown).await;
    project.ok(&[INSTALL]);
    let status = project.any_status();
    assert_contains!(&status, "not let refusing.mail receive events", "not let refusing.mail call");
    assert!(!status.contains("\nhealthy") && !status.contains("publish events"), "{status}");

    let _known = follow(&mesh, Rules { version: "4.2.6", ..unknown }).await;
    assert_contains!(project.fails(&["apply"]), "RabbitMQ 4.2.6 cannot run");
    assert_contains!(project.any_status(), "RabbitMQ 4.2.6 cannot run");
    project.ok(&[REVOKE, "refusing.mail"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn status_reports_what_else_keeps_a_caller_from_working() {
    let mesh = with_tool("hindered").await;
    let (project, api, vhost) = (&mesh.project, mesh.host.management(), mesh.host.name());
    project.ok(&[INSTALL]);
    api.delete(&["queues", vhost, "reply.hindered.mail"]).await.unwrap();
    let tool = "serve.shop.echo";
    api.delete(&["bindings", vhost, "e", "mesh.rpc", "q", tool, tool]).await.unwrap();
    assert_contains!(project.any_status(), "lack a binding: reply.hindered.mail, serve.shop.echo");
    project.ok(&["apply"]);
    assert_contains!(project.ok(&["status"]), "\nhealthy");

    let listed = async || api.get(&["connections", "username", "hindered.mail"]).await.unwrap();
    poll_api(async || listed().await == json!([])).await;
    let limit = ["user-limits", "hindered.mail", "max-connections"];
    api.put(&limit, &json!({ "value": 0 })).await.unwrap();
    assert_contains!(project.any_status(), "not let hindered.mail call tools", "limit");
    api.put(&limit, &json!({ "value": 2 })).await.unwrap();
    let _mail = start(&mesh, "mail").await;
    assert_contains!(project.ok(&["status"]), "hindered.mail is connected, and", "\nhealthy");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn long_pattern_is_shortened_or_refused_and_never_widens_access() {
    let mesh = OnRabbit::new("pattern").await;
    let project = &mesh.project;
    let permissions = ["permissions", mesh.host.name(), "pattern.mail"];
    let has_access = async || mesh.host.management().find(&permissions).await.unwrap().is_some();

    emit_unrelated_events(&mesh, 400);
    let _known = follow(&mesh, Rules::NEWEST).await;
    let refusal = project.fails(&[INSTALL]);
    assert_contains!(refusal, "permissions of pattern.mail need a pattern of", "limit is 4096");
    assert!(!mesh.host.management().names("users").await.unwrap().contains("pattern.mail"));

    // This release is believed to have no limit, so the import fails halfway.
    let _unexpected = follow(&mesh, Rules { version: "4.2.5", ..Rules::NEWEST }).await;
    let failure = project.fails(&[INSTALL]);
    assert!(failure.lines().all(|line| line.len() < 500), "{failure}");
    assert!(!has_access().await);

    emit_unrelated_events(&mesh, 200);
    project.ok(&[INSTALL]);
    let mail = mesh_sdk::connect_without_store(project.path(&mesh.mail_file())).await.unwrap();
    for (event, error) in [("mail.e9e3779b97f4a7c15", None), ("mail.e9", Some(ErrorKind::Denied))] {
        let event =
            mesh_core::message::Message::new(format!("mesh.events.{event}").parse().unwrap(), "1");
        let result = mail.streams().unwrap().append(event, Default::default()).await;
        assert_eq!(result.err().map(|error| error.kind()), error);
    }
}
