//! `mesh demo`: runs three modules on the in-memory broker and prints their activity.

use std::error::Error;
use std::fmt;
use std::future::ready;
use std::time::Duration;

use clap::Args;
use mesh_core::dead_letter::DeadLetter;
use mesh_core::manifest::{Mesh, ModuleManifest};
use mesh_core::name::NodeName;
use mesh_core::port::Position;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::{MeshSubject, StreamName};
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, RequestError, RetryPolicy, ToolCall};
use mesh_transport_mem::InMemoryMesh;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::runtime::{error_chain, until_interrupted};
use crate::shell::style::{FAINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const SHOP: &str = "
name = 'shop'
version = '1.0.0'
emits = ['order.placed']
calls = ['stock.count']";

const MAIL: &str = "
name = 'mail'
version = '1.0.0'
consumes = ['shop.order.placed']";

const STOCK: &str = "
name = 'stock'
version = '1.0.0'
tools = [{ name = 'count', description = 'Returns the stock of an article.' }]";

const INTRODUCTION: &str = "\
Three modules run on an in-memory broker. Each may do only what its manifest declares:
  shop   emits order.placed, calls stock.count
  mail   consumes shop.order.placed
  stock  serves count
";

const NEXT_STEPS: &str = "
Next: `cargo run -p mesh-examples --example quickstart` is a small program of this kind.
The examples `on_nats` and `on_amqp` use real brokers.
";

/// Short delays keep the demo under a second.
const RETRY: RetryPolicy = RetryPolicy {
    max_attempts: 10,
    initial_delay: Duration::from_millis(20),
    max_delay: Duration::from_millis(100),
};
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Run a small in-memory demo that shows an event, a retry, a dead letter, a call and a denied
/// call.
#[derive(Debug, Args)]
pub(crate) struct Demo {}

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    number: u32,
}

/// One delivery to the `mail` module, and the error of its handler.
struct Attempt {
    order: u32,
    number: u32,
    error: Option<&'static str>,
    retry: bool,
}

/// A demo scenario and the steps that were observed in it.
#[derive(Debug, Serialize)]
struct Scenario {
    scenario: &'static str,
    description: &'static str,
    steps: Vec<Step>,
}

#[derive(Debug, Serialize)]
struct Step {
    actor: &'static str,
    observed: String,
}

impl Scenario {
    fn new(scenario: &'static str, description: &'static str) -> Self {
        Self { scenario, description, steps: Vec::new() }
    }

    fn record(&mut self, actor: &'static str, observed: String) {
        self.steps.push(Step { actor, observed });
    }
}

impl CommandOutput for Scenario {
    const SCHEMA: &'static str = "mesh.demo/2";
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{STRONG}{}{STRONG:#}: {}", self.scenario, self.description)?;
        for Step { actor, observed } in &self.steps {
            writeln!(f, "  {FAINT}{actor:6}{FAINT:#} {observed}")?;
        }
        Ok(())
    }
}

type DemoResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

pub(crate) fn run(_: &Demo, shell: &mut Shell) -> Result<Exit, Failure> {
    until_interrupted(async {
        let result = tokio::time::timeout(TIMEOUT, run_scenarios()).await;
        let scenarios = result.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            Failure::new(
                format!("the demo failed: {}", error_chain(&*error)),
                "set MESH_LOG=debug for details",
            )
        })?;
        let (before, after) = if shell.is_json() { ("", "") } else { (INTRODUCTION, NEXT_STEPS) };
        shell.print_raw(before.as_bytes())?;
        scenarios.iter().try_for_each(|scenario| shell.print(scenario))?;
        shell.print_raw(after.as_bytes())
    })
}

async fn run_scenarios() -> DemoResult<[Scenario; 5]> {
    let node = NodeName::new("n1")?;
    let manifests = [
        ModuleManifest::parse("shop.toml", SHOP)?,
        ModuleManifest::parse("mail.toml", MAIL)?,
        ModuleManifest::parse("stock.toml", STOCK)?,
    ];
    let mesh = InMemoryMesh::start(Mesh::on_one_node(&node, manifests.clone())?).await?;
    let [shop, mail, stock] = manifests.each_ref().map(|manifest| -> DemoResult<Broker> {
        let connection = mesh.module(&node, &manifest.name)?;
        Ok(Broker::builder(connection).manifest(manifest).retry(RETRY).build()?)
    });
    let (shop, mail, stock) = (shop?, mail?, stock?);
    let mut attempts = subscribe_to_orders(&mail).await?;
    stock.handle("count", |call: ToolCall| ready(count(&call))).await?;

    let mut event =
        Scenario::new("Event", "the broker stores it until the consumer acknowledges it");
    place_order(&shop, 1, &mut attempts, &mut event).await?;

    let mut retry = Scenario::new("Retry", "a failed delivery is repeated after a delay");
    place_order(&shop, 2, &mut attempts, &mut retry).await?;

    let mut dead = Scenario::new("Dead letter", "a rejected event is kept for inspection");
    place_order(&shop, 3, &mut attempts, &mut dead).await?;
    let letter = wait_for_dead_letter(&mesh).await?;
    let (subject, error) = letter.subject.zip(letter.error).ok_or("incomplete dead letter")?;
    dead.record("broker", format!("stored {subject} as a dead letter: {error}"));

    let mut call = Scenario::new("Call", "a request to a tool of another module");
    let reply: u32 = shop.request(("stock", "count"), "lamp").await?;
    call.record("shop", format!("called stock.count(\"lamp\") and received {reply}"));

    let mut denial = Scenario::new("Denial", "mail's manifest does not list stock.count");
    match mail.request::<_, _, u32>(("stock", "count"), "lamp").await {
        Err(RequestError::Denied(_)) => {
            denial.record("mail", "called stock.count(\"lamp\"): permission denied".to_owned());
        }
        other => return Err(format!("expected a denial, got {other:?}").into()),
    }

    for module in [shop, mail, stock] {
        module.close(TIMEOUT).await;
    }
    Ok([event, retry, dead, call, denial])
}

fn count(call: &ToolCall) -> Result<u32, ToolFailure> {
    Ok(if call.decode::<String>()? == "lamp" { 7 } else { 0 })
}

/// Installs a handler that fails twice for order 2 and rejects order 3, and returns its attempts.
async fn subscribe_to_orders(mail: &Broker) -> DemoResult<mpsc::Receiver<Attempt>> {
    let (sender, attempts) = mpsc::channel(8);
    let handler = move |event: ReceivedEvent| {
        let sender = sender.clone();
        async move {
            let Order { number: order } = event.decode()?;
            let (error, retry) = match (order, event.attempt) {
                (2, ..=2) => (Some("mail server is busy"), true),
                (3, _) => (Some("no email address"), false),
                _ => (None, false),
            };
            sender.send(Attempt { order, number: event.attempt, error, retry }).await?;
            match error {
                Some(error) if retry => Err(HandlerError::retry(error)),
                Some(error) => Err(HandlerError::reject(error)),
                None => Ok(()),
            }
        }
    };
    mail.subscribe("shop.order.placed", handler).await?;
    Ok(attempts)
}

/// Publishes an order and records each delivery until one is final.
async fn place_order(
    shop: &Broker,
    number: u32,
    attempts: &mut mpsc::Receiver<Attempt>,
    scenario: &mut Scenario,
) -> DemoResult<()> {
    shop.publish("order.placed", &Order { number }).await?;
    scenario.record("shop", format!("published order.placed for order {number}"));
    loop {
        let attempt = attempts.recv().await.ok_or("the subscription ended")?;
        let outcome = match attempt.error {
            Some(error) if attempt.retry => format!("failed ({error})"),
            Some(error) => format!("rejected ({error})"),
            None => "handled".to_owned(),
        };
        let Attempt { order, number, .. } = attempt;
        scenario.record("mail", format!("received order {order}, attempt {number}: {outcome}"));
        if !attempt.retry {
            return Ok(());
        }
    }
}

async fn wait_for_dead_letter(mesh: &InMemoryMesh) -> DemoResult<DeadLetter> {
    let admin = mesh.controller().administration()?;
    loop {
        let last = Position::LastBySubject(MeshSubject::DeadLetter.to_subject()?);
        if let Some(stored) = admin.read(StreamName::EventsDead, last).await? {
            return Ok(DeadLetter::parse(&stored.message)?);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
