//! Counters: a struct of totals to read, a struct of atomics to count with, and the totals by name.

/// Makes both structs of one list of fields. The atomics are for the module that counts.
macro_rules! counted {
    (
        $(#[$what:meta])*
        pub struct $totals:ident, pub(super) struct $atomics:ident {
            $($(#[doc = $doc:literal])* $name:ident,)*
        }
    ) => {
        $(#[$what])*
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
            /// Each by its name, in the order of the fields.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }
    };
}

pub(crate) use counted;

/// Adds one to `counter`.
pub(crate) fn increment(counter: &std::sync::atomic::AtomicU64) {
    counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
}
