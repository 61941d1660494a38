use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mesh_core::guard::Now;
use mesh_core::port::{Capability, Connection};
use tokio::sync::{Notify, watch};

use super::super::Edge;
use super::super::pending::Pending;
use super::GatewayOptions;
use super::ear::EarState;
use super::observe::Observer;
use super::turns::Turns;

/// How long a request or an answer, which is on its way meanwhile, may wait for others to share its
/// confirmation. It keeps its place in the limits so long.
const LINGER: Duration = Duration::from_millis(5);
/// With fewer places than this in any limit, none is kept so.
const ROOM_TO_LINGER: usize = 256;

/// What the tasks of a gateway have in common.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) edge: Edge,
    pub(super) backbone: Connection,
    pub(super) local: Connection,
    pub(super) options: GatewayOptions,
    /// Tells this gateway from others of the realm.
    pub(super) id: String,
    /// Whether a request insists on somebody who serves it.
    pub(super) require_receiver: bool,
    /// Whether one subscription hears all replies.
    pub(super) replies_together: bool,
    /// Of requests and answers: [`LINGER`], or none.
    pub(super) linger: Duration,
    /// The places of answers that wait in a mailbox's lane, since a mailbox takes nothing.
    pub(super) stuck: Pending,
    pub(super) turns: Turns,
    /// The places of events that wait for their turn: a mailbox's worth for each realm, and four in all.
    pub(super) queued: Pending,
    /// Events that all guards have let in: each is `told` or `untold` in the end.
    pub(super) admitted: AtomicU64,
    pub(super) timer: Timer,
    pub(super) observer: Observer,
    pub(super) ears: Vec<Arc<EarState>>,
    phase: watch::Sender<Phase>,
}

/// How far a gateway is. It never goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Open,
    /// It takes nothing more from its mailboxes, and ends what it has begun.
    Draining,
    Over,
}

/// Wakes the timer when there is a deadline to wait for and it waits for none. The time-out of all
/// requests is one, so a later request is never over before an earlier one.
#[derive(Debug, Default)]
pub(super) struct Timer {
    armed: AtomicBool,
    wake: Notify,
}

impl Shared {
    pub(super) fn new(
        edge: Edge,
        backbone: Connection,
        local: Connection,
        options: GatewayOptions,
        ears: Vec<Arc<EarState>>,
    ) -> Self {
        let can = |capability| local.transport().capabilities().has(capability);
        let replies_together = replies_together(&local, &options);
        let limits = edge.limits();
        let room = options.at_once.get().min(limits.pending).min(limits.pending_per_realm);
        // A reply on a subscription of its own is read once its request is confirmed.
        let lingers = replies_together && room >= ROOM_TO_LINGER;
        Self {
            id: options.random.id(),
            require_receiver: options.check_receiver && can(Capability::ReceiverCheck),
            replies_together,
            linger: if lingers { LINGER } else { Duration::ZERO },
            stuck: Pending::new(
                (options.at_once.get() / 2).max(1),
                (options.at_once.get() / 8).max(1),
            ),
            turns: Turns::default(),
            queued: Pending::new(options.buffer.get().saturating_mul(4), options.buffer.get()),
            admitted: AtomicU64::new(0),
            timer: Timer::default(),
            observer: Observer::new(backbone.system(), edge.realm.as_str()),
            phase: watch::Sender::new(Phase::Open),
            edge,
            backbone,
            local,
            options,
            ears,
        }
    }

    pub(super) fn now(&self) -> Now {
        Now::of(&**self.backbone.clock())
    }

    pub(super) fn enter(&self, next: Phase) {
        self.phase.send_if_modified(|phase| {
            let is_new = *phase < next;
            *phase = next.max(*phase);
            is_new
        });
    }

    /// Returns once this phase is reached.
    pub(super) async fn reached(&self, phase: Phase) {
        let mut now = self.phase.subscribe();
        // Its sender is in here, so it can't be gone.
        let _ = now.wait_for(|now| *now >= phase).await;
    }
}

/// Whether one subscription hears all replies.
pub(super) fn replies_together(local: &Connection, options: &GatewayOptions) -> bool {
    options.replies == super::ReplyTopics::WherePossible
        && local.transport().capabilities().has(Capability::Wildcards)
}

impl Timer {
    /// There is a deadline.
    pub(super) fn set(&self) {
        if !self.armed.load(Ordering::SeqCst) {
            self.wake.notify_one();
        }
    }

    /// Says whether the timer will look at the deadlines again without being woken.
    pub(super) fn arm(&self, armed: bool) {
        self.armed.store(armed, Ordering::SeqCst);
    }

    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }
}
