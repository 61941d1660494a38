//! Each Rust block in a guide must appear, line for line, in a source file of this package.
//!
//! Indentation and blank lines may differ. A line `// …` in a block marks omitted code.

use std::fs;

fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).expect(path)
}

fn trimmed_lines(text: &str) -> Vec<&str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect()
}

#[track_caller]
fn assert_snippets(guide: &str, sources: &[&str]) {
    let text = read(&format!("../docs/guides/{guide}"));
    let sources: String = sources.iter().map(|path| read(path)).collect();
    let sources = trimmed_lines(&sources);
    let blocks = text.split("\n```rust\n").skip(1);
    let blocks: Vec<_> =
        blocks.map(|rest| trimmed_lines(rest.split("\n```\n").next().unwrap())).collect();
    assert!(!blocks.is_empty(), "{guide} shows no code");
    for snippet in blocks.iter().flat_map(|block| block.split(|line| *line == "// …")) {
        let found =
            snippet.is_empty() || sources.windows(snippet.len()).any(|lines| lines == snippet);
        assert!(found, "{guide} shows code that is in no source file:\n{}", snippet.join("\n"));
    }
}

/// Asserts that a guide shows the part of an example's output that follows `marker`.
#[track_caller]
fn assert_shows_output(guide: &str, example: &str, marker: &str) {
    let output = read(&format!("expected/{example}.txt"));
    let (_, shown) = output.split_once(marker).unwrap();
    let block = format!("```text\n{shown}```");
    assert!(
        read(&format!("../docs/guides/{guide}")).contains(&block),
        "{guide} must show:\n{shown}"
    );
}

#[test]
fn adding_a_transport() {
    let files = ["broker", "harness", "link", "main", "transport", "wire"];
    let paths = files.map(|file| format!("examples/custom_transport/{file}.rs"));
    assert_snippets("adding-a-transport.md", &paths.each_ref().map(String::as_str));
    assert_shows_output("adding-a-transport.md", "custom_transport", "conformance suite: ");
}

#[test]
fn core_libraries() {
    assert_snippets("core-libraries.md", &["tests/guides/core_libraries.rs"]);
    assert_snippets("backbone.md", &["tests/guides/core_libraries.rs"]);
}

#[test]
fn delivery() {
    assert_snippets("../concepts/delivery.md", &["tests/guides/delivery.rs"]);
}

#[test]
fn embedding() {
    let sources = ["examples/embed_in_axum.rs", "tests/guides/embedding.rs"];
    assert_snippets("rust.md", &sources);
}

#[test]
fn postgres() {
    assert_snippets("postgres.md", &["tests/guides/postgres.rs"]);
    assert_snippets("delayed-events.md", &["../tests/tests/postgres/delayed.rs"]);
}

#[test]
fn sizing() {
    assert_snippets("sizing.md", &["tests/guides/sizing.rs"]);
}

#[test]
fn testing_your_mesh() {
    let sources = [
        "examples/property_test_routing/main.rs",
        "tests/guides/routing.rs",
        "tests/guides/testing.rs",
    ];
    assert_snippets("testing.md", &sources);
    assert_snippets("property-testing.md", &sources);
    assert_shows_output("property-testing.md", "property_test_routing", "the others\n");
}

#[test]
fn federation() {
    let sources =
        ["examples/realm_bridge.rs", "examples/two_realms.rs", "tests/guides/core_libraries.rs"];
    assert_snippets("federation.md", &sources);
}
