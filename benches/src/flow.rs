//! Measures how long healthy events wait beside failing ones, and after a process is killed.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, SubscribeOptions};
use mesh_tests::servers::install;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{interval, sleep, timeout};

use crate::Result;
use crate::load::{TIMEOUT, percentile};
use crate::project::{Bus, Project, manifest};

const FAILING: usize = 3000;
const HEALTHY: usize = 3000;
const KILLS: usize = 5;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(10);
const HANDLER_TIME: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
enum Event {
    Failing,
    Healthy { key: u8, sent_at: SystemTime },
}

/// Prints a row for an unordered and for an ordered consumer on each broker.
pub(crate) async fn run() -> Result {
    println!(
        "| Consumer | Healthy p50 ms | Healthy p99 ms | Pause after `kill -9` |\n|---|--:|--:|--:|"
    );
    install::ensure_rabbitmq()?;
    for (name, is_rabbitmq, settings) in [
        ("NATS", false, ""),
        ("NATS, ordered", false, "delivery.ordered = true"),
        ("RabbitMQ", true, ""),
        // The failing events would fill the default window, and stop the module.
        ("RabbitMQ, ordered", true, "delivery = { ordered = true, max_in_flight = 4096 }"),
    ] {
        let rabbitmq =
            if is_rabbitmq { Some(RabbitServer::launch(RabbitConfig::new()).await?) } else { None };
        let project = Project::ring(2, Bus::Default, rabbitmq.as_ref())?;
        fs::write(project.path().join("m1.toml"), manifest(1, 2) + settings)?;
        project.mesh("apply --yes")?;
        let credential = project.credentials().join("n1.m0.json");
        let publisher =
            Broker::builder(mesh_sdk::connect_without_store(credential).await?).build()?;

        let mut active = Replica::start(&project)?;
        let pauses = with_traffic(&publisher, kill_repeatedly(&project, &mut active)).await?;
        // The killed replicas' events are redelivered after the ack wait, and are not measured.
        let _ = timeout(TIMEOUT + Duration::from_secs(5), active.latencies(usize::MAX)).await;
        for _ in 0..FAILING {
            publisher.publish("placed", &Event::Failing).await?;
        }
        let latencies = with_traffic(&publisher, active.latencies(HEALTHY)).await?;
        println!(
            "| {name} | {:.0} | {:.0} | {pauses:.1?} |",
            percentile(&latencies, 50),
            percentile(&latencies, 99)
        );
    }
    Ok(())
}

/// Publishes healthy events during `measurement`.
async fn with_traffic<T>(
    publisher: &Broker,
    measurement: impl Future<Output = Result<T>>,
) -> Result<T> {
    let traffic = async {
        let mut ticks = interval(PUBLISH_INTERVAL);
        loop {
            ticks.tick().await;
            let event = Event::Healthy { key: rand::random(), sent_at: SystemTime::now() };
            publisher.publish("placed", &event).await?;
        }
    };
    tokio::select! {
        result = timeout(10 * TIMEOUT, measurement) => result?,
        error = traffic => error,
    }
}

/// Returns the times from each kill until the other replica has handled an event.
async fn kill_repeatedly(project: &Project, active: &mut Replica) -> Result<Vec<Duration>> {
    active.next_latency().await?;
    let mut pauses = Vec::new();
    for _ in 0..KILLS {
        let mut standby = Replica::start(project)?;
        // Discards what the other replica handles before the kill.
        let _ = timeout(Duration::from_secs(3), standby.latencies(usize::MAX)).await;
        let killed_at = Instant::now();
        active.process.kill().await?;
        standby.next_latency().await?;
        pauses.push(killed_at.elapsed());
        *active = standby;
    }
    Ok(pauses)
}

/// A process that runs [`consume`].
struct Replica {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Replica {
    fn start(project: &Project) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("consume").arg(project.path()).env("MESH_STATE", project.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn()?;
        let output = BufReader::new(process.stdout.take().ok_or("no pipe from the replica")?);
        Ok(Self { process, output: output.lines() })
    }

    async fn next_latency(&mut self) -> Result<Duration> {
        let line = self.output.next_line().await?.ok_or("the replica has exited")?;
        Ok(Duration::from_micros(line.parse()?))
    }

    /// Returns the sorted latencies of the next `count` healthy events.
    async fn latencies(&mut self, count: usize) -> Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        while latencies.len() < count {
            latencies.push(self.next_latency().await?);
        }
        latencies.sort_unstable();
        Ok(latencies)
    }
}

/// Runs the module `m1` until standard input ends, and prints how long each healthy event waited.
pub(crate) async fn consume(project: &Path) -> Result {
    let manifest = ModuleManifest::parse("m1", &fs::read_to_string(project.join("m1.toml"))?)?;
    let connection = mesh_sdk::connect(project.join(".mesh/credentials/n1.m1.json")).await?;
    let broker = Broker::builder(connection).manifest(&manifest).build()?;
    let mut options = SubscribeOptions::try_from("m0.placed")?;
    if manifest.delivery.ordered {
        options = options.ordered_by(|event| match event.decode() {
            Ok(Event::Healthy { key, .. }) => key.to_string(),
            _ => "failing".to_owned(),
        });
    }
    broker.subscribe(options, handle).await?;
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    Ok(())
}

async fn handle(event: ReceivedEvent) -> std::result::Result<(), HandlerError> {
    let Event::Healthy { sent_at, .. } = event.decode()? else {
        return Err(HandlerError::retry("this event always fails"));
    };
    println!("{}", sent_at.elapsed()?.as_micros());
    sleep(HANDLER_TIME).await;
    Ok(())
}
