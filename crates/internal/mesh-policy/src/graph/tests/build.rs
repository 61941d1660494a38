//! Building the graph from mesh files.

use super::shop;
use crate::graph::model::{Graph, Link};

fn link<'g>(graph: &'g Graph, name: &str) -> &'g Link {
    let found = graph.links.iter().find(|link| link.name == name);
    found.unwrap_or_else(|| panic!("no {name} in {:?}", graph.links))
}

#[test]
fn unconnected_links_are_labelled() {
    let graph = shop().graph();
    for (name, label) in [
        ("shop.order.lost", "shop.order.lost: no consumers"),
        ("bank.paid", "bank.paid: no emitter"),
        ("shop.absent", "shop.absent: no responder"),
        ("ledger.files", "ledger.files: no dependents"),
        // Ada may call every tool.
        ("vault.open", "vault.open"),
        ("stock.count", "stock.count"),
        ("ledger.rows", "ledger.rows"),
    ] {
        assert_eq!(link(&graph, name).label(), label);
    }
    let mut files = shop();
    files.mesh = files.mesh.replace("{ name = 'ada', administrator = true }, ", "");
    let graph = files.graph();
    assert_eq!(link(&graph, "vault.open").label(), "vault.open: no callers");
}

#[test]
fn rejected_module_is_listed_as_omitted() {
    let mut files = shop();
    files.manifests[0].1.push_str("emits_too = 1\n");
    let graph = files.graph();
    assert_eq!(graph.omitted, ["shop"]);
    for text in [graph.to_mermaid(), graph.to_dot()] {
        assert!(text.contains("shop: manifest rejected"), "{text}");
    }
}

#[test]
fn graph_is_independent_of_input_order() {
    let mut files = shop();
    files.mesh = files.mesh.replace("'south', 'north'", "'north', 'south'");
    let manifest = &mut files.manifests[0].1;
    *manifest = manifest.replace("'order.placed', 'order.lost'", "'order.lost', 'order.placed'");
    files.manifests.reverse();
    assert_eq!(files.graph(), shop().graph());
}
