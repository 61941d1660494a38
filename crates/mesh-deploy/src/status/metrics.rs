//! The status of a mesh as Prometheus metrics.
//!
//! One task inspects the bus and renders the whole text, which every scrape then copies. Scrapes
//! therefore never reach the broker, and a series disappears with the first inspection that lacks
//! it. A `metrics` recorder would keep it for ever.
//!
//! The warnings outlast a failed inspection, and two that miss them. Otherwise one such inspection
//! would resolve their alerts, and restart the time that each must be pending.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::{Display, Write as _};
use std::time::Duration;

use mesh_admin::genesis::{Alarm, ConsumerStatus};
use mesh_control::controller::NodeStatus;
use mesh_core::text::Printable;
use mesh_core::topology::StreamName;
use mesh_cutover::Phase;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::Status;
use crate::project::Project;

/// The pause between inspections.
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of inspections whose warnings are exported.
const REMEMBERED: usize = 3;
/// An inspection that takes longer counts as an outage, which bounds the age of the figures. It needs
/// two minutes if each reply takes 3 s. A silent broker fails its first request much sooner.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);

impl Project {
    /// Runs [`export_status`] with the [live status](Self::live_status) and the cutover's phase.
    pub async fn export_status(&self, publish: impl Fn(String) + Send) -> ! {
        // A failed inspection would repeat its notes every time.
        let project = self.clone().with_observer(drop);
        let phase = || project.cutover_phase().ok();
        export_status(|| project.live_status(), phase, publish).await
    }
}

/// Calls `inspect` with pauses of 10 s, and passes each result to `publish` in the Prometheus text
/// format. If it fails or takes 180 s, the text has `mesh_broker_up 0` and the latest warnings,
/// but no figures of the bus.
pub async fn export_status<E: Display, F: Future<Output = Result<Status, E>>>(
    inspect: impl Fn() -> F,
    cutover_phase: impl Fn() -> Option<Phase>,
    publish: impl Fn(String),
) -> ! {
    let mut last_error = None;
    let mut recent = VecDeque::new();
    loop {
        let result = match timeout(TIMEOUT, inspect()).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no answer within {TIMEOUT:?}")),
        };
        if let Ok(status) = &result {
            recent.truncate(REMEMBERED - 1);
            recent.push_front(count_warnings(&status.bus.alarms));
        }
        publish(render(result.as_ref().ok(), &recent, cutover_phase()));

        let error = result.err();
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!(error = %Printable(error), "cannot inspect the bus for /metrics");
        }
        last_error = error;
        sleep(INTERVAL).await;
    }
}

/// The number of warnings with each set of labels.
type Warnings = BTreeMap<String, f64>;

fn count_warnings(alarms: &[Alarm]) -> Warnings {
    let mut counts = Warnings::new();
    for alarm in alarms {
        let labels = [
            label("kind", json_name(alarm.kind)),
            label("severity", json_name(alarm.severity)),
            label("object", alarm.object.as_deref().unwrap_or("mesh")),
        ];
        *counts.entry(labels.join(",")).or_default() += 1.0;
    }
    counts
}

/// `recent` starts with the latest inspection that has succeeded.
fn render(status: Option<&Status>, recent: &VecDeque<Warnings>, phase: Option<Phase>) -> String {
    let mut text = Text::default();
    let is_up = f64::from(status.is_some());
    text.gauge("broker_up", "1 if the bus could be inspected", [(String::new(), is_up)]);
    // The phase comes from the journal, so it is also known during an outage.
    let phase = phase.map(|phase| (label("phase", json_name(phase)), 1.0));
    text.gauge("cutover_phase", "1 for the current phase of the cutover", phase);
    if let Some(status) = status {
        text.consumers(&status.bus.consumers);
        text.streams(status);
        let nodes = status.controller.iter().flat_map(|controller| &controller.nodes);
        text.gauge(
            "node_state",
            "1 for the current state of a node",
            nodes.clone().map(node_state),
        );
        text.gauge("node_restarts", "Restarts of a node's current releases", nodes.map(restarts));
    }
    let warnings = Warnings::from_iter(recent.iter().rev().flat_map(Clone::clone));
    text.gauge("status_warnings", "Warnings that `mesh status` explains", warnings);
    text.0
}

#[derive(Default)]
struct Text(String);

impl Text {
    /// Writes a gauge. Each sample has its labels and a value.
    fn gauge(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (String, f64)>) {
        _ = writeln!(self.0, "# HELP mesh_{name} {help}\n# TYPE mesh_{name} gauge");
        for (labels, value) in samples {
            let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
            _ = writeln!(self.0, "mesh_{name}{labels} {value}");
        }
    }

    fn consumers(&mut self, consumers: &[ConsumerStatus]) {
        // What the broker does not report has no series, because zero would look healthy.
        let mut gauge = |name: &str, help: &str, value: fn(&ConsumerStatus) -> Option<u64>| {
            let consumers = consumers.iter().filter(|it| it.consumer.stream == StreamName::Events);
            let samples = consumers.filter_map(|it| {
                Some((label("consumer", it.consumer.display_name()), value(it)? as f64))
            });
            self.gauge(name, help, samples);
        };
        gauge("consumer_backlog", "Undelivered or unacknowledged events", whole_backlog);
        gauge("consumer_ready", "Undelivered events", |it| {
            Some(it.pending?.saturating_sub(it.in_flight.unwrap_or(0)))
        });
        gauge("consumer_in_flight", "Delivered but unacknowledged events", |it| it.in_flight);
        gauge(
            "consumer_oldest_event_age_seconds",
            "Age of the oldest event in the backlog",
            |it| it.oldest_unsettled_seconds.or(whole_backlog(it).filter(|backlog| *backlog == 0)),
        );
        gauge("consumer_subscribed", "1 if there is a subscriber and no pause", |it| {
            it.has_subscriber.map(u64::from)
        });
        gauge("consumer_dead_letters", "Dead letters among the newest 10,000", |it| {
            it.dead_letters
        });
    }

    fn streams(&mut self, status: &Status) {
        let streams = || status.bus.streams.iter().map(|it| (label("stream", it.stream), it));
        let messages = streams().filter_map(|(labels, it)| Some((labels, it.messages? as f64)));
        self.gauge("stream_messages", "Stored messages", messages);
        let bytes = streams().filter_map(|(labels, it)| Some((labels, it.bytes? as f64)));
        self.gauge("stream_bytes", "Stored bytes", bytes);
        let usage =
            streams().filter_map(|(labels, it)| Some((labels, it.bytes_percent? as f64 / 100.0)));
        self.gauge("stream_usage_ratio", "Stored bytes as a fraction of the limit", usage);
        let total = status.bus.dead_letters.count.map(|count| (String::new(), count as f64));
        self.gauge("dead_letters", "Stored dead letters of all consumers", total);
    }
}

fn node_state(node: &NodeStatus) -> (String, f64) {
    let state = if node.is_quiet { "quiet".to_owned() } else { json_name(node.state) };
    (format!("{},{}", label("node", &node.name), label("state", state)), 1.0)
}

fn restarts(node: &NodeStatus) -> (String, f64) {
    let total: u64 = node.modules.iter().map(|module| u64::from(module.restarts)).sum();
    (label("node", &node.name), total as f64)
}

/// Returns the backlog, unless a subscriber may hold events that the broker has not counted.
fn whole_backlog(status: &ConsumerStatus) -> Option<u64> {
    status.pending.filter(|_| status.in_flight.is_some() || status.has_subscriber == Some(false))
}

fn label(name: &str, value: impl Display) -> String {
    // The names of foreign servers and consumers can contain anything.
    let value = value.to_string().replace(['"', '\\', '\n'], "?");
    format!("{name}=\"{value}\"")
}

fn json_name(state: impl Serialize) -> String {
    serde_json::json!(state).as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use mesh_admin::genesis::{self, AlarmKind, DeadLetters, Report};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warning_outlasts_a_silent_broker_and_two_inspections_that_miss_it() {
        let status = |alarms: &[Alarm]| {
            let bus = serde_json::json!({
                "streams": [], "consumers": [], "genesis": Report::default(),
                "dead_letters": DeadLetters::default(), "alarms": alarms,
            });
            Ok::<_, String>(serde_json::from_value::<genesis::Status>(bus).unwrap().into())
        };
        let round = Cell::new(0);
        let inspect = async || match round.replace(round.get() + 1) {
            0 => status(&[Alarm::new(AlarmKind::Disk, "", "")]),
            1 => pending().await,
            _ => status(&[]),
        };
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let export = export_status(inspect, || Some(Phase::RollingBack), |it| _ = sender.send(it));
        let mut texts = Vec::new();
        tokio::select! {
            never = export => never,
            () = async { while texts.len() < 5 { texts.extend(receiver.recv().await); } } => {}
        }
        let warning = r#"mesh_status_warnings{kind="disk",severity="warning",object="mesh"} 1"#;
        let silent = ["mesh_broker_up 0", r#"mesh_cutover_phase{phase="rolling-back"} 1"#, warning];
        assert_eq!(Vec::from_iter(texts[1].lines().filter(|line| !line.starts_with('#'))), silent);
        let has_warning = Vec::from_iter(texts.iter().map(|text| text.contains(warning)));
        assert_eq!(has_warning, [true, true, true, true, false]);
    }
}
