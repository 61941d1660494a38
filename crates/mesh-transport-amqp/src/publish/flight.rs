//! One message, from when the client has it to its confirmation.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use lapin::Channel;
use lapin::options::BasicPublishOptions;
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;

use super::returned::{Returned, Watched};
use super::{Confirmed, Outgoing, Route};
use crate::dial::{Confirms, Ledger, Verdict, unexplained};
use crate::kept::Lasts;

/// After so many messages the client is made to forget them.
const TIDY: u64 = 128;

/// A channel in confirm mode.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) channel: Channel,
    ledger: Arc<Ledger>,
    returned: Arc<Returned>,
    runtime: tokio::runtime::Handle,
}

impl Line {
    /// Of a new channel, and the `confirms` of its connection.
    pub(super) fn new(
        channel: Channel,
        confirms: &Confirms,
        returned: &Arc<Returned>,
    ) -> Arc<Self> {
        let (returned, runtime) = (Arc::clone(returned), tokio::runtime::Handle::current());
        Arc::new(Self { ledger: confirms.open(channel.id()), channel, returned, runtime })
    }

    /// Hands a message to the client, at once. When it has landed, `landed` is told whether the broker said
    /// something of it.
    pub(super) fn publish<L: Landed>(
        self: Arc<Self>,
        route: &Route,
        outgoing: Outgoing,
        landed: L,
    ) -> Flight<L> {
        let Outgoing { mandatory, properties, payload } = outgoing;
        let watched = mandatory.map(|id| self.returned.watch(id));
        let options = BasicPublishOptions { mandatory: watched.is_some(), immediate: false };
        let (exchange, key) = (route.exchange.as_str().into(), route.key.clone());
        let verdict = self.ledger.enter(|number| {
            if number.is_multiple_of(TIDY) {
                self.tidy();
            }
            // Before its first pause it fails or queues the message. What it then waits for is that it was written.
            let written = self.channel.basic_publish(exchange, key, options, &payload, properties);
            written.now_or_never().transpose().map(drop)
        });
        Flight(Some(Awaited { line: self, verdict, watched, landed }))
    }

    /// The client keeps the confirmations that nobody took from it, and the messages that came back, until it is
    /// asked for them. The first time it may want to wait for the latest; the second time it does not.
    fn tidy(&self) {
        let asked = || self.channel.wait_for_confirms().now_or_never();
        drop(asked().or_else(asked));
    }
}

impl Lasts for Line {
    fn lasts(&self) -> bool {
        self.channel.lasts()
    }
}

/// Why a message was not confirmed. The channel is closed.
#[derive(Debug)]
pub(super) enum Unconfirmed {
    /// It was not sent.
    Unsent(lapin::Error),
    /// It was sent, and perhaps taken.
    Sent(lapin::Error),
}

impl Unconfirmed {
    /// What the broker or the client says.
    pub(super) fn error(&self) -> &lapin::Error {
        match self {
            Self::Unsent(error) | Self::Sent(error) => error,
        }
    }
}

/// What gives back all that a message holds while it is on its way.
pub(super) trait Landed: FnOnce(bool) + Send + Unpin + 'static {}

impl<L: FnOnce(bool) + Send + Unpin + 'static> Landed for L {}

/// A message on its way to its confirmation. It holds its place until then, also when nobody waits for it any more.
pub(super) struct Flight<L: Landed>(Option<Awaited<L>>);

struct Awaited<L> {
    line: Arc<Line>,
    /// Or why it was not sent.
    verdict: lapin::Result<oneshot::Receiver<Verdict>>,
    watched: Option<Watched>,
    landed: L,
}

impl<L: Landed> Awaited<L> {
    fn poll_said(&mut self, context: &mut Context<'_>) -> Poll<Result<Confirmed, Unconfirmed>> {
        let verdict = self.verdict.as_mut().map_err(|why| Unconfirmed::Unsent(why.clone()))?;
        // A task with many of them would be told that those behind its budget have not come.
        let verdict = ready!(unconstrained(verdict).poll_unpin(context));
        let verdict = verdict.unwrap_or_else(|_| Err(unexplained()));
        let came_back = self.watched.take().is_some_and(|watched| watched.came_back());
        Poll::Ready(Ok(match verdict.map_err(Unconfirmed::Sent)? {
            _ if came_back => {
                tracing::debug!("a message came back: no queue takes it");
                self.line.tidy();
                Confirmed::Unroutable
            }
            true => Confirmed::Taken,
            false => Confirmed::Refused,
        }))
    }
}

impl<L: Landed> Future for Flight<L> {
    type Output = Result<Confirmed, Unconfirmed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let awaited = self.0.as_mut().ok_or_else(|| Unconfirmed::Sent(unexplained()))?;
        let said = ready!(awaited.poll_said(context));
        if let Some(awaited) = self.0.take() {
            (awaited.landed)(said.is_ok());
        }
        Poll::Ready(said)
    }
}

impl<L: Landed> Drop for Flight<L> {
    fn drop(&mut self) {
        let Some(mut awaited) = self.0.take() else { return };
        awaited.line.runtime.clone().spawn(async move {
            let said = std::future::poll_fn(|context| awaited.poll_said(context)).await;
            (awaited.landed)(said.is_ok());
        });
    }
}
