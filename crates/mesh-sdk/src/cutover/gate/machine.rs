//! Decides when an ordered module may read each broker (protocol §9). It performs no I/O.
//!
//! After a switch, event 1 may still be on the source when event 2 arrives from the target. The gate
//! holds 2 until 1 has *passed*, which means that the application has received it. A rollback reverses
//! the roles: the older events are then on the target, and the source has to wait. The marker tells the
//! two cases apart, because a switch creates it and a rollback deletes it.
//!
//! The machine learns about the brokers through *checks*. A check asks one broker whether the process
//! has *caught up*: whether it has taken every event that the broker has for it. A check of the target
//! first looks for the marker.
//!
//! ```text
//!          armed                  the marker exists
//!   Open ────────▶ Checking ──────────────────────────────────────────▶ SourceFirst
//!    ▲              ▲  │  │                                               ▲     ▲
//!    │ (5)      (4) │  │  │ a backlog, but no marker               marker │     │ marker
//!    │              │  │  └──────────▶ TargetFirst ───────────────────────┘     │
//!    └─ any state ──┘  │                │       ▲                               │
//!                      │            (2) ▼       │ a backlog, but no marker      │
//!                      └── (2), (3) ──▶ SourceOnly ─────────────────────────────┘
//! ```
//!
//! | State | Situation | Events from the source | Events from the target |
//! |---|---|---|---|
//! | `Open` | There is one broker, or order is given up | Pass | Pass |
//! | `Checking` | Either broker may have the older events | Wait | Are held until a later check finds no marker |
//! | `SourceFirst` | The mesh has switched | Pass | Are held until (1) |
//! | `TargetFirst` | A rollback has left events on the target | Wait | As in `Checking` |
//! | `SourceOnly` | The target has no older events | Pass | As in `Checking` |
//!
//! A *later* check is one that starts after the event has arrived. The numbered conditions are:
//!
//! 1. A later check finds that the process has caught up with the source. A publisher sends an event
//!    only after its predecessor is confirmed, so the predecessor was on the source before the check,
//!    and has now passed.
//! 2. There is no marker, and the process has caught up with the target. Without the marker, the target
//!    is closed to new events, so all its events have passed. A standby cannot catch up while the
//!    active process holds events.
//! 3. The target does not answer, and the module was never handed over to it. An ordered rollback
//!    begins only after the handover, so the target has no older event.
//! 4. The process attaches to its queue, the marker vanishes, or a delivery is revoked because another
//!    process may have it. A rollback may have begun, so the earlier checks no longer count.
//! 5. One broker is left, or the operator has chosen `--unordered`.
//!
//! No condition waits for a handler, because the dispatcher's per-key queues keep the order of events
//! that have passed. No wait has a timeout, because only the operator may give up order.
//!
//! Three rules hold in every state:
//!
//! - Events from the target are no longer held once the orchestrator has seen the source's queue empty.
//! - Until then, only the queue's active subscriber reads the target, because a standby does not
//!   receive the source's older events. A standby may still read the target to catch up with it.
//! - If a delivery is revoked, those that passed later from the other broker are revoked too. They
//!   would otherwise overtake its redelivery.

use mesh_core::cutover::UserPhase;

use crate::cutover::SideKind;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    Checking,
    SourceFirst,
    TargetFirst,
    SourceOnly,
}

/// What the process knows without asking a broker.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Facts {
    /// `None` unless the process has credentials for both brokers.
    pub(super) phase: Option<UserPhase>,
    /// The result of the latest successful check of the marker.
    pub(super) has_marker: bool,
    pub(super) role: Role,
    /// Whether `role` has lasted longer than an election or a reconnection takes.
    pub(super) is_role_stable: bool,
    /// Whether the queue has been denied during this cutover. The phase can show that later.
    pub(super) was_denied: bool,
    pub(super) is_target_silent: bool,
    /// Whether the application has unsettled events from the target.
    pub(super) has_target_events: bool,
}

/// The relation of a process to its queue on the source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Role {
    /// The process has no subscription, or no connection.
    #[default]
    Detached,
    Active,
    Standby,
    Denied,
}

/// A question for one broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) side: SideKind,
    /// The number of events that had arrived from the target. Only these can pass after the check.
    arrived: u64,
    generation: u64,
}

/// The answer to a [`Check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    /// The target has the marker.
    Marker,
    /// The broker has events that the process has not taken from its subscription.
    Behind,
    CaughtUp,
}

#[derive(Debug, Default)]
pub(super) struct Machine {
    state: State,
    facts: Facts,
    /// Changes whenever a running check becomes outdated.
    generation: u64,
    /// How many events have arrived from the target, how many of them may pass, and how many have
    /// passed or been discarded.
    arrived: u64,
    cleared: u64,
    departed: u64,
    /// The number of events that have passed from either broker.
    passed: u64,
    /// For each side, the position of its latest event among those.
    last_passed: [u64; 2],
}

impl Machine {
    pub(super) fn observe(&mut self, facts: Facts) {
        self.facts = facts;
        let Some(phase) = facts.phase.filter(|phase| *phase != UserPhase::Unordered) else {
            self.state = State::Open;
            return;
        };
        if self.state == State::Open || (self.state == State::SourceFirst && !facts.has_marker) {
            self.start_checking();
        }
        let was_handed_over =
            facts.was_denied || !matches!(phase, UserPhase::Armed | UserPhase::Switching);
        if self.state == State::Checking && facts.is_target_silent && !was_handed_over {
            self.state = State::SourceOnly;
        }
    }

    /// Forgets the earlier checks, because a rollback may have begun since then.
    pub(super) fn recheck(&mut self) {
        self.start_checking();
        self.observe(self.facts);
    }

    fn start_checking(&mut self) {
        self.state = State::Checking;
        self.generation += 1;
        self.cleared = self.departed;
    }

    /// Returns the check that the machine is waiting for.
    pub(super) fn next_check(&self) -> Option<Check> {
        let side = match self.state {
            State::Checking | State::TargetFirst => SideKind::Target,
            State::SourceOnly if self.has_waiting_event() => SideKind::Target,
            State::SourceFirst if self.has_waiting_event() => SideKind::Source,
            _ => return None,
        };
        Some(Check { side, arrived: self.arrived, generation: self.generation })
    }

    pub(super) fn checked(&mut self, check: Check, finding: Finding) {
        if check.generation != self.generation || self.state == State::Open {
            return;
        }
        match (check.side, finding) {
            (_, Finding::Marker) => self.state = State::SourceFirst,
            (SideKind::Source, Finding::Behind) => {}
            (SideKind::Source, Finding::CaughtUp) => self.cleared = check.arrived,
            (SideKind::Target, Finding::Behind) => {
                self.cleared = check.arrived;
                self.state = State::TargetFirst;
            }
            (SideKind::Target, Finding::CaughtUp) => {
                self.cleared = check.arrived;
                // The broker counts a held event as taken.
                if self.departed == self.arrived {
                    self.state = State::SourceOnly;
                }
            }
        }
    }

    pub(super) fn may_subscribe(&self, side: SideKind) -> bool {
        let Facts { phase, role, .. } = self.facts;
        match (side, self.state) {
            (SideKind::Source, _) => self.may_pass(side),
            (SideKind::Target, State::Open) => phase.is_none() || role != Role::Standby,
            (SideKind::Target, State::TargetFirst) => true,
            (SideKind::Target, _) => role == Role::Active || self.is_source_drained(),
        }
    }

    /// Returns whether the process must unsubscribe, so that the queue's active subscriber can read
    /// the target.
    pub(super) fn must_leave_target(&self) -> bool {
        // In a rollback, the process finishes the target's events while it attaches to its queue.
        let is_returning = self.state == State::Checking
            || (self.state == State::SourceOnly && self.facts.has_target_events);
        self.facts.is_role_stable && !is_returning && !self.may_subscribe(SideKind::Target)
    }

    /// Returns whether the application may receive the next event from `side`.
    pub(super) fn may_pass(&self, side: SideKind) -> bool {
        match side {
            SideKind::Source => !matches!(self.state, State::Checking | State::TargetFirst),
            SideKind::Target => !self.holds_events() || self.departed < self.cleared,
        }
    }

    /// Records that an event from the target is held.
    pub(super) fn arrive(&mut self) {
        self.arrived += 1;
    }

    /// Records that the held events were returned to the target.
    pub(super) fn discard_held(&mut self) {
        if std::mem::replace(&mut self.departed, self.arrived) != self.arrived {
            // A running check may have counted them as taken.
            self.generation += 1;
        }
    }

    /// Records that the application has received an event, and returns its position.
    pub(super) fn pass(&mut self, side: SideKind) -> u64 {
        self.departed += u64::from(side == SideKind::Target);
        self.passed += 1;
        self.last_passed[side as usize] = self.passed;
        self.passed
    }

    /// Records that `side` has revoked the delivery at `position`. Returns whether the deliveries
    /// of the other side must be revoked too, because they would overtake its redelivery.
    pub(super) fn revoke(&mut self, side: SideKind, position: u64) -> bool {
        self.recheck();
        let other = &mut self.last_passed[side.other() as usize];
        let would_overtake = self.state != State::Open && *other > position;
        if would_overtake {
            *other = 0;
        }
        would_overtake
    }

    /// Returns the broker that may hold older events, if the other one has to wait for it.
    pub(super) fn waits_for(&self) -> Option<SideKind> {
        match self.state {
            State::Checking | State::TargetFirst => Some(SideKind::Target),
            _ if self.facts.has_marker && self.holds_events() => Some(SideKind::Source),
            _ => None,
        }
    }

    fn holds_events(&self) -> bool {
        self.state != State::Open && !self.is_source_drained()
    }

    fn has_waiting_event(&self) -> bool {
        self.holds_events() && self.arrived > self.cleared.max(self.departed)
    }

    fn is_source_drained(&self) -> bool {
        let Facts { phase, role, is_role_stable, .. } = self.facts;
        match role {
            Role::Denied => true,
            // The phase can be outdated, so it counts only if the source cannot be asked.
            Role::Detached => is_role_stable && phase == Some(UserPhase::Switched),
            Role::Active | Role::Standby => false,
        }
    }
}
