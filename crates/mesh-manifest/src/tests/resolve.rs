use super::*;

#[test]
fn mesh_file_errors_are_reported_together() {
    let diagnostics = mesh_file_errors(
        r#"
nodes = [{ name = "n1" }, { name = "n1" }, { name = "mesh" }]
assignments = [{ module = "mail", manifest = "", nodes = ["n1", "n1"] }, { module = "mail", manifest = "x", nodes = [] }]
[[people]]
name = "alice"
[[people]]
name = "alice"
administrator = true
tools = []
[[people]]
name = "bob"
tools = ["mail.provision_grant"]
"#,
    );
    assert_eq!(
        diagnostics,
        [
            "mesh.toml:2:36: error: nodes[1].name: \"n1\" duplicates nodes[0].name (remove or rename one of them)",
            "mesh.toml:2:53: error: nodes[2].name: node name \"mesh\": reserved by the mesh (choose another name)",
            "mesh.toml:3:46: error: assignments[0].manifest: must not be empty (set a value, or remove the key if it is optional)",
            "mesh.toml:3:65: error: assignments[0].nodes[1]: \"n1\" duplicates assignments[0].nodes[0] (remove or rename one of them)",
            "mesh.toml:3:85: error: assignments[1].module: \"mail\" duplicates assignments[0].module (remove or rename one of them)",
            "mesh.toml:4:1: error: people[0]: expected either `administrator = true` or `tools` (set exactly one of them)",
            "mesh.toml:6:1: error: people[1]: expected either `administrator = true` or `tools` (set exactly one of them)",
            "mesh.toml:7:8: error: people[1].name: \"alice\" duplicates people[0].name (remove or rename one of them)",
            "mesh.toml:12:10: error: people[2].tools[0]: only the controller may call the reserved tool provision_grant (use `provides` and `requires` instead)",
        ]
    );
}

const MESH: &str = r#"
nodes = [{ name = "n1" }]
assignments = [
  { module = "a", manifest = "a.toml", nodes = ["n1", "n2"] },
  { module = "b", manifest = "b.toml", nodes = [] },
  { module = "c", manifest = "c.toml", nodes = ["n1"] },
]
people = [{ name = "p", tools = ["a.t", "b.t", "z.t"] }]
"#;

#[test]
fn cross_file_errors_are_detected() {
    let tool = "tools = [{ name = \"t\", description = \"T\" }]";
    let parse = |file: &str, text: &str| ModuleManifest::parse(file, text).unwrap();
    let a = "name = \"a\"\nversion = \"1\"\nemits = [\"x\"]\nconsumes = [\"b.y\", \"c.>\"]\ncalls = [\"b.t\", \"b.u\"]\nrequires = [{ provision = \"p\" }, { provision = \"q\" }, { provision = \"p\", from = \"c\" }]\n";
    let a = a.replace(", { provision = \"p\", from = \"c\" }", "");
    let a = parse("a.toml", &format!("{a}{tool}"));
    let b = "name = \"b\"\nversion = \"1\"\nemits = [\"y\"]\nprovides = [{ name = \"p\", credential = [] }]\nrequires = [{ provision = \"p\", from = \"a\" }]\n";
    let b = parse("b.toml", &format!("{b}{tool}"));
    let duplicate = parse("b2.toml", "name = \"b\"\nversion = \"1\"");
    let d = parse("d.toml", "name = \"d\"\nversion = \"1\"");
    let diagnostics = Mesh::resolve(&mesh_file(MESH), &[a, b, duplicate, d]).unwrap_err();
    assert_eq!(
        messages(&diagnostics),
        [
            "a.toml:5:17: error: calls[1]: unknown tool b.u (declare it under `tools` in its module, or remove the reference)",
            "a.toml:6:34: error: requires[1]: no module provides q (add it to a module's `provides`, or remove the requirement)",
            "b.toml:5:13: error: requires[0]: a does not provide p (add it to a module's `provides`, or remove the requirement)",
            "b2.toml:1:8: error: name: module b is already defined in b.toml (rename one of them)",
            "d.toml:1:8: error: name: module d is not in the mesh file (add it to `assignments`, with `nodes = []` if it should not run)",
            "mesh.toml:4:55: error: assignments[0].nodes[1]: unknown node n2 (add it to `nodes`)",
            "mesh.toml:6:14: error: assignments[2].module: no manifest for module c (`module` must equal `name` in the manifest)",
            "mesh.toml:8:48: error: people[0].tools[2]: unknown tool z.t (declare it under `tools` in its module, or remove the reference)",
            "a.toml:3:10: warning: emits[0]: no module consumes x (add it to a module's `consumes` if it should be handled)",
            "a.toml:4:20: warning: consumes[1]: no module emits an event that matches c.> (add such an event to a module's `emits`, or remove the pattern)",
            "a.toml:5:10: warning: calls[0]: b.t is not served: its module is not assigned to any node (assign its module to a node)",
            "mesh.toml:5:48: warning: assignments[1].nodes: b is not assigned to any node (add a node if the module should run)",
            "mesh.toml:8:41: warning: people[0].tools[1]: b.t is not served: its module is not assigned to any node (assign its module to a node)",
        ]
    );
}

#[test]
fn event_too_long_to_replay_is_rejected() {
    let text = |event: usize| {
        let event = ["e"; 100].join(".")[..event].to_owned();
        format!("name = \"c\"\nversion = \"1\"\nemits = [\"{event}\"]\nconsumes = [\"c.>\"]")
    };
    let mesh = "nodes = [{ name = \"N\" }]\nassignments = [{ module = \"c\", manifest = \"c\", nodes = [\"N\"] }]";
    let mesh = mesh_file(&mesh.replace('N', &"n".repeat(63)));
    let resolve = |event| Mesh::resolve(&mesh, &[module(&text(event))]);
    assert!(resolve(175).is_ok());
    let diagnostics = resolve(177).unwrap_err();
    assert!(diagnostics[0].to_string().contains("its subject would be 257 bytes long"));
}

#[test]
fn ambiguous_requirement_must_name_provider() {
    let parse = |file: &str, text: &str| ModuleManifest::parse(file, text).unwrap();
    let provider = |name: &str| {
        let text = format!(
            "name = \"{name}\"\nversion = \"1\"\nprovides = [{{ name = \"p\", credential = [] }}]"
        );
        parse(name, &text)
    };
    let mesh = mesh_file(&MESH.replace(", \"n2\"", "").replace("people", "#"));
    let resolve = |from: &str| {
        let c =
            format!("name = \"c\"\nversion = \"1\"\nrequires = [{{ provision = \"p\"{from} }}]");
        Mesh::resolve(&mesh, &[provider("a"), provider("b"), parse("c.toml", &c)])
    };
    assert!(resolve(", from = \"b\"").is_ok());
    assert_eq!(
        resolve("").unwrap_err()[0].to_string(),
        "c.toml:3:13: error: requires[0]: several modules provide p: a, b (select one with `from`)"
    );
}

#[test]
fn unreadable_manifest_is_reported_at_its_assignment() {
    let diagnostic = mesh_file(MESH).unreadable_manifest(1, "dir/b.toml", "no such file");
    assert_eq!(
        diagnostic.to_string(),
        "mesh.toml:5:30: error: assignments[1].manifest: cannot read dir/b.toml: no such file (`manifest` is a path relative to the mesh file)"
    );
}

/// Regression: comparing every event with every pattern took over ten minutes.
#[test]
fn event_and_pattern_matching_scales() {
    let list = |text: &dyn Fn(usize) -> String| {
        let all: Vec<String> = (0..10_000).map(|n| format!("'{}'", text(n))).collect();
        all.join(",")
    };
    let emits = format!("name = 'a'\nversion = '1'\nemits = [{}]", list(&|n| format!("e{n}")));
    let consumes =
        format!("name = 'b'\nversion = '1'\nconsumes = [{}]", list(&|n| format!("a.x{n}.*")));
    let manifests = [("a.toml", emits), ("b.toml", consumes)]
        .map(|(file, text)| ModuleManifest::parse(file, &text).unwrap());
    // Not timed, but quadratic behaviour would stall the test.
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), manifests).unwrap();
    assert_eq!(mesh.warnings().len(), 20_000);
}

#[test]
fn misspelt_name_gets_suggestion() {
    let parse = |file: &str, text: &str| ModuleManifest::parse(file, text).unwrap();
    let stock = "name = 'stock'\nversion = '1'\ntools = [{ name = 'count', description = 'T' }]
provides = [{ name = 'cache', credential = [] }]";
    let shop = "name = 'shop'\nversion = '1'\ncalls = ['stock.cuont', 'stock.price']
requires = [{ provision = 'cche' }, { provision = 'dns' }]";
    let file = mesh_file(
        "nodes = [{ name = 'north' }, { name = 'node1' }]
assignments = [
  { module = 'shop', manifest = 'shop', nodes = ['nort', 'node2'] },
  { module = 'stock', manifest = 'stock', nodes = ['north'] },
  { module = 'sotck', manifest = 'stock', nodes = ['north'] },
]
people = [{ name = 'ben', tools = ['stock.coun'] }]",
    );
    let manifests = [parse("shop.toml", shop), parse("stock.toml", stock)];
    let diagnostics = Mesh::resolve(&file, &manifests).unwrap_err();
    let hint = |fragment: &str| {
        let diagnostic = diagnostics
            .iter()
            .find(|diagnostic| diagnostic.to_string().contains(fragment))
            .unwrap();
        diagnostic.kind.hint().into_owned()
    };
    assert_eq!(hint("unknown tool stock.cuont"), "did you mean `stock.count`?");
    assert_eq!(hint("unknown tool stock.coun "), "did you mean `stock.count`?");
    assert_eq!(hint("provides cche"), "did you mean `cache`?");
    assert_eq!(hint("node nort "), "did you mean `north`?");
    assert_eq!(hint("module sotck"), "did you mean `stock`?");
    // A different number is not a typo.
    assert_eq!(hint("node node2"), "add it to `nodes`");
    assert!(hint("unknown tool stock.price").starts_with("declare it under `tools`"));
    assert!(hint("provides dns").starts_with("add it to a module's `provides`"));
}

#[test]
fn truncated_key_gets_suggestion() {
    let diagnostics = mesh_file_errors(
        "nodes = [{ name = 'n1' }]\nassignments = []\npeople = [{ name = 'a', admin = true }]",
    );
    assert!(
        diagnostics.iter().any(|message| message.contains("did you mean `administrator`?")),
        "{diagnostics:?}"
    );
}

#[test]
fn partial_resolution_returns_mesh_and_all_diagnostics() {
    let file = mesh_file(
        "nodes = [{ name = 'n1' }]
assignments = [
    { module = 'a', manifest = 'a.toml', nodes = ['n1', 'n2'] },
    { module = 'gone', manifest = 'gone.toml', nodes = ['n1'] },
]",
    );
    let a =
        module("name = 'a'\nversion = '1'\ncalls = ['gone.x']\nrequires = [{ provision = 'db' }]");
    let (mesh, diagnostics) = Mesh::resolve_partial(&file, std::slice::from_ref(&a));
    let codes: Vec<_> = diagnostics.iter().map(|diagnostic| diagnostic.kind.code()).collect();
    assert_eq!(codes, ["unknown-tool", "missing-provider", "unknown-node", "unknown-module"]);
    let Err(strict) = Mesh::resolve(&file, &[a]) else { panic!("strict resolution succeeded") };
    assert_eq!(strict.len(), diagnostics.len());
    let instances: Vec<_> = mesh.instances().map(|instance| instance.node.to_string()).collect();
    assert_eq!((instances, mesh.modules().len()), (vec!["n1".to_owned()], 1));
}

#[test]
fn duplicate_seat_claim_reports_both_lines() {
    let manifest_with_claim = |name: &str| {
        let text = format!("name = \"{name}\"\nversion = \"1\"\nclaims = [\"mesh-broker\"]");
        ModuleManifest::parse(&format!("{name}.toml"), &text).unwrap()
    };
    let file = |a: &str, b: &str| {
        let text = format!(
            "nodes = [{{ name = \"n1\" }}, {{ name = \"n2\" }}]\nassignments = [\n  {{ module = \"nats\", \
             manifest = \"nats.toml\", nodes = [{a}] }},\n  {{ module = \"lavin\", manifest = \"lavin.toml\", \
             nodes = [{b}] }},\n]"
        );
        mesh_file(&text)
    };
    let resolve = |a: &str, b: &str| {
        let diagnostics = Mesh::resolve(
            &file(a, b),
            &[manifest_with_claim("nats"), manifest_with_claim("lavin")],
        );
        diagnostics.map(|mesh| mesh.holder_of(&mesh_core::name::SeatName::broker()))
    };
    let errors = resolve("\"n1\"", "\"n2\"").unwrap_err();
    assert_eq!(
        messages(&errors),
        [
            "nats.toml:3:11: error: claims[0]: seat mesh-broker is also claimed by lavin on n2 at lavin.toml:3:11 \
          (a seat has one holder per mesh; remove one of the claims)"
        ]
    );
    // A second node of the same module is also a second claim.
    let errors = resolve("\"n1\", \"n2\"", "").unwrap_err();
    assert_eq!(
        messages(&errors)[0],
        "mesh.toml:3:61: error: assignments[0].nodes[1]: seat mesh-broker is also claimed by nats on n1 at \
         mesh.toml:3:55 (a seat has one holder per mesh; remove one of the claims)"
    );
    // A module without nodes holds no seat.
    let holder = resolve("\"n2\"", "").unwrap().unwrap();
    assert_eq!((holder.module.as_str(), holder.node.as_str()), ("nats", "n2"));
    assert_eq!(resolve("", "").unwrap(), None);
}

#[test]
fn seat_names_are_validated_and_unique() {
    let text = "name = \"a\"\nversion = \"1\"\nclaims = [\"mesh-broker\", \"Mesh.Broker\", \"mesh-broker\"]";
    let errors = manifest_errors(text);
    assert!(errors[0].contains("claims[1]: seat name"), "{errors:?}");
    assert!(errors[1].contains("claims[2]: \"mesh-broker\" duplicates"), "{errors:?}");
}

#[test]
fn unknown_seat_gets_suggestion() {
    let nats = module("name = 'nats'\nversion = '1'\nclaims = ['mesh-brokr']");
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), [nats]).unwrap();
    let warnings: Vec<String> = mesh.warnings().iter().map(Diagnostic::to_string).collect();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].contains("unknown seat mesh-brokr (did you mean `mesh-broker`?)"),
        "{warnings:?}"
    );
    assert_eq!(mesh.holder_of(&mesh_core::name::SeatName::broker()), None);
}
