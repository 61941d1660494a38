//! The conformance suite for key-value stores: one case for each guarantee of
//! [`KeyValue`](mesh_core::store::KeyValue).
//!
//! ```
//! use std::sync::Arc;
//!
//! use async_trait::async_trait;
//! use mesh_core::store::{BucketName, KeyValue};
//! use mesh_conformance::adapter::kv::{self, StoreHarness, TestStore};
//! use mesh_conformance::adapter::suite::{Outcome, StartError};
//!
//! struct MyHarness;
//!
//! #[async_trait]
//! impl StoreHarness for MyHarness {
//!     async fn start(&self) -> Result<Arc<dyn TestStore>, StartError> {
//!         Err("start your store here".into())
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let report = kv::run(&MyHarness).await;
//! let rows = report.rows().iter();
//! let executed = rows.filter(|(_, outcome)| !matches!(outcome, Outcome::MissingHook(_)));
//! assert_eq!(report.failures().count(), executed.count());
//! # });
//! ```

mod cases;
mod fixture;
mod harness;

use fixture::StoreFixture;
pub use harness::{StoreHarness, StoreHook, TestStore};

use crate::adapter::context::CaseResult;
use crate::adapter::suite::{Outcome, Report, execute};

type CaseFn =
    for<'a> fn(&'a StoreFixture) -> std::pin::Pin<Box<dyn Future<Output = CaseResult> + Send + 'a>>;

/// A conformance case, which tests one guarantee of the key-value contract.
#[derive(Debug, Clone, Copy)]
pub struct StoreCase {
    name: &'static str,
    hook: Option<StoreHook>,
    run: CaseFn,
}

impl StoreCase {
    /// Returns the name by which the port documentation cites this case.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the optional harness feature that the case requires.
    #[must_use]
    pub fn hook(&self) -> Option<StoreHook> {
        self.hook
    }
}

/// Declares a case named after its function: `case!(f)` or `case!(f, by Hook)`.
macro_rules! case {
    ($run:ident) => {
        $crate::adapter::kv::StoreCase {
            name: stringify!($run),
            hook: None,
            run: |fixture| Box::pin($run(fixture)),
        }
    };
    ($run:ident, by $hook:ident) => {
        $crate::adapter::kv::StoreCase {
            hook: Some($crate::adapter::kv::StoreHook::$hook),
            ..case!($run)
        }
    };
}

use case;

/// Returns every case, in the order of the port documentation.
pub fn cases() -> impl Iterator<Item = StoreCase> {
    cases::CASES.iter().copied()
}

/// Runs every case, one after another, each against a new store.
///
/// Cases that need an unsupported hook are skipped and reported as
/// [`MissingHook`](Outcome::MissingHook).
pub async fn run(harness: &dyn StoreHarness) -> Report {
    let mut rows = Vec::new();
    for case in cases() {
        rows.push((case.name, run_case(harness, &case).await));
    }
    Report { rows }
}

/// Runs one case.
pub async fn run_case(harness: &dyn StoreHarness, case: &StoreCase) -> Outcome {
    if let Some(hook) = case.hook.filter(|hook| !harness.supports(*hook)) {
        return Outcome::MissingHook(hook.into());
    }
    let store = match harness.start().await {
        Ok(store) => store,
        Err(error) => return Outcome::Failed(format!("cannot start the store: {error}")),
    };
    let fixture = StoreFixture::new(store, harness.ttl(), harness.operation_timeout());
    let outcome =
        execute((case.run)(&fixture), harness.operation_timeout() * 6, Outcome::Passed).await;
    fixture.stop().await;
    outcome
}
