//! From a change of a mesh's files to its bus, and what is said on the way.

use super::composed::launch;
use super::{Folder, program, text};

const MESH: &str = "nodes = [{ name = 'n1' }]
    assignments = [{ module = 'a', manifest = 'a.toml', nodes = ['n1'] }]";
const AS_CONTROLLER: &str = "--mesh mesh.toml --credential credentials/controller.json";

fn module(consumes: &str) -> String {
    format!("name = 'a'\nversion = '1'\nemits = ['x', 'y']\nconsumes = [{consumes}]")
}

/// All that a command says, which must exit with that code.
fn said(folder: &Folder, command: &str, code: i32) -> String {
    let run = program().current_dir(&folder.0).args(command.split(' ')).output().unwrap();
    let said = text(&run.stdout) + &text(&run.stderr);
    assert_eq!(run.status.code(), Some(code), "{said}");
    said
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn the_first_mend_after_a_restart_of_the_server_is_not_stuck() {
    let folder = Folder::new("changes-restart");
    folder.write("a.toml", module("'a.x'"));
    let (server, bus) = launch(&folder, MESH).await;
    let mend = format!("bus genesis --mend {AS_CONTROLLER}");
    said(&folder, &mend, 0);
    server.restart().await.unwrap();
    folder.write("a.toml", module("'a.y'"));
    folder.write("mesh.toml", format!("{MESH}\n{bus}events.max_bytes = 536870912"));
    let told = said(&folder, &mend, 0);
    assert!(told.contains("filters") && told.contains("max_bytes"), "{told}");
    said(&folder, &format!("bus genesis --report-only {AS_CONTROLLER}"), 0);
}

#[test]
fn a_diff_of_consumes_says_that_it_needs_genesis() {
    let folder = Folder::new("changes-diff");
    for (name, consumes) in [("old", "'a.x', 'a.y'"), ("same", "'a.y', 'a.x'"), ("new", "'a.x'")] {
        folder.write(&format!("{name}/mesh.toml"), MESH);
        folder.write(&format!("{name}/a.toml"), module(consumes));
    }
    assert!(said(&folder, "perm diff old new", 0).contains("`mesh bus genesis --mend`"));
    assert!(
        said(&folder, "perm diff old new --json", 0).contains(r#""needs_genesis":["EVENTS/n1_a"]"#)
    );
    assert!(!said(&folder, "perm diff old same", 0).contains("genesis"));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn a_warning_of_compose_is_called_so_once() {
    let folder = Folder::new("changes-warning");
    folder.write("a.toml", module("'a.x'"));
    let _server = launch(&folder, MESH).await;
    let told = said(&folder, "perm compose --store store --out server.conf", 0);
    assert_eq!(told.matches("warning: ").count(), 1, "{told}");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn a_damaged_reload_report_is_not_blamed_on_permissions() {
    let folder = Folder::new("changes-report");
    folder.write("a.toml", module("'a.x'"));
    let _server = launch(&folder, MESH).await;
    folder.write("bus/reload.json", "{");
    let told = said(&folder, &format!("bus status --dir bus {AS_CONTROLLER}"), 2);
    assert!(told.contains("is damaged") && !told.contains("let this user read"), "{told}");
}
