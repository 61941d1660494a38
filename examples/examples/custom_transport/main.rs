//! A minimal custom transport that passes the conformance suite, for a toy TCP broker.
//!
//! `broker.rs` and `wire.rs` implement the broker and its protocol. `transport.rs` and `link.rs`
//! implement the transport, and `harness.rs` connects it to the suite. `docs/guides/adding-a-transport.md`
//! explains each step.
//!
//! Run it with `cargo run -p mesh-examples --example custom_transport`. With arguments, such as
//! `-- publish_`, it runs the matching conformance cases like a test binary.
#![expect(clippy::print_stdout, reason = "examples print their results")]

mod broker;
mod harness;
mod link;
mod transport;
mod wire;

use std::error::Error;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use broker::TinyBroker;
use harness::TinyHarness;
use mesh_conformance::adapter::suite;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::NameError;
use mesh_core::port::ReceiveError;
use mesh_core::subject::{Filter, Subject};
use mesh_sdk::Broker;
use transport::connect;

fn main() -> ExitCode {
    if std::env::args().len() == 1 {
        return demonstrate().unwrap_or_else(|error| {
            println!("error: {error}");
            ExitCode::FAILURE
        });
    }
    suite::main(vec![("tiny", Arc::new(TinyHarness))])
}

#[tokio::main]
async fn demonstrate() -> Result<ExitCode, Box<dyn Error>> {
    run_demo().await?;

    let report = suite::run(&TinyHarness).await;
    println!("conformance suite: {}", report.summary());
    if report.failures().next().is_some() {
        println!("{report}");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends a message between two connections, then shows unsupported operations and a disconnect.
async fn run_demo() -> Result<(), Box<dyn Error>> {
    let broker = TinyBroker::start().await?;
    let audit = connect(broker.address(), module("audit")?).await?;
    let mail = connect(broker.address(), module("mail")?).await?;

    let subject = Subject::new("test.sent")?;
    let mut subscription =
        audit.transport().subscribe(subject.clone().into(), Default::default()).await?;
    mail.transport().publish(Message::new(subject, "to bob"), Default::default()).await?;
    let message = subscription.next().await.ok_or("subscription closed")??;
    println!("{} received {:?}", audit.principal(), message.payload());

    let wildcard = Filter::new("test.>")?;
    print_error(audit.transport().subscribe(wildcard, Default::default()).await.map(drop));
    print_error(mail.streams().map(drop));
    print_error(Broker::builder(mail.clone()).build().map(drop));

    drop(broker);
    match subscription.next().await {
        Some(Err(ReceiveError::Ended(error))) => println!("broker stopped: {}", error.kind()),
        other => println!("broker stopped: unexpected {other:?}"),
    }
    print_error(mail.transport().flush(Duration::from_secs(1)).await);
    mail.transport().close(Duration::from_secs(1)).await;
    Ok(())
}

fn module(name: &str) -> Result<Principal, NameError> {
    Ok(Principal::Module { node: "n1".parse()?, module: name.parse()? })
}

fn print_error<E: Error>(result: Result<(), E>) {
    match result {
        Ok(()) => println!("unexpected success"),
        Err(error) => println!("error: {error}"),
    }
}
