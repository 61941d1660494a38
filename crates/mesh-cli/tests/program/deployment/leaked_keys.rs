//! Follows docs/guides/leaked-keys.md, in the meshes of the guides that it refers to.

use super::first_mesh::follow;
use super::*;

const GUIDE: &str = include_str!("../../../../../docs/guides/leaked-keys.md");
const CONSUMER: &str = "name = 'mail'\nversion = '1'\nemits = ['sent']\nconsumes = ['mail.sent']";

fn section<'a>(guide: &'a str, title: &str) -> &'a str {
    guide.split("\n## ").find(|section| section.starts_with(title)).unwrap()
}

/// Adds a module that is not running, and gives it one event to wait for.
fn add_backlog(project: &Project) {
    let mesh = project.read("guide/mesh.toml");
    let list =
        if mesh.contains("assignments") { mesh } else { format!("assignments = []\n{mesh}") };
    let assignment = format!("assignments = [{MAIL_ASSIGNMENT}, ");
    project.write("guide/mesh.toml", list.replace("assignments = [", &assignment));
    project.write("guide/mail.toml", CONSUMER);
    project.ok(&[APPLY, "--mesh guide"]);
    project.ok(&["event publish sent {} --credential guide/.mesh/credentials/n1.mail.json"]);
}

fn assert_backlog(project: &Project) {
    assert_contains!(project.run(1, &["status --mesh guide"]), "n1.mail has 1 pending");
}

#[test]
#[ignore = "full tier"]
fn full_tier_signing_key_is_replaced_as_written() {
    let project = Project::empty();
    let setup = include_str!("../../../../../docs/guides/control-plane.md");
    let mut terminals = follow(&project, setup.split("\n## Upgrade").next().unwrap());
    add_backlog(&project);
    let trusted = |host: &str| {
        let record = project.read(&format!("guide/{host}/host.json"));
        serde_json::from_str::<Value>(&record).unwrap()["membership"]["controllerKey"].to_string()
    };
    let leaked = [trusted("n2"), project.read("guide/.mesh/host/keys.json")];
    let replace = "credential rotate --key signing --mesh guide";
    assert_contains!(project.fails(&[replace]), "already running");

    let steps = section(GUIDE, "The signing key");
    let (first, rest) = steps.split_once("2. Stop").unwrap();
    follow(&project, first);
    terminals.clear();
    let _terminals = follow(&project, rest);
    assert!(trusted("n2") != leaked[0] && trusted("n2") == trusted(".mesh/host"));
    assert_ne!(project.read("guide/.mesh/host/keys.json"), leaked[1]);
    assert_backlog(&project);
}

#[test]
#[ignore = "full tier"]
fn full_tier_cluster_keys_are_replaced_as_written() {
    let project = Project::empty();
    let ports = [(); 13].map(|()| Port::reserve().unwrap());
    let mut terminals =
        follow(&project, section(&cluster::guide_with(&ports), "Start the cluster"));
    add_backlog(&project);
    terminals.remove("up");
    let leaked = project.copy();
    drop(terminals);

    let mut terminals = follow(&project, section(GUIDE, "A cluster's keys"));
    assert_backlog(&project);
    let revoke = leaked.run(1, &["credential revoke ada --mesh guide"]);
    assert_eq!(revoke.matches("is unreachable").count(), 3, "{revoke}");
    terminals.remove("up");
}
