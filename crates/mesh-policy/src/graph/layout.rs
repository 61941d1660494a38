//! Overall layout: one panel for a small mesh, or an overview and panels per group for a large one.

use std::collections::{BTreeSet, HashMap};

use super::font::truncate;
use super::model::{Graph, Link, pluralize};
use super::overview;
use super::panel::{Section, draw};
use super::picture::{Element, Label, Picture, Shape, Style};

/// The limits up to which a mesh is drawn as a single panel.
const MAX_SINGLE_PANEL_ROWS: usize = 40;
const MAX_SINGLE_PANEL_LINKS: usize = 60;
/// The limits for each panel of a larger mesh.
const MAX_PANEL_PROVIDERS: usize = 16;
const MAX_PANEL_LINKS: usize = 40;

const MARGIN: u32 = 24;
const GAP: u32 = 36;
/// The width at which the title and summary are truncated.
const MAX_HEADER_WIDTH: u32 = 900;

impl Graph {
    /// Computes the layout that [`to_svg`](Self::to_svg) renders.
    pub(super) fn layout(&self) -> Picture {
        let mut picture = Picture::default();
        let panels = if self.is_small() { vec![self.single_panel()] } else { self.panels() };
        let y = self.draw_header(&mut picture);
        for (position, panel) in arrange(panels) {
            picture.insert((MARGIN + position.0, y + position.1), panel);
        }
        picture.width += MARGIN;
        picture.height += MARGIN;
        picture
    }

    fn is_small(&self) -> bool {
        self.rows.len() <= MAX_SINGLE_PANEL_ROWS && self.links.len() <= MAX_SINGLE_PANEL_LINKS
    }

    /// Draws the title, summary and legend, and returns the y coordinate below them.
    fn draw_header(&self, picture: &mut Picture) -> u32 {
        let mut y = MARGIN + 18;
        picture.add_label(Label::new(
            (MARGIN, y),
            truncate(&self.title, 20, MAX_HEADER_WIDTH),
            20,
            Style::Title,
        ));
        y += 24;
        picture.add_label(Label::new(
            (MARGIN, y),
            truncate(&self.summary(), 12, MAX_HEADER_WIDTH),
            12,
            Style::Plain,
        ));
        if !self.omitted.is_empty() {
            y += 20;
            let names = self.omitted.join(", ");
            let count = pluralize(self.omitted.len(), "module");
            let suffix = "omitted (manifest rejected)";
            let text = format!("{count} {suffix}: {names}");
            let label =
                Label::new((MARGIN, y), truncate(&text, 12, MAX_HEADER_WIDTH), 12, Style::Error);
            picture.add_label(label.with_tooltip(text));
        }
        y += 24;
        let mut x = MARGIN;
        for (shape, style, text) in [
            (Some(Shape::Disc), Style::Event, "emits"),
            (Some(Shape::TriangleDown), Style::Event, "consumes"),
            (Some(Shape::Square), Style::Tool, "serves"),
            (Some(Shape::Ring), Style::Tool, "may call"),
            (Some(Shape::Diamond), Style::Provision, "provides"),
            (Some(Shape::OpenDiamond), Style::Provision, "requires"),
            (None, Style::Error, "unconnected"),
        ] {
            if let Some(shape) = shape {
                picture.elements.push(Element::Marker { position: (x + 6, y - 4), shape, style });
                x += 16;
            }
            let label = Label::new((x, y), text, 12, style);
            x += label.width + 20;
            picture.add_label(label);
        }
        y + GAP
    }

    fn section(&self, group: usize, rows: Vec<(usize, Option<String>)>) -> Section {
        Section { heading: Some(self.groups[group].title.clone()), rows }
    }

    /// Draws the whole mesh as one panel.
    fn single_panel(&self) -> Picture {
        let group_section = |group: usize| {
            let rows = self.rows.iter().enumerate().filter(|(_, row)| row.group == group);
            self.section(group, rows.map(|(index, _)| (index, None)).collect())
        };
        let sections: Vec<Section> = (0..self.groups.len()).map(group_section).collect();
        let links: Vec<&Link> = self.links.iter().collect();
        draw(self, None, &sections, &links)
    }

    /// Draws the overview, and one or more panels per group with its providers and their users.
    fn panels(&self) -> Vec<Picture> {
        let mut panels: Vec<Picture> = overview::draw(self).into_iter().collect();
        let mut links_by_provider: HashMap<usize, Vec<&Link>> = HashMap::new();
        let mut use_counts: HashMap<usize, usize> = HashMap::new();
        for link in &self.links {
            links_by_provider.entry(link.provider.unwrap_or(usize::MAX)).or_default().push(link);
            for user in &link.users {
                *use_counts.entry(*user).or_default() += 1;
            }
        }
        for group in 0..self.groups.len() {
            let provider_rows = (0..self.rows.len()).filter(|row| self.rows[*row].group == group);
            let parts = split_into_panels(provider_rows, &links_by_provider);
            let count = parts.len();
            for (index, (rows, links)) in parts.into_iter().enumerate() {
                let mut title = self.groups[group].title.clone();
                if count > 1 {
                    title = format!("{title} ({} of {count})", index + 1);
                }
                panels.push(self.panel(&title, &rows, &links, &use_counts));
            }
        }
        let unprovided = links_by_provider.remove(&usize::MAX).unwrap_or_default();
        for links in unprovided.chunks(MAX_PANEL_LINKS) {
            panels.push(self.panel("No provider", &[], links, &use_counts));
        }
        panels
    }

    fn panel(
        &self,
        title: &str,
        providers: &[usize],
        links: &[&Link],
        use_counts: &HashMap<usize, usize>,
    ) -> Picture {
        let uses_in_panel =
            |row: &usize| links.iter().filter(|link| link.users.contains(row)).count();
        let note = |row: &usize| {
            let elsewhere = use_counts.get(row).copied().unwrap_or_default() - uses_in_panel(row);
            let usage = (elsewhere > 0).then(|| format!("uses {elsewhere} in other panels"));
            match (usage, self.rows[*row].note) {
                (Some(usage), Some(note)) => Some(format!("{note}, {usage}")),
                (usage, _) => usage,
            }
        };
        let provider_rows = providers.iter().map(|row| (*row, note(row))).collect();
        let mut sections = Vec::new();
        if !providers.is_empty() || links.is_empty() {
            sections.push(Section { heading: None, rows: provider_rows });
        }
        let users = links.iter().flat_map(|link| &link.users);
        let others: BTreeSet<usize> =
            users.filter(|user| !providers.contains(user)).copied().collect();
        if !others.is_empty() {
            // Most groups contribute only a few rows, so the group is a note instead of a heading.
            let group = |row: usize| self.groups[self.rows[row].group].title.clone();
            let rows = others.into_iter().map(|row| (row, Some(group(row)))).collect();
            sections.push(Section { heading: Some("used by".to_owned()), rows });
        }
        draw(self, Some(title), &sections, links)
    }
}

type Part<'g> = (Vec<usize>, Vec<&'g Link>);

/// Splits the rows of a group into parts that each fit in one panel. A row with too many links for
/// one panel appears in several parts.
fn split_into_panels<'g>(
    rows: impl Iterator<Item = usize>,
    links_by_provider: &HashMap<usize, Vec<&'g Link>>,
) -> Vec<Part<'g>> {
    let mut parts: Vec<Part<'g>> = vec![Part::default()];
    for row in rows {
        let provided = links_by_provider.get(&row).map(Vec::as_slice).unwrap_or_default();
        let slices = provided.chunks(MAX_PANEL_LINKS).chain(provided.is_empty().then_some(&[][..]));
        for slice in slices {
            let is_full = |part: &Part<'_>| {
                !part.0.is_empty()
                    && (part.0.len() >= MAX_PANEL_PROVIDERS
                        || part.1.len() + slice.len() > MAX_PANEL_LINKS)
            };
            if parts.last().is_none_or(is_full) {
                parts.push(Part::default());
            }
            if let Some((rows, links)) = parts.last_mut() {
                rows.push(row);
                links.extend(slice);
            }
        }
    }
    parts
}

/// Positions the panels, using the number of columns that best fits a 16:10 screen.
fn arrange(panels: Vec<Picture>) -> Vec<((u32, u32), Picture)> {
    let candidates =
        (1..=panels.len().clamp(1, 24)).map(|columns| stack_in_columns(&panels, columns));
    let screen_extent =
        |(_, width, height): &(Vec<(u32, u32)>, u32, u32)| (width * 10).max(height * 16);
    let best =
        candidates.min_by_key(screen_extent).map(|(positions, ..)| positions).unwrap_or_default();
    best.into_iter().zip(panels).collect()
}

/// Adds each panel to the shortest column. Returns the positions and the total width and height.
fn stack_in_columns(panels: &[Picture], columns: usize) -> (Vec<(u32, u32)>, u32, u32) {
    let mut heights = vec![0_u32; columns];
    let mut widths = vec![0_u32; columns];
    let mut stacked = Vec::new();
    for panel in panels {
        let shortest = (0..columns).min_by_key(|column| heights[*column]).unwrap_or_default();
        stacked.push((shortest, heights[shortest]));
        heights[shortest] += panel.height + GAP;
        widths[shortest] = widths[shortest].max(panel.width + GAP);
    }
    let left = |column: usize| widths[..column].iter().sum();
    let positions = stacked.into_iter().map(|(column, y)| (left(column), y)).collect();
    (positions, widths.iter().sum(), heights.into_iter().max().unwrap_or_default())
}
