//! The channel to the writer thread.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_core::port::Clock;
use mesh_core::store::{StoreError, StoreErrorKind};
use rusqlite::{Connection, Result};
use tokio::sync::{mpsc, oneshot};

use crate::dedup::DedupTables;
use crate::error::OpenError;
use crate::key::Digest;
use crate::kv::KvTable;
use crate::locks::Locks;
use crate::options::{Durability, StoreOptions};
use crate::writer_thread::WriterThread;

/// The capacity of the command queue. Senders wait when it is full.
const QUEUE_CAPACITY: usize = 1024;
/// How long dropping the last handle waits for the writer thread.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the writer thread. When the last handle is dropped, the thread completes the queued
/// jobs and closes the file.
#[derive(Debug, Clone)]
pub(crate) struct Writer {
    commands: mpsc::Sender<Command>,
    /// Declared last, because the thread only exits after `commands` has been dropped.
    _exit: Arc<ExitGuard>,
}

/// Waits on drop until the writer thread has exited. A process that exited first would leave its
/// runs interrupted instead of cancelled.
#[derive(Debug)]
struct ExitGuard(Mutex<std::sync::mpsc::Receiver<()>>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if let Ok(exited) = self.0.get_mut() {
            // The thread sends nothing. It drops the sender when it exits.
            let _ = exited.recv_timeout(EXIT_TIMEOUT);
        }
    }
}

pub(crate) enum Command {
    Run(Box<dyn Job>),
    Close(oneshot::Sender<()>),
}

/// An operation that runs inside a transaction and is completed after the commit or rollback.
pub(crate) trait Job: Send {
    fn durability(&self) -> Durability;
    /// Returns the key that the job accesses. Jobs with the same key run in order.
    fn key(&self) -> &Digest;
    fn run(&mut self, tables: &mut Tables<'_>) -> Result<()>;
    fn complete(self: Box<Self>, committed: std::result::Result<(), StoreError>);
}

/// The tables and the current time of a transaction.
pub(crate) struct Tables<'a> {
    pub(crate) db: &'a Connection,
    pub(crate) dedup: DedupTables<'a>,
    pub(crate) kv: &'a mut KvTable,
    pub(crate) locks: &'a mut Locks,
    pub(crate) now: i64,
}

struct ClosureJob<T, F> {
    durability: Durability,
    key: Digest,
    operation: F,
    output: Option<T>,
    reply_tx: oneshot::Sender<std::result::Result<T, StoreError>>,
}

impl<T, F> Job for ClosureJob<T, F>
where
    T: Send,
    F: FnMut(&mut Tables<'_>) -> Result<T> + Send,
{
    fn durability(&self) -> Durability {
        self.durability
    }

    fn key(&self) -> &Digest {
        &self.key
    }

    fn run(&mut self, tables: &mut Tables<'_>) -> Result<()> {
        self.output = Some((self.operation)(tables)?);
        Ok(())
    }

    fn complete(self: Box<Self>, committed: std::result::Result<(), StoreError>) {
        let result = match (committed, self.output) {
            (Ok(()), Some(output)) => Ok(output),
            (Ok(()), None) => return,
            (Err(error), _) => Err(error),
        };
        // The caller may have stopped waiting.
        let _ = self.reply_tx.send(result);
    }
}

impl Writer {
    /// Spawns the writer thread and waits until it has opened the file.
    pub(crate) async fn start(
        path: &Path,
        clock: Arc<dyn Clock>,
        options: StoreOptions,
    ) -> std::result::Result<Self, OpenError> {
        let (commands, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let (exit_tx, exit_rx) = std::sync::mpsc::channel();
        let (opened_tx, opened_rx) = oneshot::channel();
        let thread_path = path.to_owned();
        let run = move || match WriterThread::open(&thread_path, clock, options) {
            Ok(thread) => {
                if opened_tx.send(Ok(())).is_ok() {
                    thread.run(receiver);
                }
                drop(exit_tx);
            }
            Err(error) => {
                let _ = opened_tx.send(Err(error));
            }
        };
        let spawned = std::thread::Builder::new().name("mesh-store".into()).spawn(run);
        spawned.map_err(|error| OpenError::from_io(path, error))?;
        let thread_exited = || Err(OpenError::Io { path: path.to_owned(), cause: closed_error() });
        opened_rx.await.unwrap_or_else(|_| thread_exited())?;
        Ok(Self { commands, _exit: Arc::new(ExitGuard(Mutex::new(exit_rx))) })
    }

    /// Runs `operation` on the writer thread and waits until it is committed with `durability`. A
    /// queued operation runs even if the caller is cancelled.
    pub(crate) async fn execute<T: Send + 'static>(
        &self,
        durability: Durability,
        key: Digest,
        operation: impl FnMut(&mut Tables<'_>) -> Result<T> + Send + 'static,
    ) -> std::result::Result<T, StoreError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let job = Box::new(ClosureJob { durability, key, operation, output: None, reply_tx });
        self.commands.send(Command::Run(job)).await.map_err(|_| closed_error())?;
        reply_rx.await.unwrap_or_else(|_| Err(closed_error()))
    }

    /// Completes the queued jobs and closes the file.
    pub(crate) async fn close(&self) {
        let (closed_tx, closed_rx) = oneshot::channel();
        if self.commands.send(Command::Close(closed_tx)).await.is_ok() {
            // An error means that the thread has already exited.
            let _ = closed_rx.await;
        }
        self.commands.closed().await;
    }
}

fn closed_error() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "the store is closed")
}
