//! The overview of a large mesh: a table of link counts between groups.

use std::collections::{BTreeMap, BTreeSet};

use super::font::truncate;
use super::model::Graph;
use super::picture::{Element, Label, Picture, Style};

/// The largest number of groups for which the table is still readable.
pub(super) const MAX_GROUPS: usize = 40;

const ROW_HEIGHT: u32 = 18;
/// Wide enough for five digits.
const COLUMN_WIDTH: u32 = 32;
const LABEL_FONT_SIZE: u32 = 11;
const COUNT_FONT_SIZE: u32 = 10;
const MAX_LABEL_WIDTH: u32 = 200;

/// Counts the links for each pair of provider group and user group.
pub(super) fn link_counts(graph: &Graph) -> BTreeMap<(usize, usize), usize> {
    let mut counts = BTreeMap::new();
    let group = |row: usize| graph.rows[row].group;
    for link in &graph.links {
        let Some(provider) = link.provider else { continue };
        let user_groups: BTreeSet<usize> = link.users.iter().map(|user| group(*user)).collect();
        for user in user_groups {
            *counts.entry((group(provider), user)).or_default() += 1;
        }
    }
    counts
}

/// Draws the table, or returns `None` if there are too many groups.
pub(super) fn draw(graph: &Graph) -> Option<Picture> {
    if graph.groups.len() > MAX_GROUPS {
        return None;
    }
    let counts = link_counts(graph);
    let mut picture = Picture::default();
    picture.add_label(Label::new((0, 16), "Links between nodes", 14, Style::Heading));
    let caption = "Events, tools and provisions that each row provides to each column";
    picture.add_label(Label::new((0, 32), caption, COUNT_FONT_SIZE, Style::Faint));
    let label = |title: &str, style| {
        Label::new(
            (0, 0),
            truncate(title, LABEL_FONT_SIZE, MAX_LABEL_WIDTH),
            LABEL_FONT_SIZE,
            style,
        )
    };
    let mut labels: Vec<Label> =
        graph.groups.iter().map(|group| label(&group.title, Style::Plain)).collect();
    let left = labels.iter().map(|label| label.width).max().unwrap_or_default() + 12;
    // Rotated by 45 degrees, a label is about 0.71 times as high as its width plus its font size.
    let top = 40 + (left + LABEL_FONT_SIZE) * 71 / 100 + 8;
    for (index, mut label) in labels.drain(..).enumerate() {
        let index = u32::try_from(index).unwrap_or(u32::MAX);
        let x = left + index * COLUMN_WIDTH;
        let y = top + index * ROW_HEIGHT;
        picture.add_label(Label { x: x + COLUMN_WIDTH / 2, y: top - 6, ..label.clone().rotated() });
        (label.x, label.y) = (0, y + 13);
        picture.add_label(label);
    }
    let size = u32::try_from(graph.groups.len()).unwrap_or(u32::MAX);
    for index in 0..=size {
        let x = left + index * COLUMN_WIDTH;
        let y = top + index * ROW_HEIGHT;
        let right = left + size * COLUMN_WIDTH;
        let bottom = top + size * ROW_HEIGHT;
        let mut line = |from, to| {
            picture.elements.push(Element::Line { from, to, style: Style::Faint, tooltip: None });
        };
        line((x, top), (x, bottom));
        line((left, y), (right, y));
    }
    for ((from, to), count) in counts {
        let to_u32 = |index: usize| u32::try_from(index).unwrap_or(u32::MAX);
        let label = Label::new((0, 0), count.to_string(), COUNT_FONT_SIZE, Style::Plain);
        // Centre the count in its cell.
        let x = left + to_u32(to) * COLUMN_WIDTH + (COLUMN_WIDTH.saturating_sub(label.width)) / 2;
        let y = top + to_u32(from) * ROW_HEIGHT + 13;
        picture.add_label(Label { x, y, ..label });
    }
    picture.width = picture.width.max(left + size * COLUMN_WIDTH + 1);
    picture.height = picture.height.max(top + size * ROW_HEIGHT + 1);
    Some(picture)
}
