//! Repeats the rounds of a command, reports what it is waiting for, and ends it in time.
//!
//! A command has one deadline. After that, it starts no further round, and gives up any request that
//! takes longer than [`SLOW_REQUEST`]. Quick requests still work, so that a command which has run out
//! of time can read the status that it returns. Giving up is safe, because a command may be killed at
//! any point.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::pin::pin;
use std::time::Duration;

use mesh_core::port::{Clock, ErrorKind, TransportError, timeout};

use crate::survey::Survey;
use crate::{
    Cutover, CutoverError, Progress, Record, RequestKind, Result, Status, Waiting, WaitingKind,
    blocked, broker,
};

/// How long a request may take before it is reported.
const SLOW_REQUEST: Duration = Duration::from_secs(2);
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
    latest: Duration,
    messages: BTreeMap<String, Duration>,
}

impl Reported {
    /// Counts the first interval from the start of a command.
    pub(crate) fn new(now: Duration) -> Self {
        Self { latest: now, messages: BTreeMap::new() }
    }
}

/// The deadline of the running command, and the steps that have been slow to answer.
#[derive(Default)]
pub(crate) struct TimeLimit {
    /// In monotonic time.
    deadline: Duration,
    slow: BTreeSet<RequestKind>,
    given_up: BTreeSet<RequestKind>,
}

impl TimeLimit {
    pub(crate) fn new(now: Duration, timeout: Duration) -> Self {
        Self { deadline: now.saturating_add(timeout), ..Self::default() }
    }
}

/// Waits for `request`, which `step` describes, until the monotonic time `deadline` but for at least
/// 2 s. After those 2 s, it passes a message for the operator to `report`.
///
/// # Errors
/// Returns [`CutoverError::TimedOut`] if `request` has not completed by then.
pub async fn within_deadline<T>(
    clock: &dyn Clock,
    deadline: Duration,
    step: impl Display + Send,
    report: impl FnOnce(Progress),
    request: impl Future<Output = T> + Send,
) -> Result<T> {
    let mut request = pin!(request);
    if let Some(output) = timeout(clock, SLOW_REQUEST, &mut request).await {
        return Ok(output);
    }
    let message = format!("{step} has had no answer for {SLOW_REQUEST:?}");
    report(Progress { step: "waiting", user: None, message });
    let output = timeout(clock, deadline.saturating_sub(clock.monotonic()), request).await;
    output.ok_or_else(|| CutoverError::TimedOut { step: step.to_string() })
}

impl Cutover {
    /// Makes a request to the broker that `step` names, within the command's time limit.
    pub(crate) async fn request<T>(
        &self,
        step: RequestKind,
        request: impl Future<Output = Result<T, TransportError>> + Send,
    ) -> Result<T> {
        self.limit(step, request).await?.map_err(broker(step))
    }

    /// Like [`request`](Self::request), for a caller that interprets the output itself.
    pub(crate) async fn limit<T>(
        &self,
        step: RequestKind,
        request: impl Future<Output = T> + Send,
    ) -> Result<T> {
        // Otherwise, each further request to a frozen broker would prolong the command.
        if self.time_limit.lock().given_up.contains(&step) {
            return Err(CutoverError::TimedOut { step: step.to_string() });
        }
        let deadline = self.time_limit.lock().deadline;
        let report = |progress| {
            if self.time_limit.lock().slow.insert(step) {
                (self.observer)(&progress);
            }
        };
        let result = within_deadline(&*self.ports.clock, deadline, step, report, request).await;
        result.inspect_err(|_| _ = self.time_limit.lock().given_up.insert(step))
    }

    /// Waits until there is nothing to wait for, only the operator can help, or the time is up.
    pub(crate) async fn wait(&self, record: &Record) -> Result<Survey<'_>> {
        loop {
            let survey = self.survey(record).await.checked()?;
            if !self.repeats(Ok(self.waiting(&survey))).await? {
                return Ok(survey);
            }
        }
    }

    /// Runs a command within its time limit, and again after each failure that may pass. Like a
    /// command that the operator repeats, each try continues from the journal.
    pub(crate) async fn run<F>(&self, command: impl Fn() -> F + Send) -> Result<Status>
    where
        F: Future<Output = Result<Status>> + Send,
    {
        self.start_timer();
        loop {
            match command().await {
                Ok(status) => return Ok(status),
                Err(error) => self.repeats(Err(error)).await?,
            };
        }
    }

    /// Returns whether there is another round, and if so waits for it.
    pub(crate) async fn repeats(&self, round: Result<Round>) -> Result<bool> {
        let has_time = self.ports.clock.monotonic() < self.time_limit.lock().deadline;
        match round {
            Ok(Round::Repeat) if has_time => {}
            Err(CutoverError::Broker { step, source })
                if has_time && self.may_recover(step, &source) =>
            {
                let message = format!("{step} failed: {source}");
                self.report_conditions(&[Waiting::new(WaitingKind::Broker, message)]);
            }
            // The broker is running, so the advice for an outage would not help.
            Err(CutoverError::Broker { source, .. }) if source.kind() == ErrorKind::Unavailable => {
                return Err(blocked("queue-unavailable", source.to_string()));
            }
            other => return other.map(|_| false),
        }
        self.ports.clock.sleep(POLL_INTERVAL).await;
        Ok(true)
    }

    /// Returns whether a failed request is likely to succeed in a later round. A broker that the
    /// command has reached before may be restarting, frozen or electing a leader.
    fn may_recover(&self, step: RequestKind, error: &TransportError) -> bool {
        let was_reached = match step {
            RequestKind::Target => self.ports.target.is_ok(),
            RequestKind::Source | RequestKind::Accounts | RequestKind::Disconnect => {
                self.ports.source.is_ok()
            }
            RequestKind::Import => self.ports.source.is_ok() && self.ports.target.is_ok(),
            RequestKind::Clients | RequestKind::Controller => false,
        };
        was_reached && error.is_retryable()
    }

    /// Ends a round in which there was nothing to do.
    pub(crate) fn waiting(&self, survey: &Survey<'_>) -> Round {
        if !survey.is_progressing() {
            return Round::Done;
        }
        self.report_conditions(&survey.status.waiting_for);
        Round::Repeat
    }

    pub(crate) fn report_conditions(&self, conditions: &[Waiting]) {
        let now = self.ports.clock.monotonic();
        let mut reported = self.reported.lock();
        // Other conditions usually end within the first interval.
        let is_first_backlog = reported.messages.is_empty()
            && conditions.iter().any(|it| it.kind == WaitingKind::Backlog);
        let is_due = now >= reported.latest + REPORT_INTERVAL;
        if !is_due && !is_first_backlog {
            return;
        }
        reported.latest = now;
        reported.messages.retain(|_, time| now < *time + REPEAT_INTERVAL);
        for Waiting { kind, user, message, condition } in conditions {
            // A proof only waits for the other conditions.
            if *kind == WaitingKind::Proof {
                continue;
            }
            let reported_at = *reported.messages.entry(message.clone()).or_insert(now);
            if reported_at == now {
                let step = if *kind == WaitingKind::Backlog { "draining" } else { "waiting" };
                (self.observer)(&Progress { step, user: user.clone(), message: condition.clone() });
            }
        }
    }
}
