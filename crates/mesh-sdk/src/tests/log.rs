//! Captures the spans and warnings of one test.
//!
//! All tests share a global subscriber that writes to a thread-local log. `tracing` caches callsite
//! interest globally, so a per-thread subscriber would miss callsites that another thread reached
//! first.

use std::cell::RefCell;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

thread_local! {
    static LOG: RefCell<Option<Log>> = const { RefCell::new(None) };
}

/// The spans and warnings of this crate on this thread.
#[derive(Debug, Clone, Default)]
pub(super) struct Log {
    /// The fields of each span. The span's name is stored as the field `span`.
    pub(super) spans: Vec<Fields>,
    pub(super) warnings: Vec<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Fields(pub(super) Vec<(&'static str, String)>);

impl Log {
    /// Starts capturing on the current thread.
    pub(super) fn start_capture() {
        let _first = idle_dispatcher();
        // This fails harmlessly if another test has already installed the subscriber.
        let _ = tracing::subscriber::set_global_default(ThreadLocalSubscriber);
        LOG.set(Some(Self::default()));
    }

    /// Returns everything captured so far.
    pub(super) fn read() -> Self {
        LOG.with_borrow(|log| log.clone().unwrap_or_default())
    }
}

/// Returns a dispatcher to hold while a test installs its subscriber.
///
/// While a process has one dispatcher, any thread that reaches a callsite first can disable it for
/// all. This one enables no level, so that no callsite is reached until there are two.
pub(crate) fn idle_dispatcher() -> Dispatch {
    Dispatch::new(tracing_subscriber::fmt().with_max_level(LevelFilter::OFF).finish())
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.0.push((field.name(), format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.name(), value.to_owned()));
    }
}

struct ThreadLocalSubscriber;

fn with_log<T>(f: impl FnOnce(&mut Log) -> T) -> Option<T> {
    LOG.with_borrow_mut(|log| log.as_mut().map(f))
}

impl Subscriber for ThreadLocalSubscriber {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> tracing::subscriber::Interest {
        tracing::subscriber::Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let relevant = metadata.is_span() || *metadata.level() <= Level::WARN;
        relevant && metadata.target().starts_with("mesh_sdk") && with_log(|_| ()).is_some()
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut fields = Fields(vec![("span", span.metadata().name().to_owned())]);
        span.record(&mut fields);
        let number = with_log(|log| {
            log.spans.push(fields);
            log.spans.len()
        });
        Id::from_u64(number.unwrap_or(1) as u64)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        let index = usize::try_from(span.into_u64()).unwrap() - 1;
        with_log(|log| log.spans.get_mut(index).map(|fields| values.record(fields)));
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let values = Vec::from_iter(fields.0.into_iter().map(|(_, value)| value));
        with_log(|log| log.warnings.push(values.join(" ")));
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
