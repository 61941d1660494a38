//! Untrusted text cannot inject markup into any output format.

use proptest::prelude::*;

use super::shop;
use crate::graph::model::{Graph, Group, Link, LinkKind, Row};

const INJECTIONS: [&str; 12] = [
    "</text><script>alert(1)</script>",
    "\" onload=\"alert(1)",
    "' x='",
    "]]><!--&amp;&#x0;",
    "\"]; evil [label=\"",
    "\\\" -> r0; \\",
    "back\\slash\\n\\G\\",
    "\"]\n  click r0 \"https://evil.example\"\n  r9[\"",
    "%%{init: {}}%%",
    "<br/><img src=x onerror=alert(1)>",
    "\u{0}\u{1b}[2J\u{202e}\u{fffe}\u{feff}",
    "end\nsubgraph #quot; ; --> `md` ${x}",
];

/// Returns a graph in which every string is `text`.
fn graph_filled_with(text: &str) -> Graph {
    let row = |group| Row { name: text.to_owned(), group, note: None };
    let link = |kind, provider, users| Link {
        kind,
        name: text.to_owned(),
        provider,
        users,
        allows_administrators: false,
        description: Some(text.to_owned()),
    };
    Graph {
        title: String::new(),
        groups: vec![Group { title: text.to_owned(), is_people: false }; 2],
        rows: vec![row(0), row(0)],
        links: vec![
            link(LinkKind::Event, Some(0), vec![1]),
            link(LinkKind::Tool, Some(1), vec![]),
            link(LinkKind::Provision, None, vec![0, 1]),
        ],
        omitted: vec![text.to_owned()],
    }
    .with_title(text)
}

/// Removes the quoted strings, honouring backslash escapes.
fn without_strings(text: &str) -> String {
    let mut outside = String::new();
    let mut inside = false;
    let mut escaped = false;
    for c in text.chars() {
        match c {
            '"' if !escaped => inside = !inside,
            c if !inside => outside.push(c),
            _ => {}
        }
        escaped = inside && c == '\\' && !escaped;
    }
    assert!(!inside, "unterminated string: {text}");
    outside
}

fn assert_dot_and_mermaid_escape(text: &str) {
    let hostile = graph_filled_with(text);
    let plain = graph_filled_with("x");
    assert_eq!(without_strings(&hostile.to_dot()), without_strings(&plain.to_dot()));
    // Mermaid has no backslash escapes, so quotes may appear only as label delimiters.
    let skeleton = |graph: &Graph| -> Vec<String> {
        let text = graph.to_mermaid();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with("accTitle"));
        lines
            .map(|line| {
                let parts: Vec<&str> = line.split('"').collect();
                assert!(parts.len() == 1 || parts.len() == 3, "{line}");
                let label = parts.get(1).copied().unwrap_or_default();
                let is_safe = |c: char| c.is_alphanumeric() || " .-_:,#;".contains(c);
                assert!(label.chars().all(is_safe), "{line}");
                parts.into_iter().step_by(2).collect()
            })
            .collect()
    };
    assert_eq!(skeleton(&hostile), skeleton(&plain));
    let title = hostile.to_mermaid().lines().nth(1).unwrap().to_owned();
    assert!(title.starts_with("  accTitle: ") && !title.contains(['"', '<', '`', '%']), "{title}");
}

#[test]
fn injection_attempts_are_escaped_in_all_formats() {
    for text in INJECTIONS {
        assert_dot_and_mermaid_escape(text);
    }
}

proptest! {
    #[test]
    fn arbitrary_text_is_escaped_in_all_formats(text in any::<String>()) {
        assert_dot_and_mermaid_escape(&text);
    }
}

#[test]
fn control_characters_in_title_are_escaped() {
    let graph = shop().graph().with_title("a\u{1b}[2J\n\u{202e}b");
    assert_eq!(graph.title, "a\\u{1b}[2J\\n\\u{202e}b");
}
