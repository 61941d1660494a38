//! Measures `mesh up` with default settings, with many modules or for a long time. The modules run
//! in this process, each with its own connection and SQLite store.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::Result;
use crate::clients::sdk::{Connector, Ring};
use crate::load::{Client, TIMEOUT, Workload};
use crate::project::{Project, manifest};
use crate::usage::Process;

const SAMPLE_DURATION: Duration = Duration::from_secs(10);

async fn start_modules(project: &Project, count: usize) -> Result<Ring> {
    Ring::start(&Connector::Credentials(&project.credentials()), Some(project.path()), count).await
}

fn seconds(step: impl FnOnce() -> Result) -> Result<f64> {
    let start = Instant::now();
    step().map(|()| start.elapsed().as_secs_f64())
}

/// Prints one row for each number of modules.
pub(crate) async fn run(counts: &[u16]) -> Result {
    println!(
        "| Modules | First `mesh up` s | Connect all s | `mesh apply` s | `mesh status` s | Events/s \
         | Event p99 ms | Calls/s | Server CPU µs per event | Server MB | Controller MB |\n|{}",
        "--:|".repeat(11)
    );
    for count in counts.iter().copied().map(usize::from) {
        let start = Instant::now();
        let project = Project::ring(count)?;
        let (up, start) = (start.elapsed().as_secs_f64(), Instant::now());
        let ring = Arc::new(start_modules(&project, count).await?);
        let connect = start.elapsed().as_secs_f64();
        let changed = manifest(0, count).replace("['placed']", "['placed', 'cancelled']");
        fs::write(project.path().join("m0.toml"), changed)?;
        let apply = seconds(|| project.mesh("apply --yes"))?;
        let status = seconds(|| project.mesh("status"))?;
        let (client, server) = (Arc::clone(&ring) as Arc<dyn Client>, project.server()?);
        let events = Workload::Events.measure(&client, Some(server), SAMPLE_DURATION).await?;
        let calls = Workload::Calls.measure(&client, Some(server), SAMPLE_DURATION).await?;
        println!(
            "| {count} | {up:.1} | {connect:.1} | {apply:.1} | {status:.1} | {:.0} | {:.0} | {:.0} \
             | {:.0} | {:.0} | {:.0} |",
            events.rate,
            events.p99,
            calls.rate,
            events.broker_cpu,
            server.peak_memory()?,
            project.controller()?.peak_memory()?,
        );
        ring.close().await;
    }
    Ok(())
}

/// Prints the memory of two idle modules. They then handle up to 1,000 events and 1,000 calls
/// a second, and a row is printed every minute.
pub(crate) async fn soak(minutes: u32) -> Result {
    let project = Project::ring(2)?;
    let modules = start_modules(&project, 2).await?;
    let (server, controller) = (project.server()?, project.controller()?);
    sleep(Duration::from_secs(5)).await;
    println!("| Minute | Events | Modules MB | Controller MB | Server MB |\n|{}", "--:|".repeat(5));
    let (start, mut events) = (Instant::now(), 0);
    let mut ticks = interval(Duration::from_millis(20));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for minute in 0..=minutes {
        while start.elapsed() < Duration::from_secs(60) * minute {
            ticks.tick().await;
            let batch = [[Workload::Events, Workload::Calls]; 20].into_iter().flatten();
            let batch = try_join_all(batch.map(|workload| workload.run_once(&modules)));
            events += timeout(TIMEOUT, batch).await??.len() / 2;
        }
        let (own, controller) = (Process::current().memory()?, controller.memory()?);
        println!("| {minute} | {events} | {own:.1} | {controller:.1} | {:.0} |", server.memory()?);
    }
    modules.close().await;
    Ok(())
}
