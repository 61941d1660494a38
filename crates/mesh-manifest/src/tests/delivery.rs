use std::time::Duration;

use mesh_core::event::DeliverySettings;

use super::*;

fn manifest(lines: &str) -> String {
    format!("name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\n[delivery]\n{lines}")
}

#[test]
fn settings_parse_and_max_in_flight_limits_the_consumer() {
    assert_eq!(module(&manifest("")).delivery, DeliverySettings::default());
    let audit = module(&manifest("max_attempts = 3\nmax_in_flight = 7\nhandler_timeout = '1d'"));
    assert_eq!(audit.delivery.retry.max_attempts, Some(3));
    assert_eq!(audit.delivery.handler_timeout, Duration::from_secs(24 * 60 * 60));
    let topology = Mesh::on_one_node(&"n1".parse().unwrap(), [audit]).unwrap().topology().unwrap();
    let consumer = topology.consumers().last().unwrap();
    assert_eq!(consumer.reference.to_string(), "EVENTS/n1_audit");
    assert_eq!(consumer.config.max_ack_pending, 7);
}

#[test]
fn default_delay_adapts_to_the_configured_one() {
    for (lines, millis) in [
        ("initial_delay = '5s'", (5_000, 60_000)),
        ("initial_delay = '5m'", (300_000, 300_000)),
        ("max_delay = '5s'", (1_000, 5_000)),
        ("max_delay = '50ms'", (50, 50)),
        ("initial_delay = '1ms'\nmax_delay = '15m'", (1, 900_000)),
    ] {
        let retry = module(&manifest(lines)).delivery.retry;
        assert_eq!(
            (retry.initial_delay.as_millis(), retry.max_delay.as_millis()),
            millis,
            "{lines}"
        );
    }
}

#[test]
fn errors_give_allowed_values() {
    for (lines, expected) in [
        ("max_attempts = 51", "delivery.max_attempts: 51 is not a number from 1 to 50"),
        ("max_in_flight = 0", "delivery.max_in_flight: 0 is not a number from 1 to 10000"),
        ("initial_delay = '0s'", "is not a duration from 1ms to 15m"),
        (
            "initial_delay = '2s'\nmax_delay = '1s'",
            "max_delay: \"1s\" is not a duration from 2s to 15m",
        ),
        ("handler_timeout = '25h'", "is not a duration from 10ms to 1d"),
    ] {
        let errors = manifest_errors(&manifest(lines));
        assert!(errors.len() == 1 && errors[0].contains(expected), "{errors:?}");
    }
}

/// Resolves a mesh in which `audit` runs on two nodes, and `log` on one. Returns the event consumers,
/// followed by the diagnostics about the mesh file.
fn consumers(audit_keys: &str) -> String {
    let text = format!(
        "nodes = [{{ name = 'n1' }}, {{ name = 'n2' }}]
        [[assignments]]\nmodule = 'log'\nmanifest = 'l'\nnodes = ['n1']
        [[assignments]]\nmodule = 'audit'\nmanifest = 'a'\nnodes = ['n1', 'n2']\n{audit_keys}"
    );
    let manifests = [module(&manifest("")), module(&manifest("").replace("audit", "log"))];
    match MeshFile::parse("mesh.toml", &text).and_then(|file| Mesh::resolve(&file, &manifests)) {
        Ok(mesh) => {
            let names = mesh.modules().flat_map(AssignedModule::consumers);
            let mut lines = Vec::from_iter(names.map(|name| name.to_string()));
            let warnings = messages(mesh.warnings());
            lines.extend(warnings.into_iter().filter(|warning| warning.contains("mesh.toml")));
            lines.join(" ")
        }
        Err(errors) => messages(&errors).join(" "),
    }
}

#[test]
fn assignment_chooses_between_a_shared_consumer_and_a_copy_per_node() {
    assert_eq!(consumers("shared = false"), "n1_audit n2_audit n1_log");
    assert_eq!(consumers("shared = true"), "audit n1_log");
    assert_eq!(consumers("consumer = 'n9_old'\nstart_from = 'oldest'"), "n9_old n1_log");
    for (keys, diagnostic) in [
        ("", "each node of audit handles its own copy"),
        ("consumer = 'n1_log'", "already belongs to log"),
        ("consumer = 'cutover'", "is reserved"),
        ("consumer = 'a.>'", "consumer name"),
        ("consumer = 'a'\nshared = false", "always share"),
        ("start_from = 'yesterday'", "not a start position"),
    ] {
        assert!(consumers(keys).contains(diagnostic), "{keys}: {}", consumers(keys));
    }
}

#[test]
fn successor_must_receive_its_events_whichever_manifest_the_producer_has() {
    let errors = |bridge: &str, assignment: &str, stock_nodes: &str| {
        let file = mesh_file(&format!(
            "nodes = [{{ name = 'n1' }}]
            [[assignments]]\nmodule = 'stock'\nmanifest = 'a'\nnodes = [{stock_nodes}]
            [[assignments]]\nmodule = 'audit'\nmanifest = 'b'\nnodes = ['n1']
            [[assignments]]\nmodule = 'shop'\nmanifest = 'c'\nnodes = ['n1']\n{assignment}"
        ));
        let manifests = [
            module("name = 'stock'\nversion = '1'\nconsumes = ['shop.placed']"),
            module("name = 'audit'\nversion = '1'\nconsumes = ['shop.>']"),
            module(&format!(
                "name = 'shop'\nversion = '1'\nemits = ['placed', 'palced']\n{bridge}"
            )),
        ];
        let all = Mesh::resolve(&file, &manifests).map_or_else(|it| messages(&it), |_| Vec::new());
        Vec::from_iter(all.into_iter().filter(|it| it.contains("error:")))
    };
    let (right, wrong) = ("for = { stock = ['placed'] }", "for = { stock = ['palced'] }");
    // A mesh that was applied before a bridge printed `for` stays valid.
    for (bridge, assignment) in [(right, right), ("", right), ("sdk = 'bridge'", "")] {
        assert_eq!(errors(bridge, assignment, "'n1'"), [""; 0]);
    }
    for (bridge, assignment, stock_nodes, expected) in [
        (wrong, "", "'n1'", "stock, which does not consume shop.palced"),
        ("", wrong, "'n1'", "stock, which does not consume shop.palced"),
        ("", "for = { stokc = ['placed'] }", "'n1'", "stokc, which does not consume"),
        ("", right, "", "stock, which does not consume shop.placed"),
        (right, "for.audit = ['a']", "'n1'", r#"`for = { audit = ["a"], stock = ["placed"] }`"#),
    ] {
        let errors = errors(bridge, assignment, stock_nodes);
        assert!(errors.len() == 1 && errors[0].contains(expected), "{errors:?}");
    }
}
