//! The graph model, independent of the output format.

use mesh_core::text::Printable;

/// The modules and people of a mesh, and the events, tools and provisions that link them.
///
/// See the [module documentation](super) for an example.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Graph {
    pub(super) title: String,
    pub(super) groups: Vec<Group>,
    /// Modules and people, in the order of their groups.
    pub(super) rows: Vec<Row>,
    /// Sorted by the provider's row. Links without a provider come last.
    pub(super) links: Vec<Link>,
    /// Modules that are not drawn because their manifests were rejected.
    pub(super) omitted: Vec<String>,
}

/// A group of rows: modules that run on the same nodes, or people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) title: String,
    pub(super) is_people: bool,
}

/// A module or a person.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) group: usize,
    /// An annotation shown after the name, such as "may call every tool".
    pub(super) note: Option<&'static str>,
}

/// The type of a [`Link`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkKind {
    Event,
    Tool,
    Provision,
}

/// An event, tool or provision, with its provider and its users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) kind: LinkKind,
    /// The name, prefixed with its module. For an event without an emitter, the consumers' pattern.
    pub(super) name: String,
    /// The row that emits, serves or provides it.
    pub(super) provider: Option<usize>,
    /// The rows that consume, may call or require it.
    pub(super) users: Vec<usize>,
    /// Whether administrators may also call it. They are not listed in `users`.
    pub(super) allows_administrators: bool,
    /// The description shown in the tooltip.
    pub(super) description: Option<String>,
}

impl LinkKind {
    /// Returns the term for the provider of this kind of link.
    pub(super) fn provider_noun(self) -> &'static str {
        match self {
            Self::Event => "emitter",
            Self::Tool => "responder",
            Self::Provision => "provider",
        }
    }

    /// Returns the plural term for the users of this kind of link.
    pub(super) fn user_noun(self) -> &'static str {
        match self {
            Self::Event => "consumers",
            Self::Tool => "callers",
            Self::Provision => "dependents",
        }
    }
}

impl Link {
    /// Returns text such as "no emitter" or "no consumers" if the link has no provider or no users.
    pub(super) fn missing_end(&self) -> Option<String> {
        if self.provider.is_none() {
            return Some(format!("no {}", self.kind.provider_noun()));
        }
        let is_unused = self.users.is_empty() && !self.allows_administrators;
        is_unused.then(|| format!("no {}", self.kind.user_noun()))
    }

    /// Returns the name, followed by the text from [`missing_end`](Self::missing_end) if there is
    /// any.
    pub(super) fn label(&self) -> String {
        match self.missing_end() {
            Some(missing) => format!("{}: {missing}", self.name),
            None => self.name.clone(),
        }
    }
}

impl Graph {
    /// Sets the title. Control characters in it are escaped.
    #[must_use]
    pub fn with_title(self, title: &str) -> Self {
        Self { title: Printable(title).to_string(), ..self }
    }

    /// Describes a link, its provider and its users.
    pub(super) fn tooltip(&self, link: &Link) -> String {
        let name = |row: &usize| self.rows[*row].name.as_str();
        let mut text = format!("{}\n{}: ", link.name, link.kind.provider_noun());
        text.push_str(link.provider.as_ref().map_or("none", name));
        let users: Vec<&str> = link.users.iter().map(name).collect();
        text.push_str(&format!("\n{}: ", link.kind.user_noun()));
        match (users.as_slice(), link.allows_administrators) {
            ([], false) => text.push_str("none"),
            ([], true) => text.push_str("administrators"),
            (names, false) => text.push_str(&names.join(", ")),
            (names, true) => text.push_str(&format!("{}, administrators", names.join(", "))),
        }
        if let Some(description) = &link.description {
            text.push_str(&format!("\n{description}"));
        }
        text
    }
}
