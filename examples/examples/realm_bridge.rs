//! A module that connects its mesh, as the realm `shop.example`, to the realm `acme.example`. See
//! `docs/guides/federation.md`.
//!
//! It has two connections: `MESH_CREDENTIAL` for the mesh, and `REALM_CREDENTIAL` for the realm's
//! local bus. Run only one process, because each would republish every event of the other realm.

use std::env;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, ErrorBody};
use mesh_federation::service::admin::{AdminClient, AdminError, RemoteFailure, WatchItem};
use mesh_federation::{Call, ComponentHost, HostOptions};
use mesh_service::sdk::{self, RequestError};
use mesh_service::{Client, Context, Error, Event, Failure, Result, Service, Tool};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

const REALM: &str = "shop.example";
const COUNT: &str = "stock.accepts.count";
const PLACED: &str = "orders.emits.placed";
const QUOTE: &str = "matrix://acme.example/supply.accepts.quote";
const SHIPPED: &str = "matrix://acme.example/supply.emits.shipped";

/// Longer than the 5 s for which the other realm's gateway waits for its component.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(2);

// Only the fields that these types declare pass from one realm to the other.

#[derive(Serialize, Deserialize)]
struct Count {}

impl Tool for Count {
    const NAME: &str = "stock.count";
    // Shorter than the 5 s for which this realm's gateway waits for the reply.
    const TIMEOUT: Duration = Duration::from_secs(4);
    type Output = u64;
}

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    article: String,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Serialize, Deserialize)]
struct Quote {
    article: String,
}

impl Tool for Quote {
    const NAME: &str = "partner.quote";
    type Output = u64;
}

#[derive(Serialize, Deserialize)]
struct Shipped {
    article: String,
}

impl Event for Shipped {
    const NAME: &str = "partner.shipped";
}

struct Realm {
    /// Offers this realm's commands and events.
    host: ComponentHost,
    /// Calls and watches other realms through `mesh federation serve`.
    gateway: Arc<AdminClient>,
}

/// Answers the other realm's call with a local tool.
async fn count(mesh: Client, call: Call) -> Result<RawJson<'static>, ErrorBody<'static>> {
    let input: Count = call.params.decode().map_err(|error| {
        ErrorBody::from_edge_code(EdgeCode::BadRequest, format!("invalid input: {error}"))
    })?;
    // Only the tool's own codes are passed on. Other errors can reveal details of this mesh.
    let hide = |error: &dyn std::error::Error| {
        tracing::warn!(%error, "cannot answer {COUNT}");
        ErrorBody::from_edge_code(EdgeCode::HandlerError, format!("{COUNT} failed"))
    };
    match mesh.call(&input).await {
        Ok(output) => RawJson::from_serialize(&output).map_err(|error| hide(&error)),
        Err(Error::Call(RequestError::Tool(failure))) if !failure.code.starts_with("MESH.") => {
            Err(ErrorBody::new(failure.code, failure.message))
        }
        Err(error) => Err(hide(&error)),
    }
}

/// Forwards a local event to the realms that are watching it. This succeeds even if none is.
async fn forward(context: Context<Realm>, order: OrderPlaced) -> Result {
    let body = RawJson::from_serialize(&order)?;
    Ok(context.state().host.emit(&PLACED.parse()?, &body).await?)
}

/// Serves a local tool by calling the other realm. It never retries, as the command may have run.
async fn quote(context: Context<Realm>, input: Quote) -> Result<u64> {
    let gateway = &context.state().gateway;
    let failure = match gateway.call(QUOTE, to_raw_value(&input)?, CALL_TIMEOUT, None).await {
        Ok(reply) => return Ok(serde_json::from_str(reply.get())?),
        Err(AdminError::Remote(RemoteFailure { code: Some(code), message, .. })) => {
            Failure::with_code(&code, message)
        }
        Err(AdminError::Remote(error)) => {
            Failure::with_code("REALM_FAILED", format!("cannot call {QUOTE}: {error}"))
        }
        Err(error) => {
            let message = format!("cannot call the gateway of {REALM}: {error}");
            Failure::with_code("GATEWAY_FAILED", message)
        }
    };
    Err(failure.into())
}

/// Republishes the other realm's events, and returns the reason when the watch ends.
async fn watch(gateway: &AdminClient, mesh: &Client) -> Result<String, AdminError> {
    let mut watch = gateway.watch(SHIPPED).await?;
    loop {
        match watch.next().await? {
            WatchItem::Event(body) => {
                if let Err(error) = republish(mesh, &body).await {
                    tracing::warn!(%error, "dropped an event of {SHIPPED}");
                }
            }
            WatchItem::Missed(at_least) => tracing::warn!(at_least, "may have missed {SHIPPED}"),
            WatchItem::Ended(reason) => return Ok(reason),
        }
    }
}

async fn republish(mesh: &Client, body: &RawValue) -> Result {
    let shipped: Shipped = serde_json::from_str(body.get())?;
    mesh.publish(&shipped).await?;
    Ok(())
}

/// A watch survives a crash of either gateway. But it cannot start while one is down, and it ends
/// if this realm's gateway shuts down or the other realm withdraws access.
async fn keep_watching(gateway: &AdminClient, mesh: &Client) {
    loop {
        let reason = watch(gateway, mesh).await.unwrap_or_else(|error| error.to_string());
        tracing::warn!(reason, "cannot watch {SHIPPED}; retrying");
        tokio::time::sleep(WATCH_RETRY_DELAY).await;
    }
}

#[tokio::main]
async fn main() -> Result {
    mesh_service::init_logging();
    let service =
        Service::new("partner").calls::<Count>().on(forward).serve(quote).emits::<Shipped>();
    // `start` would print it too, but the realm's credential does not exist before `mesh apply`.
    if env::var("MESH_PRINT_MANIFEST").is_ok_and(|value| value == "1") {
        return Ok(io::stdout().write_all(service.manifest_toml()?.as_bytes())?);
    }

    // If the local bus is down now, the process exits, for its supervisor to restart it. Later, the
    // connection recovers by itself.
    let path = env::var("REALM_CREDENTIAL").map_err(|_| "set REALM_CREDENTIAL to a file's path")?;
    let bus = sdk::connect_without_store(path).await;
    let bus = bus.map_err(|error| format!("cannot connect with REALM_CREDENTIAL: {error}"))?;
    let host = ComponentHost::new(REALM.parse()?, bus.clone(), HostOptions::default());
    let gateway = Arc::new(AdminClient::new(REALM.parse()?, bus).await?);

    let realm = Realm { host: host.clone(), gateway: Arc::clone(&gateway) };
    let module = service.with_state(realm).start().await?;
    let signal = mesh_service::shutdown_signal()?;
    let mesh = module.client().clone();
    let command = host.accept(COUNT.parse()?, move |call| count(mesh.clone(), call)).await?;
    tokio::select! {
        () = keep_watching(&gateway, module.client()) => {}
        () = signal => {}
    }

    // The other realm's calls finish first, because they need the connection to the mesh.
    command.close(Count::TIMEOUT).await;
    module.shutdown().await;
    Ok(())
}
