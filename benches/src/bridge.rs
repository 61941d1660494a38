//! Compares `mesh bridge` with a forwarder that also waits for each confirmation.
//!
//! Each sample starts with a backlog, and counts what arrives on the other side.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use async_nats::HeaderMap;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{self, Context};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use lapin::options::{BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection};
use mesh_manifest::ModuleManifest;
use mesh_sdk::core::event::ExtraHeaders;
use mesh_sdk::{Broker, Endpoint, OutgoingEvent};
use mesh_service::standalone::{self, Registration};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{Account, RabbitConfig, RabbitServer};
use mesh_tests::servers::{Port, Proxy, install};
use serde_json::json;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::Result;
use crate::load::{IN_FLIGHT, TIMEOUT};
use crate::project::mesh_binary;
use crate::table::compare;

const ROUNDS: usize = 5;
const BACKLOG: u64 = 20_000;
const SAMPLE_DURATION: Duration = Duration::from_secs(2);
const QUEUE: &str = "q";

#[derive(Clone, Copy)]
enum Route {
    Incoming { concurrency: u16 },
    Outgoing,
}

#[derive(Clone, Copy)]
enum Forwarder {
    Bridge,
    HandWritten,
}

/// Prints a row for each route, on loopback and with both brokers 5 ms from the forwarder.
pub(crate) async fn run() -> Result {
    install::ensure_nats_server()?;
    install::ensure_rabbitmq()?;
    let port = Port::reserve()?;
    let rabbitmq = RabbitServer::launch(RabbitConfig::new().plain_listener(port.address())).await?;
    println!("| Route | Headers | Distance | Bridge | Hand-written | Ratio (range) |");
    println!("|---|--:|---|--:|--:|--:|");
    for (name, route) in [
        ("Incoming, in order", Route::Incoming { concurrency: 1 }),
        ("Incoming, `concurrency = 32`", Route::Incoming { concurrency: 32 }),
        ("Outgoing", Route::Outgoing),
    ] {
        let far = Some(Duration::from_millis(5));
        for (headers, distance, delay) in
            [(0, "Loopback", None), (10, "Loopback", None), (0, "5 ms", far)]
        {
            let mut rounds = Vec::new();
            for _ in 0..ROUNDS {
                let sample = |forwarder| sample(&rabbitmq, &port, route, headers, forwarder, delay);
                rounds.push([
                    sample(Forwarder::Bridge).await?,
                    sample(Forwarder::HandWritten).await?,
                ]);
            }
            println!("| {name} | {headers} | {distance} | {} |", compare(&rounds));
        }
    }
    Ok(())
}

/// Returns the messages forwarded per second.
async fn sample(
    rabbitmq: &RabbitServer,
    port: &Port,
    route: Route,
    headers: usize,
    forwarder: Forwarder,
    delay: Option<Duration>,
) -> Result<f64> {
    let nats = NatsServer::launch(NatsConfig::new().jetstream()).await?;
    let host = rabbitmq.virtual_host().await?;
    host.account(&Account::new("app", "app").all_permissions()).await?;
    let urls = |[amqp, nats]: [_; 2]| {
        [format!("amqp://app:app@{amqp}/{}", host.name()), format!("nats://{nats}")]
    };
    let mut addresses = [port.address(), nats.address()];
    let (_connection, channel, jetstream) = connect(&urls(addresses)).await?;
    fill(route, headers, &channel, &nats.url().parse()?).await?;

    let mut proxies = Vec::new();
    if let Some(delay) = delay {
        for address in &mut addresses {
            let proxy = Proxy::start(*address).await?;
            proxy.delay(delay);
            *address = proxy.address();
            proxies.push(proxy);
        }
    }
    let forward = async {
        match forwarder {
            Forwarder::Bridge => run_bridge(route, &urls(addresses)).await,
            Forwarder::HandWritten => run_hand_written(route, &urls(addresses)).await,
        }
    };
    let rate = tokio::select! {
        ended = forward => ended.and(Err("the forwarder has stopped".into())),
        rate = timeout(TIMEOUT, measure(route, &channel, &jetstream)) => rate?,
    };
    host.remove().await?;
    rate
}

async fn connect([amqp, nats]: &[String; 2]) -> Result<(Connection, Channel, Context)> {
    let connection = Connection::connect(amqp, <_>::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(<_>::default()).await?;
    Ok((connection, channel, jetstream::new(async_nats::connect(nats).await?)))
}

async fn send<'a>(
    channel: &Channel,
    headers: impl Iterator<Item = (&'a str, &'a str)> + Send,
    body: &[u8],
) -> Result {
    let mut table = FieldTable::default();
    for (name, value) in headers {
        table.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let mut persistent = BasicProperties::default().with_delivery_mode(2);
    if !table.inner().is_empty() {
        persistent = persistent.with_headers(table);
    }
    channel.basic_publish("".into(), QUEUE.into(), options, body, persistent).await?.await?;
    Ok(())
}

/// Creates the queue, the stream and a consumer, and puts a backlog on the route's side.
async fn fill(route: Route, headers: usize, channel: &Channel, nats: &Endpoint) -> Result {
    channel.queue_declare(QUEUE.into(), QueueDeclareOptions::durable(), <_>::default()).await?;
    let name = if matches!(route, Route::Outgoing) { "shop-to-rabbitmq" } else { "stock" };
    let manifest = format!(
        "name = '{name}'\nversion = '1'\nconsumes = ['shop.placed']\ndelivery.ordered = true"
    );
    let connect = |principal| mesh_sdk::connect_endpoint(nats.clone().into_standalone(principal));
    let controller = connect(standalone::controller()).await?;
    Registration::create(&controller, &ModuleManifest::parse(name, &manifest)?).await?;

    let shop = Broker::builder(connect(standalone::module(&"shop".parse()?)).await?).build()?;
    let order = json!({ "note": "x".repeat(245) });
    let mut extra = ExtraHeaders::default();
    for index in 0..headers {
        extra.insert(&format!("x-header-{index}"), &format!("{index:036}"))?;
    }
    let event = OutgoingEvent::try_from("placed")?.extra_headers(extra.clone());
    let add = |_| async {
        match route {
            Route::Incoming { .. } => {
                send(channel, extra.iter(), order.to_string().as_bytes()).await
            }
            Route::Outgoing => Ok(shop.publish(event.clone(), &order).await.map(drop)?),
        }
    };
    stream::iter(0..BACKLOG).map(add).buffer_unordered(IN_FLIGHT).try_collect().await
}

async fn measure(route: Route, channel: &Channel, jetstream: &Context) -> Result<f64> {
    let arrived = async || -> Result<u64> {
        Ok(match route {
            Route::Incoming { .. } => {
                jetstream.get_stream("EVENTS").await?.cached_info().state.last_sequence
            }
            Route::Outgoing => {
                let durable = QueueDeclareOptions::durable();
                let queue = channel.queue_declare(QUEUE.into(), durable, <_>::default()).await?;
                queue.message_count().into()
            }
        })
    };
    while arrived().await? < 50 {
        sleep(Duration::from_millis(10)).await;
    }
    let (first, start) = (arrived().await?, Instant::now());
    loop {
        sleep(Duration::from_millis(100)).await;
        let count = arrived().await?;
        // The sample must end before the backlog does.
        if start.elapsed() > SAMPLE_DURATION || count > BACKLOG * 3 / 4 {
            return Ok((count - first) as f64 / start.elapsed().as_secs_f64());
        }
    }
}

async fn run_bridge(route: Route, [amqp, nats]: &[String; 2]) -> Result {
    let route = match route {
        Route::Incoming { concurrency } => {
            let route = "take = 'q'\nfor = 'stock'\nevent = 'placed'";
            format!("[[to_mesh]]\n{route}\nconcurrency = {concurrency}")
        }
        Route::Outgoing => {
            "[[to_rabbitmq]]\nevent = 'shop.placed'\nto = { exchange = '', key = 'q' }".to_owned()
        }
    };
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, format!("module = 'shop'\n{route}"))?;
    let mut command = Command::new(mesh_binary()?);
    command.arg("bridge").arg(file.path()).stdout(Stdio::null()).kill_on_drop(true);
    command.env("RABBITMQ_URL", amqp).env("MESH_URL", nats).env("MESH_LOG", "error");
    Ok(command.status().await.map(drop)?)
}

/// Acknowledges each message once the other side has confirmed it. It copies the sender's headers but
/// adds none, checks no JSON, and does not wait for NATS to confirm an acknowledgement.
async fn run_hand_written(route: Route, urls: &[String; 2]) -> Result {
    let (_connection, channel, jetstream) = connect(urls).await?;
    match route {
        Route::Incoming { concurrency } => {
            channel.basic_qos(16.max(2 * concurrency), <_>::default()).await?;
            let messages =
                channel.basic_consume(QUEUE.into(), "".into(), <_>::default(), <_>::default());
            let forward = async |message: lapin::message::Delivery| {
                let mut headers = HeaderMap::new();
                for (name, value) in message.properties.headers().iter().flatten() {
                    let value = value.as_long_string().ok_or("a header is not text")?;
                    headers.insert(name.as_str(), value.to_string());
                }
                let subject = "mesh.events.shop.placed";
                jetstream
                    .publish_with_headers(subject, headers, message.data.into())
                    .await?
                    .await?;
                Ok(message.acker.ack(<_>::default()).await.map(drop)?)
            };
            messages
                .await?
                .err_into()
                .try_for_each_concurrent(usize::from(concurrency), forward)
                .await
        }
        Route::Outgoing => {
            let events = jetstream.get_stream("EVENTS").await?;
            let config = jetstream::consumer::pull::Config::default();
            let consumer: PullConsumer = events.create_consumer(config).await?;
            let mut events = consumer.messages().await?;
            while let Some(event) = events.try_next().await? {
                let headers = Vec::from_iter(
                    (event.headers.iter().flat_map(HeaderMap::iter))
                        .map(|(name, values)| (name.as_ref(), values[0].as_str()))
                        .filter(|(name, _): &(&str, _)| name.starts_with("x-header-")),
                );
                send(&channel, headers.into_iter(), &event.payload).await?;
                event.ack().await?;
            }
            Ok(())
        }
    }
}
