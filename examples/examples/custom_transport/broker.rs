//! A toy at-most-once message broker on a TCP port. It plays the role of a third-party broker.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{BufReader, BufWriter};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, JoinSet};

use super::wire::{self, Frame, Head};

/// The maximum number of frames queued for one client.
const OUTBOX_CAPACITY: usize = 256;
/// The maximum number of subscriptions per client.
const MAX_SUBSCRIPTIONS: usize = 1024;
/// How long a client with a full queue may block publishers before it is disconnected.
const SLOW_CONSUMER_TIMEOUT: Duration = Duration::from_secs(1);

/// A running broker. Dropping it stops the broker.
pub(crate) struct TinyBroker {
    address: SocketAddr,
    accept_task: JoinHandle<()>,
}

/// The subscribers of each subject, as a client and its subscription ID.
type Subscriptions = Mutex<HashMap<String, Vec<(Arc<Client>, u64)>>>;

struct Client {
    outbox: mpsc::Sender<Frame>,
    disconnect: Notify,
}

impl TinyBroker {
    /// Listens on a free port.
    pub(crate) async fn start() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        Ok(Self { address, accept_task: tokio::spawn(accept(listener)) })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for TinyBroker {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

async fn accept(listener: TcpListener) {
    let subscriptions = Arc::new(Subscriptions::default());
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => drop(clients.spawn(serve(Arc::clone(&subscriptions), stream))),
                // This usually means that the process is out of file descriptors, so back off.
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            },
            Some(_finished) = clients.join_next() => {}
        }
    }
}

/// Serves a client until it disconnects, violates the protocol or reads too slowly.
async fn serve(subscriptions: Arc<Subscriptions>, stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let (reader, writer) = stream.into_split();
    let (outbox, frames) = mpsc::channel(OUTBOX_CAPACITY);
    let client = Arc::new(Client { outbox, disconnect: Notify::new() });
    tokio::select! {
        _ = read_loop(&subscriptions, &client, reader) => {}
        _ = write_loop(writer, frames) => {}
        () = client.disconnect.notified() => {}
    }
    unsubscribe_where(&subscriptions, |entry| Arc::ptr_eq(&entry.0, &client));
}

async fn write_loop(writer: OwnedWriteHalf, mut frames: mpsc::Receiver<Frame>) -> io::Result<()> {
    let mut writer = BufWriter::new(writer);
    while let Some(frame) = frames.recv().await {
        wire::write(&mut writer, &frame).await?;
    }
    Ok(())
}

async fn read_loop(
    subscriptions: &Subscriptions,
    client: &Arc<Client>,
    reader: OwnedReadHalf,
) -> io::Result<()> {
    let mut reader = BufReader::new(reader);
    let mut active = HashSet::new();
    loop {
        let Frame { head, payload } = wire::read(&mut reader).await?;
        match head {
            Head::Publish(metadata) => {
                let subscribers =
                    subscriptions.lock().get(&metadata.subject).cloned().unwrap_or_default();
                for (subscriber, sid) in subscribers {
                    let head = Head::Deliver { sid, metadata: metadata.clone() };
                    let frame = Frame { head, payload: payload.clone() };
                    if subscriber.outbox.send_timeout(frame, SLOW_CONSUMER_TIMEOUT).await.is_err() {
                        subscriber.disconnect.notify_one();
                    }
                }
            }
            Head::Subscribe { sid, subject } => {
                if !active.insert(sid) || active.len() > MAX_SUBSCRIPTIONS {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                subscriptions.lock().entry(subject).or_default().push((Arc::clone(client), sid));
            }
            Head::Unsubscribe { sid } => {
                if active.remove(&sid) {
                    unsubscribe_where(subscriptions, |entry| {
                        Arc::ptr_eq(&entry.0, client) && entry.1 == sid
                    });
                }
                continue;
            }
            Head::Flush => {}
            Head::Done | Head::Deliver { .. } => return Err(io::ErrorKind::InvalidData.into()),
        }
        client.outbox.send(Head::Done.into()).await.map_err(io::Error::other)?;
    }
}

fn unsubscribe_where(subscriptions: &Subscriptions, matches: impl Fn(&(Arc<Client>, u64)) -> bool) {
    subscriptions.lock().retain(|_, entries| {
        entries.retain(|entry| !matches(entry));
        !entries.is_empty()
    });
}
