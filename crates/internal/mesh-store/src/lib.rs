#![doc = include_str!("../README.md")]

mod database;
mod dedup;
mod error;
mod key;
mod kv;
mod locks;
mod options;
mod store;
mod time;
mod writer;
mod writer_thread;

#[cfg(test)]
mod tests;

pub use dedup::DedupStats;
pub use error::OpenError;
pub use kv::{BucketOptions, StoreBucket};
pub use options::{DedupLimits, Durability, StoreOptions};
pub use store::Store;
