//! What is read from a mesh's files.

use super::shop;
use crate::graph::model::{Graph, Link};

fn link<'g>(graph: &'g Graph, name: &str) -> &'g Link {
    let found = graph.links.iter().find(|link| link.name == name);
    found.unwrap_or_else(|| panic!("no {name} in {:?}", graph.links))
}

#[test]
fn what_nobody_is_at_the_other_end_of_is_marked() {
    let graph = shop().graph();
    for (name, label) in [
        ("shop.order.lost", "shop.order.lost: nobody consumes it"),
        ("bank.paid", "bank.paid: nobody emits it"),
        ("shop.absent", "shop.absent: nobody serves it"),
        ("ledger.files", "ledger.files: nobody requires it"),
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
    assert_eq!(link(&graph, "vault.open").label(), "vault.open: nobody may call it");
}

#[test]
fn a_module_whose_manifest_is_refused_is_named() {
    let mut files = shop();
    files.manifests[0].1.push_str("emits_too = 1\n");
    let graph = files.graph();
    assert_eq!(graph.left_out, ["shop"]);
    for text in [graph.svg(), graph.mermaid(), graph.dot()] {
        assert!(text.contains("shop"), "{text}");
    }
    let label = "1 module left out, refused: shop";
    assert!(graph.layout().labels().any(|written| written.text() == label));
}
