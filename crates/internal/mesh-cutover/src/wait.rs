//! Repeats the rounds of a command, and reports what it is waiting for.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::status::Survey;
use crate::{Cutover, CutoverError, Progress, Record, Result, TARGET, Waiting, WaitingKind};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often conditions are reported if they change, and if they do not.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The outcome of reading the brokers and acting once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    /// Another round can get further.
    Repeat,
    /// The command is complete, or only the operator can help.
    Done,
}

/// The monotonic times of the latest report, and of each recently reported message.
#[derive(Default)]
pub(crate) struct Reported {
    latest: Option<Duration>,
    messages: BTreeMap<String, Duration>,
}

impl Cutover {
    pub(crate) fn deadline(&self) -> Duration {
        self.ports.clock.monotonic().saturating_add(self.timeout)
    }

    /// Waits until there is nothing to wait for, only the operator can help, or `deadline` passes.
    pub(crate) async fn wait(&self, record: &Record, deadline: Duration) -> Result<Survey<'_>> {
        loop {
            let survey = self.survey(record).await.checked()?;
            if !self.repeats(Ok(self.waiting(&survey)), deadline).await? {
                return Ok(survey);
            }
        }
    }

    /// Returns whether there is another round, and if so waits for it.
    pub(crate) async fn repeats(&self, round: Result<Round>, deadline: Duration) -> Result<bool> {
        let has_time = self.ports.clock.monotonic() < deadline;
        let is_connected = self.ports.target.is_ok();
        match round {
            Ok(Round::Repeat) if has_time => {}
            // The target may be restarting or electing a leader.
            Err(CutoverError::Broker { step, source })
                if has_time && step == TARGET && source.is_retryable() && is_connected =>
            {
                let message = format!("{step} failed: {source}");
                let condition = Waiting { kind: WaitingKind::Broker, user: None, message };
                self.report_conditions(&[condition]);
            }
            other => return other.map(|_| false),
        }
        self.ports.clock.sleep(POLL_INTERVAL).await;
        Ok(true)
    }

    /// Ends a round in which there was nothing to do.
    pub(crate) fn waiting(&self, survey: &Survey<'_>) -> Round {
        if !survey.is_progressing() {
            return Round::Done;
        }
        self.report_conditions(&survey.status.waiting_for);
        Round::Repeat
    }

    fn report_conditions(&self, conditions: &[Waiting]) {
        let now = self.ports.clock.monotonic();
        let mut reported = self.reported.lock();
        // Other conditions usually end within the first interval.
        let is_first_backlog = reported.messages.is_empty()
            && conditions.iter().any(|it| it.kind == WaitingKind::Backlog);
        let is_due = now >= *reported.latest.get_or_insert(now) + REPORT_INTERVAL;
        if !is_due && !is_first_backlog {
            return;
        }
        reported.latest = Some(now);
        reported.messages.retain(|_, time| now < *time + REPEAT_INTERVAL);
        for Waiting { kind, user, message } in conditions {
            // A proof only waits for the other conditions.
            if *kind == WaitingKind::Proof {
                continue;
            }
            let reported_at = *reported.messages.entry(message.clone()).or_insert(now);
            if reported_at == now {
                let step = if *kind == WaitingKind::Backlog { "draining" } else { "waiting" };
                let without_user = user.as_ref().and_then(|user| message.strip_prefix(user));
                let message = without_user.unwrap_or(message).trim_start().to_owned();
                (self.observer)(&Progress { step, user: user.clone(), message });
            }
        }
    }
}
