//! The gateway's background tasks.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_core::message::Message;
use mesh_core::mx::{MailboxKind, Topic};
use mesh_core::port::ErrorKind;
use tokio::task::coop::unconstrained;

use super::{Phase, Shared};
use crate::counters::increment;
use crate::edge::{EdgeStatus, OutgoingReply, Side};

/// A value that changes whenever a mailbox may have lost messages.
#[derive(Default, PartialEq)]
struct MailboxFaults {
    gaps: u64,
    inactive: usize,
}

impl MailboxFaults {
    fn new(status: &EdgeStatus) -> Self {
        let mailboxes = || status.subscriptions.iter().filter(|it| it.side != Side::Local);
        Self {
            gaps: mailboxes().map(|it| it.lost + it.interrupted + it.ended).sum(),
            inactive: mailboxes().filter(|it| !it.active).count(),
        }
    }
}

impl Shared {
    /// Returns the number of jobs in a wait that another realm can prolong. Such jobs have limits
    /// per realm, and must not block the messages of other realms.
    fn waiting_jobs(&self) -> usize {
        let limiters = [&self.queued_events, &self.error_replies, &self.duplicates];
        limiters.iter().map(|limiter| limiter.permits()).sum::<usize>() + self.edge.waiting()
    }

    /// Runs up to `concurrency` of the futures from `jobs` at a time, starting them in order.
    ///
    /// When the stream ends or the gateway reaches `until`, this finishes the running and buffered
    /// jobs and returns. A panic ends only the job that raised it.
    async fn drive<Job: Future<Output = ()> + Send>(
        &self,
        mut jobs: BoxStream<'_, Job>,
        concurrency: usize,
        until: Phase,
    ) {
        let isolate = |job: Job| {
            AssertUnwindSafe(job).catch_unwind().map(|result| {
                if result.is_err() {
                    increment(&self.edge.counters.panicked);
                    tracing::error!(realm = %self.edge.realm(), "message processing panicked");
                }
            })
        };
        let mut stopped = pin!(self.reached(until));
        let mut running = FuturesUnordered::new();
        loop {
            let count = running.len();
            let next = poll_fn(|context| {
                // Evaluated at each poll, since polling a running job can put it into a wait.
                let limit = concurrency.saturating_add(self.waiting_jobs());
                if count < limit { jobs.poll_next_unpin(context) } else { Poll::Pending }
            });
            tokio::select! {
                // Running jobs come first, so that a busy mailbox cannot starve them.
                biased;
                Some(()) = running.next() => {}
                () = &mut stopped => break,
                job = next => match job {
                    Some(job) => running.push(isolate(job)),
                    None => break,
                },
            }
        }
        // Buffered messages would be lost with the subscription. `unconstrained` prevents an
        // exhausted task budget from making the buffer look empty.
        while let Some(Some(job)) = unconstrained(jobs.next()).now_or_never() {
            if running.len() >= concurrency {
                running.next().await;
            }
            running.push(isolate(job));
        }
        drop(jobs);
        while running.next().await.is_some() {}
    }

    /// Handles the messages of one mailbox until they end, or the gateway reaches `until`.
    pub(super) async fn run_mailbox(
        self: Arc<Self>,
        kind: MailboxKind,
        messages: BoxStream<'static, Message>,
        until: Phase,
    ) {
        let mut concurrency = self.options.concurrency.get();
        if !self.wildcard_replies {
            // Without a wildcard subscription, each request waits for its reply in this task.
            concurrency = concurrency.saturating_add(self.edge.limits.pending);
        }
        let jobs = messages.map(|message| self.handle(kind, message));
        self.drive(jobs.boxed(), concurrency, until).await;
    }

    /// Handles the wildcard subscription for component replies.
    pub(super) async fn run_replies(self: Arc<Self>, messages: BoxStream<'static, Message>) {
        let this = &*self;
        let jobs = messages.map(|message| async move {
            match message.subject().as_str().parse() {
                Ok(Topic::InternalReply(_, id)) => this.relay_reply(id, &message).await,
                _ => increment(&this.edge.counters.other_replies),
            }
        });
        // The limits on requests in flight already bound these jobs.
        self.drive(jobs.boxed(), usize::MAX, Phase::Stopped).await;
    }

    /// Handles the messages between replicas.
    pub(super) async fn run_forwarded(self: Arc<Self>, messages: BoxStream<'static, Message>) {
        let jobs = messages.map(|message| self.handle_replica_message(message));
        self.drive(jobs.boxed(), self.options.concurrency.get(), Phase::Stopped).await;
    }

    /// Answers the requests whose components do not reply in time.
    pub(super) async fn run_timeouts(self: Arc<Self>) {
        let expired = stream::repeat(()).then(|()| self.next_expired());
        let jobs = expired.map(|reply| self.send_reply(reply));
        self.drive(jobs.boxed(), usize::MAX, Phase::Stopped).await;
    }

    async fn next_expired(&self) -> OutgoingReply {
        loop {
            let now = self.now();
            if let Some(reply) = self.edge.expire(now) {
                return reply;
            }
            // All requests have the same timeout, so a new one never expires before the earliest.
            match self.edge.next_deadline() {
                Some(due) => self.backbone.clock().sleep(due.saturating_sub(now.monotonic)).await,
                None => self.request_added.notified().await,
            }
        }
    }

    /// Frees guard state, sends loss notices and reports metrics, periodically and at shutdown.
    pub(super) async fn run_cleanup(self: Arc<Self>) {
        let mut backlog = Vec::new();
        let mut announced = MailboxFaults::default();
        let periodic = async {
            loop {
                self.backbone.clock().sleep(self.options.cleanup_interval).await;
                self.edge.reclaim(self.now());
                self.send_notices(&mut backlog).await;
                let status = self.status();
                self.metrics.report(&status);
                // A mailbox that drains becomes inactive without losing anything.
                let is_running = *self.phase.borrow() == Phase::Running;
                let faults = MailboxFaults::new(&status);
                if is_running && faults != announced && self.announce_gap().await {
                    announced = faults;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.reached(Phase::Stopped) => {}
            () = periodic => {}
        }
        if MailboxFaults::new(&self.status()).gaps != announced.gaps {
            self.announce_gap().await;
        }
        self.send_notices(&mut backlog).await;
        let undelivered = backlog.len() + self.edge.take_notices().len();
        let failed = &self.edge.counters.loss_notifications_failed;
        failed.fetch_add(undelivered as u64, Ordering::Relaxed);
        self.metrics.report(&self.status());
    }

    /// Sends the notices in `backlog` and then the new ones. While the local bus is unreachable,
    /// unsent notices stay in `backlog`, and [`Edge`] keeps counting further losses to report
    /// later.
    async fn send_notices(&self, backlog: &mut Vec<Message>) {
        if self.flush_notices(backlog).await {
            *backlog = self.edge.take_notices();
            self.flush_notices(backlog).await;
        }
    }

    /// Returns whether `backlog` was emptied.
    async fn flush_notices(&self, backlog: &mut Vec<Message>) -> bool {
        let counters = &self.edge.counters;
        if !self.options.notify_sinks {
            backlog.drain(..).for_each(|_| increment(&counters.loss_notifications_failed));
        }
        let results = join_all(backlog.iter().map(|it| self.publish_local(it.clone()))).await;
        for (notice, result) in std::mem::take(backlog).into_iter().zip(results) {
            match result {
                Ok(()) => increment(&counters.loss_notifications_sent),
                Err(error)
                    if matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::TimedOut) =>
                {
                    backlog.push(notice);
                }
                Err(error) => {
                    increment(&counters.loss_notifications_failed);
                    if self.may_warn() {
                        tracing::warn!(kind = %error.kind(), "failed to notify a sink of lost events");
                    }
                    tracing::debug!(path = %notice.subject(), %error, "loss notice not sent");
                }
            }
        }
        backlog.is_empty()
    }
}
