//! Usage: `cutover-demo [--bench [PLOT.svg]]`
//!
//! Moves a running mesh from a private RabbitMQ node to a private nats-server with the `mesh` binary
//! in the same directory, and counts the events. With `--bench`, it uses 20 modules at 500 events a
//! second, and also measures the pauses.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

use std::error::Error;
use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use mesh_tests::cutover::{Backend, Logs, Record, Rig, Setup, now, run_module};
use mesh_tests::servers::install;
use plotters::prelude::*;
use tokio::time::sleep;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The width of the plot's intervals, in microseconds.
const BUCKET: u64 = 250_000;
const GREY: RGBColor = RGBColor(90, 90, 90);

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
    let (bench, plot_path) = match arguments.as_slice() {
        [] => (false, None),
        [flag, path @ ..] if flag == "--bench" && path.len() < 2 => (true, path.first()),
        _ => return Err("usage: cutover-demo [--bench [PLOT.svg]]".into()),
    };
    let (modules, rate, steady) = if bench { (20, 500, 6) } else { (4, 100, 1) };
    let steady = Duration::from_secs(steady);
    install::ensure_nats_server()?;
    let version = install::ensure_rabbitmq()?.version;
    println!("Starting RabbitMQ {version}, nats-server and {modules} module processes, which");
    println!("publish {rate} events a second and call each other's tools.");
    let mesh = env::current_exe()?.with_file_name("mesh");
    let setup = Setup { mesh, module_arguments: &[], modules, rate, restart_only: None };
    let mut rig = Rig::start(setup).await;

    let (start, mut marks) = (now(), Vec::new());
    sleep(steady).await;
    for (verb, backend) in [
        ("plan", Backend::RabbitMq),
        ("arm", Backend::RabbitMq),
        ("status", Backend::RabbitMq),
        ("switch", Backend::Nats),
        ("finish", Backend::Nats),
    ] {
        let line = format!("mesh cutover {verb}");
        println!("\n$ {line}");
        let started = now();
        print!("{}", rig.complete(&line).await);
        rig.expect_traffic(backend).await;
        if !matches!(verb, "plan" | "arm") {
            sleep(steady).await;
        }
        marks.extend((!matches!(verb, "plan" | "status")).then_some((verb, started)));
    }
    let (end, undisturbed) = (now(), rig.predecessor.is_connected().await);
    let logs = rig.stop().await;

    let (totals, (publishes, calls)) = (logs.totals(&[]), logs.failures());
    let called = logs.records().filter(|(.., record)| matches!(record, Record::Called)).count();
    println!("\nFrom the modules' own logs (some events have two consumers):");
    println!("published {}, handled {}", totals.published, totals.handled);
    let (lost, duplicated, reordered) = (totals.lost, totals.duplicated, totals.reordered);
    println!("lost {lost}, duplicated {duplicated}, reordered {reordered}");
    println!("failed publishes {}", publishes.len());
    println!("failed tool calls {} of {}", calls.len(), called + calls.len());
    publishes.iter().chain(&calls).take(10).for_each(|error| println!("  {error}"));
    println!(
        "an unrelated RabbitMQ client {} its connection",
        if undisturbed { "kept" } else { "lost" }
    );
    if bench {
        let row = |label, period| {
            let (publishing, delivery) = logs.longest_pauses(&period);
            println!(
                "{label:<22}{:>10.3}{:>10.3}",
                publishing.as_secs_f64(),
                delivery.as_secs_f64()
            );
        };
        println!("\nlongest pause (s)     publishing  delivery");
        row("before the cutover", start..marks[0].1);
        row("from arm to the end", marks[0].1..end);
        println!("{:<22}{:>10.3}{:>10.3}", "target", 0.5, 2.0);
    }
    if let Some(path) = plot_path {
        fs::write(path, plot(logs, &(start..end), &marks)?)?;
    }
    let clean = lost + duplicated + reordered == 0 && publishes.is_empty() && calls.is_empty();
    Ok(if clean && undisturbed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Draws the events per second that each broker confirmed, and the start of each command.
fn plot(logs: &Logs, period: &Range<u64>, marks: &[(&'static str, u64)]) -> Result<String> {
    let seconds = |micros| Duration::from_micros(micros).as_secs_f64();
    let rates = |wanted| {
        let mut rates = vec![0.0; ((period.end - period.start) / BUCKET) as usize];
        for (_, at, record) in logs.records().filter(|(_, at, _)| period.contains(at)) {
            if matches!(record, Record::Published { backend, .. } if *backend == wanted)
                && let Some(rate) = rates.get_mut(((at - period.start) / BUCKET) as usize)
            {
                *rate += 1.0 / seconds(BUCKET);
            }
        }
        rates
    };
    let series = [
        ("RabbitMQ", RGBColor(230, 97, 0), rates(Backend::RabbitMq)),
        ("NATS", RGBColor(0, 114, 178), rates(Backend::Nats)),
    ];
    let top = series.iter().flat_map(|(.., rates)| rates).copied().fold(1.0, f64::max) * 1.35;

    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (880, 340)).into_drawing_area();
    // An opaque background keeps the text legible on dark pages.
    root.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&root)
        .margin(16)
        .x_label_area_size(44)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..seconds(period.end - period.start), 0.0..top)?;
    let (font, whole) = (("sans-serif", 17), |value: &f64| format!("{value:.0}"));
    let mut axes = chart.configure_mesh();
    axes.max_light_lines(0).disable_x_mesh().y_labels(7).label_style(font);
    axes.x_label_formatter(&whole).y_label_formatter(&whole);
    axes.x_desc("time (s)").y_desc("confirmed events per second").draw()?;
    for (verb, at) in marks {
        let x = seconds(at - period.start);
        chart.draw_series([PathElement::new([(x, 0.0), (x, top)], GREY)])?;
        chart.draw_series([EmptyElement::at((x, top)) + Text::new(*verb, (5, 2), font)])?;
    }
    for (name, colour, rates) in series {
        let times = (0..).map(|index| seconds(index * BUCKET + BUCKET / 2));
        let (points, style): (Vec<_>, _) = (times.zip(rates).collect(), colour.stroke_width(2));
        let key = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style);
        chart.draw_series([PathElement::new(points, style)])?.label(name).legend(key);
    }
    let mut legend = chart.configure_series_labels();
    legend.position(SeriesLabelPosition::UpperRight).label_font(font);
    legend.background_style(WHITE).border_style(GREY).draw()?;
    root.present()?;
    drop(chart);
    drop(root);
    Ok(svg)
}
