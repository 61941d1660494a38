//! An axum service that is also a mesh module. It publishes events, calls a tool, reports its
//! health and shuts down gracefully.
//!
//! The example sends HTTP requests to itself. Run it with
//! `cargo run -p mesh-examples --example embed_in_axum`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use mesh_core::manifest::{Mesh, ModuleManifest};
use mesh_core::port::ErrorKind;
use mesh_core::tool::ToolFailure;
use mesh_sdk::{Broker, PublishError, RequestError, ToolCall, ToolRequest};
use mesh_transport_mem::InMemoryMesh;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

const SHOP: &str = "
name = 'shop'
version = '1.0.0'
emits = ['order.placed']
calls = ['stock.count']";

const STOCK: &str = "
name = 'stock'
version = '1.0.0'
consumes = ['shop.order.*']
tools = [{ name = 'count', description = 'Returns the stock of an item.' }]";

/// Builds the router. Its state is the broker, which is cheap to clone.
fn router(shop: Broker) -> Router {
    Router::new()
        .route("/healthz", get(health))
        .route("/orders", post(place_order))
        .route("/stock/{item}", get(get_stock))
        .with_state(shop)
}

/// A readiness probe. `Broker::health` does no I/O, so it can be polled frequently.
async fn health(State(shop): State<Broker>) -> Response {
    let health = shop.health();
    let status = if health.is_healthy() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = json!({"connected": health.is_connected(), "draining": health.draining});
    (status, Json(body)).into_response()
}

/// Responds once the broker has stored the event, so an accepted order survives a crash.
async fn place_order(State(shop): State<Broker>, Json(body): Json<Box<RawValue>>) -> Response {
    match shop.publish("order.placed", &body).await {
        Ok(_) => StatusCode::ACCEPTED.into_response(),
        Err(error) => error_response(publish_status(&error), &error),
    }
}

async fn get_stock(State(shop): State<Broker>, Path(item): Path<String>) -> Response {
    match request_stock(&shop, &item).await {
        Ok(count) => Json(count).into_response(),
        Err(error) => error_response(request_status(&error), &error),
    }
}

/// Uses a short timeout, because an HTTP client is waiting.
async fn request_stock(shop: &Broker, item: &str) -> Result<Value, RequestError> {
    let tool = ToolRequest::try_from(("stock", "count"))?.timeout(Duration::from_secs(2));
    shop.request(tool, item).await
}

fn publish_status(error: &PublishError) -> StatusCode {
    match error {
        PublishError::Transport(error) => match error.kind() {
            ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            // The event may have been stored, so a client retry can create a duplicate with a new
            // ID.
            ErrorKind::TimedOut | ErrorKind::Disconnected => StatusCode::GATEWAY_TIMEOUT,
            _ if error.is_retryable() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        },
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn request_status(error: &RequestError) -> StatusCode {
    match error {
        RequestError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        RequestError::TimedOut(_) => StatusCode::GATEWAY_TIMEOUT,
        RequestError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        RequestError::Tool(failure) if failure.code == "UNKNOWN_ITEM" => StatusCode::NOT_FOUND,
        RequestError::Tool(_) => StatusCode::BAD_GATEWAY,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn error_response(status: StatusCode, error: &dyn Error) -> Response {
    (status, Json(json!({"error": error.to_string()}))).into_response()
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let manifests =
        [ModuleManifest::parse("shop.toml", SHOP)?, ModuleManifest::parse("stock.toml", STOCK)?];
    let node = "n1".parse()?;
    let mesh = InMemoryMesh::start(Mesh::on_one_node(&node, manifests.clone())?).await?;
    let shop = Broker::builder(mesh.module(&node, &manifests[0].name)?).build()?;
    let stock = mesh.module(&node, &manifests[1].name)?;
    let stock = Broker::builder(stock).manifest(&manifests[1]).build()?;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    let (stop, stopped) = oneshot::channel::<()>();
    let server = axum::serve(listener, router(shop.clone()))
        .with_graceful_shutdown(async { drop(stopped.await) }); // in production: `tokio::signal::ctrl_c()`
    let server = tokio::spawn(server.into_future());

    http_request(address, "GET", "/healthz", "").await?;
    http_request(address, "GET", "/stock/tea", "").await?; // the tool is not served yet
    stock.handle("count", stock_count).await?;
    http_request(address, "GET", "/stock/tea", "").await?;
    http_request(address, "GET", "/stock/gold", "").await?;
    let (orders_tx, mut orders_rx) = tokio::sync::mpsc::channel(1);
    let on_order = move |event: mesh_sdk::ReceivedEvent| {
        let orders_tx = orders_tx.clone();
        async move { Ok(orders_tx.send(event.event.data().as_str().to_owned()).await?) }
    };
    stock.subscribe("shop.order.placed", on_order).await?;
    http_request(address, "POST", "/orders", r#"{"item":"tea"}"#).await?;
    println!("stock received {}", orders_rx.recv().await.ok_or("channel closed")?);

    // Stop accepting HTTP requests first, then drain the broker.
    drop(stop);
    server.await??;
    let report = shop.close(Duration::from_secs(5)).await;
    println!("closed: {} messages lost, healthy: {}", report.lost, shop.health().is_healthy());
    Ok(())
}

async fn stock_count(call: ToolCall) -> Result<u32, ToolFailure> {
    match call.decode::<String>()?.as_str() {
        "tea" => Ok(12),
        other => Err(ToolFailure::new("UNKNOWN_ITEM", format!("unknown item {other}"))),
    }
}

/// A minimal HTTP client that prints the status and body of the response.
async fn http_request(
    address: SocketAddr,
    method: &str,
    path: &str,
    body: &str,
) -> Result<(), Box<dyn Error>> {
    let mut stream = TcpStream::connect(address).await?;
    let length = body.len();
    let content_type = "Content-Type: application/json";
    let head = format!(
        "{method} {path} HTTP/1.0\r\nHost: {address}\r\n{content_type}\r\nContent-Length: {length}"
    );
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("no response")?;
    let status = head.lines().next().and_then(|line| line.split_once(' ')).ok_or("no status")?.1;
    println!("{method} {path}: {status} {body}");
    Ok(())
}
