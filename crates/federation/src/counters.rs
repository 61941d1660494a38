//! A macro that defines a set of named counters.

/// Defines two structs from one list of fields: a public snapshot of the totals, and the atomic
/// counters that the defining module increments.
macro_rules! define_counters {
    (
        $(#[$attribute:meta])*
        pub struct $totals:ident, pub(super) struct $atomics:ident {
            $($(#[doc = $doc:literal])* $name:ident,)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct $totals {
            $($(#[doc = $doc])* pub $name: u64,)*
        }

        #[derive(Debug, Default)]
        pub(super) struct $atomics {
            $(pub(super) $name: std::sync::atomic::AtomicU64,)*
        }

        impl $atomics {
            pub(super) fn read(&self) -> $totals {
                $totals { $($name: self.$name.load(std::sync::atomic::Ordering::Relaxed),)* }
            }
        }

        impl $totals {
            /// Iterates over the names and values of the counters, in field order.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }
    };
}

pub(crate) use define_counters;

/// Adds one to `counter`.
pub(crate) fn increment(counter: &std::sync::atomic::AtomicU64) {
    counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
}
