//! Usage: `cutover-demo [--bench RATE [PLOT.svg]]`
//!
//! Moves a running mesh from a private RabbitMQ node to a private nats-server with the `mesh` binary
//! in the same directory, and counts the events. With `--bench`, it moves 20 modules that publish
//! `RATE` events a second back and forth, and also measures the delays.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

use std::collections::HashMap;
use std::error::Error;
use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use mesh_tests::cutover::{Backend, Logs, Record, Rig, Setup, SourceKind, now, run_module};
use mesh_tests::servers::install;
use plotters::prelude::*;
use tokio::time::sleep;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The width of the plot's intervals, in microseconds.
const BUCKET: u64 = 250_000;
const GREY: RGBColor = RGBColor(90, 90, 90);
/// The benchmark's rollbacks. It has one more switch.
const ROLLBACKS: usize = 3;
/// The length of a period without a move, which is about that of a move.
const BASELINE: Duration = Duration::from_secs(7);
/// How long a command is still observed after it exits, because processes react to its last step.
const SETTLING: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// A verb of `mesh cutover`, and the broker that stores new events after it.
    Command(&'static str, Backend),
    /// A period without a command, and its label.
    Baseline(&'static str),
}

const PLAN: Step = Step::Command("plan", Backend::RabbitMq);
const ARM: Step = Step::Command("arm", Backend::RabbitMq);
const SWITCH: Step = Step::Command("switch", Backend::Nats);
const ROLLBACK: Step = Step::Command("rollback", Backend::RabbitMq);
const FINISH: Step = Step::Command("finish", Backend::Nats);
const ON_RABBITMQ: Step = Step::Baseline("no move, RabbitMQ");
const ON_NATS: Step = Step::Baseline("no move, NATS");

struct Sample {
    step: Step,
    /// The duration of the command or baseline.
    duration: Duration,
    /// The observed period, which includes [`SETTLING`].
    period: Range<u64>,
    idle_percent: Option<f64>,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    if run_module().await {
        return ExitCode::SUCCESS;
    }
    run().await.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::from(2)
    })
}

async fn run() -> Result<ExitCode> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let usage = "usage: cutover-demo [--bench RATE [PLOT.svg]]";
    let rate = match arguments.as_slice() {
        [] => 100,
        [flag, rate] | [flag, rate, _] if flag == "--bench" => {
            rate.parse().ok().filter(|rate| *rate > 0).ok_or(usage)?
        }
        _ => return Err(usage.into()),
    };
    let bench = !arguments.is_empty();
    let modules = if bench { 20 } else { 6 };
    install::ensure_nats_server()?;
    let version = install::ensure_rabbitmq()?.version;
    println!("Starting RabbitMQ {version}, nats-server and {modules} modules, which");
    println!("publish {rate} events a second and call each other's tools.");
    let mesh = env::current_exe()?.with_file_name("mesh");
    let setup = Setup {
        mesh,
        module_arguments: &[],
        programs: Vec::new(),
        // Two modules are outside the ring.
        modules: modules - 2,
        rate,
        restart_only: None,
        source: SourceKind::Node,
    };
    let mut rig = Rig::start(setup).await;

    let steps = if bench {
        let round_trips = [ON_RABBITMQ, ARM, SWITCH, ON_NATS, ROLLBACK].repeat(ROLLBACKS);
        [&[PLAN][..], &round_trips, &[ON_RABBITMQ, ARM, SWITCH, ON_NATS, FINISH]].concat()
    } else {
        vec![PLAN, ARM, SWITCH, FINISH]
    };
    let mut samples = Vec::new();
    for step in steps {
        samples.push(measure(&mut rig, step).await);
    }
    let undisturbed = rig.source.predecessor.is_connected().await;
    let logs = rig.stop().await;

    let totals = logs.totals(&[]);
    let (publishes, calls) = logs.failures();
    let called = logs.records().filter(|(.., record)| matches!(record, Record::Called)).count();
    println!("\nFrom the modules' own logs (some events have two consumers):");
    println!("published {}, handled {}", totals.published, totals.handled);
    let repeats = logs.repeats().len();
    println!("lost {}, duplicated {repeats}, reordered {}", totals.lost, totals.reordered);
    println!("failed publishes {}", publishes.len());
    println!("failed tool calls {} of {}", calls.len(), called + calls.len());
    publishes.iter().chain(&calls).take(10).for_each(|error| println!("  {error}"));
    println!(
        "an unrelated RabbitMQ client {} its connection",
        if undisturbed { "kept" } else { "lost" }
    );
    if bench {
        print_table(logs, &samples);
    }
    if let Some(path) = arguments.get(2) {
        let last_move = samples.iter().rposition(|sample| sample.step == ON_RABBITMQ).unwrap_or(0);
        fs::write(path, plot(logs, &samples[last_move..])?)?;
    }
    let clean = totals.lost + totals.reordered == 0 && repeats + publishes.len() + calls.len() == 0;
    Ok(if clean && undisturbed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn measure(rig: &mut Rig, step: Step) -> Sample {
    let start = now();
    let cpu_before = cpu_ticks();
    match step {
        Step::Baseline(_) => sleep(BASELINE).await,
        Step::Command(verb, _) => {
            let line = format!("mesh cutover {verb}");
            println!("\n$ {line}");
            print!("{}", rig.complete(&line).await);
        }
    }
    let duration = Duration::from_micros(now() - start);
    // `switch` follows `arm` at once, as it does in the runbook.
    if let Step::Command(_, backend) = step
        && step != ARM
    {
        rig.expect_idle_publish(backend).await;
        tokio::join!(rig.expect_traffic(backend), sleep(SETTLING));
    }
    let idle_percent = cpu_before
        .zip(cpu_ticks())
        .map(|(before, after)| 100.0 * (after.idle - before.idle) / (after.total - before.total));
    Sample { step, duration, period: start..now(), idle_percent }
}

struct CpuTicks {
    idle: f64,
    total: f64,
}

/// Returns the time that all cores have spent since boot, on Linux.
fn cpu_ticks() -> Option<CpuTicks> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
    let ticks: Vec<f64> = text.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    let idle = ticks.get(3..5)?.iter().sum();
    let total = ticks.iter().sum();
    (total > 0.0).then_some(CpuTicks { idle, total })
}

fn print_table(logs: &Logs, samples: &[Sample]) {
    println!("\nMedian (maximum) over the runs of each step:\n");
    println!(
        "| Step | Runs | Longest publish, ms | Longest publish to handler, ms | Duration, ms \
         | Events a second | CPU idle, % |\n|---|--:|--:|--:|--:|--:|--:|"
    );
    let millis = |duration: Duration| duration.as_secs_f64() * 1000.0;
    let rate = |period: &Range<u64>| {
        let records = logs.records().filter(|(_, at, _)| period.contains(at));
        let published = records.filter(|(.., record)| matches!(record, Record::Published { .. }));
        published.count() as f64 / seconds(period.end - period.start)
    };
    for step in [ON_RABBITMQ, ON_NATS, ARM, SWITCH, ROLLBACK, FINISH] {
        let (Step::Command(label, _) | Step::Baseline(label)) = step;
        let runs = || samples.iter().filter(|sample| sample.step == step);
        let cells = [
            summarise(runs().map(|run| millis(logs.longest_publish(&run.period)))),
            summarise(runs().map(|run| millis(logs.longest_delivery(&run.period)))),
            summarise(runs().map(|run| millis(run.duration))),
            summarise(runs().map(|run| rate(&run.period))),
            summarise(runs().filter_map(|run| run.idle_percent)),
        ];
        println!("| {label} | {} | {} |", runs().count(), cells.join(" | "));
    }
}

/// Formats the median and the maximum.
fn summarise(values: impl Iterator<Item = f64>) -> String {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    let Some(maximum) = values.last() else { return "unknown".to_owned() };
    let median = values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]);
    format!("{median:.0} ({maximum:.0})")
}

fn seconds(micros: u64) -> f64 {
    Duration::from_micros(micros).as_secs_f64()
}

/// Returns the time at which each event's last consumer handled it. Counting an event only once
/// makes the rate comparable to that of the publishers.
fn handled_times(logs: &Logs) -> Vec<u64> {
    let mut times = HashMap::new();
    for (_, at, record) in logs.records() {
        if let Record::Handled { stream, number, .. } = record {
            let latest = times.entry((stream, number)).or_insert(at);
            *latest = at.max(*latest);
        }
    }
    times.into_values().collect()
}

/// Draws the rates of published and handled events, and the start of each command.
fn plot(logs: &Logs, samples: &[Sample]) -> Result<String> {
    let period = samples[0].period.start..samples[samples.len() - 1].period.end;
    let rates = |times: Vec<u64>| {
        let mut rates = vec![0.0; ((period.end - period.start) / BUCKET) as usize];
        for at in times.into_iter().filter(|at| period.contains(at)) {
            if let Some(rate) = rates.get_mut(((at - period.start) / BUCKET) as usize) {
                *rate += 1.0 / seconds(BUCKET);
            }
        }
        rates
    };
    let published = |wanted| {
        let times = logs.records().filter_map(|(_, at, record)| {
            matches!(record, Record::Published { backend, .. } if *backend == wanted).then_some(at)
        });
        rates(times.collect())
    };
    let orange = RGBColor(230, 97, 0).stroke_width(3);
    let blue = RGBColor(86, 180, 233).stroke_width(3);
    let series = [
        ("published on RabbitMQ", orange, published(Backend::RabbitMq)),
        ("published on NATS", blue, published(Backend::Nats)),
        ("handled", BLACK.stroke_width(1), rates(handled_times(logs))),
    ];
    let top = series.iter().flat_map(|(.., rates)| rates).copied().fold(1.0, f64::max) * 1.5;

    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (880, 340)).into_drawing_area();
    // An opaque background keeps the text legible on dark pages.
    root.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&root)
        .margin(16)
        .x_label_area_size(44)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..seconds(period.end - period.start), 0.0..top)?;
    let font = ("sans-serif", 17);
    let whole = |value: &f64| format!("{value:.0}");
    let mut axes = chart.configure_mesh();
    axes.max_light_lines(0).disable_x_mesh().y_labels(7).label_style(font);
    axes.x_label_formatter(&whole).y_label_formatter(&whole);
    axes.x_desc("time (s)").y_desc("events per second").draw()?;
    for sample in samples {
        let Step::Command(verb, _) = sample.step else { continue };
        let x = seconds(sample.period.start - period.start);
        // `switch` follows `arm` too closely for a label between them.
        let offset = if sample.step == ARM { (-32, 2) } else { (5, 2) };
        chart.draw_series([PathElement::new([(x, 0.0), (x, top)], GREY)])?;
        chart.draw_series([EmptyElement::at((x, top)) + Text::new(verb, offset, font)])?;
    }
    for (name, style, rates) in series {
        let times = (0..).map(|index| seconds(index * BUCKET + BUCKET / 2));
        let points: Vec<_> = times.zip(rates).collect();
        let key = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style);
        chart.draw_series([PathElement::new(points, style)])?.label(name).legend(key);
    }
    let mut legend = chart.configure_series_labels();
    legend.position(SeriesLabelPosition::UpperMiddle).label_font(font);
    legend.background_style(WHITE).border_style(GREY).draw()?;
    root.present()?;
    drop(chart);
    drop(root);
    Ok(svg)
}
