//! Plots each consumer's latency and backlog over time as SVG.

use std::cmp::Reverse;
use std::io;

use mesh_simulation::Report;
use mesh_simulation::report::{Bucket, ConsumerReport};
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

/// Only the consumers with the largest backlog are drawn.
const MAX_CONSUMERS: usize = 8;
/// The bottom of the logarithmic axis. Lower latencies, including zero, are drawn here.
const MIN_LATENCY_MS: f64 = 0.1;

type DrawResult<T> = Result<T, DrawingAreaErrorKind<io::Error>>;
/// Consecutive points, as seconds and value.
type Segment = Vec<(f64, f64)>;

pub(super) fn draw(report: &Report) -> DrawResult<String> {
    let mut consumers: Vec<_> =
        report.consumers.iter().filter(|(_, stats)| stats.delivered > 0).collect();
    consumers.sort_by_key(|(_, stats)| Reverse((stats.max_backlog, stats.latency.max())));
    let title = format!(
        "Seed {}: {} of {} consumers",
        report.seed,
        consumers.len().min(MAX_CONSUMERS),
        consumers.len()
    );
    consumers.truncate(MAX_CONSUMERS);
    let series = |value: fn(&Bucket) -> Option<f64>| -> Vec<_> {
        consumers.iter().map(|(name, stats)| (name.as_str(), segments(stats, value))).collect()
    };
    let (latency, backlog) =
        (series(mean_latency_ms), series(|bucket| Some(bucket.max_backlog as f64)));
    let end = points(&backlog).map(|(time, _)| *time).fold(1e-3, f64::max);
    let top = |series| points(series).map(|(_, value)| *value).fold(1.0, f64::max) * 1.1;

    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (960, 680)).into_drawing_area();
    root.fill(&WHITE)?;
    let (upper, lower) = root.titled(&title, ("sans-serif", 20))?.split_vertically(325);
    panel(&upper, "mean latency (ms)", end, (MIN_LATENCY_MS..top(&latency)).log_scale(), &latency)?;
    panel(&lower, "maximum backlog (events)", end, 0.0..top(&backlog), &backlog)?;
    root.present()?;
    drop((upper, lower, root));
    Ok(svg)
}

fn points<'a>(series: &'a [(&str, Vec<Segment>)]) -> impl Iterator<Item = &'a (f64, f64)> {
    series.iter().flat_map(|(_, segments)| segments).flatten()
}

fn mean_latency_ms(bucket: &Bucket) -> Option<f64> {
    (bucket.acked > 0).then(|| {
        (bucket.total_latency.as_secs_f64() * 1e3 / bucket.acked as f64).max(MIN_LATENCY_MS)
    })
}

/// Returns the values up to the consumer's last activity, with a gap where a bucket has no value.
fn segments(stats: &ConsumerReport, value: fn(&Bucket) -> Option<f64>) -> Vec<Segment> {
    let (buckets, width) = (&stats.time_series.buckets, stats.time_series.interval.as_secs_f64());
    let active = buckets
        .iter()
        .rposition(|bucket| bucket.acked > 0 || bucket.max_backlog > 0)
        .map_or(0, |last| last + 1);
    let point = |(index, bucket)| Some(((index as f64 + 0.5) * width, value(bucket)?));
    let points: Vec<_> = buckets.iter().take(active).enumerate().map(point).collect();
    points
        .split(Option::is_none)
        .filter(|run| !run.is_empty())
        .map(|run| run.iter().flatten().copied().collect())
        .collect()
}

fn panel<Y>(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    label: &str,
    end: f64,
    range: Y,
    series: &[(&str, Vec<Segment>)],
) -> DrawResult<()>
where
    Y: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
{
    let mut chart = ChartBuilder::on(area)
        .margin(16)
        .x_label_area_size(40)
        .y_label_area_size(64)
        .build_cartesian_2d(0.0..end * 1.02, range)?;
    chart.configure_mesh().max_light_lines(0).x_desc("simulated time (s)").y_desc(label).draw()?;
    for (index, (name, segments)) in series.iter().enumerate() {
        let style = Palette99::pick(index).stroke_width(2);
        let lines = segments.iter().map(|segment| PathElement::new(segment.as_slice(), style));
        let key = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style);
        chart.draw_series(lines)?.label(*name).legend(key);
        let isolated = segments.iter().filter(|segment| segment.len() == 1).flatten();
        chart.draw_series(isolated.map(|point| Circle::new(*point, 2, style.filled())))?;
    }
    chart.configure_series_labels().background_style(WHITE.mix(0.8)).border_style(BLACK).draw()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_has_a_gap_where_nothing_was_acknowledged() {
        let mut stats = ConsumerReport::default();
        stats.time_series.buckets = vec![Bucket::default(); 6];
        for index in [0, 1, 4] {
            stats.time_series.buckets[index].acked = 1;
        }
        let lengths: Vec<_> = segments(&stats, mean_latency_ms).iter().map(Vec::len).collect();
        assert_eq!(lengths, [2, 1]);
    }
}
