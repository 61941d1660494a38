//! Tests the SDK on the in-memory broker, NATS and RabbitMQ, with permissions derived from the
//! manifests.

/// Defines a module of tests that call `$test` with each of the listed backends.
macro_rules! on_backends {
    ($test:ident: $($name:ident => $kind:ident),+) => {
        mod $test {
            $(#[tokio::test]
            async fn $name() {
                super::$test($crate::sdk::backend::Kind::$kind).await;
            })+
        }
    };
}

mod backend;
mod cluster;
mod connect;
mod corrections;
mod delivery;
mod opentelemetry;
mod order;
mod provision;
mod slow;
mod wire;

use std::process::Command;

use mesh_manifest::ModuleManifest;

const MAIL: &str = r#"
name = "mail"
version = "1"
emits = ["sent", "answered"]
tools = [
    { name = "send", description = "Sends an email." },
    { name = "later", description = "Is declared but not served." },
]
"#;

const AUDIT: &str = r#"
name = "audit"
version = "1"
emits = ["seen"]
consumes = ["mail.sent"]
calls = ["mail.send", "mail.later"]
"#;

fn manifest(text: &str) -> ModuleManifest {
    ModuleManifest::parse("module.toml", text).unwrap()
}

/// Returns a command that runs one test of this suite in a new process.
fn child_process(test: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("sdk::{test}"), "--nocapture"]);
    command
}
