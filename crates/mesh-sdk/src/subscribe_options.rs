use std::fmt;
use std::sync::Arc;

use mesh_core::manifest::EventPattern;
use mesh_core::subject::{Filter, Subject, SubjectError};

use crate::event::ReceivedEvent;

/// Computes the ordering key of an event.
pub(crate) type KeyFn = Arc<dyn Fn(&ReceivedEvent) -> String + Send + Sync>;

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
    /// order. As in a manifest, `>` is equivalent to `*.>`.
    #[must_use]
    pub fn new(pattern: Filter) -> Self {
        let pattern = EventPattern::restrict_to_events(pattern.clone()).unwrap_or(pattern);
        Self { pattern, key_fn: None }
    }

    /// Handles events with the same key one at a time, in arrival order. Events with different keys
    /// still run concurrently.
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
        self.key_fn = Some(Arc::new(move |event| key(event).to_string()));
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
