//! The server settings that a topology requires (protocol §2, §4).
//!
//! Configurations stay in JSON. An update modifies the object that the server returned, so settings
//! unknown to this crate keep their values.

use std::time::Duration;

use mesh_core::port::{Drift, ErrorKind, Operation, Resource, Setting, TransportError};
use mesh_core::subject::{Filter, normalise, overlaps};
use mesh_core::topology::{
    ConsumerSpec, DeliverFrom, DeliverySubject, Retention, StreamName, StreamSpec, Topology,
};
use serde_json::{Map, Value, json};

use crate::consumer::PIN_TIMEOUT;
use crate::error::error;

/// Returns the name of a setting in the server's configuration.
pub(super) const fn key(setting: Setting) -> &'static str {
    match setting {
        Setting::DeduplicationWindow => "duplicate_window",
        Setting::MaxMessages => "max_msgs",
        Setting::MaxMessagesPerSubject => "max_msgs_per_subject",
        Setting::MaxMessageBytes => "max_msg_size",
        Setting::DeliverFrom => "deliver_policy",
        Setting::Filters => "filter_subjects",
        Setting::Shared => "deliver_group",
        other => other.as_str(),
    }
}

/// Returns a numeric setting, or `None` if it is unset or unlimited.
pub(super) fn limit(config: &Config, setting: Setting) -> Option<u64> {
    config.get(key(setting))?.as_u64().filter(|limit| *limit > 0)
}

/// The deliver policy of a consumer that was created with [`DeliverFrom::After`].
const BY_START_SEQUENCE: &str = "by_start_sequence";

/// The configuration of a stream or consumer.
pub(super) type Config = Map<String, Value>;

/// Returns the configuration for creating a resource.
pub(super) fn config(name: &str, settings: &[Desired]) -> Config {
    let mut config = Config::from_iter([("name".to_owned(), name.into())]);
    for setting in settings {
        setting.apply(&mut config);
    }
    config
}

/// Returns the configuration for creating a consumer. The start sequence is not a [`Desired`],
/// because it applies only at creation and never counts as drift.
pub(super) fn consumer_config(spec: &ConsumerSpec, settings: &[Desired]) -> Config {
    let mut config = config(spec.reference.consumer.as_str(), settings);
    if let DeliverFrom::After(sequence) = spec.deliver_from {
        config.insert(key(Setting::DeliverFrom).to_owned(), BY_START_SEQUENCE.into());
        config.insert("opt_start_seq".to_owned(), sequence.saturating_add(1).into());
    }
    config
}

/// Returns the settings of a stream, with dependencies before the settings that need them.
///
/// A full stream or subject rejects new messages.
pub(super) fn stream(spec: &StreamSpec) -> Result<Vec<Desired>, TransportError> {
    let positive = |field, value: u128| positive(spec.name.as_str(), field, value, i64::MAX);
    let rollup = spec.retention == Retention::NewestPerSubject;
    let retention = if spec.retention == Retention::WorkQueue { "workqueue" } else { "limits" };
    let per_subject = if rollup { Some(1) } else { spec.max_messages_per_subject };
    let per_subject =
        per_subject.map(|n| positive("max_messages_per_subject", n.into())).transpose()?;
    let max_size = spec.max_message_bytes.map(|bytes| {
        self::positive(spec.name.as_str(), "max_message_bytes", bytes as u128, i32::MAX.into())
    });
    let max_age = spec.max_age.map(|age| positive("max_age", age.as_nanos())).transpose()?;
    let window = positive("deduplication_window", spec.deduplication_window.as_nanos())?;
    let mut settings = vec![
        Desired::filters(Setting::Subjects, &spec.subjects),
        Desired::text(Setting::Retention, retention, "limits").immutable(),
        Desired::duration(Setting::MaxAge, max_age.unwrap_or(0)),
        Desired::duration(Setting::DeduplicationWindow, window),
        Desired::text(Setting::Discard, "new", "old"),
        Desired::limit(Setting::MaxBytes, Some(positive("max_bytes", spec.max_bytes.into())?)),
        Desired::limit(Setting::MaxMessages, None),
        Desired::limit(Setting::MaxMessagesPerSubject, per_subject),
        Desired::flag(Setting::DiscardNewPerSubject, per_subject.is_some()),
        Desired::limit(Setting::MaxMessageBytes, max_size.transpose()?),
        Desired::limit(
            Setting::MaxConsumers,
            Some(positive("max_consumers", spec.max_consumers.into())?),
        ),
        Desired::text(Setting::Storage, "file", "").immutable(),
        Desired::count(Setting::Replicas, spec.replicas, 1),
        Desired::flag(Setting::NoAck, false),
        Desired::flag(Setting::Sealed, false),
        Desired::flag(Setting::DenyPurge, !spec.allows_purge()),
        Desired::flag(Setting::AllowRollup, rollup),
        Desired::flag(Setting::AllowDirect, false),
        Desired::flag(Setting::AllowMessageTtl, false),
        Desired::unset(Setting::DeleteMarkerTtl),
        Desired::flag(Setting::AllowAtomic, spec.allow_batches),
        Desired::flag(Setting::AllowBatched, false),
        Desired::flag(Setting::AllowCounter, false),
        Desired::flag(Setting::AllowSchedules, false),
        Desired::text(Setting::PersistMode, "default", "default"),
        Desired::unset(Setting::Mirror),
        Desired::unset(Setting::Sources),
        Desired::unset(Setting::SubjectTransform),
        Desired::unset(Setting::Republish),
        Desired::unset(Setting::ConsumerLimits),
    ];
    if matches!(spec.name, StreamName::Events | StreamName::EventsDead | StreamName::Advisories) {
        settings.push(Desired::flag(Setting::DenyDelete, false));
    }
    Ok(settings)
}

/// Returns the settings of a consumer with explicit acks and no flow control.
pub(super) fn consumer(spec: &ConsumerSpec) -> Result<Vec<Desired>, TransportError> {
    let consumer_config = &spec.config;
    let name = spec.reference.consumer.as_str();
    let positive =
        |field, value: u128| positive(&spec.reference.to_string(), field, value, i64::MAX);
    let deliver_policy = match spec.deliver_from {
        DeliverFrom::All => "all",
        DeliverFrom::New | DeliverFrom::After(_) => "new",
        DeliverFrom::LastPerSubject => "last_per_subject",
    };
    let max_deliver =
        consumer_config.max_deliver.map(|n| positive("max_deliver", n.into())).transpose()?;
    let max_ack_pending = positive("max_ack_pending", consumer_config.max_ack_pending as u128)?;
    let mut settings = vec![Desired::text(Setting::DurableName, name, "").immutable()];
    settings.extend(if spec.reference.stream.is_pulled() { pull(spec) } else { push(spec) });
    settings.extend([
        Desired::text(Setting::DeliverFrom, deliver_policy, "all").immutable(),
        Desired::text(Setting::AckPolicy, "explicit", "none").immutable(),
        Desired::text(Setting::ReplayPolicy, "instant", "instant").immutable(),
        Desired::filters(Setting::Filters, &normalise(spec.filters.clone())),
        Desired::unset(Setting::Backoff),
        Desired::duration(
            Setting::AckWait,
            positive("ack_wait", consumer_config.ack_wait.as_nanos())?,
        ),
        Desired::limit(Setting::MaxDeliver, max_deliver),
        Desired::limit(Setting::MaxAckPending, Some(max_ack_pending)),
        Desired::flag(Setting::FlowControl, false),
        Desired::duration(Setting::IdleHeartbeat, 0),
        Desired::flag(Setting::HeadersOnly, false),
        Desired::unset(Setting::RateLimit),
        Desired::unset(Setting::SampleFrequency),
        Desired::duration(Setting::InactiveThreshold, 0),
        Desired::flag(Setting::MemoryStorage, false),
        Desired::count(Setting::ConsumerReplicas, 0, 0),
    ]);
    Ok(settings)
}

fn push(spec: &ConsumerSpec) -> Vec<Desired> {
    let subject = DeliverySubject::new(spec.reference.clone()).to_subject();
    let group = if spec.config.shared { spec.reference.consumer.as_str() } else { "" };
    vec![
        Desired::text(Setting::DeliverSubject, subject.as_str(), ""),
        Desired::text(Setting::Shared, group, ""),
    ]
}

fn pull(spec: &ConsumerSpec) -> Vec<Desired> {
    vec![
        Desired::text(Setting::DeliverSubject, "", "").immutable(),
        Desired::new(Setting::Ordered, Kind::Ordered, spec.config.ordered.into(), false.into()),
        // These limits would make the server refuse a subscriber's pulls.
        Desired::unset(Setting::MaxPullBatch),
        Desired::unset(Setting::MaxPullExpiry),
        Desired::unset(Setting::MaxPullBytes),
    ]
}

/// Returns the settings of an ordered consumer, which the server accepts only together.
fn priority_group() -> [(&'static str, Value); 3] {
    [
        ("priority_groups", json!(["ordered"])),
        ("priority_policy", json!("pinned_client")),
        ("priority_timeout", json!(PIN_TIMEOUT.as_nanos())),
    ]
}

/// Rejects a topology that the server would refuse or silently reinterpret.
pub(super) fn validate(topology: &Topology) -> Result<(), TransportError> {
    let mut subjects = Vec::new();
    for stream in topology.streams() {
        subjects.extend(stream.subjects.iter().cloned());
        let consumers = topology.consumers().iter().filter(|c| c.reference.stream == stream.name);
        let consumers = consumers.count();
        let detail = if stream.subjects.is_empty() {
            "the stream has no subjects"
        } else if !(1..=5).contains(&stream.replicas) {
            "the stream must have 1 to 5 replicas"
        } else if overlaps(&subjects).next().is_some() {
            "the stream's subjects overlap with other subjects"
        } else if stream.retention == Retention::WorkQueue && consumers > 1 {
            "a work queue can have only one consumer"
        } else if consumers > stream.max_consumers as usize {
            "the stream has more consumers than max_consumers"
        } else {
            continue;
        };
        return Err(invalid(stream.name.as_str(), detail.into()));
    }
    match topology.consumers().iter().find(|consumer| consumer.filters.is_empty()) {
        Some(c) => Err(invalid(&c.reference.to_string(), "the consumer has no filters".into())),
        None => Ok(()),
    }
}

/// Checks a numeric setting. The server would read 0 as unlimited or as its own default.
fn positive(resource: &str, field: &str, value: u128, max: i64) -> Result<i64, TransportError> {
    let valid = i64::try_from(value).ok().filter(|value| (1..=max).contains(value));
    valid.ok_or_else(|| invalid(resource, format!("{field} is {value}; it must be 1 to {max}")))
}

fn invalid(resource: &str, detail: String) -> TransportError {
    error(ErrorKind::Invalid, Operation::Assert, resource).with_detail(detail)
}

/// The desired value of one setting.
pub(super) struct Desired {
    pub(super) setting: Setting,
    kind: Kind,
    /// Drift is reported but never fixed: the server cannot change the setting without data loss.
    pub(super) immutable: bool,
    desired: Value,
    /// The value that the server assumes if the setting is omitted.
    default: Value,
}

/// Determines how a value is compared and displayed.
#[derive(Clone, Copy)]
enum Kind {
    Flag,
    /// Zero and negative values mean unlimited, written as -1.
    Limit,
    Count,
    Nanoseconds,
    Text,
    /// An unordered list of strings.
    Set,
    /// Must be absent or empty.
    Unset,
    /// A flag that stands for the settings of [`priority_group`].
    Ordered,
}

impl Desired {
    fn new(setting: Setting, kind: Kind, desired: Value, default: Value) -> Self {
        Self { setting, kind, immutable: false, desired, default }
    }

    fn flag(setting: Setting, desired: bool) -> Self {
        Self::new(setting, Kind::Flag, desired.into(), false.into())
    }

    fn limit(setting: Setting, desired: Option<i64>) -> Self {
        Self::new(setting, Kind::Limit, desired.unwrap_or(-1).into(), (-1).into())
    }

    fn count(setting: Setting, desired: u8, default: u8) -> Self {
        Self::new(setting, Kind::Count, desired.into(), default.into())
    }

    fn duration(setting: Setting, nanoseconds: i64) -> Self {
        Self::new(setting, Kind::Nanoseconds, nanoseconds.into(), 0.into())
    }

    fn text(setting: Setting, desired: &str, default: &str) -> Self {
        Self::new(setting, Kind::Text, desired.into(), default.into())
    }

    fn filters(setting: Setting, desired: &[Filter]) -> Self {
        let mut desired: Vec<_> = desired.iter().map(Filter::as_str).collect();
        desired.sort_unstable();
        Self::new(setting, Kind::Set, desired.into(), Value::Array(Vec::new()))
    }

    fn unset(setting: Setting) -> Self {
        Self::new(setting, Kind::Unset, Value::Null, Value::Null)
    }

    fn immutable(self) -> Self {
        Self { immutable: true, ..self }
    }

    pub(super) fn desired_limit(&self) -> u64 {
        self.desired.as_u64().unwrap_or(u64::MAX)
    }

    /// Returns whether this is `limit`, and applying it would lower its value in `config`.
    pub(super) fn lowers(&self, limit: Setting, config: &Config) -> bool {
        self.setting == limit
            && self.actual(config).as_u64().unwrap_or(u64::MAX) > self.desired_limit()
    }

    pub(super) fn matches(&self, config: &Config) -> bool {
        self.actual(config) == self.desired
    }

    /// Sets the desired value. Defaults are omitted, because older servers reject unknown fields.
    pub(super) fn apply(&self, config: &mut Config) {
        if let Kind::Ordered = self.kind {
            for (key, value) in priority_group() {
                config.remove(key);
                config.extend((self.desired == true).then(|| (key.to_owned(), value)));
            }
        } else if self.desired == self.default {
            config.remove(key(self.setting));
        } else {
            config.insert(key(self.setting).to_owned(), self.desired.clone());
        }
    }

    pub(super) fn drift(&self, resource: Resource, before: &Config, after: &Config) -> Drift {
        Drift {
            resource,
            setting: self.setting,
            expected: self.display(&self.desired),
            found: self.display(&self.actual(before)),
            reconciled: self.matches(after),
        }
    }

    /// Returns the value in `config`, normalized for comparison.
    fn actual(&self, config: &Config) -> Value {
        match (self.kind, config.get(key(self.setting)).unwrap_or(&Value::Null)) {
            (Kind::Ordered, _) if config.contains_key("priority_groups") => {
                let is_expected =
                    priority_group().iter().all(|(key, value)| config.get(*key) == Some(value));
                if is_expected { true.into() } else { "another priority group".into() }
            }
            (_, Value::Null) => self.default.clone(),
            (Kind::Count | Kind::Text | Kind::Unset, value) if is_empty(value) => {
                self.default.clone()
            }
            (Kind::Text, value) if value == BY_START_SEQUENCE && self.desired == "new" => {
                self.desired.clone()
            }
            (Kind::Limit, value) if value.as_f64().is_some_and(|limit| limit <= 0.0) => (-1).into(),
            (Kind::Set, Value::Array(values)) => {
                let mut values = values.clone();
                values.sort_unstable_by(|a, b| a.as_str().cmp(&b.as_str()));
                values.into()
            }
            (_, value) => value.clone(),
        }
    }

    fn display(&self, value: &Value) -> String {
        match (self.kind, value) {
            (Kind::Limit, value) if value.as_i64() == Some(-1) => "no limit".to_owned(),
            (Kind::Nanoseconds, Value::Number(number)) => match number.as_u64() {
                Some(0) => Drift::UNSET.to_owned(),
                Some(nanos) => format!("{:?}", Duration::from_nanos(nanos)),
                None => number.to_string(),
            },
            (_, Value::Bool(_) | Value::Number(_)) => value.to_string(),
            (_, value) if is_empty(value) => Drift::UNSET.to_owned(),
            (Kind::Set, Value::Array(values)) => {
                values.iter().map(|v| v.as_str().unwrap_or("?")).collect::<Vec<_>>().join(", ")
            }
            (_, Value::String(text)) => text.clone(),
            (_, value) => value.to_string(),
        }
    }
}

/// Returns whether the server treats `value` like an omitted field.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(values) => values.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}
