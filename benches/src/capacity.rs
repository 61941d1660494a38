//! Measures `mesh up` with many modules. They run in this process, each with its own connection and
//! SQLite store.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Result;
use crate::clients::sdk::{Connector, Ring};
use crate::load::{Client, IN_FLIGHT, Pace, Workload};
use crate::project::{Bus, Project, manifest};

const SAMPLE_DURATION: Duration = Duration::from_secs(10);

/// Prints one row for each kind of bus and each number of modules.
pub(crate) async fn run(buses: &[Bus], counts: &[u16]) -> Result {
    println!(
        "| Bus | Modules | First `mesh up` s | Connect all s | `mesh apply` s | `mesh status` s \
         | Events/s | Event p99 ms | Calls/s | Server CPU µs per event | Server MB | Controller MB |\n\
         |---|{}",
        "--:|".repeat(11)
    );
    for &bus in buses {
        for &count in counts {
            print_row(bus, count.into()).await?;
        }
    }
    Ok(())
}

async fn print_row(bus: Bus, count: usize) -> Result {
    let (project, up) = timed(async { Project::ring(count, bus, None) }).await?;
    let connector = Connector::Credentials(&project.credentials());
    let (ring, connect) = timed(Ring::start(&connector, Some(project.path()), count)).await?;
    let ring = Arc::new(ring);

    let changed = manifest(0, count).replace("['placed']", "['placed', 'cancelled']");
    fs::write(project.path().join("m0.toml"), changed)?;
    let (_, apply) = timed(async { project.mesh("apply --yes") }).await?;
    let (_, status) = timed(async { project.mesh("status") }).await?;

    let client = Arc::clone(&ring) as Arc<dyn Client>;
    let servers = project.servers()?;
    let events = Workload::Events
        .measure(&client, &servers, Pace::InFlight(IN_FLIGHT), SAMPLE_DURATION)
        .await?;
    let calls = Workload::Calls
        .measure(&client, &servers, Pace::InFlight(IN_FLIGHT), SAMPLE_DURATION)
        .await?;
    let server_memory = servers.iter().map(|server| server.peak_memory()).sum::<Result<f64>>()?;
    println!(
        "| {bus:?} | {count} | {up:.1} | {connect:.1} | {apply:.1} | {status:.1} | {:.0} | {:.0} \
         | {:.0} | {:.0} | {server_memory:.0} | {:.0} |",
        events.rate,
        events.p99,
        calls.rate,
        events.broker_cpu,
        project.controller()?.peak_memory()?,
    );
    ring.close().await;
    Ok(())
}

/// Returns the result of `step` and its duration in seconds.
async fn timed<T>(step: impl Future<Output = Result<T>>) -> Result<(T, f64)> {
    let start = Instant::now();
    let value = step.await?;
    Ok((value, start.elapsed().as_secs_f64()))
}
