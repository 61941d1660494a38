//! What the consumer reports about itself.

use std::collections::BTreeMap;

use mesh_core::port::{ErrorKind, Operation, SubscriberState, TransportError};
use mesh_core::subject::Filter;
use mesh_core::topology::Topology;

use super::dispatch::Dispatcher;
use super::handler::Handler;
use crate::worker::SubscriptionState;

/// The consumer's part of [`Health`](crate::Health), which describes each value.
#[derive(Default)]
pub(crate) struct ConsumerHealth {
    pub(crate) subscriptions: BTreeMap<Filter, SubscriptionState>,
    pub(crate) awaiting_handler: usize,
    pub(crate) awaiting_key: usize,
    pub(crate) awaiting_retry: usize,
    pub(crate) awaiting_store: usize,
    pub(crate) awaiting_dead_letter: usize,
    pub(crate) is_blocked: bool,
    pub(crate) is_outage: bool,
    pub(crate) is_standby: bool,
    pub(crate) is_stalled: bool,
}

impl ConsumerHealth {
    pub(super) fn new(dispatcher: &Dispatcher, worker: &SubscriptionState) -> Self {
        let Dispatcher { pool, runner, registry, window, .. } = dispatcher;
        let mut consumer = window.state();
        let awaiting_retry = dispatcher.waiting_retries();
        let is_full = consumer.full || pool.is_out_of_memory();
        let is_blocked = awaiting_retry > 0 && is_full && pool.has_free_handler();
        if is_blocked && consumer.full {
            let error = TransportError::new(ErrorKind::Full, Operation::Consume);
            consumer.error.get_or_insert(error.with_detail(window.advice));
        }
        let state = |handler: &Handler| match (worker, delivery_error(handler, &consumer)) {
            (SubscriptionState::Active, Some(error)) => SubscriptionState::Lost(error),
            (state, _) => state.clone(),
        };
        Self {
            subscriptions: registry
                .handlers()
                .iter()
                .map(|it| (it.name.clone(), state(it)))
                .collect(),
            awaiting_handler: dispatcher.awaiting_handler.get(),
            awaiting_key: dispatcher.ordering_blocked.get(),
            awaiting_retry,
            awaiting_store: runner.awaiting_store.get(),
            awaiting_dead_letter: dispatcher.awaiting_dead_letter.get(),
            is_blocked,
            is_outage: awaiting_retry > 0 && runner.is_outage(),
            is_standby: consumer.standby,
            is_stalled: pool.is_stalled(),
        }
    }
}

/// Returns why an open subscription does not deliver what `handler` expects.
pub(super) fn delivery_error(
    handler: &Handler,
    consumer: &SubscriberState,
) -> Option<TransportError> {
    let is_missing = |filter| {
        let wanted = Filter::new(Topology::events(filter).to_string()).ok();
        wanted
            .zip(consumer.filters.as_ref())
            .is_some_and(|(wanted, filters)| !filters.iter().any(|filter| filter.contains(&wanted)))
    };
    let detail = if handler.pattern.filters().iter().any(is_missing) {
        "the consumer lacks this pattern; run `mesh apply` with the module's manifest"
    } else if handler.key_fn.is_some() && !consumer.ordered {
        "the consumer is no longer ordered; run `mesh apply` with the module's manifest"
    } else {
        return consumer.error.clone();
    };
    let error = TransportError::new(ErrorKind::NotFound, Operation::Consume);
    Some(error.with_subject(&handler.name).with_detail(detail))
}
