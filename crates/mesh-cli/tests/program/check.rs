//! `mesh check`: which files it finds, and how it combines their problems.

use std::fs;
use std::process::Command;

use serde_json::Value;

use super::{Folder, program, text};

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

fn valid_mesh(name: &str) -> Folder {
    let folder = Folder::new(name);
    folder.write("mesh.toml", MESH);
    folder.write("modules/shop.toml", SHOP);
    folder.write("modules/stock.toml", STOCK);
    folder
}

/// Asserts the exit code and the problems, each as `file:line:column code`. Returns the report.
#[track_caller]
fn assert_check(folder: &Folder, arguments: &str, code: i32, expected: &[&str]) -> Value {
    let (actual_code, stdout, _) = folder.run(&format!("check {arguments} --json"));
    let report: Value = serde_json::from_str(&stdout).unwrap();
    let problems = report["problems"].as_array().unwrap().iter().map(|problem| {
        let [file, code] = ["file", "code"].map(|key| problem[key].as_str().unwrap());
        format!("{file}:{}:{} {code}", problem["line"], problem["column"])
    });
    assert_eq!(problems.collect::<Vec<_>>(), expected, "{arguments}");
    assert_eq!(actual_code, code, "{arguments}");
    report
}

#[test]
fn valid_mesh_passes_by_file_directory_and_manifests() {
    let folder = valid_mesh("check-valid");
    for arguments in ["mesh.toml", ".", "mesh.toml ./mesh.toml modules/shop.toml .", "modules"] {
        assert_check(&folder, arguments, 0, &[]);
    }
    let report = assert_check(&folder, "modules/shop.toml", 0, &[]);
    assert!(report["notes"][0].as_str().unwrap().contains("were not checked"));
}

#[test]
fn manifests_of_an_invalid_mesh_file_are_still_checked() {
    let folder = valid_mesh("check-all");
    folder.write("mesh.toml", MESH.replacen("'n1'", "'N 1'", 1));
    folder.write("modules/shop.toml", SHOP.replace("'sold'", "'s old'"));
    folder.write("modules/stock.toml", "name = 'stock'\nversion\n");
    let expected = [
        "mesh.toml:1:19 bad-name",
        "modules/shop.toml:3:10 bad-name",
        "modules/stock.toml:2:8 not-toml",
    ];
    assert_check(&folder, "mesh.toml", 1, &expected);
}

#[test]
fn problems_that_depend_on_an_invalid_manifest_are_suppressed() {
    let folder = valid_mesh("check-suppressed");
    folder.write("mesh.toml", MESH.replacen("nodes = ['n1']", "nodes = ['n1', 'n2']", 1));
    folder.write("modules/shop.toml", SHOP.replace("'stock.count'", "'stock.count', 'shop2.x'"));
    folder.write("modules/stock.toml", STOCK.replace("version = '1'", ""));
    let expected = [
        "mesh.toml:5:16 unknown-node",
        "modules/shop.toml:4:25 unknown-tool",
        "modules/stock.toml:1:1 missing-key",
    ];
    let report = assert_check(&folder, "mesh.toml", 1, &expected);
    assert!(report["notes"][0].as_str().unwrap().contains("invalid or unreadable files"));
}

#[test]
fn warnings_fail_only_with_deny_warnings() {
    let folder = valid_mesh("check-warnings");
    folder.write("modules/shop.toml", SHOP.replace("'sold'", "'sold', 'lost'"));
    let warning = ["modules/shop.toml:3:18 nobody-consumes"];
    assert_check(&folder, "mesh.toml", 0, &warning);
    assert_check(&folder, "mesh.toml --deny-warnings", 1, &warning);
}

#[test]
fn extra_manifests_in_a_directory_are_errors() {
    let folder = valid_mesh("check-extra");
    folder.write("modules/new.toml", "name = 'new'\nversion = '1'\n");
    assert_check(&folder, ".", 1, &["modules/new.toml:1:8 unassigned-manifest"]);
    assert_check(&folder, "mesh.toml", 0, &[]);
    folder.write("modules/stock2.toml", STOCK);
    assert_check(&folder, "modules", 1, &["modules/stock2.toml:1:8 module-twice"]);
}

#[test]
fn each_mesh_file_in_a_directory_is_a_separate_mesh() {
    let folder = valid_mesh("check-two");
    folder.write("small.toml", MESH.split("[[assignments]]\nmodule = 'stock'").next().unwrap());
    let expected =
        ["modules/shop.toml:3:10 nobody-consumes", "modules/shop.toml:4:10 unknown-tool"];
    assert_check(&folder, ".", 1, &expected);
}

#[test]
fn unreadable_manifest_is_reported_in_the_mesh_file() {
    let folder = valid_mesh("check-unreadable");
    let expected = ["mesh.toml:8:12 unreadable-manifest"];
    fs::remove_file(folder.0.join("modules/stock.toml")).unwrap();
    assert_check(&folder, "mesh.toml", 1, &expected);
    if cfg!(unix) {
        // A pipe without a writer must not block.
        assert!(
            Command::new("mkfifo")
                .arg(folder.0.join("modules/stock.toml"))
                .status()
                .unwrap()
                .success()
        );
        assert_check(&folder, "mesh.toml", 1, &expected);
        assert_check(&folder, "modules", 0, &[]);
    }
    folder.write("mesh.toml", MESH.replace("modules/stock.toml", "mesh.toml"));
    assert_check(&folder, "mesh.toml", 1, &expected);
}

#[test]
fn byte_order_mark_and_crlf_are_accepted() {
    let folder = valid_mesh("check-crlf");
    let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    folder.write("mesh.toml", windows(MESH));
    folder.write("modules/stock.toml", windows(&STOCK.replace("'stock'", "'St'")));
    assert_check(&folder, "mesh.toml", 1, &["modules/stock.toml:1:8 bad-name"]);
    assert!(folder.run("check mesh.toml").1.contains("| name = 'St'\n"));
}

#[test]
fn binary_and_oversized_files_are_errors() {
    let folder = valid_mesh("check-bytes");
    folder.write("modules/shop.toml", b"name = 'shop'\nversion = '\xff'\n");
    folder.write("modules/stock.toml", format!("{STOCK}# {}", " ".repeat(2 << 20)));
    let expected = ["modules/shop.toml:2:12 not-utf-8", "modules/stock.toml:1:1 too-large"];
    let report = assert_check(&folder, "mesh.toml", 1, &expected);
    assert!(report["problems"][1]["message"].as_str().unwrap().contains("2097256"), "{report}");
    #[cfg(unix)]
    assert_check(&folder, "/dev/zero", 1, &["/dev/zero:1:1 too-large"]);
}

#[test]
fn directory_search_skips_hidden_and_unrelated_files() {
    let folder = valid_mesh("check-directory");
    folder.write("Cargo.toml", "[package]\nname = 'x'\n");
    folder.write(".hidden/mesh.toml", "nodes = 5");
    folder.write("notes.txt", "name = 'x'\nversion = 1\n");
    assert_eq!(assert_check(&folder, ".", 0, &[])["skipped"], serde_json::json!(["Cargo.toml"]));
    assert_eq!(folder.run("check Cargo.toml").0, 1);
}

#[cfg(unix)]
#[test]
fn symlink_cycles_terminate_and_files_are_checked_once() {
    let folder = valid_mesh("check-links");
    for (target, link) in
        [("..", "modules/up"), ("self.toml", "self.toml"), ("modules/shop.toml", "again.toml")]
    {
        std::os::unix::fs::symlink(target, folder.0.join(link)).unwrap();
    }
    let report = assert_check(&folder, ".", 2, &[]);
    assert_eq!(report["unread"][0]["at"], "self.toml");
    assert_eq!(report["files"].as_array().unwrap().len(), 3);
}

#[test]
fn stdin_is_checked_like_a_file_in_the_working_directory() {
    let folder = valid_mesh("check-stdin");
    let stdin = fs::File::open(folder.0.join("mesh.toml")).unwrap();
    let run =
        program().current_dir(&folder.0).args(["check", "-", "-"]).stdin(stdin).output().unwrap();
    assert_eq!(text(&run.stdout), "ok: 0 errors, 0 warnings in 3 files\n");
}

/// Regression test: each problem used to scan the whole file.
#[test]
#[ignore = "full tier"]
fn full_tier_many_problems_on_one_line_take_linear_time() {
    let folder = Folder::new("check-many");
    let events: Vec<_> = (0..20_000).map(|event| format!("E {event}")).collect();
    folder.write("a.toml", format!("name = 'a'\nversion = '1'\nemits = {events:?}"));
    assert!(folder.run("check a.toml").1.ends_with("failed: 20000 errors, 0 warnings in 1 file\n"));
}
