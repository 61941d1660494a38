//! Draws one matrix, with a row per module or person and a vertical line per link.

use std::collections::HashMap;

use super::font::{truncate, width};
use super::model::{Graph, Link, LinkKind};
use super::picture::{Element, Label, Picture, Shape, Style};

// All dimensions are in pixels.
const ROW_HEIGHT: u32 = 18;
const HEADING_HEIGHT: u32 = 22;
const COLUMN_WIDTH: u32 = 18;
const PROVIDER_GAP: u32 = 8;
const NAME_FONT_SIZE: u32 = 12;
const LINK_FONT_SIZE: u32 = 11;
const NOTE_FONT_SIZE: u32 = 10;
const MAX_NAME_WIDTH: u32 = 240;
const MAX_NOTE_WIDTH: u32 = 200;
const MAX_LINK_WIDTH: u32 = 340;
const INDENT: u32 = 14;
const GAP: u32 = 8;
const TITLE_HEIGHT: u32 = 26;

/// Rows under a common heading.
#[derive(Debug, Default)]
pub(super) struct Section {
    pub(super) heading: Option<String>,
    /// The index of each row, and the note shown after its name.
    pub(super) rows: Vec<(usize, Option<String>)>,
}

/// Draws a panel. A link's provider and users get a marker only if their rows are in `sections`.
pub(super) fn draw(
    graph: &Graph,
    title: Option<&str>,
    sections: &[Section],
    links: &[&Link],
) -> Picture {
    let mut picture = Picture::default();
    let mut top = 0;
    if let Some(title) = title {
        picture.add_label(Label::new(
            (0, 16),
            truncate(title, 14, MAX_LINK_WIDTH),
            14,
            Style::Heading,
        ));
        top = TITLE_HEIGHT;
    }
    let labels: Vec<Label> = links.iter().map(|link| link_label(graph, link)).collect();
    let label_height = |label: &Label| {
        let (_, y) = label.corners()[2];
        let (_, higher) = label.corners()[1];
        f64::max(-y, -higher)
    };
    let max_label_height = labels.iter().map(label_height).fold(0.0, f64::max);
    top += ceil_pixels(max_label_height) + GAP;

    let left = names_width(graph, sections) + 2 * GAP;
    let columns = column_positions(links, left + GAP);
    let right = columns.last().map_or(left, |x| x + COLUMN_WIDTH);
    let mut centres = HashMap::new();
    let mut y = top;
    for section in sections {
        if let Some(heading) = &section.heading {
            let text = truncate(heading, NAME_FONT_SIZE, MAX_NAME_WIDTH);
            picture.add_label(Label::new((0, y + 16), text, NAME_FONT_SIZE, Style::Heading));
            y += HEADING_HEIGHT;
        }
        if section.rows.is_empty() {
            picture.add_label(Label::new(
                (INDENT, y + 13),
                "no modules",
                NOTE_FONT_SIZE,
                Style::Faint,
            ));
            y += ROW_HEIGHT;
        }
        for (row, note) in &section.rows {
            draw_row_name(graph, *row, note.as_deref(), y + 13, &mut picture);
            let centre = y + ROW_HEIGHT / 2;
            if !links.is_empty() {
                let from = (left, centre);
                let to = (right, centre);
                picture.elements.push(Element::Line {
                    from,
                    to,
                    style: Style::Faint,
                    tooltip: None,
                });
            }
            centres.insert(*row, centre);
            y += ROW_HEIGHT;
        }
    }
    picture.width = picture.width.max(right);
    picture.height = picture.height.max(y + 4);
    for ((link, label), x) in links.iter().zip(labels).zip(columns) {
        draw_link(graph, link, (x, top), &centres, &mut picture);
        picture.add_label(Label { x, y: top - 4, ..label });
    }
    picture
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "never negative")]
fn ceil_pixels(pixels: f64) -> u32 {
    pixels.ceil() as u32
}

fn link_label(graph: &Graph, link: &Link) -> Label {
    let style = if link.missing_end().is_some() { Style::Error } else { link_style(link.kind) };
    // Only the name is truncated, so a suffix such as "no consumers" is always visible.
    let missing = link.missing_end().map_or_else(String::new, |missing| format!(": {missing}"));
    let available = MAX_LINK_WIDTH.saturating_sub(width(&missing, LINK_FONT_SIZE));
    let text = format!("{}{missing}", truncate(&link.name, LINK_FONT_SIZE, available));
    Label::new((0, 0), text, LINK_FONT_SIZE, style).rotated().with_tooltip(graph.tooltip(link))
}

fn link_style(kind: LinkKind) -> Style {
    match kind {
        LinkKind::Event => Style::Event,
        LinkKind::Tool => Style::Tool,
        LinkKind::Provision => Style::Provision,
    }
}

fn names_width(graph: &Graph, sections: &[Section]) -> u32 {
    let mut widest = 60;
    for section in sections {
        let heading = section
            .heading
            .as_deref()
            .map_or(0, |heading| width(heading, NAME_FONT_SIZE) * 11 / 10);
        widest = widest.max(heading.min(MAX_NAME_WIDTH * 11 / 10));
        for (row, note) in &section.rows {
            let mut scratch = Picture::default();
            draw_row_name(graph, *row, note.as_deref(), NAME_FONT_SIZE, &mut scratch);
            widest = widest.max(scratch.width);
        }
    }
    widest
}

/// Draws a row's name and its note.
fn draw_row_name(graph: &Graph, row: usize, note: Option<&str>, y: u32, picture: &mut Picture) {
    let row = &graph.rows[row];
    let label = Label::new(
        (INDENT, y),
        truncate(&row.name, NAME_FONT_SIZE, MAX_NAME_WIDTH),
        NAME_FONT_SIZE,
        Style::Plain,
    );
    let label = if label.text == row.name { label } else { label.with_tooltip(row.name.clone()) };
    // Some SVG viewers ignore `textLength`, and some fonts are an eighth wider.
    let note_x = label.x + label.width * 9 / 8 + GAP;
    picture.add_label(label);
    if let Some(note) = note.or(row.note) {
        picture.add_label(Label::new(
            (note_x, y),
            truncate(note, NOTE_FONT_SIZE, MAX_NOTE_WIDTH),
            NOTE_FONT_SIZE,
            Style::Faint,
        ));
    }
}

/// Returns the x coordinate of each link's line.
fn column_positions(links: &[&Link], first: u32) -> Vec<u32> {
    let mut x = first;
    let mut provider = links.first().map(|link| link.provider);
    let mut columns = Vec::new();
    for link in links {
        if provider != Some(link.provider) {
            x += PROVIDER_GAP;
            provider = Some(link.provider);
        }
        columns.push(x);
        x += COLUMN_WIDTH;
    }
    columns
}

/// Draws a link's line, with a marker at each end.
fn draw_link(
    graph: &Graph,
    link: &Link,
    (x, top): (u32, u32),
    centres: &HashMap<usize, u32>,
    picture: &mut Picture,
) {
    let provider = link.provider.and_then(|provider| centres.get(&provider));
    let users: Vec<u32> = link.users.iter().filter_map(|user| centres.get(user).copied()).collect();
    let ends = || users.iter().chain(provider);
    let (Some(first), Some(last)) = (ends().min(), ends().max()) else { return };
    let style = if provider.is_none() { Style::Error } else { link_style(link.kind) };
    let guide =
        Element::Line { from: (x, top), to: (x, *first), style: Style::Faint, tooltip: None };
    picture.elements.push(guide);
    if first != last {
        let tooltip = Some(graph.tooltip(link));
        picture.elements.push(Element::Line { from: (x, *first), to: (x, *last), style, tooltip });
    }
    let mut add_marker =
        |y: u32, shape| picture.elements.push(Element::Marker { position: (x, y), shape, style });
    for user in &users {
        let shape = match (link.kind, provider) {
            // The provider is also a user, so both markers share a position.
            (_, Some(provider)) if provider == user => Shape::Halo,
            (LinkKind::Event, Some(provider)) if provider > user => Shape::TriangleUp,
            (LinkKind::Event, _) => Shape::TriangleDown,
            (LinkKind::Tool, _) => Shape::Ring,
            (LinkKind::Provision, _) => Shape::OpenDiamond,
        };
        add_marker(*user, shape);
    }
    if let Some(provider) = provider {
        let shape = match link.kind {
            LinkKind::Event => Shape::Disc,
            LinkKind::Tool => Shape::Square,
            LinkKind::Provision => Shape::Diamond,
        };
        add_marker(*provider, shape);
    }
}
