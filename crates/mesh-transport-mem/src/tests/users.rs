//! The users of an `InMemoryMesh`: reloading, revoking and permission errors.

use mesh_core::permissions::Rules;
use mesh_core::port::{ErrorKind, TransportError};
use mesh_core::topology::Account;
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};

use super::*;
use crate::{InMemoryMesh, User};

const FILE: &str = "nodes = [{ name = 'n1' }]\n\
    assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }]\n\
    people = [{ name = 'ada', tools = ['mail.send'] }]\n";
const MAIL: &str = "name = 'mail'\nversion = '1'\nemits = ['sent']\n\
    [[tools]]\nname = 'send'\ndescription = 'Sends.'\ntimeout = '90s'\n";

fn files(extra_toml: &str) -> Mesh {
    let file = MeshFile::parse("mesh.toml", &format!("{FILE}{extra_toml}")).unwrap();
    let mail = ModuleManifest::parse("mail.toml", MAIL).unwrap();
    Mesh::resolve(&file, &[mail]).unwrap()
}

fn ada() -> Principal {
    Principal::Person { name: "ada".parse().unwrap() }
}

fn user(mesh: &InMemoryMesh, name: &str, principal: &Principal) -> User {
    let permissions = mesh.mesh().permissions(principal).unwrap();
    User {
        name: name.to_owned(),
        account: Account::Edge,
        principal: principal.clone(),
        permissions,
    }
}

async fn publish(connection: &Connection, topic: &str) -> Result<(), TransportError> {
    connection.transport().publish(message(topic, "x"), Default::default()).await
}

fn expect_denied<T: std::fmt::Debug>(result: Result<T, TransportError>) -> String {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    error.to_string()
}

#[tokio::test]
async fn revoke_disconnects_and_blocks_reconnect() {
    let mesh = InMemoryMesh::start(files("")).await.unwrap();
    let first = mesh.connect(ada()).unwrap();
    publish(&first, "mesh.tools.mail.send").await.unwrap();
    let mail = mesh.module(&node(), &"mail".parse().unwrap()).unwrap();
    assert_eq!(mesh.revoke(&ada()), 1);
    let error = publish(&first, "mesh.tools.mail.send").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Disconnected);
    assert!(expect_denied(mesh.connect(ada()).map(drop)).contains("unknown user"));
    publish(&mail, "mesh.events.mail.sent").await.unwrap();
    assert_eq!(mesh.revoke(&ada()), 0);
}

#[tokio::test]
async fn reload_disconnects_removed_users_and_updates_others() {
    let mesh = InMemoryMesh::start(files("")).await.unwrap();
    let mail = module("mail");
    let all = [user(&mesh, "mail.n1", &mail), user(&mesh, "person.ada", &ada())];
    let before_reload = mesh.connect(ada()).unwrap();
    mesh.reload(all.clone()).unwrap();
    publish(&before_reload, "mesh.tools.mail.send").await.unwrap();
    assert!(expect_denied(mesh.connect(module("crm")).map(drop)).contains("unknown user"));
    assert!(expect_denied(mesh.log_in("mail.n2").map(drop)).contains("mail.n2"));

    let mail = mesh.log_in("mail.n1").unwrap();
    let ada = mesh.log_in("person.ada").unwrap();
    let inbox = mail.transport().subscribe(filter("_INBOX.mail.n1.>"), Default::default());
    let mut inbox = inbox.await.unwrap();
    let mut restricted = all[0].clone();
    restricted.permissions.subscribe = Rules::deny_all();
    mesh.reload([restricted]).unwrap();
    assert!(matches!(inbox.next().await, Some(Err(ReceiveError::Ended(_)))));
    publish(&mail, "mesh.events.mail.sent").await.unwrap();
    for removed in [&ada, &before_reload] {
        let error = publish(removed, "mesh.tools.mail.send").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Disconnected);
    }
    let error = mesh.reload([all[0].clone(), all[0].clone()]).unwrap_err();
    assert!(error.to_string().contains("mail.n1"), "{error}");
}

#[tokio::test]
async fn controller_users_connect_separately_or_combined() {
    let mesh = InMemoryMesh::start(files("")).await.unwrap();
    let controller_user = |name: &str, account, permissions| User {
        name: name.to_owned(),
        account,
        principal: controller(),
        permissions,
    };
    mesh.reload([
        controller_user("controller", Account::Bus, Permissions::for_controller_bus()),
        controller_user("controller-edge", Account::Edge, Permissions::for_controller_edge()),
    ])
    .unwrap();
    let bus = mesh.log_in("controller").unwrap();
    let edge = mesh.log_in("controller-edge").unwrap();
    let both = mesh.connect(Principal::Controller { name: "c7".parse().unwrap() }).unwrap();
    for (topic, connection) in
        [("mesh.tools.mail.provision_grant", &edge), ("mesh.build.request", &bus)]
    {
        publish(connection, topic).await.unwrap();
        publish(&both, topic).await.unwrap();
    }
    expect_denied(publish(&edge, "mesh.build.request").await);
    expect_denied(publish(&bus, "mesh.tools.mail.provision_grant").await);
}

#[tokio::test]
async fn reply_mode_from_mesh_file_is_enforced() {
    let bus = "[bus]\nreply_mode = 'allow_responses'\nresponses = { max = 1, expires = '30s' }";
    let mesh = InMemoryMesh::start(files(bus)).await.unwrap();
    let permissions = mesh.mesh().permissions(&module("mail")).unwrap();
    let budget = permissions.responses.unwrap();
    assert_eq!(
        (budget.max, budget.expires.as_secs()),
        (1, 90),
        "the grant lasts as long as the slowest tool"
    );
    assert_eq!(mesh.mesh().permissions(&ada()).unwrap().responses, None);
    let mail = mesh.module(&node(), &"mail".parse().unwrap()).unwrap();
    let serve = mail.requests().unwrap().serve(filter("mesh.tools.mail.send"), Default::default());
    let _calls = serve.await.unwrap();
    expect_denied(publish(&mail, "anywhere").await);
    let request = message("mesh.tools.mail.send", "").with_reply(subject("anywhere"));
    let ada = mesh.connect(ada()).unwrap();
    ada.transport().publish(request, Default::default()).await.unwrap();
    publish(&mail, "anywhere").await.unwrap();
    expect_denied(publish(&mail, "anywhere").await);
}

#[tokio::test]
async fn denial_names_missing_manifest_entry() {
    let mesh = InMemoryMesh::start(files("")).await.unwrap();
    let mail = mesh.module(&node(), &"mail".parse().unwrap()).unwrap();
    let error = expect_denied(publish(&mail, "mesh.events.mail.lost").await);
    assert!(error.ends_with(r#"(mail.toml:3 needs emits = ["sent", "lost"])"#), "{error}");
    let read = mail.streams().unwrap().consume(events("n1_mail"), Default::default()).await;
    let error = expect_denied(read.map(drop));
    assert!(error.ends_with("(mail.toml needs consumes = [\"…\"])"), "{error}");
    let serve = mail.requests().unwrap().serve(filter("mesh.tools.mail.read"), Default::default());
    let error = expect_denied(serve.await.map(drop));
    assert!(error.contains("[[tools]] with name = \"read\""), "{error}");
}
