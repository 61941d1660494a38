//! `mesh tool` and `mesh context`.

use super::*;
use crate::event::start_tail;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn calls_keep_their_json_fail_distinctly_and_need_no_controller() {
    let (project, up) = Project::up_with_people();
    let _stock = project.serve_stock(STOCK_FILE).await;
    project.ok(&["context add ada --credential ada.age --identity ada.key"]);
    // The mesh's directory provides the operator's credential, whatever the current context is.
    assert_eq!(project.ok(&["tool call stock.restock"]), "\"ordered\"\n");
    let exact = "{\"z\":1.50,\"a\":[12345678901234567890123,1e400]}\n";
    assert_eq!(project.ok(&["tool call stock.echo", exact]), exact);
    assert_eq!(project.ok(&["tool call stock.echo --json"]), "{}\n");
    project.write("input.json", "[\n\"\u{9b}\"]");
    let mut piped = project.command(&["tool call stock.echo"]);
    piped.stdin(File::open(project.path("input.json")).unwrap());
    assert_eq!(text(&piped.output().unwrap().stdout), "[\"\\u009b\"]\n");
    assert_contains!(project.ok(&["tool describe stock.count"]), "articles", "\"article\": {");

    project.write("large.json", json!("x".repeat(2 << 20)).to_string());
    for (arguments, code, kind, expected) in [
        ("stock.echo {x", 2, "invalid", "not valid JSON"),
        ("stock.echo --credential ada.key --identity ada.age", 2, "connection", "is a key, not"),
        ("stock.restock", 2, "denied", "ask the operator"),
        ("stock.cuont", 2, "denied", "did you mean stock.count?"),
        ("stock.idle", 2, "no_responders", "stock is running"),
        ("stock.hang", 2, "timed_out", "after 1s"),
        ("stock.hang --timeout 50ms", 2, "timed_out", "after 50ms"),
        ("stock.echo --file large.json", 2, "too_large", "too large"),
        ("stock.fail", 1, "tool_failed", r#""details":{"missing":2}"#),
    ] {
        let error = project.json(code, &["tool call --context ada", arguments]);
        assert_eq!(error["kind"], kind, "{error}");
        assert_contains!(error.to_string(), expected);
    }

    drop(start_tail(project.dir.path(), "shop.> shop.*", Stdio::null()).await);
    let notes = project.read("notes.log");
    assert!(notes.starts_with("note: shop.* matches no declared event"), "{notes}");

    // This leaves the mesh without a controller.
    let _server = Orphan::without_watchdog(project.up_server_pid());
    signal(up.child.id(), Signal::KILL);
    up.wait();
    assert_contains!(project.fails(&["tool list"]), "check that the controller is running");
    assert_eq!(project.ok(&["tool call stock.count"]), "{\"count\":3}\n");
}

#[test]
#[ignore = "requires a broker"]
fn selected_credential_lists_exactly_its_tools() {
    let (project, _up) = Project::up_with_people();
    // With these descriptions, Ada's list has three pages.
    let long = format!("description = '{}", "x".repeat(25_000));
    project.edit("modules/stock.toml", "description = '", &long);
    assert_contains!(project.fails(&["operator issue eve --plain"]), "`mesh apply`");
    project.ok(&["apply"]);
    block_until(|| project.ok(&["tool list --credential bob.json"]).len() > 25_000);
    assert_contains!(project.fails(&["context add ada --credential ada.age"]), "--identity");
    project.ok(&["context add ada --credential ada.age --identity ada.key"]);
    assert_contains!(project.ok(&["context add bob --credential bob.json"]), "*  ada");
    let list = |flags, (variable, value): (&str, &str)| {
        let mut command = project.command(&["tool list", flags]);
        let output = command.current_dir(project.path("modules")).env(variable, value).output();
        let output = text(&output.unwrap().stdout);
        Vec::from_iter(output.lines().skip(1).filter_map(|row| row.split(' ').next())).join(" ")
    };
    let ada = "stock.count stock.echo stock.fail stock.hang stock.idle";
    let bob = "stock.count";
    let operator = list("", ("MESH_CREDENTIAL", &format!("../{STOCK_FILE}")));
    assert_contains!(operator, "stock.restock");
    assert_eq!(list("", ("MESH_CREDENTIAL", "../bob.json")), bob);
    assert_eq!(list("", ("MESH_CONTEXT", "bob")), bob);
    assert_eq!(list("--context ada", ("MESH_CONTEXT", "bob")), ada);
    assert_eq!(list("--credential ../bob.json", ("MESH_CONTEXT", "ada")), bob);

    assert_eq!(project.json(0, &["context use bob"])["current"], "bob");
    project.ok(&["context remove bob"]);
    assert_contains!(project.fails(&["context use bob"]), "no context bob");
}

#[test]
fn every_command_selects_the_same_mesh() {
    let production = Project::composed("");
    production.ok(&[ISSUE, "ada --plain"]);
    let local = Project::initialised();
    local.ok(&[APPLY]);
    let [ada, mail] = [ADA_FILE, MAIL_FILE].map(|it| production.path(it).display().to_string());
    local.ok(&["context add prod --credential", &ada]);
    local.write("checkout/mesh.toml", "nodes = []");

    // No broker is running, so the error of each command shows where it has tried to go.
    let [prod, own] = [&production, &local].map(|it| it.ports[0].address().to_string());
    let url = ("MESH_URL", "nats://127.0.0.1:1");
    let none = ("MESH_LOG", "");
    for (dir, (variable, value), command, expected) in [
        ("modules", none, "tool call a.b", &*own),
        (".", none, "dlq list", &own),
        (".", none, "mcp", "does not act as the operator"),
        (".", none, "event publish a.b {}", "only a module can publish"),
        (".", ("MESH_CREDENTIAL", &mail), "tool list", &own),
        (".", ("MESH_CREDENTIAL", &ada), "dlq list", &prod),
        (".", ("MESH_CONTEXT", "prod"), "tool call a.b", &prod),
        (".", ("MESH_CONTEXT", "prod"), "event tail", "cannot read events"),
        (".", ("MESH_CONTEXT", "prod"), "dlq list --mesh .", &own),
        (".", url, "tool call a.b", "127.0.0.1:1"),
        (".", url, "status", "using MESH_URL instead of mesh.toml"),
        (".", url, "tool list", "has no catalogue"),
        (".", url, "tool list --context prod", &prod),
        ("checkout", none, "tool call a.b", &prod),
        ("checkout", none, "status", &prod),
        ("checkout", ("MESH_DIR", "state"), "tool call a.b", "no credential for the person"),
    ] {
        let mut run = local.command(&[command]);
        let output = run.current_dir(local.path(dir)).env(variable, value).output().unwrap();
        let error = text(&output.stderr);
        assert!(error.contains(expected), "{command} in {dir} with {variable}: {error}");
    }
}
