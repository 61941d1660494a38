//! The tables in the documentation name tests that exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

#[test]
fn federation_threat_table_names_existing_tests() {
    assert_tests_exist("docs/reference/federation.md");
}

#[test]
fn requirement_tables_name_existing_tests() {
    assert_tests_exist("docs/requirements.md");
}

/// Checks every row of the tables whose last column is `Tests`.
fn assert_tests_exist(document: &str) {
    let text = fs::read_to_string(root().join(document)).unwrap();
    let tables = text.split("| Tests |").skip(1);
    let rows: Vec<&str> = tables
        .flat_map(|table| table.lines().skip(2).take_while(|line| line.starts_with('|')))
        .collect();
    assert!(rows.len() > 15, "{document} has only {} rows", rows.len());

    let mut known = BTreeSet::new();
    for dir in ["crates", "tests/tests"] {
        collect_names(&root().join(dir), &mut known);
    }
    for row in rows {
        let last_column = row.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
        let names: Vec<&str> = last_column.split('`').skip(1).step_by(2).collect();
        assert!(!names.is_empty(), "{document} has no test for {row}");
        for name in names {
            assert!(known.contains(name), "{document} names the unknown test {name}");
        }
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Collects the names of the Rust functions and the SDK conformance cases below `dir`.
fn collect_names(dir: &Path, names: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_names(&path, names);
            continue;
        }
        let prefix = match path.extension().and_then(|extension| extension.to_str()) {
            Some("rs") => "fn ",
            Some("json") => r#""name": ""#,
            _ => continue,
        };
        let text = fs::read_to_string(&path).unwrap();
        names.extend(text.split(prefix).skip(1).filter_map(|rest| {
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-')?;
            Some(rest[..end].to_owned())
        }));
    }
}
