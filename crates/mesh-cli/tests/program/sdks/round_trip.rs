//! The clients' property tests, which send values, options and contexts to a module in each language.

use std::time::Duration;

use mesh_core::tool::ToolFailure;
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, Endpoint, OutgoingEvent, ReceivedEvent, ToolCall};
use mesh_service::standalone::{self, Registration};
use mesh_tests::servers::Port;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use serde_json::{Map, Value};

use super::*;

const RUST: &str = "name = 'rust'\nversion = '1'\nconsumes = ['sender.sent']\nemits = ['seen']
    tools = [{ name = 'echo', description = 'Echoes.' }]";

/// Starts the Rust twin of the clients' `echo` programs.
async fn start_echo(endpoint: Endpoint) -> mesh_service::Result<Broker> {
    let manifest = ModuleManifest::parse("rust.toml", RUST)?;
    let connect =
        |principal| mesh_sdk::connect_endpoint(endpoint.clone().into_standalone(principal));
    Registration::create(&connect(standalone::controller()).await?, &manifest).await?;
    let connection = connect(standalone::module(&manifest.name)).await?;
    let broker = Broker::builder(connection).manifest(&manifest).build()?;

    let echo = broker.clone();
    let forward = move |ReceivedEvent { event, .. }| {
        let echo = echo.clone();
        async move {
            let seen = OutgoingEvent::try_from("seen")?.extra_headers(event.extra().clone());
            let data: Value = event.data().decode()?;
            echo.publish(seen.schema(event.schema().unwrap_or_default()), &data).await?;
            Ok(())
        }
    };
    broker.subscribe("sender.sent", forward).await?;
    let reply = async |call: ToolCall| -> Result<Value, ToolFailure> {
        let header = |(name, _): (&str, &str)| (name.to_owned(), json!(call.extra.text(name)));
        let headers: Map<_, _> = call.extra.iter().map(header).collect();
        Ok(json!([call.decode::<Value>()?, headers, call.context.trace.baggage]))
    };
    broker.handle("echo", reply).await?;
    Ok(broker)
}

async fn pass_round_trips(url: &str) {
    let rust = start_echo(url.parse().unwrap()).await.unwrap();
    let mut echoes = Vec::new();
    for sdk in [Sdk::TypeScript, Sdk::Python] {
        let bus = Bus::new(url.to_owned());
        echoes.push((bus.start(&sdk.program("echo")).await, bus));
    }
    let bus = Bus::new(url.to_owned());
    for (sdk, name) in [(Sdk::TypeScript, "round-trip.test"), (Sdk::Python, "test_round_trip")] {
        run(bus.command(&sdk.program(name)).env("EXAMPLES", mesh_tests::by_tier("60", "300")));
    }
    rust.close(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn values_return_unchanged_or_are_refused_on_nats() {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    pass_round_trips(&server.url()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_values_return_unchanged_or_are_refused_on_rabbitmq() {
    let port = Port::reserve().unwrap();
    let config = RabbitConfig::new().plain_listener(port.address());
    let server = RabbitServer::launch(config).await.unwrap();
    let host = server.virtual_host().await.unwrap();
    host.account(&Account::new("guest", "guest").all_permissions()).await.unwrap();
    pass_round_trips(&format!("amqp://{}/{}", port.address(), host.name())).await;
}
