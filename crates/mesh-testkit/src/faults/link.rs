//! What one wrapped connection knows: which rules are about it, whether it is cut, what it holds.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::port::{Clock, Connection, ErrorKind, Operation, TransportError};
use mesh_core::subject::{Filter, Subject};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::dice::Dice;
use super::injector::{Count, Shared};
use super::{At, Fault, Faulted, Rule};

pub(super) struct Link {
    shared: Arc<Shared>,
    principal: Arc<Principal>,
    pub(super) clock: Arc<dyn Clock>,
    begin: Duration,
    /// Of each rule that is about this principal: its place in the plan.
    rules: Vec<(usize, Dice)>,
    counts: Arc<Mutex<Vec<Count>>>,
    cut: watch::Sender<Cut>,
    /// What a restart gives back, and what only a crash ends.
    held: Holdings,
    reading: Holdings,
}

/// How the connection is cut.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Cut {
    /// Which cut it is, from 1.
    pub(super) number: u64,
    /// When it ends, on the clock.
    pub(super) until: Duration,
    /// Never.
    pub(super) over: bool,
}

/// What can be taken from whoever holds it.
pub(super) trait Sever: Send + Sync {
    fn sever(&self);
}

#[derive(Default)]
struct Holdings(Mutex<(Vec<Weak<dyn Sever>>, usize)>);

impl Holdings {
    fn add(&self, held: Weak<dyn Sever>) {
        let (all, sweep_at) = &mut *self.0.lock();
        if all.len() >= *sweep_at {
            all.retain(|held| held.strong_count() > 0);
            *sweep_at = 2 * all.len() + 16;
        }
        all.push(held);
    }

    fn sever(&self) {
        // Who goes on reading may hold something at the next one, too.
        let all = self.0.lock().0.clone();
        for held in all.iter().filter_map(Weak::upgrade) {
            held.sever();
        }
    }
}

/// What a call or an arrival suffers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Suffered {
    pub(super) dropped: bool,
    pub(super) unconfirmed: bool,
    pub(super) copies: u8,
    pub(super) delay: Duration,
    pub(super) slow: Duration,
    pub(super) reorder: Option<(u8, Duration)>,
    /// The process is gone; whoever was about to tell it has [`Link::crash`] do so.
    pub(super) crash: bool,
    /// The connection is cut since.
    pub(super) cut: bool,
    /// By a broker that gave back everything.
    pub(super) restart: bool,
}

impl Link {
    pub(super) fn new(
        shared: Arc<Shared>,
        connection: &Connection,
        counts: Arc<Mutex<Vec<Count>>>,
        begin: Duration,
    ) -> Self {
        let principal = connection.principal().clone();
        let rules = shared.plan.rules().iter().enumerate();
        let mine = rules.filter(|(_, rule)| rule.of.as_ref().is_none_or(|of| is(&principal, of)));
        let dice = |rule: &Rule| Dice::new(shared.plan.seed(), rule.id, &principal);
        let rules = mine.map(|(place, rule)| (place, dice(rule))).collect();
        Self {
            rules,
            shared,
            principal: Arc::new(principal),
            clock: Arc::clone(connection.clock()),
            begin,
            counts,
            cut: watch::Sender::new(Cut::default()),
            held: Holdings::default(),
            reading: Holdings::default(),
        }
    }

    pub(super) fn is_of(&self, of: &Filter) -> bool {
        is(&self.principal, of)
    }

    /// Decides what happens to this call or arrival, and begins a cut that it brings.
    pub(super) fn suffer(&self, at: At, subject: &Subject) -> Suffered {
        let mut suffered = Suffered::default();
        if self.rules.is_empty() {
            return suffered;
        }
        let now = self.clock.monotonic().saturating_sub(self.begin);
        let mut cut_for = Duration::ZERO;
        let mut restart = None;
        for &(place, dice) in &self.rules {
            let Some(rule) = self.shared.plan.rules().get(place) else { continue };
            let Some(n) = self.befalls(place, rule, dice, at, subject, now) else { continue };
            match rule.fault {
                Fault::Drop => suffered.dropped = true,
                Fault::Unconfirmed => suffered.unconfirmed = true,
                Fault::Duplicate { copies } => {
                    suffered.copies = suffered.copies.saturating_add(copies);
                }
                Fault::Delay { by, jitter } => {
                    let most = u64::try_from(jitter.as_millis()).unwrap_or(u64::MAX);
                    suffered.delay += by + Duration::from_millis(dice.up_to(n, most));
                }
                Fault::Reorder { behind, within } => suffered.reorder = Some((behind, within)),
                Fault::Slow { by } => suffered.slow += by,
                Fault::Partition { lasting } => {
                    let until_end = || rule.to.map_or(Duration::MAX, |to| to.saturating_sub(now));
                    cut_for = cut_for.max(lasting.unwrap_or_else(until_end));
                    suffered.cut = true;
                }
                Fault::Restart { lasting } => {
                    restart = restart.max(Some(lasting));
                    suffered.cut = true;
                    suffered.restart = true;
                }
                Fault::Crash => suffered.crash = true,
            }
            self.shared.tell(Faulted {
                at: now,
                rule: rule.id,
                what: rule.fault,
                on: at,
                subject: subject.clone(),
                of: Arc::clone(&self.principal),
            });
        }
        if let Some(lasting) = restart {
            self.shared.restart(lasting);
        }
        if !cut_for.is_zero() {
            self.cut(cut_for);
        }
        suffered
    }

    /// Which roll it was that came out so.
    fn befalls(
        &self,
        place: usize,
        rule: &Rule,
        dice: Dice,
        at: At,
        subject: &Subject,
        now: Duration,
    ) -> Option<u64> {
        let about = rule.is_on(at)
            && now >= rule.from
            && rule.to.is_none_or(|to| now < to)
            && rule.subject.as_ref().is_none_or(|filter| filter.matches(subject));
        if !about {
            return None;
        }
        let mut counts = self.counts.lock();
        let count = counts.get_mut(place)?;
        let n = count.seen;
        count.seen += 1;
        if n < rule.skip || rule.times.is_some_and(|times| count.befallen >= times) {
            return None;
        }
        let befallen = dice.befalls(n, rule.rate);
        count.befallen += u64::from(befallen);
        befallen.then_some(n)
    }

    /// Cuts it for so long, or longer where it is cut already; says until when.
    pub(super) fn cut(&self, lasting: Duration) -> Duration {
        let until = self.clock.monotonic().saturating_add(lasting);
        self.shared.note_cut(&self.principal, until);
        self.cut.send_modify(|cut| {
            cut.number += 1;
            cut.until = cut.until.max(until);
        });
        until
    }

    /// The same, and its broker forgets who held what.
    pub(super) fn restart(&self, lasting: Duration) -> Duration {
        let until = self.cut(lasting);
        self.held.sever();
        until
    }

    /// It is over.
    pub(super) fn crash(&self) {
        let before = self.cut.borrow().over;
        self.cut.send_modify(|cut| {
            cut.number += 1;
            cut.over = true;
        });
        // First who reads, so that what is given back goes to others.
        self.reading.sever();
        self.held.sever();
        if !before {
            self.shared.crashed(&self.principal);
        }
    }

    pub(super) fn cuts(&self) -> watch::Receiver<Cut> {
        self.cut.subscribe()
    }

    /// How much longer a cut lasts; nothing where it is none.
    pub(super) fn remains(&self, cut: Cut) -> Option<Duration> {
        if cut.over {
            return Some(Duration::MAX);
        }
        cut.until.checked_sub(self.clock.monotonic()).filter(|left| !left.is_zero())
    }

    pub(super) fn is_cut(&self) -> bool {
        let cut = *self.cut.borrow();
        self.remains(cut).is_some()
    }

    /// Has it given back when the broker restarts, and when the process is gone.
    pub(super) fn hold(&self, held: Weak<dyn Sever>) {
        self.held.add(held);
    }

    /// Has it ended when the process is gone.
    pub(super) fn read(&self, reader: Weak<dyn Sever>) {
        self.reading.add(reader);
        if self.cut.borrow().over {
            self.reading.sever();
        }
    }

    /// What `future` gives, unless the connection is cut before.
    pub(super) async fn reach<T>(
        &self,
        operation: Operation,
        about: &str,
        future: impl Future<Output = T> + Send,
    ) -> Result<T, TransportError> {
        let mut cuts = self.cut.subscribe();
        let cut = *cuts.borrow_and_update();
        if self.remains(cut).is_some() {
            return Err(self.lost(operation).about(about));
        }
        tokio::select! {
            biased;
            // It has no end but the link's own, which outlives this call.
            _ = cuts.changed() => Err(self.lost(operation).about(about)),
            value = future => Ok(value),
        }
    }

    /// What a cut connection answers.
    pub(super) fn lost(&self, operation: Operation) -> TransportError {
        let error = TransportError::new(ErrorKind::Disconnected, operation);
        if self.cut.borrow().over {
            error.detail("the process is gone, says the fault plan").retry(false)
        } else {
            error.detail("the broker is not reached, says the fault plan")
        }
    }
}

/// Whether `of` means `principal`.
pub(super) fn is(principal: &Principal, of: &Filter) -> bool {
    let (kind, name) = principal.inbox_tokens();
    Subject::new(format!("{kind}.{name}")).is_ok_and(|tokens| of.matches(&tokens))
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("principal", &self.principal)
            .field("cut", &*self.cut.borrow())
            .finish_non_exhaustive()
    }
}
