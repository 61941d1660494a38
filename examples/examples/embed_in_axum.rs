//! An axum server that is also a mesh service. It turns HTTP requests into events and tool calls.
//!
//! Start a broker as `docs/guides/standalone.md` shows, and run
//! `MESH_URL=nats://localhost:4222 cargo run -p mesh-examples --example embed_in_axum`.
#![expect(clippy::print_stderr, reason = "`MESH_PRINT_MANIFEST=1` uses standard output")]

use std::pin::pin;
use std::sync::{Arc, OnceLock};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use mesh_service::sdk::RequestError;
use mesh_service::{Client, Error, Event, Result, Service, Tool, shutdown_signal};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    id: u64,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Serialize, Deserialize)]
struct Count {
    article: String,
}

impl Tool for Count {
    const NAME: &str = "stock.count";
    type Output = u32;
}

/// The client, once the service has connected.
type Mesh = Arc<OnceLock<Client>>;

/// Responds once the broker has stored the event, so an accepted order survives a crash.
async fn place_order(State(mesh): State<Mesh>, Path(order): Path<OrderPlaced>) -> StatusCode {
    let Some(mesh) = mesh.get() else { return StatusCode::SERVICE_UNAVAILABLE };
    // After a 503 the event may have been stored. With this ID, a repeated request is handled once.
    match mesh.publish_with_id(&format!("order-{}", order.id), &order).await {
        Ok(_) => StatusCode::ACCEPTED,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

async fn count(
    State(mesh): State<Mesh>,
    Path(input): Path<Count>,
) -> Result<Json<u32>, StatusCode> {
    let mesh = mesh.get().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    mesh.call(&input).await.map(Json).map_err(|error| match error {
        Error::Call(RequestError::Unavailable(_)) => StatusCode::SERVICE_UNAVAILABLE,
        Error::Call(RequestError::TimedOut(_)) => StatusCode::GATEWAY_TIMEOUT,
        Error::Call(RequestError::Tool(it)) if it.code == "UNKNOWN_ARTICLE" => {
            StatusCode::NOT_FOUND
        }
        _ => StatusCode::BAD_GATEWAY,
    })
}

#[tokio::main]
async fn main() -> Result {
    mesh_service::init_logging();
    let mesh = Mesh::default();
    let router = Router::new()
        .route("/orders/{id}", post(place_order))
        .route("/stock/{article}", get(count))
        .with_state(Arc::clone(&mesh));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    eprintln!("try: curl -X POST http://{}/orders/7", listener.local_addr()?);
    let server = axum::serve(listener, router).with_graceful_shutdown(shutdown_signal()?);
    let mut server = pin!(server.into_future());
    let shop = tokio::select! {
        shop = Service::new("shop").emits::<OrderPlaced>().calls::<Count>().start() => shop?,
        stopped = &mut server => return Ok(stopped?),
    };
    mesh.get_or_init(|| shop.client().clone());
    server.await?;
    shop.shutdown().await;
    Ok(())
}
