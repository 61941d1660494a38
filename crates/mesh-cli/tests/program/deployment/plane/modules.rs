//! Events and tool calls between modules that hosts run.

use super::*;

#[test]
#[ignore = "requires a broker"]
fn event_whose_consumer_keeps_failing_is_dead_lettered() {
    let mut plane = Plane::on_nats();
    let delivery = "delivery = { max_attempts = 3, initial_delay = '100ms' }";
    plane.assign("shop", "1", &["n1"], "emits = ['poison']");
    plane.assign("stock", "1", &["n2"], &format!("consumes = ['shop.poison']\n{delivery}"));
    plane.start();
    block_until(|| plane.project.ok(&["dlq list"]).contains("shop.poison"));
    assert_contains!(plane.project.ok(&["dlq list"]), "n2.stock", "always fails");
    assert_eq!(plane.lines("n2.stock", "failed").len(), 3);
}

#[test]
#[ignore = "requires a broker"]
fn tool_is_called_from_another_node_only_with_permission() {
    let mut plane = Plane::on_nats();
    plane.assign("web", "1", &["n1"], WEB);
    plane.assign("caller", "1", &["n2"], "calls = ['web.node']");
    plane.assign("other-caller", "1", &["n2"], "");
    plane.start();
    plane.expect("n2.caller", "called n1");
    plane.expect("n2.other-caller", "denied");
    assert!(plane.lines("n2.other-caller", "called").is_empty());
}

#[test]
#[ignore = "full tier"]
fn full_tier_backlog_follows_a_module_that_is_renamed_moved_and_shared() {
    const CONSUMES: &str = "consumes = ['shop.tick']";
    let mut plane = Plane::on_nats();
    plane.assign("shop", "1", &["n2"], "emits = ['tick']");
    plane.assign("stock", "1", &["n1"], CONSUMES);
    // The host of `n1` is not running, so a backlog builds up.
    plane.up();
    plane.join("n2");
    plane.expect("n2.shop", "published 5");

    plane.assign("stock", "1", &[], CONSUMES);
    plane.assign("store", "1", &["n2"], &format!("{CONSUMES}\ndelivery.ordered = true"));
    assert_contains!(plane.project.run(1, &["apply --yes"]), r#"add `consumer = "n1_stock"`"#);
    let name_consumer = |plane: &Plane| {
        plane.project.edit("mesh.toml", "'store.toml'", "'store.toml', consumer = 'n1_stock'");
    };
    name_consumer(&plane);
    plane.apply();
    plane.expect("n2.store", "handled n2 1\nhandled n2 2\n");

    plane.join("n1");
    plane.assign("store", "1", NODES, CONSUMES);
    name_consumer(&plane);
    // `shop` keeps publishing, so there may be a backlog whose order is given up.
    plane.project.ok(&["apply --yes --prune"]);
    block_until(|| plane.lines("n1.store", "handled").len() >= 10);
    let on_n2 = plane.lines("n2.store", "handled");
    assert!(plane.lines("n1.store", "handled").iter().all(|event| !on_n2.contains(event)));
}

#[test]
#[ignore = "full tier"]
fn full_tier_status_names_each_failed_module_with_its_cause() {
    let mut plane = Plane::on_nats();
    for (module, code) in [("aa", 3), ("bb", 4)] {
        let run = format!("command = ['sh', '-c', 'exit {code}']");
        plane.assign_with(module, "1", &["n1"], "", &run);
    }
    plane.up();
    plane.join("n1");
    let causes = [("n1.aa", 3), ("n1.bb", 4)].map(|(name, code)| {
        format!("module {name} has failed: the process ended with exit code {code}")
    });
    block_until(|| {
        let status = plane.project.any_status();
        let warnings = status.split("STREAM").next().unwrap();
        if causes.iter().all(|cause| warnings.contains(cause)) { Ok(()) } else { Err(status) }
    });
}
