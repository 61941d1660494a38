//! Uses `mesh-sdk` as the only mesh dependency. The credential file supplies the identity and
//! selects the broker, so the same code runs on NATS or RabbitMQ with the matching feature enabled.
//!
//! Run it with `cargo run -p mesh-examples --example one_dependency`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::path::Path;

use mesh_sdk::core::manifest::{Mesh, ModuleManifest};
use mesh_sdk::core::tool::ToolFailure;
use mesh_sdk::memory::InMemoryMesh;
use mesh_sdk::{Broker, RequestOnly, Tools, connect};

type BoxError = Box<dyn std::error::Error>;

const CLOCK: &str = "
name = 'clock'
version = '1.0.0'
tools = [{ name = 'now', description = 'Returns the current time.' }]";

const DISPLAY: &str = "
name = 'display'
version = '1.0.0'
calls = ['clock.now']";

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // Operator setup: start an in-process mesh at `mem:shop` and write a credential per module.
    let manifests =
        [ModuleManifest::parse("clock", CLOCK)?, ModuleManifest::parse("display", DISPLAY)?];
    let mesh = InMemoryMesh::start(Mesh::on_one_node(&"n1".parse()?, manifests)?).await?;
    let _listener = mesh.listen(Some("shop".parse()?))?;
    let dir = tempfile::tempdir()?;
    for module in ["clock", "display"] {
        let fingerprint = "0".repeat(64); // not checked by the in-memory transport
        let document = format!(
            r#"{{"url": "mem:shop", "fingerprint": "{fingerprint}", "node": "n1", "module": "{module}"}}"#
        );
        std::fs::write(dir.path().join(module), document)?;
    }

    // A standalone module would call `connect(credential_path()?)`, which reads `MESH_CREDENTIAL`.
    let clock = start_clock(&dir.path().join("clock")).await?;
    let display = start_display(&dir.path().join("display")).await?;
    let time: String = display.request(("clock", "now"), &()).await?;
    println!("{} replied: {time}", clock.principal());
    Ok(())
}

/// A `Broker<Tools>` can serve and call tools. `publish` and `subscribe` would not compile.
async fn start_clock(credential: &Path) -> Result<Broker<Tools>, BoxError> {
    let clock = Broker::builder(connect(credential).await?).build_scoped::<Tools>()?;
    clock.handle("now", |_| async { Ok::<_, ToolFailure>("noon") }).await?;
    Ok(clock)
}

/// A `Broker<RequestOnly>` can only call tools.
async fn start_display(credential: &Path) -> Result<Broker<RequestOnly>, BoxError> {
    Ok(Broker::builder(connect(credential).await?).build_scoped()?)
}
