//! Shows how the mesh behaved over time: how long healthy events waited, and a plot.

use std::collections::HashSet;

use plotters::coord::Shift;
use plotters::prelude::*;

use super::Step;
use super::log::{Logs, Millis, Outcome, Record};
use super::memory::{GROUPS, Sample};
use crate::Result;

/// The width of the plot's intervals.
const BUCKET: Millis = 2_000;
const MINUTE: f64 = 60_000.0;
const FONT: (&str, u32) = ("sans-serif", 16);
const GREY: RGBColor = RGBColor(150, 150, 150);
/// Colours that people with a colour vision deficiency can tell apart.
const COLOURS: [RGBColor; 6] = [
    RGBColor(213, 94, 0),
    RGBColor(0, 114, 178),
    RGBColor(0, 158, 115),
    RGBColor(0, 0, 0),
    RGBColor(230, 159, 0),
    RGBColor(204, 121, 167),
];

impl Step {
    fn label(self) -> &'static str {
        match self {
            Self::Deploy => "deploy",
            Self::KillModules => "kill modules",
            Self::KillController => "kill controller",
            Self::KillLeader => "kill leader",
            Self::Switch => "switch to NATS",
            Self::Finish => "finish",
            Self::AddReplicas => "add replicas",
            Self::DeployAndKillController => "deploy, kill controller",
            Self::DeployAndKillLeader => "deploy, kill leader",
        }
    }
}

/// Returns the first successful run of each event whose key has no slow or failing events.
fn healthy_runs(logs: &Logs) -> impl Iterator<Item = &Record> {
    let mut seen = HashSet::new();
    logs.with_outcome(Outcome::Handled)
        .filter(move |record| !record.tick.faulty && seen.insert(&record.tick))
}

/// Returns the seconds from the first attempt to publish an event until its handler finished.
fn wait(run: &Record) -> f64 {
    run.at.saturating_sub(run.tick.sent) as f64 / 1000.0
}

/// Returns a table of the waits of the healthy events that were published from each step to the next.
pub(super) fn waits_table(logs: &Logs, marks: &[(Millis, Step)]) -> String {
    // An event that was published just before a kill is delayed by it.
    const LEAD: Millis = 1_000;

    let mut periods = vec![Vec::new(); marks.len() + 1];
    for run in healthy_runs(logs) {
        let period = marks.partition_point(|(at, _)| *at <= run.tick.sent + LEAD);
        periods[period].push(wait(run));
    }
    let mut table =
        "| After | Healthy events | p50 s | p99 s | Longest s | Over 10 s |\n".to_owned();
    table += "|---|--:|--:|--:|--:|--:|\n";
    let labels = ["start"].into_iter().chain(marks.iter().map(|(_, step)| step.label()));
    for (label, mut waits) in labels.zip(periods) {
        waits.sort_by(f64::total_cmp);
        let Some(longest) = waits.last() else { continue };
        let count = waits.len();
        let p50 = waits[count / 2];
        let p99 = waits[count * 99 / 100];
        let slow = waits.iter().filter(|wait| **wait > 10.0).count();
        table += &format!("| {label} | {count} | {p50:.3} | {p99:.2} | {longest:.1} | {slow} |\n");
    }
    table
}

/// One line of a chart, with its points in minutes.
struct Line {
    label: &'static str,
    points: Vec<(f64, f64)>,
}

/// The time axis that the charts share.
struct Axis<'a> {
    start: Millis,
    end: Millis,
    marks: &'a [(Millis, Step)],
}

/// Returns an SVG image with charts of the event rate, the waits and the memory.
pub(super) fn plot(logs: &Logs, marks: &[(Millis, Step)], memory: &[Sample]) -> Result<String> {
    let [first, .., last] = memory else { return Err("the run is too short to plot".into()) };
    let axis = Axis { start: first.at, end: last.at, marks };

    let rate = |label, outcome| {
        let buckets = axis.buckets(logs.with_outcome(outcome));
        axis.line(label, &buckets, |records| records.len() as f64 * 1000.0 / BUCKET as f64)
    };
    let rates = [rate("confirmed", Outcome::Confirmed), rate("handled", Outcome::Handled)];

    let mut healthy = axis.buckets(healthy_runs(logs));
    for runs in &mut healthy {
        runs.sort_by(|first, second| wait(first).total_cmp(&wait(second)));
    }
    let waits = [
        axis.line("longest", &healthy, |runs| runs.last().map_or(0.0, |run| wait(run))),
        axis.line("median", &healthy, |runs| runs.get(runs.len() / 2).map_or(0.0, |run| wait(run))),
    ];

    let usage = GROUPS.iter().enumerate().map(|(group, (label, _))| {
        let points = memory.iter().map(|sample| (axis.minute(sample.at), sample.megabytes[group]));
        Line { label, points: points.collect() }
    });

    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (1000, 860)).into_drawing_area();
    // An opaque background keeps the text legible on dark pages.
    root.fill(&WHITE)?;
    let (labels, charts) = root.split_vertically(140);
    let areas = charts.split_evenly((3, 1));
    axis.draw(&areas[0], "events per second", &rates, Some(&labels))?;
    axis.draw(&areas[1], "wait of healthy events (s)", &waits, None)?;
    axis.draw(&areas[2], "resident memory (MB)", &usage.collect::<Vec<_>>(), None)?;
    root.present()?;
    drop((areas, labels, charts, root));
    Ok(svg)
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

impl Axis<'_> {
    fn minute(&self, time: Millis) -> f64 {
        time.saturating_sub(self.start) as f64 / MINUTE
    }

    /// Groups records by the interval in which they were written.
    fn buckets<'r>(&self, records: impl Iterator<Item = &'r Record>) -> Vec<Vec<&'r Record>> {
        let mut buckets = vec![Vec::new(); ((self.end - self.start) / BUCKET) as usize];
        for record in records.filter(|record| record.at >= self.start) {
            if let Some(bucket) = buckets.get_mut(((record.at - self.start) / BUCKET) as usize) {
                bucket.push(record);
            }
        }
        buckets
    }

    fn line(
        &self,
        label: &'static str,
        buckets: &[Vec<&Record>],
        value: impl Fn(&[&Record]) -> f64,
    ) -> Line {
        let times = (self.start..).step_by(BUCKET as usize);
        let points = times.zip(buckets).map(|(time, bucket)| (self.minute(time), value(bucket)));
        Line { label, points: points.collect() }
    }

    /// Draws one chart with its legend on the right, and names the steps in `labels` if that is set.
    fn draw(
        &self,
        area: &Area<'_>,
        title: &str,
        lines: &[Line],
        labels: Option<&Area<'_>>,
    ) -> Result {
        let (area, legend) = area.split_horizontally(770);
        let values = lines.iter().flat_map(|line| &line.points).map(|(_, value)| *value);
        let top = values.fold(1.0, f64::max) * 1.05;
        let mut chart = ChartBuilder::on(&area)
            .margin(6)
            .x_label_area_size(40)
            .y_label_area_size(64)
            .build_cartesian_2d(0.0..self.minute(self.end), 0.0..top)?;
        let whole = |value: &f64| format!("{value:.0}");
        chart
            .configure_mesh()
            .disable_mesh()
            .y_labels(6)
            .label_style(FONT)
            .x_label_formatter(&whole)
            .y_label_formatter(&whole)
            .x_desc("minutes")
            .y_desc(title)
            .draw()?;

        for (at, step) in self.marks {
            let minute = self.minute(*at);
            chart.draw_series([PathElement::new([(minute, 0.0), (minute, top)], GREY)])?;
            if let Some(labels) = labels {
                let (x, _) = chart.backend_coord(&(minute, top));
                let upwards = FONT.into_font().transform(FontTransform::Rotate270);
                labels.draw(&Text::new(step.label(), (x - 6, 139), upwards))?;
            }
        }
        for ((line, colour), y) in lines.iter().zip(COLOURS).zip((10..).step_by(22)) {
            chart.draw_series([PathElement::new(line.points.clone(), colour)])?;
            legend.draw(&Rectangle::new([(2, y + 3), (12, y + 9)], colour.filled()))?;
            legend.draw(&Text::new(line.label, (17, y), FONT))?;
        }
        Ok(())
    }
}
