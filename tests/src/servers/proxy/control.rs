//! The faults that a test has requested, shared with all forwarding tasks.

use std::time::Duration;

use tokio::sync::watch;

use super::Direction;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    directions: [DirectionState; 2],
    pub(super) delay: Duration,
    /// The number of times that all connections were cut.
    pub(super) cuts: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DirectionState {
    pub(super) stalled: bool,
    pub(super) time_per_byte: Duration,
    /// The number of times that a test has closed this direction. Each connection records the count
    /// when it opens, and closes this direction when the count changes.
    pub(super) close_count: u64,
}

impl State {
    pub(super) fn direction_mut(&mut self, direction: Direction) -> &mut DirectionState {
        &mut self.directions[direction as usize]
    }
}

pub(super) struct FaultControl {
    state: watch::Sender<State>,
}

/// The view of the fault state for one direction of one connection.
pub(super) struct Gate {
    state: watch::Receiver<State>,
    direction: Direction,
    initial_close_count: u64,
}

/// The result of [`Gate::try_io`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum IoAttempt<T> {
    /// The operation ran and returned this value.
    Done(T),
    /// This direction is stalled. Retry after the state changes.
    Stalled,
    /// This direction is closed.
    Closed,
}

impl FaultControl {
    pub(super) fn new() -> Self {
        Self { state: watch::Sender::new(State::default()) }
    }

    /// Updates the state. Forwarding tasks hold a read lock during I/O, so none of them uses the
    /// old state after this returns.
    pub(super) fn update(&self, update: impl FnOnce(&mut State)) {
        self.state.send_modify(update);
    }

    /// Returns a future that completes the next time that the test cuts all connections.
    pub(super) fn next_cut(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut state = self.state.subscribe();
        let before = state.borrow().cuts;
        async move {
            // No more cuts can happen once the sender is dropped.
            if state.wait_for(|state| state.cuts != before).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    pub(super) fn gate(&self, direction: Direction) -> Gate {
        let state = self.state.subscribe();
        let initial_close_count = state.borrow().directions[direction as usize].close_count;
        Gate { state, direction, initial_close_count }
    }
}

impl Gate {
    /// Runs a non-blocking `operation` if this direction is open. The state cannot change while it
    /// runs.
    pub(super) fn try_io<T>(&mut self, operation: impl FnOnce() -> T) -> IoAttempt<T> {
        let state = self.state.borrow_and_update();
        let current = state.directions[self.direction as usize];
        if current.close_count != self.initial_close_count {
            IoAttempt::Closed
        } else if current.stalled {
            IoAttempt::Stalled
        } else {
            IoAttempt::Done(operation())
        }
    }

    pub(super) fn transfer_time(&self, bytes: usize) -> Duration {
        let time_per_byte = self.state.borrow().directions[self.direction as usize].time_per_byte;
        time_per_byte * u32::try_from(bytes).unwrap_or(u32::MAX)
    }

    pub(super) fn delay(&self) -> Duration {
        match self.direction {
            Direction::ToClient => self.state.borrow().delay,
            Direction::ToServer => Duration::ZERO,
        }
    }

    /// Waits until the state has changed since the last [`try_io`](Self::try_io). Never completes
    /// if the sender is dropped.
    pub(super) async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
