//! Layout invariants for meshes of any size.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::random::{mesh, meshes};
use super::shop;
use crate::graph::model::Graph;
use crate::graph::picture::{Element, Label, Picture};

/// The tolerance for floating-point rounding.
const EPSILON: f64 = 1e-6;

fn project(label: &Label, axis: (f64, f64)) -> (f64, f64) {
    let along = label.corners().map(|(x, y)| x * axis.0 + y * axis.1);
    along.iter().fold((f64::MAX, f64::MIN), |(min, max), x| (min.min(*x), max.max(*x)))
}

/// Returns whether two labels intersect, using the separating axis theorem.
fn intersects(one: &Label, other: &Label) -> bool {
    let half = std::f64::consts::FRAC_1_SQRT_2;
    let axes = [(1.0, 0.0), (0.0, 1.0), (half, half), (half, -half)];
    let label_axes = |label: &Label| if label.is_rotated { &axes[2..] } else { &axes[..2] };
    label_axes(one).iter().chain(label_axes(other)).all(|axis| {
        let (a, b) = project(one, *axis);
        let (c, d) = project(other, *axis);
        a < d - EPSILON && c < b - EPSILON
    })
}

/// Returns a pair of overlapping labels, if there is one.
fn overlapping(picture: &Picture) -> Option<(&Label, &Label)> {
    let mut labels: Vec<(&Label, (f64, f64))> =
        picture.labels.iter().map(|label| (label, project(label, (1.0, 0.0)))).collect();
    labels.sort_by(|(_, a), (_, b)| a.0.total_cmp(&b.0));
    for (index, (one, (_, right))) in labels.iter().enumerate() {
        let near = labels[index + 1..].iter().take_while(|(_, (left, _))| left < right);
        if let Some((other, _)) = near.into_iter().find(|(other, _)| intersects(one, other)) {
            return Some((one, other));
        }
    }
    None
}

/// Returns the labels and elements that extend beyond the picture.
fn out_of_bounds(picture: &Picture) -> Vec<String> {
    let width = picture.width;
    let height = picture.height;
    let within = |(x, y): (f64, f64)| {
        x >= 0.0 && y >= 0.0 && x <= f64::from(width) && y <= f64::from(height)
    };
    let labels = picture.labels.iter().filter(|label| !label.corners().into_iter().all(within));
    let mut found: Vec<String> = labels.map(|label| format!("{label:?}")).collect();
    for element in &picture.elements {
        let (points, margin) = match element {
            Element::Line { from, to, .. } => (vec![*from, *to], 1),
            Element::Marker { position, .. } => (vec![*position], 8),
        };
        let fits = |(x, y): &(u32, u32)| {
            *x >= margin && *y >= margin && x + margin <= width && y + margin <= height
        };
        if !points.iter().all(fits) {
            found.push(format!("{element:?}"));
        }
    }
    found
}

fn check(graph: &Graph) -> Picture {
    let picture = graph.layout();
    assert_eq!(overlapping(&picture), None);
    assert_eq!(out_of_bounds(&picture), [""; 0], "in {} by {}", picture.width, picture.height);
    picture
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 64, ..ProptestConfig::default() })]

    #[test]
    fn labels_never_overlap_or_leave_bounds(files in meshes()) {
        let graph = files.graph();
        let picture = check(&graph);
        // Every row and link appears by name, or truncated with the full name in its tooltip.
        let texts: BTreeSet<&str> = picture.labels.iter().map(|label| label.text.as_str()).collect();
        let tooltips: BTreeSet<&str> =
            picture.labels.iter().filter_map(|label| label.tooltip.as_deref()).collect();
        for row in &graph.rows {
            prop_assert!(texts.contains(row.name.as_str()) || tooltips.contains(row.name.as_str()), "{row:?}");
        }
        for link in &graph.links {
            prop_assert!(tooltips.contains(graph.tooltip(link).as_str()), "{link:?}");
        }
    }
}

/// No marker is lost when a mesh is split into panels.
#[test]
fn every_link_end_has_marker() {
    for graph in [shop().graph(), mesh(40, 5, 1).graph(), mesh(300, 20, 2).graph()] {
        let marker_count = |picture: &Picture| {
            picture
                .elements
                .iter()
                .filter(|element| matches!(element, Element::Marker { .. }))
                .count()
        };
        let without_links = Graph { links: Vec::new(), ..graph.clone() };
        let ends: usize = graph
            .links
            .iter()
            .map(|link| link.users.len() + usize::from(link.provider.is_some()))
            .sum();
        assert_eq!(marker_count(&graph.layout()) - marker_count(&without_links.layout()), ends);
    }
}

/// The drawing grows linearly, not quadratically, with the size of the mesh.
#[test]
fn large_mesh_has_one_line_per_link_and_readable_aspect_ratio() {
    let graph = mesh(200, 20, 7).graph();
    let picture = check(&graph);
    let is_link_line = |element: &&Element| matches!(element, Element::Line { from, to, tooltip: Some(_), .. } if from.0 == to.0);
    let lines = picture.elements.iter().filter(is_link_line).count();
    assert!(lines <= graph.links.len(), "{lines} lines for {} links", graph.links.len());
    let width = f64::from(picture.width);
    let height = f64::from(picture.height);
    assert!((0.8..=3.2).contains(&(width / height)), "{width} by {height}");
}

#[test]
fn extreme_fan_out_is_laid_out() {
    let mut files = mesh(150, 1, 11);
    let events: Vec<String> = (0..200).map(|index| format!("event-{index}")).collect();
    files.manifests[0].1 = {
        let name = files.manifests[0].1.lines().next().unwrap().to_owned();
        format!("{name}\nversion = '1'\nemits = {events:?}\n")
    };
    let name = files.graph().rows[0].name.clone();
    for (_, text) in &mut files.manifests[1..] {
        *text = text.replacen("consumes = [", &format!("consumes = ['{name}.event-7', "), 1);
    }
    check(&files.graph());
}
