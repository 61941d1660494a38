//! Nothing meets anything that it should not, in meshes of any size.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::random::{mesh, meshes};
use super::shop;
use crate::graph::model::Graph;
use crate::graph::picture::{Label, Mark, Picture};

/// Rounding of what stands at whole pixels.
const ALMOST: f64 = 1e-6;

fn reach(label: &Label, axis: (f64, f64)) -> (f64, f64) {
    let along = label.corners().map(|(x, y)| x * axis.0 + y * axis.1);
    along.iter().fold((f64::MAX, f64::MIN), |(least, most), x| (least.min(*x), most.max(*x)))
}

/// Whether two rectangles have a point in common: no line along a side of either lies between them.
fn meet(one: &Label, other: &Label) -> bool {
    let half = std::f64::consts::FRAC_1_SQRT_2;
    let axes = [(1.0, 0.0), (0.0, 1.0), (half, half), (half, -half)];
    let of = |label: &Label| if label.rises { &axes[2..] } else { &axes[..2] };
    of(one).iter().chain(of(other)).all(|axis| {
        let ((a, b), (c, d)) = (reach(one, *axis), reach(other, *axis));
        a < d - ALMOST && c < b - ALMOST
    })
}

/// Two labels that overlap, if any do.
fn overlapping(picture: &Picture) -> Option<(&Label, &Label)> {
    let mut labels: Vec<(&Label, (f64, f64))> =
        picture.labels().map(|label| (label, reach(label, (1.0, 0.0)))).collect();
    labels.sort_by(|(_, a), (_, b)| a.0.total_cmp(&b.0));
    for (number, (one, (_, right))) in labels.iter().enumerate() {
        let near = labels[number + 1..].iter().take_while(|(_, (left, _))| left < right);
        if let Some((other, _)) = near.into_iter().find(|(other, _)| meet(one, other)) {
            return Some((one, other));
        }
    }
    None
}

/// What is not wholly within the picture.
fn outside(picture: &Picture) -> Vec<String> {
    let (width, height) = (picture.width(), picture.height());
    let within = |(x, y): (f64, f64)| {
        x >= 0.0 && y >= 0.0 && x <= f64::from(width) && y <= f64::from(height)
    };
    let labels = picture.labels().filter(|label| !label.corners().into_iter().all(within));
    let mut found: Vec<String> = labels.map(|label| format!("{label:?}")).collect();
    for mark in &picture.marks {
        let (points, room) = match mark {
            Mark::Line { from, to, .. } => (vec![*from, *to], 1),
            Mark::Sign { at, .. } => (vec![*at], 8),
        };
        let fits = |(x, y): &(u32, u32)| {
            *x >= room && *y >= room && x + room <= width && y + room <= height
        };
        if !points.iter().all(fits) {
            found.push(format!("{mark:?}"));
        }
    }
    found
}

fn check(graph: &Graph) -> Picture {
    let picture = graph.layout();
    assert_eq!(overlapping(&picture), None);
    assert_eq!(outside(&picture), [""; 0], "in {} by {}", picture.width(), picture.height());
    picture
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 64, ..ProptestConfig::default() })]

    #[test]
    fn no_labels_overlap_and_everything_is_inside_whatever_the_mesh(files in meshes()) {
        let graph = files.graph();
        let picture = check(&graph);
        // Every module, person, event, tool and provision is there by its name, or by as much of it as there is room
        // for, with the rest in its tip.
        let texts: BTreeSet<&str> = picture.labels().map(Label::text).collect();
        let tips: BTreeSet<&str> =
            picture.labels().filter_map(|label| label.tip.as_deref()).collect();
        for row in &graph.rows {
            prop_assert!(texts.contains(row.name.as_str()) || tips.contains(row.name.as_str()), "{row:?}");
        }
        for link in &graph.links {
            prop_assert!(tips.contains(graph.told(link).as_str()), "{link:?}");
        }
    }
}

/// Each end of each link is a sign: none is left out where a mesh is cut into panels.
#[test]
fn each_end_of_each_link_has_a_sign() {
    for graph in [shop().graph(), mesh(40, 5, 1).graph(), mesh(300, 20, 2).graph()] {
        let signs = |picture: &Picture| {
            picture.marks.iter().filter(|mark| matches!(mark, Mark::Sign { .. })).count()
        };
        let none = Graph { links: Vec::new(), ..graph.clone() };
        let ends: usize = graph
            .links
            .iter()
            .map(|link| link.takers.len() + usize::from(link.maker.is_some()))
            .sum();
        assert_eq!(signs(&graph.layout()) - signs(&none.layout()), ends);
    }
}

/// The size of what is drawn grows with the mesh and not with its square.
#[test]
fn a_large_mesh_is_drawn_in_lines_that_a_person_can_follow() {
    let graph = mesh(200, 20, 7).graph();
    let picture = check(&graph);
    let upright =
        |mark: &&Mark| matches!(mark, Mark::Line { from, to, tip: Some(_), .. } if from.0 == to.0);
    let lines = picture.marks.iter().filter(upright).count();
    assert!(lines <= graph.links.len(), "{lines} lines for {} links", graph.links.len());
    let (width, height) = (f64::from(picture.width()), f64::from(picture.height()));
    assert!((0.8..=3.2).contains(&(width / height)), "{width} by {height}");
}

#[test]
fn one_event_that_all_consume_and_one_module_that_makes_everything_are_drawn() {
    let mut files = mesh(150, 1, 11);
    let events: Vec<String> = (0..200).map(|number| format!("event-{number}")).collect();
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
