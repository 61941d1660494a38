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

use futures_util::future::OptionFuture;
use mesh_core::credential::Credential;
use mesh_sdk::memory::InMemoryMesh;
use mesh_server::Version;
use mesh_server::supervisor::Staging;
use mesh_tests::amqp::{account, credential, definitions_for, password};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_tests::servers::{Certificate, PostgresServer, Proxy, install};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::process::Command;
use tokio::sync::OnceCell;

use crate::clients::handler::{EventHandler, Table};
use crate::clients::sdk::{Connector, OrderedPair, Ring, fill_store, pair};
use crate::clients::service::Services;
use crate::clients::{BATCH_SIZE, amqp, batches, nats, postgres};
use crate::load::{Client, Pace, SIZE, Sample, Workload};
use crate::project::{Bus, Project, manifest, mesh_binary};
use crate::rows::{Backend, GROUPS, Setting, Storage, Variant, client_name};
use crate::usage::Process;
use crate::{Result, plot};

const SAMPLE_DURATION: Duration = Duration::from_secs(2);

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
            setting.supports(*variant)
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
        Backend::Nats(storage) => {
            let version = Version::from_program(&install::ensure_nats_server()?)?;
            let staging = Staging::prepare(&job.dir, version).filter(|_| storage == Storage::Own);
            let _nats = start_nats(&mut job, storage != Storage::Unsynced).await?;
            let _database = if job.variant == Variant::SdkPostgres {
                Some(start_postgres(&mut job).await?)
            } else {
                None
            };
            tokio::select! {
                Some(never) = OptionFuture::from(staging.map(Staging::maintain)) => never,
                sample = job.spawn() => sample,
            }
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
            let _database = start_postgres(&mut job).await?;
            let _nats = start_nats(&mut job, false).await?;
            job.spawn().await
        }
        Backend::Memory => job.spawn().await,
    }
}

async fn start_postgres(job: &mut Job) -> Result<PostgresServer> {
    install::ensure_postgres()?;
    let database = PostgresServer::launch().await?;
    job.database = database.url();
    Ok(database)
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
    let is_ordered = job.setting.workload == Workload::OrderedEvents;
    let topology = pair(is_ordered)?.topology()?.with_event_batches(fsync);
    mesh_tests::topology::converge(&**controller.administration()?, &topology).await?;
    Ok((server, proxy))
}

async fn start_rabbitmq() -> Result<RabbitServer> {
    install::ensure_rabbitmq()?;
    let definitions = definitions_for(&pair(false)?)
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
            Variant::TypeScript | Variant::NatsJs => {
                for index in 0..2 {
                    fs::write(self.dir.join(format!("m{index}.toml")), manifest(index, 2))?;
                }
                let mut node = Command::new(install::find_node()?.join("node"));
                node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/typescript/sample.mjs"));
                node.env("NODE_PATH", install::install_nats_js()?);
                node.env("NODE_EXTRA_CA_CERTS", self.dir.join("server.pem"));
                node
            }
            Variant::FastStream | Variant::NatsPy | Variant::Python | Variant::PythonBlocking => {
                let mut python = Command::new(install::install_faststream()?);
                python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../sdks/python"));
                python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/python/sample.py"));
                python
            }
            _ => {
                let mut command = Command::new(env::current_exe()?);
                command.arg("sample").arg(serde_json::to_string(self)?);
                return Ok(command);
            }
        };
        let Process(broker) = self.broker.ok_or("the broker's process is unknown")?;
        let Setting { workload, pace: Pace::InFlight(in_flight), size, .. } = self.setting else {
            return Err("only Rust clients have random arrivals".into());
        };
        command.args([format!("{:?}", self.variant), format!("{workload:?}")]).arg(&self.dir);
        command.args([broker.to_string(), self.url.clone()]);
        command.args([in_flight.to_string(), (size as u32).to_string()]);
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

    let Setting { backend, workload, pace, size, .. } = job.setting;
    SIZE.get_or_init(|| size);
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
        (variant, _) if workload == Workload::OrderedEvents => {
            let connector = Connector::Credentials(&job.dir);
            Arc::new(OrderedPair::start(&connector, &job.stores()?, variant, &job.database).await?)
        }
        (Variant::HandWrittenBatches, _) => Arc::new(batches::Batches::start(&job.url).await?),
        (Variant::HandWritten, _) => hand_written(EventHandler::in_memory()).await?,
        (Variant::HandWrittenSqlite, _) => hand_written(sqlite(1)?).await?,
        (Variant::HandWrittenGrouped, _) => hand_written(sqlite(BATCH_SIZE)?).await?,
        #[cfg(feature = "ruststream")]
        (Variant::RustStream, Backend::RabbitMq) => Arc::new(OnAmqp::start(&job.url).await?),
        #[cfg(feature = "ruststream")]
        (Variant::RustStream, _) => Arc::new(OnNats::start(&job.url).await?),
        (variant, backend) => {
            let connector = if matches!(backend, Backend::Memory) {
                memory_mesh = InMemoryMesh::start(pair(false)?).await?;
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
    let sample = workload.measure(&client, job.broker.as_slice(), pace, SAMPLE_DURATION).await?;
    println!("{}", serde_json::to_string(&sample)?);
    Ok(())
}
