//! Hand-written code that publishes in atomic batches: the limit of what batches can gain.
//!
//! Unlike the SDK, it does not recover from a batch that fails.

use std::time::Duration;

use async_nats::jetstream::publish::PublishAck;
use async_trait::async_trait;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::handler::EventHandler;
use super::nats::{EVENT, Nats, headers};
use super::{event_headers, random_id, spawn};
use crate::Result;
use crate::load::{Client, Order};

const MAX_EVENTS: usize = 100;
/// How long a batch waits for each of the events that it expects.
const LINGER: Duration = Duration::from_millis(2);

pub(crate) struct Batches(mpsc::UnboundedSender<(Vec<u8>, oneshot::Sender<()>)>);

impl Batches {
    pub(crate) async fn start(url: &str) -> Result<Self> {
        let client = Nats::start(url, EventHandler::in_memory()).await?.client;
        let (sender, mut events) = mpsc::unbounded_channel();
        spawn(async move {
            let (mut batch, mut expected) = (Vec::new(), 0_usize);
            while events.recv_many(&mut batch, MAX_EVENTS).await > 0 {
                while let room @ 1.. = expected.min(MAX_EVENTS).saturating_sub(batch.len())
                    && let Ok(1..) = timeout(LINGER, events.recv_many(&mut batch, room)).await
                {
                }
                let (payloads, callers): (Vec<_>, Vec<oneshot::Sender<()>>) =
                    batch.drain(..).unzip();
                commit(&client, payloads).await?;
                expected = callers.len() + events.len();
                callers.into_iter().for_each(|caller| _ = caller.send(()));
            }
            Ok(())
        });
        Ok(Self(sender))
    }
}

async fn commit(client: &async_nats::Client, payloads: Vec<Vec<u8>>) -> Result {
    let (batch, count) = (random_id(), payloads.len());
    for (sequence, payload) in (1..).zip(payloads) {
        let id = random_id();
        let mut headers = headers(&event_headers(&id));
        headers.insert(async_nats::header::NATS_MESSAGE_ID, id);
        if count > 1 {
            headers.insert("Nats-Batch-Id", batch.as_str());
            headers.insert("Nats-Batch-Sequence", sequence.to_string());
        }
        if sequence < count {
            client.publish_with_headers(EVENT, headers, payload.into()).await?;
            continue;
        }
        if count > 1 {
            headers.insert("Nats-Batch-Commit", "1");
        }
        let reply = client.request_with_headers(EVENT, headers, payload.into()).await?;
        if serde_json::from_slice::<PublishAck>(&reply.payload)?.sequence == 0 {
            return Err("the server has refused a batch".into());
        }
    }
    Ok(())
}

#[async_trait]
impl Client for Batches {
    async fn publish(&self, order: &Order) -> Result {
        let (caller, stored) = oneshot::channel();
        self.0.send((serde_json::to_vec(order)?, caller))?;
        Ok(stored.await?)
    }
}
