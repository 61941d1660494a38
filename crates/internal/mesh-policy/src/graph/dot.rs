//! Graphviz output.

use std::fmt::{self, Write as _};

use super::model::{Graph, LinkKind};

impl Graph {
    /// Renders the graph in Graphviz's DOT language, with a cluster per group, a box per module,
    /// and a node per event, tool and provision.
    #[must_use]
    pub fn to_dot(&self) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = write(&mut text, self);
        text
    }
}

fn write(out: &mut String, graph: &Graph) -> fmt::Result {
    writeln!(out, "digraph mesh {{")?;
    writeln!(out, "  label={}; labelloc=t; rankdir=LR;", Quoted(&graph.title))?;
    writeln!(out, "  node [fontname=\"Helvetica\", shape=box];")?;
    for (index, group) in graph.groups.iter().enumerate() {
        writeln!(out, "  subgraph cluster_{index} {{")?;
        writeln!(out, "    label={};", Quoted(&group.title))?;
        let mut rows = graph.rows.iter().enumerate().filter(|(_, row)| row.group == index);
        let first = rows.next();
        if first.is_none() {
            writeln!(out, "    g{index}n [label=\"no modules\", shape=plaintext];")?;
        }
        for (row_index, row) in first.into_iter().chain(rows) {
            let label = match row.note {
                Some(note) => format!("{}\n{note}", row.name),
                None => row.name.clone(),
            };
            writeln!(out, "    r{row_index} [label={}];", Quoted(&label))?;
        }
        writeln!(out, "  }}")?;
    }
    for (index, name) in graph.omitted.iter().enumerate() {
        let label = format!("{name}: manifest rejected");
        writeln!(out, "  x{index} [label={}, color=red];", Quoted(&label))?;
    }
    for (index, link) in graph.links.iter().enumerate() {
        let (shape, color) = match link.kind {
            LinkKind::Event => ("ellipse", "#0b62a4"),
            LinkKind::Tool => ("hexagon", "#1d7a37"),
            LinkKind::Provision => ("diamond", "#7a3fa0"),
        };
        let color = if link.missing_end().is_some() { "#c01c1c" } else { color };
        let label = link.label();
        let tooltip = graph.tooltip(link);
        writeln!(
            out,
            "  l{index} [label={}, tooltip={}, shape={shape}, color=\"{color}\", fontcolor=\"{color}\"];",
            Quoted(&label),
            Quoted(&tooltip)
        )?;
        // Events and provisions point from provider to user, and calls from caller to provider.
        let is_tool = link.kind == LinkKind::Tool;
        if let Some(provider) = link.provider {
            let from = format!("r{provider}");
            let to = format!("l{index}");
            let (from, to) = if is_tool { (to, from) } else { (from, to) };
            writeln!(out, "  {from} -> {to} [color=\"{color}\"];")?;
        }
        for user in &link.users {
            let from = format!("l{index}");
            let to = format!("r{user}");
            let (from, to) = if is_tool { (to, from) } else { (from, to) };
            writeln!(out, "  {from} -> {to} [color=\"{color}\"];")?;
        }
    }
    writeln!(out, "}}")
}

/// A quoted DOT string. Backslashes are escaped because Graphviz expands sequences such as `\G`.
struct Quoted<'a>(&'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for c in self.0.chars() {
            match c {
                '"' => f.write_str("\\\"")?,
                '\\' => f.write_str("\\\\")?,
                '\n' => f.write_str("\\n")?,
                c if c.is_control() => f.write_char('\u{fffd}')?,
                // Graphviz decodes HTML entities in labels.
                '&' => f.write_str("&amp;")?,
                c => f.write_char(c)?,
            }
        }
        f.write_char('"')
    }
}
