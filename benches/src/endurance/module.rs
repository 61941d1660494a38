//! The Rust module. `typescript/endurance.mjs` and `python/endurance.py` do the same.
//!
//! Each process publishes on eight keys, one event at a time on each. The events of seven keys are
//! healthy. Of every 100 events of the eighth, one takes 2 s to handle, and one fails until it is 2 s
//! old. One in 500 is rejected.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{env, process};

use futures_util::future::try_join_all;
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, HandlerError, OutgoingEvent, ReceivedEvent, SubscribeOptions};
use tokio::time::sleep;

use super::TRAFFIC_FILE;
use super::log::{Millis, Outcome, Record, Tick, now};
use crate::Result;

const KEYS: u32 = 8;
const FAULT_TIME: Millis = 2000;

/// Runs a module under its host, until `SIGTERM`.
pub(crate) async fn run() -> Result {
    let manifest = fs::read_to_string(env::var("MESH_MANIFEST")?)?;
    let manifest = ModuleManifest::parse("module.toml", &manifest)?;
    let stop = mesh_service::shutdown_signal()?;
    mesh_service::init_logging();
    let connection = mesh_sdk::connect(mesh_sdk::credential_path()?).await?;
    let broker = Broker::builder(connection).manifest(&manifest).build()?;
    let log = Arc::new(Log::open()?);

    let mut options = SubscribeOptions::try_from(env::var("CONSUMES")?.as_str())?;
    if manifest.delivery.ordered {
        options = options.ordered_by_pointer("/key".parse()?);
    }
    let handler_log = Arc::clone(&log);
    broker.subscribe(options, move |event| handle(Arc::clone(&handler_log), event)).await?;

    let publishers = try_join_all((0..KEYS).map(|index| publish(&broker, &log, index)));
    tokio::select! {
        () = stop => {}
        result = publishers => drop(result?),
    }
    broker.close(Duration::from_secs(8)).await;
    Ok(())
}

/// Publishes the events of one key for ever.
async fn publish(broker: &Broker, log: &Log, index: u32) -> Result {
    let interval = Duration::from_millis(env::var("INTERVAL_MS")?.parse()?);
    let key = format!("{}-{}-{index}", now(), process::id());
    for sequence in 0.. {
        while !Path::new("..").join(TRAFFIC_FILE).exists() {
            sleep(interval).await;
        }
        let pause = sleep(interval);
        let tick = Tick { key: key.clone(), sequence, faulty: index == 0, sent: now() };
        let event = OutgoingEvent::try_from("tick")?.id(format!("{key}-{sequence}").parse()?);
        while broker.publish(event.clone(), &tick).await.is_err() {
            log.write(Outcome::Unconfirmed, &tick, None)?;
            sleep(interval).await;
        }
        log.write(Outcome::Confirmed, &tick, None)?;
        pause.await;
    }
    Ok(())
}

async fn handle(log: Arc<Log>, event: ReceivedEvent) -> std::result::Result<(), HandlerError> {
    let tick: Tick = event.decode()?;
    if tick.faulty && tick.sequence % 100 == 25 {
        sleep(Duration::from_millis(FAULT_TIME)).await;
    }
    let is_too_early = tick.sequence % 100 == 75 && now() < tick.sent + FAULT_TIME;
    let (outcome, result) = if tick.faulty && is_too_early {
        (Outcome::Failed, Err(HandlerError::retry("too early")))
    } else if tick.faulty && tick.sequence % 500 == 499 {
        (Outcome::Rejected, Err(HandlerError::reject("invalid on purpose")))
    } else {
        (Outcome::Handled, Ok(()))
    };
    log.write(outcome, &tick, Some(&event))
        .map_err(|error| HandlerError::retry(error.to_string()))?;
    result
}

struct Log {
    file: File,
    node: String,
}

impl Log {
    fn open() -> Result<Self> {
        let path = format!("../logs/{}.jsonl", env::var("MODULE")?);
        let node = env::current_dir()?.file_name().unwrap_or_default().display().to_string();
        Ok(Self { file: File::options().append(true).open(path)?, node })
    }

    fn write(&self, outcome: Outcome, tick: &Tick, event: Option<&ReceivedEvent>) -> Result {
        let record = Record {
            at: now(),
            node: self.node.clone(),
            process: process::id(),
            outcome,
            tick: tick.clone(),
            interrupted: event.is_some_and(|event| event.interrupted),
        };
        let line = serde_json::to_string(&record)? + "\n";
        Ok((&self.file).write_all(line.as_bytes())?)
    }
}
