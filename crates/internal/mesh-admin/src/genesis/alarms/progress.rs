//! The alarm about a consumer that is not making progress.

use std::time::Duration;

use mesh_core::topology::{ConsumerConfig, ConsumerRef, StreamName};

use crate::genesis::alarm::{Alarm, AlarmKind as Kind};
use crate::genesis::resources::{ConsumerStatus, percent};

/// How long an event may wait before its consumer is examined.
const STALL_TIME: Duration = Duration::from_secs(30);
/// The broker cannot tell a long job from a hung one. These are the times after which it counts as
/// hung: if other events wait for it, and otherwise.
const BLOCKING_TIME: Duration = Duration::from_secs(5 * 60);
const OVERDUE_TIME: Duration = Duration::from_secs(15 * 60);
pub(super) const PAUSED_HINT: &str =
    "mesh pauses no consumer; resume it with `nats consumer resume`";

/// Describes the process that receives from a consumer.
pub(super) fn subscriber(reference: &ConsumerRef) -> String {
    match reference.stream {
        // The name of an event consumer need not be that of its current module or node.
        StreamName::Events => format!("the module that reads {}", reference.display_name()),
        StreamName::Nodes => format!("the host of {}", reference.consumer),
        StreamName::Builds => "a builder".to_owned(),
        _ => "the controller".to_owned(),
    }
}

/// The inputs for deciding whether a consumer is making progress.
pub(crate) struct Progress<'a> {
    pub(crate) status: &'a ConsumerStatus,
    pub(crate) config: ConsumerConfig,
    /// The time since the latest acknowledgement, if the broker reports one.
    pub(crate) since_ack: Option<Duration>,
}

impl Progress<'_> {
    pub(crate) fn alarm(&self) -> Option<Alarm> {
        let mut alarm = self.condition()?;
        if let Some(event) = &self.status.oldest_event {
            alarm.message += &format!("; the oldest is {event}");
        }
        Some(alarm.about(self.status.consumer.display_name()))
    }

    fn condition(&self) -> Option<Alarm> {
        let status = self.status;
        let consumer = status.consumer.display_name();
        let subscriber = subscriber(&status.consumer);
        let pending = status.pending.filter(|pending| *pending > 0)?;
        if status.paused {
            return Some(Alarm::new(
                Kind::NoSubscriber,
                format!("consumer {consumer} has {pending} pending messages and is paused"),
                PAUSED_HINT,
            ));
        }
        // A host may still be starting. If it stays away, the controller reports a quiet node.
        if status.has_subscriber == Some(false) && status.consumer.stream != StreamName::Nodes {
            return Some(Alarm::new(
                Kind::NoSubscriber,
                format!("consumer {consumer} has {pending} pending messages and no subscriber"),
                format!(
                    "check that {subscriber} is running and connected, and not paused by a slow broker"
                ),
            ));
        }
        let (kind, condition) = self.delay(pending)?;
        let hint = match kind {
            Kind::SlowEvent => {
                format!("unless its jobs take that long, check the log of {subscriber}")
            }
            _ if self.config.ordered => format!(
                "check the log of {subscriber} for a slow or failing key; a larger `max_in_flight` \
                 lets other keys pass a longer burst"
            ),
            _ => format!(
                "check the log of {subscriber} for slow, failing or crashing handlers, and that it runs the \
                 current manifest"
            ),
        };
        Some(Alarm::new(kind, format!("consumer {consumer} {condition}"), hint))
    }

    /// Describes why a consumer that has a subscriber is late.
    fn delay(&self, pending: u64) -> Option<(Kind, String)> {
        let Self { status, config, since_ack } = self;
        let seconds = status.oldest_unsettled_seconds?;
        let age = Duration::from_secs(seconds);
        if age < STALL_TIME {
            return None;
        }
        let in_flight = status.in_flight.unwrap_or(0);
        let waiting = pending.saturating_sub(in_flight);
        let stalled_for = since_ack.map_or(age, |elapsed| elapsed.min(age));
        // This alone proves no failure, because a busy process hands back events that it cannot start.
        let redelivered = status.redelivered.unwrap_or(0);
        // A process refills its window in batches, so a full one is rarely at its limit.
        let is_full = waiting > 0 && percent(in_flight, config.max_ack_pending as u64) >= 50;
        let full =
            format!("has a full `max_in_flight` window: {waiting} events wait behind {in_flight}");
        // Events in flight can be waiting too: for their key, for a handler or for a retry.
        let is_blocking = waiting > 0 || in_flight > 1 && (config.ordered || redelivered > 0);

        Some(if is_full && config.ordered && stalled_for < STALL_TIME {
            (Kind::Backlog, format!("{full}, so one busy key can delay all others"))
        } else if is_full && (config.ordered || redelivered * 2 > in_flight) {
            (Kind::Backlog, full)
        } else if is_blocking && stalled_for >= STALL_TIME {
            let kind = if stalled_for < BLOCKING_TIME { Kind::SlowEvent } else { Kind::Backlog };
            (
                kind,
                format!(
                    "has finished none of its {pending} events for {} s",
                    stalled_for.as_secs()
                ),
            )
        } else if age < STALL_TIME * 2 {
            return None;
        } else {
            let kind = if age < OVERDUE_TIME { Kind::SlowEvent } else { Kind::Backlog };
            (kind, format!("has not finished an event from {seconds} s ago"))
        })
    }
}

#[cfg(test)]
mod tests {
    use mesh_testkit::fixtures::consumer;

    use super::*;
    use crate::genesis::Severity::{Critical, Info, Warning};

    #[test]
    fn progress_alarm_distinguishes_stalled_from_busy_consumers() {
        // Ordered, pending, in flight, redelivered, oldest event's age, seconds since the last ack.
        for (ordered, pending, in_flight, redelivered, age, since_ack, expected) in [
            (false, 900, 0, 0, 5, Some(1), Some((Critical, "no subscriber"))),
            (false, 9000, 4096, 0, 59, Some(1), None),
            (false, 9000, 4096, 0, 29, None, None),
            (false, 9000, 4096, 4000, 30, Some(1), Some((Warning, "`max_in_flight`"))),
            (true, 9000, 4000, 0, 30, Some(0), Some((Warning, "one busy key"))),
            (true, 9000, 4096, 0, 30, None, Some((Warning, "4904 events wait behind 4096"))),
            (false, 900, 70, 0, 500, Some(150), Some((Info, "none of its 900 events for 150 s"))),
            (false, 900, 70, 0, 500, Some(300), Some((Warning, "none of its 900"))),
            (true, 2, 2, 2, 300, None, Some((Warning, "none of its 2"))),
            (false, 1, 1, 0, 150, Some(1), Some((Info, "from 150 s ago"))),
            (false, 1, 1, 0, 900, None, Some((Warning, "from 900 s ago"))),
            (false, 18, 18, 14, 400, Some(100), Some((Info, "none of its 18"))),
            (false, 2, 2, 2, 300, None, Some((Warning, "for 300 s; the oldest is e1"))),
        ] {
            let status = ConsumerStatus {
                consumer: consumer(StreamName::Events, "n1_mail"),
                exists: true,
                pending: Some(pending),
                in_flight: Some(in_flight),
                redelivered: Some(redelivered),
                deliveries: None,
                oldest_event: Some("e1".to_owned()),
                has_subscriber: Some(in_flight > 0),
                paused: false,
                dead_letters: None,
                oldest_unsettled_seconds: Some(age),
            };
            let config =
                ConsumerConfig { ordered, ..ConsumerConfig::for_stream(StreamName::Events) };
            let since_ack = since_ack.map(Duration::from_secs);
            let alarm = Progress { status: &status, config, since_ack }.alarm();
            assert_eq!(alarm.as_ref().map(|it| it.severity), expected.map(|it| it.0), "{status:?}");
            if let Some((alarm, (_, part))) = alarm.zip(expected) {
                assert!(alarm.message.contains(part), "{alarm:?}");
            }
        }
    }
}
