//! `mesh check`: file discovery and the combined diagnostics of several files.

use std::fs;
use std::process::Command;

use serde_json::Value;

use super::{TestDir, program, text};

const SHOP: &str = "name = 'shop'\nversion = '1'\nemits = ['sold']\ncalls = ['stock.count']\n";
const STOCK: &str = "name = 'stock'\nversion = '1'\nconsumes = ['shop.sold']\ntools = [{ name = 'count', description = 'C' }]\n";
const MESH: &str = "nodes = [{ name = 'n1' }]
[[assignments]]
module = 'shop'
manifest = 'modules/shop.toml'
nodes = ['n1']
[[assignments]]
module = 'stock'
manifest = 'modules/stock.toml'
nodes = ['n1']
";

fn valid_mesh(name: &str) -> TestDir {
    let dir = TestDir::new(name);
    dir.write("mesh.toml", MESH);
    dir.write("modules/shop.toml", SHOP);
    dir.write("modules/stock.toml", STOCK);
    dir
}

/// Asserts the exit code and the diagnostics, each as `file:line:column code`. Returns the report.
#[track_caller]
fn assert_check(dir: &TestDir, arguments: &str, code: i32, expected: &[&str]) -> Value {
    let (actual_code, stdout, _) = dir.run(&format!("check {arguments} --json"));
    let report: Value = serde_json::from_str(&stdout).unwrap();
    let diagnostics = report["diagnostics"].as_array().unwrap().iter().map(|diagnostic| {
        let [file, code] = ["file", "code"].map(|key| diagnostic[key].as_str().unwrap());
        format!("{file}:{}:{} {code}", diagnostic["line"], diagnostic["column"])
    });
    assert_eq!(diagnostics.collect::<Vec<_>>(), expected, "{arguments}");
    assert_eq!(actual_code, code, "{arguments}");
    report
}

#[test]
fn valid_mesh_passes_by_file_directory_and_manifests() {
    let dir = valid_mesh("check-valid");
    for arguments in ["mesh.toml", ".", "mesh.toml ./mesh.toml modules/shop.toml .", "modules"] {
        assert_check(&dir, arguments, 0, &[]);
    }
    let report = assert_check(&dir, "modules/shop.toml", 0, &[]);
    assert!(report["notes"][0].as_str().unwrap().contains("were not checked"));
    dir.write("modules/shop.toml", format!("{SHOP}sdk = 'mesh-py'"));
    for arguments in ["modules/shop.toml", "modules"] {
        let notes = assert_check(&dir, arguments, 0, &[])["notes"].to_string();
        assert!(notes.contains("`sdk` was not checked"), "{notes}");
    }
}

#[test]
fn manifests_of_an_invalid_mesh_file_are_still_checked() {
    let dir = valid_mesh("check-all");
    dir.write("mesh.toml", MESH.replacen("'n1'", "'N 1'", 1));
    dir.write("modules/shop.toml", SHOP.replace("'sold'", "'s old'"));
    dir.write("modules/stock.toml", "name = 'stock'\nversion\n");
    let expected = [
        "mesh.toml:1:19 bad-name",
        "modules/shop.toml:3:10 bad-name",
        "modules/stock.toml:2:8 not-toml",
    ];
    assert_check(&dir, "mesh.toml", 1, &expected);
}

#[test]
fn diagnostics_that_depend_on_invalid_manifest_are_suppressed() {
    let dir = valid_mesh("check-suppressed");
    dir.write("mesh.toml", MESH.replacen("nodes = ['n1']", "nodes = ['n1', 'n2']", 1));
    dir.write("modules/shop.toml", SHOP.replace("'stock.count'", "'stock.count', 'shop2.x'"));
    dir.write("modules/stock.toml", STOCK.replace("version = '1'", ""));
    let expected = [
        "mesh.toml:5:16 unknown-node",
        "modules/shop.toml:4:25 unknown-tool",
        "modules/stock.toml:1:1 missing-key",
    ];
    let report = assert_check(&dir, "mesh.toml", 1, &expected);
    assert!(report["notes"][0].as_str().unwrap().contains("invalid or unreadable files"));
}

#[test]
fn warnings_fail_only_with_deny_warnings() {
    let dir = valid_mesh("check-warnings");
    dir.write("modules/shop.toml", SHOP.replace("'sold'", "'sold', 'lost'"));
    let warning = ["modules/shop.toml:3:18 unconsumed-event"];
    assert_check(&dir, "mesh.toml", 0, &warning);
    assert_check(&dir, "mesh.toml --deny-warnings", 1, &warning);
}

#[test]
fn extra_manifests_in_a_directory_are_errors() {
    let dir = valid_mesh("check-extra");
    dir.write("modules/new.toml", "name = 'new'\nversion = '1'\n");
    assert_check(&dir, ".", 1, &["modules/new.toml:1:8 unassigned-manifest"]);
    assert_check(&dir, "mesh.toml", 0, &[]);
    dir.write("modules/stock2.toml", STOCK);
    assert_check(&dir, "modules", 1, &["modules/stock2.toml:1:8 duplicate-module"]);
}

#[test]
fn each_mesh_file_in_a_directory_is_a_separate_mesh() {
    let dir = valid_mesh("check-two");
    dir.write("small.toml", MESH.split("[[assignments]]\nmodule = 'stock'").next().unwrap());
    let expected =
        ["modules/shop.toml:3:10 unconsumed-event", "modules/shop.toml:4:10 unknown-tool"];
    assert_check(&dir, ".", 1, &expected);
}

#[test]
fn unreadable_manifest_is_reported_in_the_mesh_file() {
    let dir = valid_mesh("check-unreadable");
    let expected = ["mesh.toml:8:12 unreadable-manifest"];
    fs::remove_file(dir.0.join("modules/stock.toml")).unwrap();
    assert_check(&dir, "mesh.toml", 1, &expected);
    // A pipe without a writer must not block.
    let pipe = dir.0.join("modules/stock.toml");
    assert!(Command::new("mkfifo").arg(pipe).status().unwrap().success());
    assert_check(&dir, "mesh.toml", 1, &expected);
    assert_check(&dir, "modules", 0, &[]);
    dir.write("mesh.toml", MESH.replace("modules/stock.toml", "mesh.toml"));
    assert_check(&dir, "mesh.toml", 1, &expected);
}

#[test]
fn byte_order_mark_and_crlf_are_accepted() {
    let dir = valid_mesh("check-crlf");
    let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    dir.write("mesh.toml", windows(MESH));
    dir.write("modules/stock.toml", windows(&STOCK.replace("'stock'", "'St'")));
    assert_check(&dir, "mesh.toml", 1, &["modules/stock.toml:1:8 bad-name"]);
    assert!(dir.run("check mesh.toml").1.contains("| name = 'St'\n"));
}

#[test]
fn binary_and_oversized_files_are_errors() {
    let dir = valid_mesh("check-bytes");
    dir.write("modules/shop.toml", b"name = 'shop'\nversion = '\xff'\n");
    dir.write("modules/stock.toml", format!("{STOCK}# {}", " ".repeat(2 << 20)));
    let expected = ["modules/shop.toml:2:12 not-utf-8", "modules/stock.toml:1:1 too-large"];
    let report = assert_check(&dir, "mesh.toml", 1, &expected);
    assert!(report["diagnostics"][1]["message"].as_str().unwrap().contains("2097256"), "{report}");
    assert_check(&dir, "/dev/zero", 1, &["/dev/zero:1:1 too-large"]);
}

#[test]
fn directory_search_skips_hidden_and_unrelated_files() {
    let dir = valid_mesh("check-directory");
    dir.write("Cargo.toml", "[package]\nname = 'x'\n");
    dir.write(".hidden/mesh.toml", "nodes = 5");
    dir.write("notes.txt", "name = 'x'\nversion = 1\n");
    assert_eq!(assert_check(&dir, ".", 0, &[])["skipped"], serde_json::json!(["Cargo.toml"]));
    assert_eq!(dir.run("check Cargo.toml").0, 1);
}

#[test]
fn symlink_cycles_terminate_and_files_are_checked_once() {
    let dir = valid_mesh("check-links");
    for (target, link) in
        [("..", "modules/up"), ("self.toml", "self.toml"), ("modules/shop.toml", "again.toml")]
    {
        std::os::unix::fs::symlink(target, dir.0.join(link)).unwrap();
    }
    let report = assert_check(&dir, ".", 2, &[]);
    assert_eq!(report["unreadable"][0]["at"], "self.toml");
    assert_eq!(report["files"].as_array().unwrap().len(), 3);
}

#[test]
fn stdin_is_checked_like_a_file_in_the_working_directory() {
    let dir = valid_mesh("check-stdin");
    let stdin = fs::File::open(dir.0.join("mesh.toml")).unwrap();
    let run =
        program().current_dir(&dir.0).args(["check", "-", "-"]).stdin(stdin).output().unwrap();
    assert_eq!(text(&run.stdout), "ok: 0 errors, 0 warnings in 3 files\n");
}

/// Guards against scanning the whole file once per diagnostic.
#[test]
#[ignore = "full tier"]
fn full_tier_many_errors_on_one_line_take_linear_time() {
    let dir = TestDir::new("check-many");
    let events: Vec<_> = (0..20_000).map(|event| format!("E {event}")).collect();
    dir.write("a.toml", format!("name = 'a'\nversion = '1'\nemits = {events:?}"));
    assert!(dir.run("check a.toml").1.ends_with("failed: 20000 errors, 0 warnings in 1 file\n"));
}

#[test]
fn schemas_must_be_valid_and_belong_to_an_emitted_event() {
    let dir = valid_mesh("check-schemas");
    dir.write("modules/shop.toml", format!("{SHOP}[schemas]\nsold = '{{\"const\": null}}'"));
    assert_check(&dir, "", 0, &[]);
    for entry in
        ["sold = { type = 'text' }", "sold = { '$ref' = '#/x' }", "sold = '{'", "sent = {}"]
    {
        dir.write("modules/shop.toml", format!("{SHOP}[schemas]\n{entry}"));
        assert_check(&dir, "modules/shop.toml", 1, &["modules/shop.toml:6:8 bad-schema"]);
    }
    dir.write("modules/stock.toml", STOCK.replace("{ name", "{ input = { required = 1 }, name"));
    assert_check(&dir, "modules/stock.toml", 1, &["modules/stock.toml:4:20 bad-schema"]);
}
