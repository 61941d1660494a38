//! The module that the hosts run: this test binary, with a behaviour that follows its manifest.
//!
//! It appends these lines to the log `<node>.<module>`:
//!
//! | Line | Condition |
//! |---|---|
//! | `started VERSION PID` | Always, before it connects |
//! | `published N` | Every 100 ms, if it emits `tick` |
//! | `handled NODE N` | For each `tick` that it consumes, in arrival order |
//! | `failed` | For each attempt at `poison`, which its emitter publishes once |
//! | `called NODE`, `call failed: ERROR` | Every 100 ms, if its name ends in `caller` |
//! | `granted CONSUMER`, `withdrawn CONSUMER` | If it provides `account` |
//! | `key VALUE` | At startup, if it has the variable `API_KEY`, which it also prints |
//! | `account USER` | At startup, if it requires `account` |
//!
//! The version `stuck` never connects, and `crashing` exits a second after it is ready.

use std::env;
use std::io::Write as _;
use std::path::Path;

use mesh_core::provision::ProvisionKey;
use mesh_core::tool::{ToolFailure, codes};
use mesh_manifest::ModuleManifest;
use mesh_sdk::provision::{GrantContext, Provider, Provisioner, Provisions};
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, SubscribeOptions};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::*;

const INTERVAL: Duration = Duration::from_millis(100);

/// Returns the program and arguments that run [`main`].
pub(super) fn command() -> [String; 4] {
    let program = env::current_exe().unwrap().display().to_string();
    [program, "--nocapture".into(), "--exact".into(), "deployment::plane::probe::main".into()]
}

#[derive(Clone)]
struct Log(PathBuf);

impl Log {
    fn write(&self, line: &str) {
        let mut file = File::options().create(true).append(true).open(&self.0).unwrap();
        file.write_all(format!("{line}\n").as_bytes()).unwrap();
    }
}

impl Provisioner for Log {
    type Credential = Value;

    async fn grant(&self, context: GrantContext) -> Result<Value, ToolFailure> {
        let consumer = context.key.consumer;
        self.write(&format!("granted {}.{}", consumer.node, consumer.module));
        Ok(json!({ "user": format!("user-of-{}", consumer.node) }))
    }

    async fn withdraw(&self, key: ProvisionKey) -> Result<(), ToolFailure> {
        self.write(&format!("withdrawn {}.{}", key.consumer.node, key.consumer.module));
        Ok(())
    }
}

/// The entry point of the module processes. In a normal test run, it does nothing.
#[tokio::test]
async fn main() {
    let Ok(manifest) = env::var("MESH_MANIFEST").map(fs::read_to_string) else { return };
    let manifest = ModuleManifest::parse("probe.toml", &manifest.unwrap()).unwrap();
    assert!(env::var_os("PROBE_NODE").is_none(), "inherited the host's environment");
    let credential = fs::read(mesh_sdk::credential_path().unwrap()).unwrap();
    let credential: Value = serde_json::from_slice(&credential).unwrap();
    let node = credential["node"].as_str().unwrap().to_owned();
    let mut terminate = signal(SignalKind::terminate()).unwrap();
    let log =
        Log(Path::new(&env::var("PROBE_LOGS").unwrap()).join(format!("{node}.{}", manifest.name)));
    // An artefact overrides `PROBE_VERSION`, which shows which one was installed.
    let version = env::var("PROBE_VERSION").unwrap();
    log.write(&format!("started {version} {}", std::process::id()));
    writeln!(std::io::stdout(), "this is version {version}").unwrap();
    if let Ok(key) = env::var("API_KEY") {
        log.write(&format!("key {key}"));
        writeln!(std::io::stdout(), "the key is {key}").unwrap();
    }
    if version == "stuck" {
        terminate.recv().await;
        return;
    }

    let broker = tokio::select! {
        broker = start(&manifest, &node, &log) => broker,
        _ = terminate.recv() => return,
    };
    for number in 1_u64.. {
        assert!(version != "crashing" || number < 10, "something broke");
        if emits(&manifest, "tick") && broker.publish("tick", &(&node, number)).await.is_ok() {
            log.write(&format!("published {number}"));
        }
        if manifest.name.as_str().ends_with("caller") {
            log.write(&match broker.request::<_, _, String>(("web", "node"), &()).await {
                Ok(node) => format!("called {node}"),
                Err(error) => format!("call failed: {error}"),
            });
        }
        tokio::select! {
            () = sleep(INTERVAL) => {}
            _ = terminate.recv() => break,
        }
    }
    broker.close(Duration::from_secs(5)).await;
}

fn emits(manifest: &ModuleManifest, event: &str) -> bool {
    manifest.emits.iter().any(|emitted| emitted.as_str() == event)
}

async fn start(manifest: &ModuleManifest, node: &str, log: &Log) -> Broker {
    let connection = loop {
        match mesh_sdk::connect(mesh_sdk::credential_path().unwrap()).await {
            Ok(connection) => break connection,
            Err(_) => sleep(INTERVAL).await,
        }
    };
    let broker = Broker::builder(connection).manifest(manifest).build().unwrap();
    if !manifest.tools.is_empty() {
        let result = match manifest.version.as_str() {
            "throwing" => Err(ToolFailure::new(codes::FAILED, "a bug")),
            _ => Ok(node.to_owned()),
        };
        let reply = move |_| std::future::ready(result.clone());
        broker.handle("node", reply).await.unwrap();
    }
    for pattern in &manifest.consumes {
        let log = log.clone();
        let handler = move |event| std::future::ready(handle(&event, &log));
        let mut options = SubscribeOptions::try_from(pattern.as_str()).unwrap();
        if manifest.delivery.ordered {
            options = options.ordered_by(|_| 0);
        }
        broker.subscribe(options, handler).await.unwrap();
    }
    if !manifest.provides.is_empty() {
        Provider::new(log.clone()).serve(&broker).await.unwrap();
    }
    if !manifest.requires.is_empty() {
        let account: Value = Provisions::from_env(&broker).unwrap().read("account").unwrap();
        log.write(&format!("account {}", account["user"].as_str().unwrap()));
    }
    if emits(manifest, "poison") {
        broker.publish("poison", &"hemlock").await.unwrap();
    }
    broker
}

fn handle(event: &ReceivedEvent, log: &Log) -> Result<(), HandlerError> {
    if event.name.as_str() == "poison" {
        log.write("failed");
        return Err(HandlerError::retry("always fails"));
    }
    let (node, number): (String, u64) = event.decode()?;
    log.write(&format!("handled {node} {number}"));
    Ok(())
}
