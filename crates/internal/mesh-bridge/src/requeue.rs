//! Returns the messages in the bridge's own queues to those that they came from.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use lapin::types::ShortString;
use mesh_core::port::Operation;
use mesh_sdk::Endpoint;
use serde::Serialize;
use tokio::time::timeout;

use crate::convert::{source_queue, to_returned};
use crate::rabbitmq::{Address, Client, IDLE_TIMEOUT, Message, close, consume, failed};
use crate::status::{Obstacle, Peer};
use crate::{Config, Error};

const WINDOW: u16 = 64;
/// How long RabbitMQ may take for a window, which a resource alarm would block.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of [`requeue`].
#[derive(Debug, Default, Serialize)]
pub struct Requeued {
    /// The number of messages that have returned to each queue.
    pub returned: BTreeMap<String, u64>,
    /// The number that stay where they were, because their queue is unknown or no longer exists.
    pub kept: u64,
}

/// Returns the unconverted messages of a bridge to their queues, and also the held ones of the routes
/// that are not running. Messages that arrive meanwhile stay, so this ends even if they all come back.
///
/// # Errors
/// Fails if RabbitMQ does. That loses no message, but a second attempt may repeat some.
pub async fn requeue(config: &Config, rabbitmq: Endpoint) -> Result<Requeued, Error> {
    let routes = config.to_mesh.as_ref().map_or(&[][..], |side| &side.routes);
    let (reading, writing) = (Client::new(rabbitmq.clone()), Client::new(rabbitmq));
    reading.channel().await.map_err(Error::RabbitMq)?;
    let mut result = Requeued::default();
    let all = async {
        for route in routes {
            match reading.lock(&route.queue).await {
                Err(Obstacle::OtherCopy(_)) => continue,
                locked => locked?,
            }
            return_all(&reading, &writing, &route.held, &mut result).await?;
        }
        // The routes share this queue.
        let Some(route) = routes.first() else { return Ok(()) };
        return_all(&reading, &writing, &route.unconverted, &mut result).await
    };
    all.await.map_err(|obstacle| Error::Requeue(obstacle.to_string()))?;
    Ok(result)
}

async fn return_all(
    reading: &Client,
    writing: &Client,
    from: &ShortString,
    result: &mut Requeued,
) -> Result<(), Obstacle> {
    let Some(count @ 1..) = reading.count(from).await? else { return Ok(()) };
    let channel = reading.channel().await?;
    let deliveries = consume(&channel, from, WINDOW).await?;
    let mut windows = deliveries.take(count as usize).try_ready_chunks(WINDOW.into());
    let mut exists = BTreeMap::new();
    while let Ok(Some(window)) = timeout(IDLE_TIMEOUT, windows.next()).await {
        let window = window.map_err(|error| failed(Operation::Consume)(error.1))?;
        let mut copies = Vec::new();
        for message in &window {
            let queue = source_queue(message).unwrap_or_else(|| from.clone());
            if !exists.contains_key(&queue) {
                exists.insert(queue.clone(), writing.count(&queue).await?.is_some());
            }
            let queue = if exists[&queue] { &queue } else { from };
            if queue == from {
                result.kept += 1;
            } else {
                *result.returned.entry(queue.to_string()).or_default() += 1;
            }
            let body = message.data.as_slice().into();
            copies.push(Message {
                to: Address::queue(queue),
                properties: to_returned(message),
                body,
            });
        }
        let sent = timeout(SEND_TIMEOUT, writing.send(&copies)).await;
        sent.or(Err(Obstacle::Slow(Peer::RabbitMq)))??;
        for message in &window {
            message.ack(<_>::default()).await.map_err(failed(Operation::Consume))?;
        }
    }
    close(&channel).await;
    Ok(())
}
