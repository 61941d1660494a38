use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::json::JsonText;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::tool::ToolRef;

use super::SimulationError;
use crate::Rng;

/// An event or a tool call that a simulated handler receives.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum HandlerInput {
    /// A delivered event.
    Event {
        /// The emitting module.
        module: ModuleName,
        /// The event name.
        event: EventName,
        /// The event's data.
        body: JsonText,
        /// The number of earlier failures of this handler for the event, plus one.
        attempt: u32,
    },
    /// A call to one of the module's tools.
    Call {
        /// The tool that was called.
        tool: ToolRef,
        /// The request body.
        body: JsonText,
    },
}

/// The actions of a simulated handler for one input.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandlerActions {
    /// How long the handler runs.
    pub handler_time: Duration,
    /// The outcome of the handler.
    pub outcome: HandlerOutcome,
    /// The events that an event handler publishes after `handler_time` has elapsed.
    pub emits: Vec<(EventName, JsonText)>,
    /// The tools that an event handler then calls, in order.
    pub calls: Vec<(ToolRef, JsonText)>,
    /// The reply to a tool call. Default: `null`.
    pub reply: Option<JsonText>,
}

/// The outcome of a simulated handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum HandlerOutcome {
    /// The handler succeeds.
    Success,
    /// The handler fails and requests a redelivery.
    Retry,
    /// The handler fails permanently, so the event is dead-lettered.
    Reject,
    /// The process crashes before the handler completes. After two crashes the event runs alone, and
    /// a third makes it a dead letter.
    Crash,
    /// The handler succeeds, but the process crashes before it sends the ack.
    CrashBeforeAck,
}

impl HandlerActions {
    /// Creates the actions of a handler that ends immediately with `outcome` and has no side
    /// effects.
    #[must_use]
    pub fn new(outcome: HandlerOutcome) -> Self {
        let handler_time = Duration::ZERO;
        Self { handler_time, outcome, emits: Vec::new(), calls: Vec::new(), reply: None }
    }
}

/// The handler logic of a simulated module: a function from an input to a [`HandlerActions`].
///
/// The function's random number generator depends only on the seed, the module instance, the input
/// and its earlier runs, so other activity in the simulation does not affect it.
#[derive(Clone)]
pub struct Behaviour(Arc<ReactFn>);

type ReactFn = dyn Fn(&HandlerInput, &mut Rng) -> HandlerActions + Send + Sync;

/// The run time and failure probabilities of a handler. Converts into a [`Behaviour`].
///
/// Each rate is between 0 and 1, and their sum must not exceed 1. All fields default to zero.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HandlerProfile {
    /// The minimum and maximum run time of the handler.
    pub handler_time: (Duration, Duration),
    /// The probability that the handler fails and the event is redelivered.
    pub failure_rate: f64,
    /// The probability that the handler rejects the event.
    pub reject_rate: f64,
    /// The probability that the process crashes during the handler.
    pub crash_rate: f64,
    /// The probability that the process crashes between the handler and the ack.
    pub crash_before_ack_rate: f64,
}

impl Default for HandlerProfile {
    fn default() -> Self {
        Self {
            handler_time: (Duration::ZERO, Duration::ZERO),
            failure_rate: 0.0,
            reject_rate: 0.0,
            crash_rate: 0.0,
            crash_before_ack_rate: 0.0,
        }
    }
}

impl Behaviour {
    /// Creates a behaviour that calls `react` for each input.
    pub fn from_fn(
        react: impl Fn(&HandlerInput, &mut Rng) -> HandlerActions + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(react))
    }

    pub(crate) fn react(&self, input: &HandlerInput, rng: &mut Rng) -> HandlerActions {
        (self.0)(input, rng)
    }
}

impl TryFrom<HandlerProfile> for Behaviour {
    type Error = SimulationError;

    fn try_from(profile: HandlerProfile) -> Result<Self, SimulationError> {
        let fields = [
            ("failure_rate", profile.failure_rate),
            ("reject_rate", profile.reject_rate),
            ("crash_rate", profile.crash_rate),
            ("crash_before_ack_rate", profile.crash_before_ack_rate),
        ];
        for (field, value) in fields {
            if !(0.0..=1.0).contains(&value) {
                return Err(SimulationError::InvalidRate { field, value });
            }
        }
        let sum: f64 = fields.iter().map(|(_, rate)| rate).sum();
        if sum > 1.0 {
            return Err(SimulationError::InvalidRate { field: "the sum of the rates", value: sum });
        }
        Ok(Self::from_fn(move |_, rng| {
            let handler_time = rng.duration_between(profile.handler_time.0, profile.handler_time.1);
            let mut roll = rng.next_f64();
            let mut outcome = HandlerOutcome::Success;
            for (rate, candidate) in [
                (profile.failure_rate, HandlerOutcome::Retry),
                (profile.reject_rate, HandlerOutcome::Reject),
                (profile.crash_rate, HandlerOutcome::Crash),
                (profile.crash_before_ack_rate, HandlerOutcome::CrashBeforeAck),
            ] {
                if roll < rate {
                    outcome = candidate;
                    break;
                }
                roll -= rate;
            }
            HandlerActions { handler_time, ..HandlerActions::new(outcome) }
        }))
    }
}

impl fmt::Debug for Behaviour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Behaviour").finish_non_exhaustive()
    }
}
