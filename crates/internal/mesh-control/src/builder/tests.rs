use mesh_core::permissions::Permissions;
use mesh_manifest::Mesh;
use mesh_testkit::fixtures::{self, consumer, node, subject};
use mesh_transport_mem::InMemoryMesh;
use serde_json::json;
use tokio::sync::{Mutex, mpsc};

use super::*;

const CONTROLLER: [u8; 32] = [1; 32];
const NODE: [u8; 32] = [2; 32];

/// Announces each start, and succeeds after the number of minutes in the revision.
#[derive(Debug)]
struct Sleep(mpsc::Sender<()>, Mutex<()>);

#[async_trait]
impl BuildCommand for Sleep {
    async fn run(&self, request: &BuildRequest, log: &mut BuildLog) -> Result<Artefact, String> {
        let _running = self.1.try_lock().map_err(|_| "concurrent build")?;
        self.0.send(()).await.unwrap();
        log.push(&[0xff; MAX_LOG_BYTES]);
        tokio::time::sleep(Duration::from_mins(request.revision.parse().unwrap())).await;
        Ok(Artefact::new("file:///built", "0".repeat(64)).unwrap())
    }
}

struct Fixture {
    mesh: InMemoryMesh,
    command: Arc<Sleep>,
    starts: mpsc::Receiver<()>,
}

impl Fixture {
    async fn new() -> Self {
        let mesh = InMemoryMesh::start(Mesh::on_one_node(&node("n1"), []).unwrap()).await.unwrap();
        let (sender, starts) = mpsc::channel(16);
        Self { mesh, command: Arc::new(Sleep(sender, Mutex::default())), starts }
    }

    fn start_builder(&self, name: &str) {
        let permissions = Permissions::for_builder(&node(name)).unwrap();
        let bus = self.mesh.broker().connect(fixtures::builder(name), permissions).unwrap();
        let key = SigningKey::from_seed(&NODE);
        let controller = SigningKey::from_seed(&CONTROLLER);
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let command = self.command.clone();
        let path = file.to_path_buf();
        let builder = Builder::new(node(name), key, controller.verifying_key(), command, path);
        tokio::spawn(async move { builder.run(&bus).await.map(|()| file) });
    }

    async fn submit(&self, id: &str, minutes: u32, seed: &[u8; 32]) {
        let source = "mail".into();
        let revision = minutes.to_string();
        let reason = String::new();
        self.send(BuildRequest { id: id.into(), source, revision, reason, check: None }, seed)
            .await;
    }

    async fn send(&self, request: BuildRequest, seed: &[u8; 32]) {
        let message = request.sign(subject("mesh.build.request"), &SigningKey::from_seed(seed));
        let streams = self.mesh.controller().streams().unwrap();
        streams.append(message.unwrap(), AppendOptions::default()).await.unwrap();
    }

    async fn outcome(&self) -> BuildOutcome {
        let control = consumer(StreamName::Control, "controller");
        let streams = self.mesh.controller().streams().unwrap();
        let mut outcomes = streams.consume(control, ConsumeOptions::default()).await.unwrap();
        let delivery = outcomes.next().await.unwrap().unwrap();
        let key = SigningKey::from_seed(&NODE).verifying_key();
        let outcome = BuildOutcome::verify(delivery.message(), |_| Some(key)).unwrap();
        delivery.ack().await.unwrap();
        outcome
    }
}

#[tokio::test(start_paused = true)]
async fn each_signed_request_runs_once_within_the_time_limit() {
    let fixture = Fixture::new().await;
    fixture.start_builder("n1");
    fixture.start_builder("n2");
    fixture.submit("forged", 0, &NODE).await;
    fixture.submit("endless", 26, &CONTROLLER).await;
    fixture.submit("slow", 24, &CONTROLLER).await;
    let endless = fixture.outcome().await;
    let slow = fixture.outcome().await;
    assert!(!endless.ok && endless.log.ends_with("\u{fffd}\nthe build timed out after 1500s"));
    assert!(slow.ok && slow.id == "slow" && slow.log.len() <= MAX_LOG_BYTES);
    assert_eq!(fixture.starts.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn disconnected_builder_stops_and_fourth_delivery_fails() {
    let mut fixture = Fixture::new().await;
    fixture.submit("interrupted", 1, &CONTROLLER).await;
    for _ in 0..3 {
        fixture.start_builder("n1");
        tokio::time::timeout(BUILD_TIMEOUT, fixture.starts.recv()).await.unwrap();
        fixture.mesh.broker().disconnect(&fixtures::builder("n1"));
        drop(tokio::time::timeout(RETRY_DELAY, fixture.command.1.lock()).await.unwrap());
    }
    fixture.start_builder("n1");
    assert_eq!(fixture.outcome().await.log.trim(), "the build was interrupted 3 times");
}

#[tokio::test(start_paused = true)]
async fn attempts_file_counts_deliveries_that_the_broker_does_not() {
    let fixture = Fixture::new().await;
    fixture.start_builder("n1");
    for (id, runs) in [("a", true), ("a", true), ("a", true), ("a", false), ("b", true)] {
        fixture.submit(id, 0, &CONTROLLER).await;
        assert_eq!(fixture.outcome().await.ok, runs);
    }
}

#[tokio::test(start_paused = true)]
async fn missing_capability_is_refused_before_the_command_runs() {
    let fixture = Fixture::new().await;
    fixture.start_builder("n1");
    for (used, runs) in [("tools", false), ("events", true)] {
        let request = json!({
            "id": used, "source": "mail", "revision": "0", "reason": "",
            "check": { "module": "mail", "sdk": "mesh-py", "used": [used], "passed": ["events"] },
        });
        fixture.send(serde_json::from_value(request).unwrap(), &CONTROLLER).await;
        let outcome = fixture.outcome().await;
        let reason = "module mail uses the capability `tools`, which SDK mesh-py has not passed";
        assert_eq!((outcome.ok, outcome.log.contains(reason)), (runs, !runs));
        assert_eq!(fixture.starts.len(), usize::from(runs));
    }
}
