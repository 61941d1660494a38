//! Services on the in-memory broker. The CLI's tests run them as processes on real ones.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::provision::ProvisionKey;
use mesh_core::tool::ToolFailure;
use mesh_sdk::RequestError;
use mesh_sdk::provision::{GrantContext, Provider, Provisioner};
use mesh_service::{
    Batch, Context, Error, Event, Failure, Request, Result, RetryPolicy, Service, Tool,
};
use mesh_testkit::mesh::TestMesh;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Serialize, Deserialize)]
struct Placed {
    id: u32,
}

impl Event for Placed {
    const NAME: &str = "shop.placed";
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
struct Reserved {
    id: u32,
    lines: HashMap<String, u32>,
}

impl Event for Reserved {
    const NAME: &str = "stock.reserved";
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Parse {
    // The schema's default is `null`, which TOML cannot express.
    #[serde(default)]
    text: Option<String>,
}

impl Tool for Parse {
    const NAME: &str = "stock.parse";
    const TIMEOUT: Duration = Duration::from_millis(1500);
    type Output = u32;
}

type Log = Arc<Mutex<Vec<u32>>>;

fn attempt<S: Send + Sync>(context: &Context<S>) -> u32 {
    context.request().event().unwrap().attempt
}

async fn parse(_: Context, input: Parse) -> anyhow::Result<u32> {
    Ok(input.text.ok_or(Failure::with_code("NO_TEXT", "nothing to parse"))?.parse()?)
}

async fn fail(_: Context, order: Placed) -> anyhow::Result<()> {
    match order.id {
        0 => Err(Failure::reject("sold out")).context("reserving"),
        _ => Err(std::io::Error::other("offline")).context("reserving"),
    }
}

#[tokio::test]
async fn handler_errors_become_dead_letters_with_their_causes() -> Result {
    for (payload, reason, attempts, text) in [
        (json!({"id": 0}), DeadLetterReason::Rejected, 1, "reserving: sold out"),
        (json!({"id": 1}), DeadLetterReason::MaxAttempts, 3, "reserving: offline"),
        (json!({"id": "x"}), DeadLetterReason::Undecodable, 1, "data.id: invalid type"),
        (json!({}), DeadLetterReason::Undecodable, 1, "data: missing field `id`"),
    ] {
        let retry = RetryPolicy { max_attempts: Some(3), ..RetryPolicy::default() };
        let mesh = TestMesh::run([Service::new("stock").on(fail).retry(retry)]).await?;
        mesh.publish_named(Placed::NAME, &payload).await?;
        let history = mesh.settle().await;
        let letter = history.single_event(Placed::NAME).dead_letters().next().unwrap();
        let error = letter.error.as_ref().unwrap();
        assert_eq!((letter.reason, error.attempts()), (reason, Some(attempts)));
        assert!(error.as_str().contains(text), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn tool_errors_reach_the_caller_with_a_code() -> Result {
    let mesh = TestMesh::run([Service::new("stock").serve(parse)]).await?;
    assert_eq!(mesh.call(&Parse { text: Some("7".into()) }).await?, 7);
    for (text, code) in [(None, "NO_TEXT"), (Some("x".into()), "MESH.HANDLER_FAILED")] {
        let error = mesh.call(&Parse { text }).await.unwrap_err();
        assert!(matches!(&error, RequestError::Tool(it) if it.code == code), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn retried_handler_does_not_duplicate_its_events() -> Result {
    async fn reserve(context: Context, _: Placed) -> Result {
        // Each run has a map with another order.
        let lines = (0..20).map(|line| (line.to_string(), line)).collect();
        let reserved = Reserved { id: 0, lines };
        context.publish(&reserved).await?;
        context.publish(&reserved).await?;
        let varying = Reserved { id: attempt(&context), ..Reserved::default() };
        context.publish_with_key("varying", &varying).await?;
        if attempt(&context) == 1 { Err("offline".into()) } else { Ok(()) }
    }
    async fn record(context: Context<Log>, reserved: Reserved) -> Result {
        context.state().lock().push(reserved.id);
        Ok(())
    }
    let log = Log::default();
    let stock = Service::new("stock").on(reserve).emits::<Reserved>();
    let audit = Service::new("audit").on(record).with_state(Arc::clone(&log));
    let mesh = TestMesh::run([stock, audit]).await?;
    for _ in 0..2 {
        mesh.publish(&Placed { id: 7 }).await?;
        mesh.settle().await;
        assert_eq!(std::mem::take(&mut *log.lock()), [0, 0, 1]);
    }
    Ok(())
}

#[tokio::test]
async fn context_that_outlives_its_handler_passes_on_no_cause() -> Result {
    async fn record(context: Context<Arc<Mutex<Vec<bool>>>>, _: Reserved) -> Result {
        let event = &context.request().event().unwrap().event;
        context.state().lock().push(event.causation().is_some());
        Ok(())
    }
    let (sender, mut kept) = tokio::sync::mpsc::unbounded_channel();
    let keep = move |context: Context, _: Placed| {
        sender.send(context.clone()).unwrap();
        async move { Result::<()>::Ok(context.publish(&Reserved::default()).await.map(drop)?) }
    };
    let has_cause = Arc::default();
    let audit = Service::new("audit").on(record).with_state(Arc::clone(&has_cause));
    let mesh = TestMesh::run([Service::new("stock").on(keep).emits::<Reserved>(), audit]).await?;
    mesh.publish(&Placed { id: 7 }).await?;
    mesh.settle().await;
    kept.recv().await.unwrap().publish(&Reserved::default()).await?;
    mesh.settle().await;
    assert_eq!(*has_cause.lock(), [true, false]);
    Ok(())
}

#[tokio::test]
async fn ordered_handler_delays_only_the_failing_key() -> Result {
    async fn record(context: Context<Log>, order: Placed) -> Result {
        if order.id == 1 && attempt(&context) == 1 {
            return Err(Failure::retry_after("busy", Duration::from_secs(3)).into());
        }
        context.state().lock().push(order.id);
        Ok(())
    }
    let log = Log::default();
    let stock = Service::new("stock").on_ordered(record, |order| order.id % 2);
    let mesh = TestMesh::run([stock.with_state(Arc::clone(&log))]).await?;
    for id in [1, 3, 2] {
        mesh.publish(&Placed { id }).await?;
    }
    mesh.settle().await;
    assert_eq!(*log.lock(), [2, 1, 3]);
    Ok(())
}

#[tokio::test]
async fn layers_wrap_every_handler_with_the_last_outermost() -> Result {
    let log = Log::default();
    let mark = |number| {
        let log = Arc::clone(&log);
        tower::util::MapRequestLayer::new(move |request: Request| {
            log.lock().push(number);
            request
        })
    };
    let stock = Service::new("stock").layer(mark(1)).on(fail).layer(mark(2)).serve(parse);
    let mesh = TestMesh::run([stock]).await?;
    mesh.call(&Parse { text: Some("7".into()) }).await?;
    mesh.publish(&Placed { id: 0 }).await?;
    mesh.settle().await;
    assert_eq!(*log.lock(), [2, 1, 2, 1]);
    Ok(())
}

#[tokio::test]
async fn client_refuses_what_the_code_does_not_declare() -> Result {
    let mesh = TestMesh::from_services(&[&Service::<()>::new("shop").emits::<Placed>()]).await?;
    let shop = mesh.start(Service::new("shop")).await?;
    let error = shop.publish(&Placed { id: 1 }).await.unwrap_err();
    assert!(error.to_string().contains(".emits::<service::Placed>()"), "{error}");
    assert!(matches!(shop.call(&Parse { text: None }).await, Err(Error::Undeclared { .. })));
    Ok(())
}

#[tokio::test]
async fn code_that_is_ahead_of_the_applied_manifest_gets_the_remedy() -> Result {
    let stock = || Service::new("stock");
    let parser = || Service::new("parser");
    let mesh = TestMesh::from_services(&[&stock(), &parser()]).await?;
    let serve = mesh.start(stock().serve(parse)).await.unwrap_err().to_string();
    let client = mesh.start(stock().emits::<Reserved>()).await?;
    let publish = client.publish(&Reserved::default()).await.unwrap_err().to_string();
    let subscribe = mesh.start(parser().on(fail)).await.unwrap_err().to_string();
    let client = mesh.start(parser().calls::<Parse>()).await?;
    let call = client.call(&Parse { text: None }).await.unwrap_err().to_string();
    for error in [serve, publish, subscribe, call] {
        assert!(error.ends_with("and run `mesh apply`"), "{error}");
    }
    Ok(())
}

#[test]
fn invalid_services_are_explained() {
    for (service, expected) in [
        (Service::new("My Shop"), "name: "),
        (Service::new("sho").emits::<Placed>(), "must start with `sho.`"),
        (Service::new("stock").on(fail).on(fail), "shop.placed"),
        (Service::new("stock").max_in_flight(0), "delivery.max_in_flight"),
    ] {
        let error = service.manifest().unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

struct Shelves;

impl Provisioner for Shelves {
    type Credential = serde_json::Value;

    async fn grant(&self, _: GrantContext) -> Result<Self::Credential, ToolFailure> {
        Ok(json!({"number": 1}))
    }

    async fn withdraw(&self, _: ProvisionKey) -> Result<(), ToolFailure> {
        Ok(())
    }
}

fn provider() -> Service {
    Service::new("stock").provides(&[("shelf", &["number"])], Provider::new(Shelves))
}

#[tokio::test]
async fn provider_is_served() -> Result {
    let mesh = TestMesh::run([provider()]).await?;
    assert!(mesh.broker("stock").health().tools["provision_grant"].is_active());
    Ok(())
}

#[test]
fn manifest_file_may_differ_only_in_deployment_fields() {
    let stock = provider()
        .on_ordered(fail, |order| order.id)
        .serve_with_schema(parse)
        .emits_with_schema::<Reserved>()
        .requires("database", &json!({"size": 5}))
        .handler_timeout(Duration::from_secs(9));
    let text = stock.manifest_toml().unwrap() + "\n[run]\ncommand = ['stock']\n";
    let file = tempfile::NamedTempFile::new().unwrap();
    let check = |from, to| {
        std::fs::write(&file, text.replace(from, to)).unwrap();
        catch_unwind(AssertUnwindSafe(|| stock.assert_manifest(&file)))
    };
    check("0.1.0", "2.0.0").unwrap();
    for (from, to, key) in [
        ("shop.placed", "shop.*", "consumes"),
        ("9s", "8s", "delivery"),
        ("1500ms", "2s", "tools"),
        (r#""default": null"#, r#""default": 1"#, "tools"),
        ("lines", "rows", "schemas"),
        ("shelf", "box", "provides"),
        ("size", "weight", "requires"),
    ] {
        let message = check(from, to).unwrap_err().downcast::<String>().unwrap();
        assert!(message.contains(&format!("differs from the code in: {key}\n")), "{message}");
    }
}

#[tokio::test]
async fn event_that_is_published_again_with_its_id_is_handled_once() -> Result {
    async fn record(context: Context<Log>, order: Placed) -> Result {
        context.state().lock().push(order.id);
        Ok(())
    }
    let log = Log::default();
    let shop = Service::new("shop").emits::<Placed>();
    let audit = Service::new("audit").on(record).with_state(Arc::clone(&log));
    let mesh = TestMesh::from_services(&[&shop, &audit]).await?;
    mesh.start(audit).await?;
    let shop = mesh.start(shop).await?;
    for id in [7, 7, 8] {
        shop.publish_with_id(&format!("order-{id}"), &Placed { id }).await?;
        mesh.settle().await;
    }
    assert_eq!(*log.lock(), [7, 8]);
    assert!(matches!(shop.publish_with_id("", &Placed { id: 9 }).await, Err(Error::EventId(_))));
    Ok(())
}

#[tokio::test]
async fn anyhow_reports_each_cause_once() {
    let shop = || Service::new("shop").emits::<Placed>();
    let missing = shop().credential_file("missing.json").start().await.unwrap_err();
    let Err(mesh_sdk::ConnectError::Transport(refused)) =
        mesh_sdk::connect_endpoint("amqp://127.0.0.1:1").await
    else {
        unreachable!("nothing listens on this port")
    };
    for error in [
        missing,
        Error::Publish(refused.clone().into()),
        Error::Call(RequestError::TimedOut(refused)),
    ] {
        assert!(error.to_string().contains("os error"), "{error}");
        let report = format!("{:#}", anyhow::Error::from(error));
        assert_eq!(report.matches("os error").count(), 1, "{report}");
    }
}

#[test]
fn anyhow_reports_the_cause_of_invalid_data_once() {
    let data = std::collections::BTreeMap::from([((1, 2), 3)]);
    let invalid = || mesh_core::json::RawJson::from_serialize(&data).unwrap_err();
    let errors: [anyhow::Error; 2] =
        [mesh_sdk::PublishError::from(invalid()).into(), RequestError::Input(invalid()).into()];
    for report in errors.map(|error| format!("{error:#}")) {
        assert_eq!(report.matches("the value as JSON").count(), 1, "{report}");
        assert_eq!(report.matches("key must be a string").count(), 1, "{report}");
    }
}

#[tokio::test]
async fn publish_from_a_batch_has_the_same_id_as_when_its_event_runs_alone() {
    async fn reserve(orders: Batch<Placed, Log>) -> Result {
        for (context, order) in orders.events() {
            orders.state().lock().push(order.id);
            context.publish(&Reserved::default()).await?;
        }
        if orders.len() > 1 { Err("too many".into()) } else { Ok(()) }
    }
    let stock = |size, log| {
        let stock =
            Service::new("stock").emits::<Reserved>().rate(mesh_service::Rate::per_second(1));
        stock
            .on_ordered_batch(reserve, |order| order.id, size, Duration::from_secs(1))
            .with_state(log)
    };
    let log = Log::default();
    let mesh = TestMesh::run([stock(10, Arc::clone(&log))]).await.unwrap();
    for id in [1, 2] {
        mesh.publish(&Placed { id }).await.unwrap();
    }
    let history = mesh.settle().await;
    assert_eq!((log.lock().len(), history.published::<Reserved>().len()), (4, 2));
    let last = history.events("stock.reserved").pop().unwrap().entries().last().unwrap().at;
    assert_eq!(last.as_secs(), 3, "the wait, and two intervals of the rate");

    let error = TestMesh::run([stock(0, log)]).await.unwrap_err();
    assert!(error.to_string().contains("size from 1 to 10,000"), "{error}");
}
