use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mesh_core::event::DeliverySettings;
use mesh_core::port::Reason;
use mesh_core::subject::{Filter, Subject, SubjectError};

use crate::error::SubscribeError;
use crate::event::{HandlerError, ReceivedEvent};
use crate::pointer::JsonPointer;

pub(crate) type Function<T> =
    Box<dyn Fn(T) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

pub(crate) enum Callback {
    Event(Function<ReceivedEvent>),
    Batch(Function<Vec<ReceivedEvent>>, BatchLimits),
}

/// When a batch starts. `mesh-service` and `mesh runtime` offer batches to their users.
#[derive(Debug, Clone, Copy)]
pub struct BatchLimits {
    pub(crate) size: usize,
    pub(crate) wait: Duration,
}

/// The size or the wait of a batch is out of range.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("a batch needs a size from 1 to 10,000, and a wait of at most 60 s")]
pub struct InvalidBatch;

impl BatchLimits {
    /// Starts a batch when it has `size` events, or its first one has waited for `wait`.
    ///
    /// # Errors
    /// [`InvalidBatch`].
    pub fn new(size: usize, wait: Duration) -> Result<Self, InvalidBatch> {
        let sizes = 1..=DeliverySettings::MAX_IN_FLIGHT.into();
        let is_valid = sizes.contains(&size) && wait <= Duration::from_mins(1);
        is_valid.then_some(Self { size, wait }).ok_or(InvalidBatch)
    }
}

/// Computes the ordering key of an event, or the reason why it has none.
pub(crate) type KeyFn = Arc<dyn Fn(&ReceivedEvent) -> Result<String, Reason> + Send + Sync>;

/// The pattern and ordering of a subscription.
///
/// [`Broker::subscribe`](crate::Broker::subscribe) also accepts a filter over `<module>.<event>`
/// directly, as a string or a [`Filter`].
///
/// ```
/// use mesh_sdk::SubscribeOptions;
///
/// let by_account = SubscribeOptions::new("ledger.>".parse()?).ordered_by(|event| {
///     event.decode::<serde_json::Value>().map_or_else(|_| String::new(), |data| data["account"].to_string())
/// });
/// # Ok::<(), mesh_core::subject::SubjectError>(())
/// ```
#[derive(Clone)]
pub struct SubscribeOptions {
    pub(crate) pattern: Filter,
    pub(crate) key_fn: Option<KeyFn>,
}

impl SubscribeOptions {
    /// Selects the events that match `pattern`. They are handled concurrently, in no particular
    /// order. The pattern has the same [syntax](mesh_core::event::EventPattern) as in a manifest.
    #[must_use]
    pub fn new(pattern: Filter) -> Self {
        Self { pattern, key_fn: None }
    }

    /// Handles events with the same key one at a time, in stream order, even if they match different
    /// subscriptions. Events with different keys still run concurrently. The manifest must have
    /// `ordered = true` under `[delivery]`.
    ///
    /// An event that is being retried blocks later events with its key until it succeeds or is
    /// dead-lettered. See [Ordering by key](crate#ordering-by-key) for the guarantees.
    ///
    /// `key` is called once per event on the task that reads the consumer, so it should be fast. If
    /// it panics, the event is dead-lettered.
    #[must_use]
    pub fn ordered_by<K, F>(mut self, key: F) -> Self
    where
        F: Fn(&ReceivedEvent) -> K + Send + Sync + 'static,
        K: ToString,
    {
        self.key_fn = Some(Arc::new(move |event| Ok(key(event).to_string())));
        self
    }

    /// Like [`ordered_by`](Self::ordered_by), with a value in the event's data as the key. `7`, `7.0`
    /// and `"7"` are the same key, and `null` is a key too. An event that lacks the value has no place in
    /// the order, so it becomes an `undecodable` dead letter.
    ///
    /// ```
    /// # use mesh_sdk::SubscribeOptions;
    /// let by_account = SubscribeOptions::new("ledger.>".parse()?).ordered_by_pointer("/account".parse()?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn ordered_by_pointer(mut self, pointer: JsonPointer) -> Self {
        self.key_fn = Some(Arc::new(move |received| {
            let missing = || Reason::undecodable(format!("data: no ordering key at {pointer}"));
            pointer.key(received.event.data()).ok_or_else(missing)
        }));
        self
    }
}

impl From<Filter> for SubscribeOptions {
    fn from(pattern: Filter) -> Self {
        Self::new(pattern)
    }
}

impl From<Subject> for SubscribeOptions {
    fn from(subject: Subject) -> Self {
        Self::new(subject.into())
    }
}

impl TryFrom<&str> for SubscribeOptions {
    type Error = SubjectError;
    fn try_from(pattern: &str) -> Result<Self, SubjectError> {
        Filter::new(pattern).map(Self::new)
    }
}

impl TryFrom<String> for SubscribeOptions {
    type Error = SubjectError;
    fn try_from(pattern: String) -> Result<Self, SubjectError> {
        Filter::new(pattern).map(Self::new)
    }
}

impl fmt::Debug for SubscribeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SubscribeOptions")
            .field("pattern", &self.pattern)
            .field("ordered", &self.key_fn.is_some())
            .finish()
    }
}

/// Event handlers that [`Broker::subscribe_all`](crate::Broker::subscribe_all) registers together.
#[derive(Default)]
pub struct Handlers(pub(crate) Vec<Result<(SubscribeOptions, Callback), SubscribeError>>);

impl Handlers {
    /// Creates an empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a handler, with the arguments of [`Broker::subscribe`](crate::Broker::subscribe).
    /// `subscribe_all` reports an invalid pattern.
    #[must_use]
    pub fn on<P, F, W>(mut self, pattern: P, handler: F) -> Self
    where
        P: TryInto<SubscribeOptions>,
        SubscribeError: From<P::Error>,
        F: Fn(ReceivedEvent) -> W + Send + Sync + 'static,
        W: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let callback = Callback::Event(Box::new(move |event| handler(event).boxed()));
        self.0.push(pattern.try_into().map(|options| (options, callback)).map_err(Into::into));
        self
    }

    /// Adds a handler that takes batches. Its task has no context, so it must pass on that of an event.
    #[doc(hidden)]
    #[must_use]
    pub fn on_batch<F, W>(
        mut self,
        options: SubscribeOptions,
        limits: BatchLimits,
        handler: F,
    ) -> Self
    where
        F: Fn(Vec<ReceivedEvent>) -> W + Send + Sync + 'static,
        W: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let callback = Callback::Batch(Box::new(move |events| handler(events).boxed()), limits);
        self.0.push(Ok((options, callback)));
        self
    }
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().flatten().map(|(options, _)| options)).finish()
    }
}
