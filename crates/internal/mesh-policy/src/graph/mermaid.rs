//! Mermaid output.

use std::fmt::{self, Write as _};

use super::model::{Graph, LinkKind};

impl Graph {
    /// Renders the graph as a Mermaid flowchart, with a subgraph per group, a box per module, and a
    /// node per event, tool and provision. By default, Mermaid draws at most 500 edges.
    #[must_use]
    pub fn to_mermaid(&self) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = write(&mut text, self);
        text
    }
}

fn write(out: &mut String, graph: &Graph) -> fmt::Result {
    writeln!(out, "flowchart LR")?;
    writeln!(out, "  accTitle: {}", Escaped(&graph.title))?;
    for (index, group) in graph.groups.iter().enumerate() {
        writeln!(out, "  subgraph g{index}[\"{}\"]", Escaped(&group.title))?;
        let mut rows = graph.rows.iter().enumerate().filter(|(_, row)| row.group == index);
        let first = rows.next();
        if first.is_none() {
            writeln!(out, "    g{index}n[\"no modules\"]")?;
        }
        for (row_index, row) in first.into_iter().chain(rows) {
            write!(out, "    r{row_index}[\"{}", Escaped(&row.name))?;
            if let Some(note) = row.note {
                write!(out, "<br/>{note}")?;
            }
            writeln!(out, "\"]")?;
        }
        writeln!(out, "  end")?;
    }
    for (index, name) in graph.omitted.iter().enumerate() {
        writeln!(out, "  x{index}[\"{}: manifest rejected\"]:::error", Escaped(name))?;
    }
    for (index, link) in graph.links.iter().enumerate() {
        let ((open, close), class) = match link.kind {
            LinkKind::Event => (("([", "])"), "event"),
            LinkKind::Tool => (("{{", "}}"), "tool"),
            LinkKind::Provision => (("{", "}"), "provision"),
        };
        let class = if link.missing_end().is_some() { "error" } else { class };
        writeln!(out, "  l{index}{open}\"{}\"{close}:::{class}", Escaped(&link.label()))?;
        // Events and provisions point from provider to user, and calls from caller to provider.
        let is_tool = link.kind == LinkKind::Tool;
        if let Some(provider) = link.provider {
            match is_tool {
                true => writeln!(out, "  l{index} --> r{provider}")?,
                false => writeln!(out, "  r{provider} --> l{index}")?,
            }
        }
        for user in &link.users {
            match is_tool {
                true => writeln!(out, "  r{user} --> l{index}")?,
                false => writeln!(out, "  l{index} --> r{user}")?,
            }
        }
    }
    for (class, color) in
        [("event", "#0b62a4"), ("tool", "#1d7a37"), ("provision", "#7a3fa0"), ("error", "#c01c1c")]
    {
        writeln!(out, "  classDef {class} stroke:{color},color:{color}")?;
    }
    Ok(())
}

/// Text in which everything except letters, digits and name punctuation is written as an entity
/// code (`#35;`), so that it cannot be interpreted as Mermaid or HTML syntax.
struct Escaped<'a>(&'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            match c {
                ' ' | '.' | '-' | '_' | ':' | ',' => f.write_char(c)?,
                c if c.is_alphanumeric() => f.write_char(c)?,
                c if c.is_control() => f.write_str("#65533;")?,
                c => write!(f, "#{};", u32::from(c))?,
            }
        }
        Ok(())
    }
}
