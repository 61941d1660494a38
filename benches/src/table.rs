//! Compares the clients on each broker.
//!
//! Every sample runs in a new process. The clients of a group take turns, and a ratio is the median
//! of the ratios within each round, so that a change in the machine's speed affects them equally.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use mesh_core::credential::Credential;
use mesh_sdk::memory::InMemoryMesh;
use mesh_tests::amqp::{account, credential, definitions_for, password};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_tests::servers::{Certificate, PostgresServer, Proxy, install};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::process::Command;
use tokio::sync::OnceCell;

use crate::clients::handler::{EventHandler, Table};
use crate::clients::sdk::{Connector, Ring, fill_store, pair};
use crate::clients::service::Services;
use crate::clients::{BATCH_SIZE, amqp, nats, postgres};
use crate::load::{Client, IN_FLIGHT, Sample, Workload};
use crate::project::{Bus, Project, manifest, mesh_binary};
use crate::usage::Process;
use crate::{Result, plot};

const SAMPLE_DURATION: Duration = Duration::from_secs(2);
/// The round trip to a distant broker.
const DISTANCE: Duration = Duration::from_millis(5);

/// The rows of the table. The first client of each group is the reference for its ratios.
const GROUPS: &[(Setting, &[Variant])] = {
    use Backend::{Memory, MeshUp, Postgres, RabbitMq};
    use Variant::{
        FastStream, HandWritten, HandWrittenGrouped, HandWrittenSqlite, Python, RustStream,
        SdkMemory, SdkSqlite, Service, TypeScript,
    };
    const NATS: Backend = Backend::Nats { fsync: true };
    const EVENTS: &[Variant] = &[
        HandWritten,
        HandWrittenSqlite,
        HandWrittenGrouped,
        RustStream,
        SdkMemory,
        SdkSqlite,
        Service,
        TypeScript,
        FastStream,
        Python,
    ];
    const CALLS: &[Variant] = &[HandWritten, RustStream, SdkSqlite, Service, TypeScript, Python];
    const SDKS: &[Variant] = &[SdkSqlite, Service, TypeScript, Python];
    const MAIN_EVENTS: &[Variant] = &[HandWritten, HandWrittenSqlite, SdkSqlite];
    const MAIN_CALLS: &[Variant] = &[HandWritten, SdkSqlite];
    &[
        (Setting::events(MeshUp), SDKS),
        (Setting::calls(MeshUp), SDKS),
        (Setting::events(NATS), EVENTS),
        (Setting { in_flight: 16, ..Setting::events(NATS) }, MAIN_EVENTS),
        (Setting { in_flight: 1, ..Setting::events(NATS) }, MAIN_EVENTS),
        (Setting::events(Backend::Nats { fsync: false }), EVENTS),
        (Setting::calls(NATS), CALLS),
        (Setting { in_flight: 16, ..Setting::calls(NATS) }, MAIN_CALLS),
        (Setting { in_flight: 1, ..Setting::calls(NATS) }, MAIN_CALLS),
        (Setting::events(RabbitMq), EVENTS),
        (Setting::calls(RabbitMq), CALLS),
        (Setting::events(Postgres), &[HandWritten, Service]),
        (Setting::events(Memory), &[SdkMemory, SdkSqlite, Service]),
        (Setting::events(NATS).distant(), MAIN_EVENTS),
        (Setting::calls(NATS).distant(), MAIN_CALLS),
        (Setting::events(RabbitMq).distant(), MAIN_EVENTS),
        (Setting::calls(RabbitMq).distant(), MAIN_CALLS),
    ]
};

/// What the rows of a group have in common.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Setting {
    backend: Backend,
    workload: Workload,
    in_flight: usize,
    /// The round trip that a proxy adds between the clients and the broker.
    delay: Option<Duration>,
}

impl Setting {
    const fn events(backend: Backend) -> Self {
        Self { backend, workload: Workload::Events, in_flight: IN_FLIGHT, delay: None }
    }

    const fn calls(backend: Backend) -> Self {
        Self { workload: Workload::Calls, ..Self::events(backend) }
    }

    const fn distant(self) -> Self {
        Self { delay: Some(DISTANCE), ..self }
    }

    fn name(self) -> String {
        let broker = match self.backend {
            Backend::MeshUp => "mesh up (NATS, fsync)",
            Backend::Nats { fsync: true } => "NATS, fsync",
            Backend::Nats { fsync: false } => "NATS, sync every 2 min",
            Backend::RabbitMq => "RabbitMQ",
            Backend::Postgres => "PostgreSQL",
            Backend::Memory => "In memory",
        };
        let workload = if self.workload == Workload::Events { "events" } else { "calls" };
        match (self.delay, self.in_flight) {
            (Some(delay), _) => format!("{broker}: {workload}, {} ms away", delay.as_millis()),
            (None, IN_FLIGHT) => format!("{broker}: {workload}"),
            (None, in_flight) => format!("{broker}: {workload}, {in_flight} in flight"),
        }
    }

    /// Returns the address at which the clients reach `broker`, and the proxy that serves it.
    async fn route_to(self, broker: SocketAddr) -> Result<(SocketAddr, Option<Proxy>)> {
        let Some(delay) = self.delay else { return Ok((broker, None)) };
        let proxy = Proxy::start(broker).await?;
        proxy.delay(delay);
        Ok((proxy.address(), Some(proxy)))
    }
}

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
    /// Commits the start and the success of each event.
    HandWrittenSqlite,
    /// Commits the starts of the events that have arrived together, and then their successes.
    HandWrittenGrouped,
    RustStream,
    SdkMemory,
    SdkSqlite,
    Service,
    TypeScript,
    FastStream,
    Python,
}

fn client_name(variant: Variant, workload: Workload) -> &'static str {
    match variant {
        Variant::HandWritten => "hand-written",
        Variant::HandWrittenSqlite => "hand-written, SQLite",
        Variant::HandWrittenGrouped => "hand-written, in groups",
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
    setting: Setting,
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
    let full_table = shared.path().join("table.db");
    Table::fill(&full_table)?;
    let mut bars = Vec::new();
    println!(
        "| Broker and workload | Client | Per second | Ratio (range) | p50 ms | p99 ms | Sequential ms \
         | Client CPU µs | Broker CPU µs | Client MB |\n|---|---|{}",
        "--:|".repeat(8)
    );
    for &(setting, variants) in GROUPS {
        let group = setting.name();
        let selected = variants.iter().copied().filter(|variant| {
            let row = format!("{group} {}", client_name(*variant, setting.workload));
            (cfg!(feature = "ruststream") || *variant != Variant::RustStream)
                && filters.iter().all(|filter| filter.split('|').any(|word| row.contains(word)))
        });
        let mut rows: Vec<_> = selected.map(|variant| (variant, Vec::new())).collect();
        for _ in 0..rounds {
            for (variant, samples) in &mut rows {
                let dir = tempfile::tempdir()?;
                let full_store = match variant {
                    Variant::HandWrittenSqlite | Variant::HandWrittenGrouped => &full_table,
                    _ => &full_store,
                };
                let job = Job {
                    setting,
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
            let client = client_name(*variant, setting.workload);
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
    match job.setting.backend {
        Backend::MeshUp => {
            let project = Project::ring(2, Bus::Default, None)?;
            job.dir = project.credentials();
            job.broker = project.servers()?.pop();
            job.spawn().await
        }
        Backend::Nats { fsync } => {
            let _nats = start_nats(&mut job, fsync).await?;
            job.spawn().await
        }
        Backend::RabbitMq => {
            let server = rabbitmq.get_or_try_init(start_rabbitmq).await?;
            let (address, _proxy) = job.setting.route_to(server.address()).await?;
            let url = |user: &str| {
                let direct = server.url_for(user, &password(user), "mesh");
                direct.replace(&server.address().to_string(), &address.to_string())
            };
            job.write_credentials(server.certificate(), url)?;
            (job.url, job.broker) = (url(amqp::USER), server.pid().map(Process));
            job.spawn().await
        }
        Backend::Postgres => {
            install::ensure_postgres()?;
            let database = PostgresServer::launch().await?;
            let _nats = start_nats(&mut job, false).await?;
            job.database = database.url();
            job.spawn().await
        }
        Backend::Memory => job.spawn().await,
    }
}

/// Starts a server and points `job` at it.
async fn start_nats(job: &mut Job, fsync: bool) -> Result<(NatsServer, Option<Proxy>)> {
    let certificate = Certificate::local()?;
    let interval = if fsync { "always" } else { "2m" };
    let config = NatsConfig::new().tls(certificate.clone()).with(format!(
        "jetstream {{ store_dir: {:?}, sync_interval: {interval:?} }}
        accounts {{ MESH {{ jetstream: enabled, users: [{{ user: open, password: open }}] }} }}
        no_auth_user: open",
        job.dir
    ));
    let server = NatsServer::launch(config).await?;
    let (address, proxy) = job.setting.route_to(server.address()).await?;
    job.url = format!("tls://{address}");
    job.broker = server.pid().map(Process);
    job.write_credentials(&certificate, |_| format!("tls://open:open@{address}"))?;
    let controller = mesh_sdk::connect(job.dir.join("controller.json")).await?;
    let topology = pair()?.topology()?.with_event_batches(fsync);
    mesh_tests::topology::converge(&**controller.administration()?, &topology).await?;
    Ok((server, proxy))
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
        if matches!(self.setting.backend, Backend::Memory) {
            return Ok(self.dir.clone());
        }
        let credential = Credential::parse(fs::read(self.dir.join("n1.m1.json"))?)?;
        Ok(self.dir.join(credential.mesh_id().ok_or("the credential names no mesh")?.as_str()))
    }

    fn receiver_store(&self) -> Result<PathBuf> {
        Ok(self.stores()?.join("n1.m1.db"))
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
        command.arg(format!("{:?}", self.setting.workload)).arg(&self.dir).arg(broker.to_string());
        command.arg(&self.url);
        command.env("MESH_BIN", mesh_binary()?).env("MESH_LOG", "error");
        Ok(command)
    }

    async fn spawn(&self) -> Result<Sample> {
        let store = self.receiver_store()?;
        fs::create_dir_all(self.stores()?)?;
        fs::copy(&self.full_store, &store)?;
        // Otherwise the kernel would write the copy to disk during the sample.
        fs::File::open(store)?.sync_all()?;
        let mut command = self.command()?;
        command.env("SSL_CERT_FILE", self.dir.join("server.pem")).env_remove("SSL_CERT_DIR");
        let output = command.stdout(Stdio::piped()).spawn()?.wait_with_output().await?;
        if !output.status.success() {
            return Err(format!("{:?} failed on {:?}", self.variant, self.setting.backend).into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// Takes a sample in this process and prints it as JSON.
pub(crate) async fn sample(job: Job) -> Result {
    #[cfg(feature = "ruststream")]
    use crate::clients::ruststream::{OnAmqp, OnNats};

    let Setting { backend, workload, in_flight, .. } = job.setting;
    let hand_written = async |handler| -> Result<Arc<dyn Client>> {
        Ok(match backend {
            Backend::RabbitMq => {
                Arc::new(amqp::Amqp::start(&job.url, handler).await?) as Arc<dyn Client>
            }
            _ => Arc::new(nats::Nats::start(&job.url, handler).await?),
        })
    };
    let sqlite = |size| Table::open(&job.receiver_store()?, size).map(EventHandler::Sqlite);
    let memory_mesh;
    let client: Arc<dyn Client> = match (job.variant, backend) {
        (Variant::HandWritten, Backend::Postgres) => {
            Arc::new(postgres::HandWritten::start(&job.url, &job.database).await?)
        }
        (_, Backend::Postgres) => {
            let connector = Connector::Credentials(&job.dir);
            Arc::new(postgres::Services::start(&connector, &job.database).await?)
        }
        (Variant::HandWritten, _) => hand_written(EventHandler::in_memory()).await?,
        (Variant::HandWrittenSqlite, _) => hand_written(sqlite(1)?).await?,
        (Variant::HandWrittenGrouped, _) => hand_written(sqlite(BATCH_SIZE)?).await?,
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
    let sample =
        workload.measure(&client, job.broker.as_slice(), in_flight, SAMPLE_DURATION).await?;
    println!("{}", serde_json::to_string(&sample)?);
    Ok(())
}
