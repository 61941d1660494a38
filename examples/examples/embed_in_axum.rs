//! An axum server that is also a mesh service. It turns HTTP requests into events and tool calls.
//!
//! Start `nats-server -js` or RabbitMQ, and run
//! `MESH_URL=nats://localhost:4222 cargo run -p mesh-examples --example embed_in_axum`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use mesh_service::sdk::RequestError;
use mesh_service::{Client, Error, Event, Result, Service, Tool};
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

/// Responds once the broker has stored the event, so an accepted order survives a crash.
async fn place_order(State(mesh): State<Client>, Path(order): Path<OrderPlaced>) -> StatusCode {
    // After a 503 the event may have been stored. With this ID, a repeated request is handled once.
    match mesh.publish_with_id(&format!("order-{}", order.id), &order).await {
        Ok(_) => StatusCode::ACCEPTED,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

async fn count(
    State(mesh): State<Client>,
    Path(input): Path<Count>,
) -> Result<Json<u32>, StatusCode> {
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
    let shop = Service::new("shop").emits::<OrderPlaced>().calls::<Count>().start().await?;
    let router = Router::new()
        .route("/orders/{id}", post(place_order))
        .route("/stock/{article}", get(count))
        .with_state(shop.client().clone());

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("try: curl -X POST http://{}/orders/7", listener.local_addr()?);
    axum::serve(listener, router).with_graceful_shutdown(mesh_service::shutdown_signal()?).await?;
    shop.shutdown().await;
    Ok(())
}
