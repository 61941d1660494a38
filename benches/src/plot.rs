//! A bar chart of the table's throughput column.

use plotters::prelude::*;

use crate::Result;

const ROW_HEIGHT: i32 = 20;
const GROUP_GAP: i32 = 12;
const BARS_LEFT: i32 = 530;
const BARS_WIDTH: f64 = 360.0;

pub(crate) struct Bar {
    pub(crate) group: String,
    pub(crate) client: &'static str,
    /// Operations per second.
    pub(crate) rate: f64,
}

/// Returns an SVG image in which each group of bars has its own scale.
pub(crate) fn throughput(bars: &[Bar]) -> Result<String> {
    let groups = bars.chunk_by(|first, second| first.group == second.group);
    // A single bar on its own scale would show nothing.
    let groups: Vec<_> = groups.filter(|group| group.len() > 1).collect();
    let rows: i32 = groups.iter().map(|group| group.len() as i32 * ROW_HEIGHT + GROUP_GAP).sum();
    let mut svg = String::new();
    let mut y = 44;
    let font = ("sans-serif", 17);
    let root = SVGBackend::with_string(&mut svg, (970, (y + rows) as u32)).into_drawing_area();
    // An opaque background keeps the text legible on dark pages.
    root.fill(&WHITE)?;
    root.draw(&Text::new("Operations per second; each group has its own scale", (12, 12), font))?;
    for group in groups {
        let fastest = group.iter().map(|bar| bar.rate).fold(1.0, f64::max);
        root.draw(&Text::new(group[0].group.as_str(), (12, y), font))?;
        for Bar { client, rate, .. } in group {
            let right = BARS_LEFT + (BARS_WIDTH * rate / fastest) as i32;
            let colour = if client.starts_with("SDK") {
                RGBColor(0, 114, 178)
            } else {
                RGBColor(160, 160, 160)
            };
            root.draw(&Text::new(*client, (340, y), font))?;
            root.draw(&Rectangle::new([(BARS_LEFT, y - 1), (right, y + 14)], colour.filled()))?;
            root.draw(&Text::new(format!("{rate:.0}"), (right + 6, y), font))?;
            y += ROW_HEIGHT;
        }
        y += GROUP_GAP;
    }
    root.present()?;
    drop(root);
    Ok(svg)
}
