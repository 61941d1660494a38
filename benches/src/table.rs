//! Compares the clients on each broker.
//!
//! Every sample runs in a new process. The clients of a group take turns, and a ratio is the median
//! of the ratios within each round, so that a change in the machine's speed affects them equally.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use mesh_core::credential::Credential;
use mesh_core::port::DriftMode;
use mesh_sdk::memory::InMemoryMesh;
use mesh_tests::amqp::{account, credential, definitions_for, password};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_tests::servers::{Certificate, PostgresServer, install};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::process::Command;
use tokio::sync::OnceCell;

use crate::clients::sdk::{Connector, Ring, fill_store, pair};
use crate::clients::service::Services;
use crate::clients::{amqp, nats, postgres};
use crate::load::{Client, IN_FLIGHT, Sample, Workload};
use crate::project::{Bus, Project, manifest, mesh_binary};
use crate::usage::Process;
use crate::{Result, plot};

const SAMPLE_DURATION: Duration = Duration::from_secs(2);

/// The rows of the table, with the number of operations in flight. The first client of each group is
/// the reference for its ratios.
const GROUPS: [(Backend, Workload, usize, &[Variant]); 13] = {
    use Variant::{
        FastStream, HandWritten, Python, RustStream, SdkMemory, SdkSqlite, Service, TypeScript,
    };
    const EVENTS: &[Variant] =
        &[HandWritten, RustStream, SdkMemory, SdkSqlite, Service, TypeScript, FastStream, Python];
    const CALLS: &[Variant] = &[HandWritten, RustStream, SdkSqlite, Service, TypeScript, Python];
    const LIGHT_LOAD: &[Variant] = &[HandWritten, SdkSqlite];
    [
        (Backend::MeshUp, Workload::Events, IN_FLIGHT, &[SdkSqlite, Service, TypeScript, Python]),
        (Backend::MeshUp, Workload::Calls, IN_FLIGHT, &[SdkSqlite, Service, TypeScript, Python]),
        (Backend::Nats { fsync: true }, Workload::Events, IN_FLIGHT, EVENTS),
        (Backend::Nats { fsync: true }, Workload::Events, 16, LIGHT_LOAD),
        (Backend::Nats { fsync: true }, Workload::Events, 1, LIGHT_LOAD),
        (Backend::Nats { fsync: false }, Workload::Events, IN_FLIGHT, EVENTS),
        (Backend::Nats { fsync: true }, Workload::Calls, IN_FLIGHT, CALLS),
        (Backend::Nats { fsync: true }, Workload::Calls, 16, LIGHT_LOAD),
        (Backend::Nats { fsync: true }, Workload::Calls, 1, LIGHT_LOAD),
        (Backend::RabbitMq, Workload::Events, IN_FLIGHT, EVENTS),
        (Backend::RabbitMq, Workload::Calls, IN_FLIGHT, CALLS),
        (Backend::Postgres, Workload::Events, IN_FLIGHT, &[HandWritten, Service]),
        (Backend::Memory, Workload::Events, IN_FLIGHT, &[SdkMemory, SdkSqlite, Service]),
    ]
};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Backend {
    /// `mesh up` with default settings: two accounts, permissions, fsync and a controller.
    MeshUp,
    /// nats-server with one account and no permissions, which every client can use.
    Nats {
        fsync: bool,
    },
    RabbitMq,
    /// PostgreSQL with default settings, and nats-server without fsync.
    Postgres,
    Memory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Variant {
    HandWritten,
    RustStream,
    SdkMemory,
    SdkSqlite,
    Service,
    TypeScript,
    FastStream,
    Python,
}

fn group_name(backend: Backend, workload: Workload, in_flight: usize) -> String {
    let broker = match backend {
        Backend::MeshUp => "mesh up (NATS, fsync)",
        Backend::Nats { fsync: true } => "NATS, fsync",
        Backend::Nats { fsync: false } => "NATS, sync every 2 min",
        Backend::RabbitMq => "RabbitMQ",
        Backend::Postgres => "PostgreSQL",
        Backend::Memory => "In memory",
    };
    let workload = if workload == Workload::Events { "events" } else { "calls" };
    match in_flight {
        IN_FLIGHT => format!("{broker}: {workload}"),
        _ => format!("{broker}: {workload}, {in_flight} in flight"),
    }
}

fn client_name(variant: Variant, workload: Workload) -> &'static str {
    match variant {
        Variant::HandWritten => "hand-written",
        Variant::RustStream => "RustStream",
        Variant::Service => "SDK as a Service (default)",
        Variant::TypeScript => "SDK in TypeScript (default)",
        Variant::FastStream => "FastStream",
        Variant::Python => "SDK in Python (default)",
        _ if workload == Workload::Calls => "SDK (default)",
        Variant::SdkMemory => "SDK, memory store",
        Variant::SdkSqlite => "SDK, SQLite store (default)",
    }
}

/// What a child process measures.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    backend: Backend,
    workload: Workload,
    in_flight: usize,
    variant: Variant,
    /// The file that the receiver's store starts as.
    full_store: PathBuf,
    /// The directory for credentials and stores.
    dir: PathBuf,
    /// The broker's URL, for clients other than the SDK.
    url: String,
    /// The URL of PostgreSQL.
    database: String,
    broker: Option<Process>,
}

/// Prints the table, and plots it if `plot_file` is set.
pub(crate) async fn run(filters: &[String], rounds: u8, plot_file: Option<&Path>) -> Result {
    install::ensure_nats_server()?;
    let rabbitmq = OnceCell::new();
    let shared = tempfile::tempdir()?;
    let full_store = shared.path().join("full.db");
    fill_store(&full_store).await?;
    let mut bars = Vec::new();
    println!(
        "| Broker and workload | Client | Per second | Ratio (range) | p50 ms | p99 ms | Sequential ms \
         | Client CPU µs | Broker CPU µs | Client MB |\n|---|---|{}",
        "--:|".repeat(8)
    );
    for (backend, workload, in_flight, variants) in GROUPS {
        let group = group_name(backend, workload, in_flight);
        let selected = variants.iter().copied().filter(|variant| {
            let row = format!("{group} {}", client_name(*variant, workload));
            (cfg!(feature = "ruststream") || *variant != Variant::RustStream)
                && filters.iter().all(|filter| filter.split('|').any(|word| row.contains(word)))
        });
        let mut rows: Vec<_> = selected.map(|variant| (variant, Vec::new())).collect();
        for _ in 0..rounds {
            for (variant, samples) in &mut rows {
                let dir = tempfile::tempdir()?;
                let job = Job {
                    backend,
                    workload,
                    in_flight,
                    variant: *variant,
                    full_store: full_store.clone(),
                    dir: dir.path().to_owned(),
                    url: String::new(),
                    database: String::new(),
                    broker: None,
                };
                samples.push(sample_in_child(job, &rabbitmq).await?);
            }
        }
        for (index, (variant, samples)) in rows.iter().enumerate() {
            let client = client_name(*variant, workload);
            let reference = (index > 0).then(|| rows[0].1.as_slice());
            print_row(if index == 0 { &group } else { "" }, client, samples, reference);
            let rate = median(&sorted(samples.iter().map(|sample| sample.rate)));
            bars.push(plot::Bar { group: group.clone(), client, rate });
        }
    }
    if let Some(file) = plot_file {
        fs::write(file, plot::throughput(&bars)?)?;
    }
    Ok(())
}

pub(crate) fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

pub(crate) fn median(sorted: &[f64]) -> f64 {
    sorted[sorted.len() / 2]
}

/// Formats rounds of two figures as three cells: their medians, and their ratio with its range.
pub(crate) fn compare(rounds: &[[f64; 2]]) -> String {
    let [own, other] = [0, 1].map(|it| median(&sorted(rounds.iter().map(|round| round[it]))));
    let ratios = sorted(rounds.iter().map(|[own, other]| own / other));
    let (ratio, low, high) = (median(&ratios), ratios[0], ratios[ratios.len() - 1]);
    format!("{own:.0} | {other:.0} | {ratio:.2} ({low:.2}–{high:.2})")
}

fn print_row(group: &str, client: &str, samples: &[Sample], reference: Option<&[Sample]>) {
    let column = |field: fn(&Sample) -> f64| median(&sorted(samples.iter().map(field)));
    let ratio = reference.map(|reference| {
        let ratios =
            sorted(samples.iter().zip(reference).map(|(own, other)| own.rate / other.rate));
        format!("{:.2} ({:.2}–{:.2})", median(&ratios), ratios[0], ratios[ratios.len() - 1])
    });
    println!(
        "| {group} | {client} | {:.0} | {} | {:.1} | {:.1} | {:.2} | {:.0} | {:.0} | {:.0} |",
        column(|sample| sample.rate),
        ratio.unwrap_or_default(),
        column(|sample| sample.p50),
        column(|sample| sample.p99),
        column(|sample| sample.sequential),
        column(|sample| sample.client_cpu),
        column(|sample| sample.broker_cpu),
        column(|sample| sample.memory),
    );
}

/// Prepares a broker and takes a sample. RabbitMQ starts slowly, so its node is reused.
async fn sample_in_child(mut job: Job, rabbitmq: &OnceCell<RabbitServer>) -> Result<Sample> {
    match job.backend {
        Backend::MeshUp => {
            let project = Project::ring(2, Bus::Default, None)?;
            job.dir = project.credentials();
            job.broker = project.servers()?.pop();
            job.spawn().await
        }
        Backend::Nats { fsync } => {
            let server = start_nats(&job, fsync).await?;
            job.url = format!("tls://{}", server.address());
            job.broker = server.pid().map(Process);
            job.spawn().await
        }
        Backend::RabbitMq => {
            let server = rabbitmq.get_or_try_init(start_rabbitmq).await?;
            let url = |user: &str| server.url_for(user, &password(user), "mesh");
            job.write_credentials(server.certificate(), url)?;
            (job.url, job.broker) = (url(amqp::USER), server.pid().map(Process));
            job.spawn().await
        }
        Backend::Postgres => {
            install::ensure_postgres()?;
            let database = PostgresServer::launch().await?;
            let server = start_nats(&job, false).await?;
            job.url = format!("tls://{}", server.address());
            job.database = database.url();
            job.broker = server.pid().map(Process);
            job.spawn().await
        }
        Backend::Memory => job.spawn().await,
    }
}

async fn start_nats(job: &Job, fsync: bool) -> Result<NatsServer> {
    let certificate = Certificate::local()?;
    let interval = if fsync { "always" } else { "2m" };
    let config = NatsConfig::new().tls(certificate.clone()).with(format!(
        "jetstream {{ store_dir: {:?}, sync_interval: {interval:?} }}
        accounts {{ MESH {{ jetstream: enabled, users: [{{ user: open, password: open }}] }} }}
        no_auth_user: open",
        job.dir
    ));
    let server = NatsServer::launch(config).await?;
    job.write_credentials(&certificate, |_| server.url_for("open", "open"))?;
    let controller = mesh_sdk::connect(job.dir.join("controller.json")).await?;
    let topology = pair()?.topology()?.with_event_batches(fsync);
    controller.administration()?.assert(&topology, DriftMode::Reconcile).await?;
    Ok(server)
}

async fn start_rabbitmq() -> Result<RabbitServer> {
    install::ensure_rabbitmq()?;
    let definitions = definitions_for(&pair()?)
        .account("mesh", &account(amqp::USER).all_permissions())
        .queue("mesh", amqp::TOOL_QUEUE, &json!({}))
        .binding("mesh", amqp::RPC_EXCHANGE, amqp::TOOL_QUEUE, amqp::TOOL_QUEUE);
    Ok(RabbitServer::launch(RabbitConfig::new().definitions(definitions)).await?)
}

impl Job {
    fn write_credentials(&self, certificate: &Certificate, url: impl Fn(&str) -> String) -> Result {
        for user in ["controller", "n1.m0", "n1.m1"] {
            let document =
                credential(&url(user), &certificate.fingerprint(), user).to_document()?;
            let path = self.dir.join(format!("{user}.json"));
            fs::write(&path, document.expose())?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        }
        Ok(fs::write(self.dir.join("server.pem"), certificate.cert_pem())?)
    }

    /// Returns the directory in which the SDK keeps its stores if `MESH_STATE` is `dir`.
    fn stores(&self) -> Result<PathBuf> {
        if matches!(self.backend, Backend::Memory) {
            return Ok(self.dir.clone());
        }
        let credential = Credential::parse(fs::read(self.dir.join("n1.m1.json"))?)?;
        Ok(self.dir.join(credential.mesh_id().ok_or("the credential names no mesh")?.as_str()))
    }

    /// Returns the program that takes the sample.
    fn command(&self) -> Result<Command> {
        let mut command = match self.variant {
            Variant::TypeScript => {
                for index in 0..2 {
                    fs::write(self.dir.join(format!("m{index}.toml")), manifest(index, 2))?;
                }
                let mut node = Command::new(install::find_node()?.join("node"));
                node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/typescript/sample.mjs"));
                node
            }
            Variant::FastStream | Variant::Python => {
                let mut python = Command::new(install::install_faststream()?);
                python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../sdks/python"));
                python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/python/sample.py"));
                python.arg(format!("{:?}", self.variant));
                python
            }
            _ => {
                let mut command = Command::new(env::current_exe()?);
                command.arg("sample").arg(serde_json::to_string(self)?);
                return Ok(command);
            }
        };
        let Process(broker) = self.broker.ok_or("the broker's process is unknown")?;
        command.arg(format!("{:?}", self.workload)).arg(&self.dir).arg(broker.to_string());
        command.arg(&self.url);
        command.env("MESH_BIN", mesh_binary()?).env("MESH_LOG", "error");
        Ok(command)
    }

    async fn spawn(&self) -> Result<Sample> {
        let store = self.stores()?.join("n1.m1.db");
        fs::create_dir_all(self.stores()?)?;
        fs::copy(&self.full_store, &store)?;
        // Otherwise the kernel would write the copy to disk during the sample.
        fs::File::open(store)?.sync_all()?;
        let mut command = self.command()?;
        command.env("SSL_CERT_FILE", self.dir.join("server.pem")).env_remove("SSL_CERT_DIR");
        let output = command.stdout(Stdio::piped()).spawn()?.wait_with_output().await?;
        if !output.status.success() {
            return Err(format!("{:?} failed on {:?}", self.variant, self.backend).into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// Takes a sample in this process and prints it as JSON.
pub(crate) async fn sample(job: Job) -> Result {
    #[cfg(feature = "ruststream")]
    use crate::clients::ruststream::{OnAmqp, OnNats};

    let memory_mesh;
    let client: Arc<dyn Client> = match (job.variant, job.backend) {
        (Variant::HandWritten, Backend::Postgres) => {
            Arc::new(postgres::HandWritten::start(&job.url, &job.database).await?)
        }
        (_, Backend::Postgres) => {
            let connector = Connector::Credentials(&job.dir);
            Arc::new(postgres::Services::start(&connector, &job.database).await?)
        }
        (Variant::HandWritten, Backend::RabbitMq) => Arc::new(amqp::Amqp::start(&job.url).await?),
        (Variant::HandWritten, _) => Arc::new(nats::Nats::start(&job.url).await?),
        #[cfg(feature = "ruststream")]
        (Variant::RustStream, Backend::RabbitMq) => Arc::new(OnAmqp::start(&job.url).await?),
        #[cfg(feature = "ruststream")]
        (Variant::RustStream, _) => Arc::new(OnNats::start(&job.url).await?),
        (variant, backend) => {
            let connector = if matches!(backend, Backend::Memory) {
                memory_mesh = InMemoryMesh::start(pair()?).await?;
                Connector::Memory(&memory_mesh)
            } else {
                Connector::Credentials(&job.dir)
            };
            let stores = job.stores()?;
            let stores = (variant != Variant::SdkMemory).then_some(stores.as_path());
            match variant {
                Variant::Service => Arc::new(Services::start(&connector, stores).await?),
                _ => Arc::new(Ring::start(&connector, stores, 2).await?.with_one_sender()),
            }
        }
    };
    let sample = job
        .workload
        .measure(&client, job.broker.as_slice(), job.in_flight, SAMPLE_DURATION)
        .await?;
    println!("{}", serde_json::to_string(&sample)?);
    Ok(())
}
