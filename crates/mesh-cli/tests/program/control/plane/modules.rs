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
    wait_until(|| plane.project.ok(&["dlq list"]).contains("shop.poison"));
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
