//! Every row of the threat table in `docs/federation.md` names a test that exists.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const DOCUMENT: &str = include_str!("../../../docs/federation.md");
const HEADER: &str = "| Control | Stops | Does not stop | Tests |";

#[test]
fn threat_table_names_existing_tests() {
    let table = DOCUMENT.split_once(HEADER).expect("the table header changed").1;
    let rows: Vec<&str> = table.lines().skip(2).take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() > 15, "{} rows", rows.len());
    for row in &rows {
        let tests_column = row.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
        assert!(!names(tests_column).is_empty(), "no test for {row}");
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut functions = BTreeSet::new();
    for dir in ["crates", "tests/tests"] {
        collect_functions(&root.join(dir), &mut functions);
    }
    let missing: Vec<&str> =
        names(DOCUMENT).into_iter().filter(|name| !functions.contains(*name)).collect();
    assert!(missing.is_empty(), "docs/federation.md names unknown tests: {missing:?}");
}

/// Returns the code spans that are long enough to be test names.
fn names(text: &str) -> BTreeSet<&str> {
    let is_name = |name: &&str| {
        name.matches('_').count() >= 4 && name.bytes().all(|b| b == b'_' || b.is_ascii_lowercase())
    };
    text.split('`').skip(1).step_by(2).filter(is_name).collect()
}

/// Collects the names of all functions in the Rust files below `dir`.
fn collect_functions(dir: &Path, functions: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_functions(&path, functions);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            functions.extend(text.split("fn ").skip(1).filter_map(|rest| {
                let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')?;
                Some(rest[..end].to_owned())
            }));
        }
    }
}
