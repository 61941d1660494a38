//! The shared state of a connection: its I/O task and its subscriptions.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::port::{
    ConnectionState, ErrorKind, Operation, ReceiveError, RefusalReason, TransportError,
};
use mesh_core::subject::Subject;
use mesh_sdk::transport::Queue;
use parking_lot::Mutex;
use tokio::io::{BufReader, BufWriter};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::wire::{self, Frame, Head};

/// The maximum number of unsent frames, and of frames that the broker has not confirmed yet.
const QUEUE_CAPACITY: usize = 256;

/// Signalled when the broker confirms a frame. Dropped if the connection ends first.
type DoneSender = oneshot::Sender<()>;

#[derive(Debug)]
pub(crate) struct Link {
    outbox: mpsc::Sender<(Frame, Option<DoneSender>)>,
    subscribers: Arc<Subscribers>,
    pub(crate) states: Arc<watch::Sender<ConnectionState>>,
    closing: AtomicBool,
    next_sid: AtomicU64,
    io_task: AbortHandle,
}

#[derive(Debug, Default)]
struct Subscribers {
    active: Mutex<HashMap<u64, Arc<Subscriber>>>,
    /// The IDs of dropped subscriptions. They are unsubscribed before the next frame is sent.
    unsubscribed: Mutex<Vec<u64>>,
}

#[derive(Debug)]
struct Subscriber {
    subject: Subject,
    queue: Queue<Message>,
}

impl Link {
    pub(crate) fn new(stream: TcpStream) -> Arc<Self> {
        let _ = stream.set_nodelay(true);
        let (reader, writer) = stream.into_split();
        let (outbox, frames) = mpsc::channel(QUEUE_CAPACITY);
        let (pending_tx, pending_rx) = mpsc::channel(QUEUE_CAPACITY);
        let subscribers = Arc::new(Subscribers::default());
        let states = Arc::new(watch::Sender::new(ConnectionState::Connected));
        let registry = Arc::clone(&subscribers);
        let state_tx = Arc::clone(&states);
        let io_task = tokio::spawn(async move {
            let result = tokio::select! {
                result = read_loop(reader, pending_rx, &registry) => result,
                result = write_loop(writer, frames, pending_tx, &registry) => result,
            };
            let Err(error) = result else {
                return; // the link was dropped
            };
            let disconnected = TransportError::new(ErrorKind::Disconnected, Operation::Connect);
            let disconnected = disconnected.with_retryable(false).with_source(error);
            state_tx.send_replace(ConnectionState::Disconnected(disconnected.clone()));
            registry.end(Some(&disconnected));
        });
        Arc::new(Self {
            outbox,
            subscribers,
            states,
            closing: AtomicBool::new(false),
            next_sid: AtomicU64::new(0),
            io_task: io_task.abort_handle(),
        })
    }

    /// Sends a frame and waits for the broker to confirm it.
    ///
    /// A cancelled call may or may not take effect. It cannot affect other calls, because
    /// confirmations arrive in the order of the frames.
    pub(crate) async fn call(
        &self,
        frame: Frame,
        operation: Operation,
        timeout: Duration,
    ) -> Result<(), TransportError> {
        let (done, mut done_rx) = oneshot::channel();
        let exchange = async {
            self.outbox.send((frame, Some(done))).await.ok()?;
            tokio::select! {
                biased;
                reply = &mut done_rx => reply.ok(),
                // A frame queued while the connection is ending may never be read.
                () = self.outbox.closed() => done_rx.try_recv().ok(),
            }
        };
        match tokio::time::timeout(timeout, exchange).await {
            Ok(Some(())) => Ok(()),
            Ok(None) => Err(self.closed_error(operation)),
            Err(_) => Err(TransportError::new(ErrorKind::TimedOut, operation)),
        }
    }

    pub(crate) fn check_open(&self, operation: Operation) -> Result<(), TransportError> {
        let open = self.states.borrow().is_connected() && !self.closing.load(Ordering::Acquire);
        if open { Ok(()) } else { Err(self.closed_error(operation)) }
    }

    fn closed_error(&self, operation: Operation) -> TransportError {
        if self.closing.load(Ordering::Acquire) {
            return TransportError::new(ErrorKind::Closed, operation);
        }
        let disconnected =
            TransportError::new(ErrorKind::Disconnected, operation).with_retryable(false);
        match &*self.states.borrow() {
            ConnectionState::Disconnected(cause) => disconnected.with_source(cause.clone()),
            _ => disconnected, // the state has not been updated yet
        }
    }

    /// Rejects further calls and unsubscribes everything. Returns `true` for the first caller.
    pub(crate) fn begin_close(&self) -> bool {
        let first = !self.closing.swap(true, Ordering::AcqRel);
        if first {
            let sids: Vec<_> = self.subscribers.active.lock().keys().copied().collect();
            self.subscribers.unsubscribed.lock().extend(sids);
        }
        first
    }

    /// Ends the connection. Subscriptions end after their buffered messages, and pending calls
    /// fail.
    pub(crate) fn end(&self, state: ConnectionState) {
        self.subscribers.end(None);
        self.states.send_replace(state);
        self.io_task.abort();
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.io_task.abort();
    }
}

/// Registers a subscription locally, and unsubscribes when dropped.
pub(crate) struct SubscriptionGuard {
    link: Arc<Link>,
    sid: u64,
    subscriber: Arc<Subscriber>,
}

impl SubscriptionGuard {
    pub(crate) fn register(link: &Arc<Link>, subject: Subject, buffer: usize) -> Self {
        let sid = link.next_sid.fetch_add(1, Ordering::Relaxed);
        let subscriber = Arc::new(Subscriber { subject, queue: Queue::new(buffer) });
        link.subscribers.active.lock().insert(sid, Arc::clone(&subscriber));
        Self { link: Arc::clone(link), sid, subscriber }
    }

    pub(crate) fn sid(&self) -> u64 {
        self.sid
    }

    pub(crate) fn poll(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Message, ReceiveError>>> {
        self.subscriber.queue.poll(context)
    }
}

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        let Subscribers { active, unsubscribed } = &*self.link.subscribers;
        if active.lock().remove(&self.sid).is_some() {
            unsubscribed.lock().push(self.sid);
            // Wake the write loop. If the queue is full, the loop is about to run anyway.
            let _ = self.link.outbox.try_send((Head::Flush.into(), None));
        }
    }
}

impl Subscribers {
    /// Ends every subscription after its buffered messages, with `cause` as the error if there is
    /// one.
    fn end(&self, cause: Option<&TransportError>) {
        for (_, subscriber) in self.active.lock().drain() {
            subscriber.queue.end(cause.cloned());
        }
    }
}

/// Writes each queued frame, preceded by any pending unsubscribes.
async fn write_loop(
    writer: OwnedWriteHalf,
    mut frames: mpsc::Receiver<(Frame, Option<DoneSender>)>,
    pending_tx: mpsc::Sender<Option<DoneSender>>,
    subscribers: &Subscribers,
) -> io::Result<()> {
    let mut writer = BufWriter::new(writer);
    while let Some((frame, done)) = frames.recv().await {
        let unsubscribed = std::mem::take(&mut *subscribers.unsubscribed.lock());
        for sid in unsubscribed {
            wire::write(&mut writer, &Head::Unsubscribe { sid }.into()).await?;
        }
        if let Head::Subscribe { sid, .. } = &frame.head
            && !subscribers.active.lock().contains_key(sid)
        {
            continue; // cancelled before it was sent, and unsubscribed above
        }
        // Queue `done` before writing, so that the read loop finds it when the reply arrives.
        pending_tx.send(done).await.map_err(io::Error::other)?;
        wire::write(&mut writer, &frame).await?;
    }
    Ok(())
}

/// Dispatches incoming frames. It never blocks on a subscriber: a slow one loses messages and
/// receives an error instead.
async fn read_loop(
    reader: OwnedReadHalf,
    mut pending_rx: mpsc::Receiver<Option<DoneSender>>,
    subscribers: &Subscribers,
) -> io::Result<()> {
    let mut reader = BufReader::new(reader);
    loop {
        let Frame { head, payload } = wire::read(&mut reader).await?;
        match head {
            Head::Done => {
                let done = pending_rx.try_recv().map_err(io::Error::other)?;
                // The caller may have been cancelled.
                let _ = done.map(|done| done.send(()));
            }
            Head::Deliver { sid, metadata } => {
                let Some(subscriber) = subscribers.active.lock().get(&sid).cloned() else {
                    continue; // already unsubscribed
                };
                match metadata.into_message(payload) {
                    Some(message) => subscriber.queue.push(message),
                    None => subscriber.queue.push_error(ReceiveError::Refused {
                        subject: subscriber.subject.clone(),
                        reason: RefusalReason::Malformed,
                    }),
                }
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
