//! Untrusted text cannot inject markup into any output format.

use proptest::prelude::*;
use roxmltree::Document;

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
        groups: vec![
            Group { title: text.to_owned(), is_node_group: true },
            Group { title: text.to_owned(), is_node_group: true },
        ],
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

/// Returns whether the document has only the expected elements and no event handler attributes.
fn has_only_expected_markup(document: &Document<'_>) -> bool {
    let tags = ["svg", "title", "desc", "style", "rect", "line", "circle", "path", "text"];
    document.descendants().filter(roxmltree::Node::is_element).all(|element| {
        let attributes = element.attributes().all(|attribute| !attribute.name().starts_with("on"));
        tags.contains(&element.tag_name().name()) && attributes
    })
}

fn assert_svg_escapes(text: &str) {
    let hostile = graph_filled_with(text);
    let plain = graph_filled_with("x");
    let svg = hostile.to_svg();
    let document = Document::parse(&svg).unwrap_or_else(|error| panic!("{error}\n{svg}"));
    assert!(has_only_expected_markup(&document), "{svg}");
    let label_count = |graph: &Graph| graph.layout().labels.len();
    let found = document.descendants().filter(|node| node.has_tag_name("text")).count();
    assert_eq!((found, label_count(&hostile)), (label_count(&plain), label_count(&plain)));
    // The parsed text must match the labels in the layout.
    let parsed_texts: Vec<String> = document
        .descendants()
        .filter(|node| node.has_tag_name("text"))
        // A tooltip element may follow the text.
        .map(|node| node.first_child().filter(roxmltree::Node::is_text))
        .map(|text| text.and_then(|text| text.text()).unwrap_or_default().to_owned())
        .collect();
    let layout = hostile.layout();
    for (parsed, label) in parsed_texts.iter().zip(&layout.labels) {
        let as_xml = |c: char| match c {
            '\u{0}'..='\u{8}' | '\u{b}'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => '\u{fffd}',
            c => c,
        };
        assert_eq!(*parsed, label.text.chars().map(as_xml).collect::<String>());
    }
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
        assert_svg_escapes(text);
        assert_dot_and_mermaid_escape(text);
    }
}

proptest! {
    #[test]
    fn arbitrary_text_is_escaped_in_all_formats(text in any::<String>()) {
        assert_svg_escapes(&text);
        assert_dot_and_mermaid_escape(&text);
    }
}

/// Unlike names, titles and tool descriptions may contain arbitrary characters.
#[test]
fn titles_and_tool_descriptions_are_escaped() {
    for text in INJECTIONS {
        let mut files = shop();
        let quoted = serde_json::to_string(&text.replace(char::is_control, " ")).unwrap();
        let manifest = &mut files.manifests[1].1;
        *manifest = manifest.replace("'Returns the stock level.'", &quoted);
        let graph = files.graph().with_title(text);
        let svg = graph.to_svg();
        let document = Document::parse(&svg).unwrap();
        assert!(has_only_expected_markup(&document), "{svg}");
    }
}

#[test]
fn control_characters_in_title_are_escaped() {
    let graph = shop().graph().with_title("a\u{1b}[2J\n\u{202e}b");
    let first = graph.layout().labels.remove(0).text;
    assert_eq!(first, "a\\u{1b}[2J\\n\\u{202e}b");
}
