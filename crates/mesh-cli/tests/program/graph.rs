//! `mesh graph`: formats, output files and invalid manifests.

use std::fs;

use super::{TestDir, program, text};

/// Creates a directory with the crate's example mesh.
fn example(name: &str) -> TestDir {
    let dir = TestDir::new(name);
    dir.write("mesh.toml", include_str!("../../example/mesh.toml"));
    for (module, manifest) in [
        ("audit", include_str!("../../example/modules/audit.toml")),
        ("ledger", include_str!("../../example/modules/ledger.toml")),
        ("mail", include_str!("../../example/modules/mail.toml")),
        ("vault", include_str!("../../example/modules/vault.toml")),
    ] {
        dir.write(&format!("modules/{module}.toml"), manifest);
    }
    dir
}

fn run_graph(dir: &TestDir, arguments: &[&str]) -> (Option<i32>, String, String) {
    let run = program().current_dir(&dir.0).arg("graph").args(arguments).output().unwrap();
    (run.status.code(), text(&run.stdout), text(&run.stderr))
}

#[test]
fn renders_each_format_from_file_or_directory() {
    let dir = example("graph-formats");
    for (format, prefix, expected) in [
        ("mermaid", "flowchart LR\n", "([\"mail.letter.sent\"])"),
        ("dot", "digraph mesh {\n", "[label=\"mail.letter.sent\""),
    ] {
        for mesh in ["mesh.toml", "."] {
            let arguments = ["--mesh", mesh, "--format", format, "--title", "Example"];
            let (code, graph, stderr) = run_graph(&dir, &arguments);
            assert_eq!((code, stderr.as_str()), (Some(0), ""));
            assert!(graph.starts_with(prefix) && graph.contains(expected), "{graph}");
        }
    }
    // By default, `mesh.toml` is rendered as Mermaid with its file name as the title.
    let (code, graph, _) = run_graph(&dir, &[]);
    assert_eq!(code, Some(0));
    assert!(graph.contains("accTitle: mesh.toml"), "{graph}");
}

#[test]
fn out_writes_deterministic_file() {
    let dir = example("graph-output");
    let write_graph = || {
        let result = run_graph(&dir, &["--out", "mesh.mmd"]);
        assert_eq!(result, (Some(0), String::new(), String::new()));
        fs::read_to_string(dir.0.join("mesh.mmd")).unwrap()
    };
    let first = write_graph();
    assert_eq!(first, run_graph(&dir, &[]).1);
    assert_eq!(first, write_graph());
    run_graph(&dir, &["--out", "mesh.dot"]);
    assert!(fs::read_to_string(dir.0.join("mesh.dot")).unwrap().starts_with("digraph"));
    let (code, _, stderr) = run_graph(&dir, &["--out", "absent/mesh.mmd"]);
    assert_eq!(code, Some(2));
    assert!(stderr.contains("absent/mesh.mmd") && stderr.contains("hint: "), "{stderr}");
}

#[test]
fn image_is_replaced_only_if_graphviz_succeeds() {
    let dir = example("graph-image");
    let image = dir.write("mesh.PNG", "old");
    let check = |options: &[&str], code, message: &str, content: &str| {
        let mut command = program();
        command.current_dir(&dir.0).env("PATH", &dir.0);
        let run = command.args(["graph", "--out", &image]).args(options).output().unwrap();
        assert_eq!(run.status.code(), Some(code), "{run:?}");
        assert!(text(&run.stderr).contains(message), "{run:?}");
        assert_eq!(fs::read_to_string(&image).unwrap(), content);
    };
    let install_dot = |script: &str| {
        let path = dir.write("dot", format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    };
    check(&[], 2, "install Graphviz", "old");
    install_dot("echo partial; echo no fonts >&2; exit 1");
    check(&[], 2, "no fonts", "old");
    install_dot("read -r line; echo \"$* $line\"");
    check(&["--format", "mermaid"], 2, "omit --format", "old");
    check(&[], 0, "", "-Tpng digraph mesh {\n");
}

#[test]
fn invalid_module_is_reported_and_omitted() {
    let dir = example("graph-left-out");
    dir.write("modules/mail.toml", "name = 'mail'\nversion = '1'\nemit = ['sent']\n");
    let (code, graph, stderr) = run_graph(&dir, &[]);
    assert_eq!(code, Some(1));
    assert!(graph.contains("mail: manifest rejected"), "{graph}");
    assert!(graph.contains("ledger.entry.posted"), "{graph}");
    assert!(stderr.contains("modules/mail.toml:3"), "{stderr}");
}

#[test]
#[ignore = "full tier"]
fn full_tier_official_parser_accepts_asyncapi() {
    use crate::sdks::{npm, run};

    let dir = TestDir::new("graph-asyncapi");
    let tools = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/tools/asyncapi");
    for name in ["package.json", "package-lock.json", "check.cjs"] {
        dir.write(name, fs::read(format!("{tools}/{name}")).unwrap());
    }
    run(npm("ci --ignore-scripts --no-audit --no-fund").current_dir(&dir.0));
    let parse = |mesh: &str| {
        dir.write("mesh.toml", mesh);
        let (code, _, stderr) = dir.run("graph --format asyncapi --out api.json");
        assert_eq!(code, 0, "{stderr}");
        run(npm("run --silent check api.json").current_dir(&dir.0))
    };
    assert_eq!(parse("nodes = []"), "");

    dir.write("shop.toml", fs::read(format!("{tools}/shop.toml")).unwrap());
    let audit = "consumes = ['shop.order.#', 'bank.*.>', 'till.#']\ncalls = ['shop.price']";
    dir.write("audit.toml", format!("name = 'audit'\nversion = '1'\n{audit}"));
    let parsed = parse(
        "nodes = [{ name = 'n1' }]
        people = [{ name = 'audit', tools = ['shop.price', 'shop.absent'] }]
        assignments = [
            { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
            { module = 'audit', manifest = 'audit.toml', nodes = ['n1'] },
        ]",
    );
    insta::assert_snapshot!(parsed);
}
