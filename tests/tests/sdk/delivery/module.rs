//! The consuming module, which runs in a child process and writes what it does to a journal.

use std::fs::OpenOptions;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use mesh_postgres::PostgresStore;
use mesh_sdk::{
    Broker, ConnectError, HandlerError, MemoryDedupStore, ReceivedEvent, SubscribeError,
    SubscribeOptions,
};
use mesh_tests::amqp::TIMEOUT;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::sdk::{child_process, manifest};

/// The environment variable that holds the child process's [`Config`] as JSON.
const CONFIG: &str = "MESH_TEST_MODULE";
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// NATS redelivers a killed process's events after this time instead of 10 s.
pub(super) const ACK_WAIT: Duration = Duration::from_secs(3);

/// The number of ordering keys. An event's key is its number modulo this.
pub(super) const KEYS: u64 = 20;

/// The data of an event.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) number: u64,
    pub(super) work: Work,
    pub(super) padding: String,
}

/// What the handler does with an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Work {
    /// Succeeds after this many milliseconds.
    Take(u64),
    FailOnce,
    Fail,
    Crash,
}

/// How one process differs from the defaults.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Options {
    /// Added to every handler run.
    pub(super) delay: Duration,
    pub(super) handler_timeout: Option<Duration>,
    pub(super) concurrency: Option<usize>,
    pub(super) memory_store: bool,
    /// Whether the process has a store of its own, like a new container.
    pub(super) own_store: bool,
    /// The PostgreSQL server that holds the store.
    pub(super) postgres: Option<SocketAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Config {
    pub(super) options: Options,
    pub(super) dir: PathBuf,
    pub(super) manifest: String,
    pub(super) process: u64,
}

/// A journal entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Record {
    Started { event: u64, attempt: u32, interrupted: bool },
    Finished { event: u64 },
    Closed { timed_out_handlers: u64 },
}

/// A child process, which is killed on drop.
pub(super) struct Module {
    pub(super) process: u64,
    pub(super) options: Options,
    pub(super) child: Child,
}

impl Module {
    pub(super) fn spawn(config: &Config) -> Self {
        let mut command = child_process("delivery::module::run");
        command.env(CONFIG, serde_json::to_string(config).unwrap());
        let store = if config.options.own_store { config.process } else { 0 };
        command.env("MESH_STATE", config.dir.join(format!("state{store}")));
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        Self { process: config.process, options: config.options, child }
    }
}

impl Drop for Module {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Handles events until standard input ends. Without a configuration, as in a normal test run, it
/// does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run() {
    let Ok(config) = std::env::var(CONFIG) else { return };
    let Config { options, dir, manifest: text, process } = serde_json::from_str(&config).unwrap();
    let journal = Arc::new(OpenOptions::new().append(true).open(dir.join("journal")).unwrap());
    // A single write per line keeps the journal intact across a kill.
    let write = move |record: Record| {
        let line = serde_json::to_string(&(process, record)).unwrap() + "\n";
        (&*journal).write_all(line.as_bytes()).unwrap();
    };
    // The test may have just killed the broker.
    let connection = loop {
        match mesh_sdk::connect(dir.join("audit.json")).await {
            Err(ConnectError::Transport(error)) if error.is_retryable() => sleep(RETRY_DELAY).await,
            result => break result.unwrap(),
        }
    };
    let clock = Arc::clone(connection.clock());
    let mut builder = Broker::builder(connection).manifest(&manifest(&text));
    if options.memory_store {
        builder = builder.dedup_store(Arc::new(MemoryDedupStore::new(clock)));
    }
    if let Some(address) = options.postgres {
        let pool = sqlx::PgPool::connect(&format!("postgres://postgres@{address}")).await.unwrap();
        let store = PostgresStore::open(&pool, &mesh_postgres::Options::default()).await.unwrap();
        builder = builder.dedup_store(Arc::new(store));
    }
    if let Some(timeout) = options.handler_timeout {
        builder = builder.handler_timeout(timeout);
    }
    if let Some(concurrency) = options.concurrency {
        builder = builder.concurrency(concurrency);
    }
    let broker = builder.build().unwrap();
    let shared = write.clone();
    let handler = move |received: ReceivedEvent| {
        let write = shared.clone();
        async move {
            let Job { number: event, work, .. } = received.decode()?;
            let ReceivedEvent { attempt, interrupted, .. } = received;
            write(Record::Started { event, attempt, interrupted });
            sleep(options.delay).await;
            match work {
                Work::Take(millis) => sleep(Duration::from_millis(millis)).await,
                Work::FailOnce if attempt > 1 => {}
                Work::FailOnce | Work::Fail => return Err(HandlerError::retry("injected")),
                Work::Crash => kill_process(getpid(), Signal::KILL)?,
            }
            write(Record::Finished { event });
            Ok(())
        }
    };
    let mut subscription = SubscribeOptions::try_from("mail.sent").unwrap();
    if manifest(&text).delivery.ordered {
        subscription =
            subscription.ordered_by(|event| event.decode::<Job>().unwrap().number % KEYS);
    }
    while let Err(error) = broker.subscribe(subscription.clone(), handler.clone()).await {
        assert!(matches!(error, SubscribeError::Transport(_)), "{error}");
        sleep(RETRY_DELAY).await;
    }
    let input = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
    input.await.unwrap().unwrap();
    broker.close(TIMEOUT).await;
    write(Record::Closed { timed_out_handlers: broker.health().timed_out_handlers });
}
