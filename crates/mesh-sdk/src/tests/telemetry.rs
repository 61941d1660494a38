//! Snapshot tests of spans and metrics.

use mesh_core::event::TraceContext;
use mesh_manifest::ModuleManifest;
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};

use super::log::{Fields, Log};
use super::*;

/// Placed in every payload, error message and baggage header. It must not reach the telemetry.
const SECRET: &str = "hunter2";
const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

/// Formats each span as one line, omitting random and redundant fields.
fn span_lines(log: &Log) -> Vec<String> {
    let ignored = ["messaging.message.id", "span_id", "otel.name", "messaging.system"];
    let line = |fields: &Fields| {
        let stable = fields.0.iter().filter(|(name, _)| !ignored.contains(name));
        stable.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    };
    log.spans.iter().map(line).collect()
}

/// Formats each metric as one line with its name, unit, value and attributes. A histogram's value
/// is its count and sum.
fn metric_lines(snapshotter: &Snapshotter) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, unit, description, value) in snapshotter.snapshot().into_vec() {
        assert!(description.is_some(), "{} is not described", key.key().name());
        let unit = unit.map_or("?", |unit| unit.as_str());
        let labels: Vec<_> =
            key.key().labels().map(|l| format!("{}={}", l.key(), l.value())).collect();
        let value = match value {
            DebugValue::Counter(count) => count.to_string(),
            DebugValue::Gauge(level) => level.to_string(),
            DebugValue::Histogram(samples) => {
                let sum: f64 = samples.iter().map(|sample| sample.0).sum();
                format!("{} in {sum}", samples.len())
            }
        };
        lines.push(format!("{} {unit} {value} {}", key.key().name(), labels.join(" ")));
    }
    lines.sort();
    lines
}

fn manifest(text: &str) -> ModuleManifest {
    ModuleManifest::parse("module.toml", text).unwrap()
}

/// Exercises every operation and outcome on a manual clock.
async fn run_scenario() {
    let fixture = Fixture::new().await;
    fixture.make_ordered().await;
    let mail = manifest("name = 'mail'\nversion = '1'\nemits = ['sent', 'lost']");
    let mail = mail_builder(&fixture.broker).manifest(&mail).concurrency(1).build().unwrap();
    let audit =
        manifest("name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\ncalls = ['mail.send']");
    let audit = fixture.audit().manifest(&audit).build().unwrap();

    // The second handler fails once, so the first is skipped as a duplicate on the retry. The
    // first handler rejects event 1.
    let ordered = SubscribeOptions::new(filter("mail.sent")).ordered_by(|_| "all");
    let clock = fixture.clock.clone();
    audit
        .subscribe(ordered, move |event: ReceivedEvent| {
            let clock = clock.clone();
            async move {
                clock.sleep(Duration::from_millis(250)).await;
                match event.decode::<(u32, String)>()?.0 {
                    0 => Ok(()),
                    _ => Err(HandlerError::reject(SECRET)),
                }
            }
        })
        .await
        .unwrap();
    audit.subscribe("mail.*", failing(1, HandlerError::retry(SECRET))).await.unwrap();
    let mut trace = TraceContext::read([("traceparent", TRACE)]);
    trace.baggage = Some(format!("password={SECRET}"));
    let sent = OutgoingEvent::new(event_name("sent")).trace_context(trace);
    mail.publish(sent.clone(), &(0, SECRET)).await.unwrap();
    mail.publish(sent, &(1, SECRET)).await.unwrap();
    fixture.advance(5 * SECOND).await;
    assert!(mail.publish("other", SECRET).await.is_err(), "the event is not in `emits`");
    fixture.append(Message::new(event("mail", "sent"), SECRET)).await;
    fixture.advance(SECOND).await;

    // Calls that succeed, fail, panic, expire and are denied.
    let clock = fixture.clock.clone();
    mail.handle("send", move |call: ToolCall| {
        let clock = clock.clone();
        async move {
            clock.sleep(SECOND).await;
            match call.decode::<(u32, String)>()?.0 {
                0 => Ok(SECRET),
                1 => Err(ToolFailure::new(SECRET, SECRET)),
                _ => panic!("{SECRET}"),
            }
        }
    })
    .await
    .unwrap();
    let mut requests = Vec::new();
    for (number, seconds) in [(0, 30), (1, 30), (2, 30), (0, 2)] {
        requests.push(spawn_request(&audit, "send", (number, SECRET), seconds * SECOND));
        fixture.run_until_idle().await;
    }
    fixture.advance(10 * SECOND).await;
    for (reply, succeeds) in requests.into_iter().zip([true, false, false, false]) {
        assert_eq!(reply.await.unwrap().is_ok(), succeeds);
    }
    assert!(audit.request::<_, _, String>((SECRET, SECRET), SECRET).await.is_err());
    audit.close(SECOND).await;
    mail.close(SECOND).await;
    fixture.advance(SECOND).await;
}

#[tokio::test]
async fn metrics_match_the_snapshot_and_the_documentation() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _local = ::metrics::set_default_local_recorder(&recorder);
    run_scenario().await;
    let lines = metric_lines(&snapshotter).join("\n");
    assert_eq!(lines.trim(), include_str!("metrics.txt").trim(), "\n{lines}\n");
    assert!(!lines.contains(SECRET));
    let documented = include_str!("../../../../docs/reference/observability.md");
    for line in lines.lines() {
        let name = line.split(' ').next().unwrap();
        assert!(documented.contains(&format!("| `{name}` |")), "{name} is not documented");
    }
}

#[tokio::test]
async fn spans_match_the_snapshot_and_contain_no_payload() {
    Log::start_capture();
    run_scenario().await;
    let log = Log::read();
    let lines = span_lines(&log).join("\n");
    assert_eq!(lines.trim(), include_str!("spans.txt").trim(), "\n{lines}\n");
    let all = format!("{:?}", log.spans).replace(&format!("mesh.tools.{SECRET}.{SECRET}"), "");
    assert!(!all.contains(SECRET), "{all}");
    assert!(all.contains("messaging.system\", \"mesh_memory"), "{all}");
}

#[tokio::test]
async fn late_recorder_receives_current_gauge_values() {
    let (fixture, audit) = Fixture::with_audit().await;
    let gate = Gate::default();
    audit.subscribe("mail.sent", gate.handler()).await.unwrap();
    for _ in 0..3 {
        fixture.publish(()).await;
    }
    fixture.run_until_idle().await;
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _local = ::metrics::set_default_local_recorder(&recorder);
    crate::describe_metrics();
    gate.open();
    fixture.advance(Duration::ZERO).await;
    let lines = metric_lines(&snapshotter);
    let in_flight = "mesh.events.in_flight count 2 messaging.system=mesh_memory \
        messaging.consumer.group.name=n1_audit";
    assert!(lines.iter().any(|line| line == in_flight), "{lines:?}");
}

#[tokio::test]
async fn failures_and_late_overlapping_handlers_are_logged() {
    #[derive(Debug, thiserror::Error)]
    #[error("db error")]
    struct DbError(#[source] std::io::Error);

    Log::start_capture();
    let (fixture, audit) = Fixture::with_audit().await;
    let fail = async |_| Err(DbError(std::io::Error::other("table is missing")).into());
    audit.subscribe("mail.sent", fail).await.unwrap();
    let id = fixture.mail.publish("sent", &()).await.unwrap().id;
    fixture.run_until_idle().await;
    audit.subscribe("mail.*", async |_| Ok(())).await.unwrap();

    let [failure, overlap] = &Log::read().warnings[..] else {
        panic!("{:?}", Log::read().warnings)
    };
    assert!(
        failure.contains(id.as_str()) && failure.contains("db error: table is missing"),
        "{failure}"
    );
    assert!(failure.contains("n1.audit"), "the consumer is named as in `mesh status`: {failure}");
    assert!(overlap.contains("subscribe_all"), "{overlap}");
}

#[tokio::test]
async fn overlapping_handler_for_which_events_have_waited_gets_no_warning() {
    Log::start_capture();
    for (seconds, warnings) in [(29, 0), (30, 1)] {
        let fixture = Fixture::new().await;
        let audit = fixture.audit().consumes(["mail.>", "mail.sent"].map(filter)).build().unwrap();
        audit.subscribe("mail.>", ok).await.unwrap();
        fixture.advance(seconds * SECOND).await;
        audit.subscribe("mail.sent", ok).await.unwrap();
        assert_eq!(Log::read().warnings.len(), warnings);
    }
}

#[tokio::test]
async fn retry_on_an_unordered_consumer_counts_as_a_redelivery() {
    let recorder = DebuggingRecorder::new();
    let _local = ::metrics::set_default_local_recorder(&recorder);
    let (fixture, audit) = Fixture::with_audit().await;
    audit.subscribe("mail.sent", async |_| Err(HandlerError::retry("down"))).await.unwrap();
    fixture.publish(()).await;
    fixture.advance(SECOND).await;
    let lines = metric_lines(&recorder.snapshotter());
    assert!(
        lines.iter().any(|line| line.starts_with("mesh.events.redelivered count 1 ")),
        "{lines:?}"
    );
}
