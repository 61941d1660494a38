//! The suite of stores of shared state: every bullet of
//! [`KeyValue`](mesh_core::store::KeyValue) as a case.
//!
//! ```
//! use std::sync::Arc;
//!
//! use async_trait::async_trait;
//! use mesh_core::store::{BucketName, KeyValue};
//! use mesh_testkit::state::{self, StateBed, StateHarness};
//! use mesh_testkit::suite::{Outcome, StartError};
//!
//! struct Mine;
//!
//! #[async_trait]
//! impl StateHarness for Mine {
//!     async fn start(&self) -> Result<Arc<dyn StateBed>, StartError> {
//!         Err("a store of one's own is started here".into())
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let report = state::run(&Mine).await;
//! let tried = report.rows().iter().filter(|(_, outcome)| !matches!(outcome, Outcome::Untried(_)));
//! assert_eq!(report.failures().count(), tried.count());
//! # });
//! ```

mod bench;
mod cases;
mod harness;

use crate::context::CaseResult;
use crate::suite::{Outcome, Report, execute};

use bench::Bench;
pub use harness::{StateBed, StateHarness, StateHook};

type Run = for<'a> fn(&'a Bench) -> std::pin::Pin<Box<dyn Future<Output = CaseResult> + Send + 'a>>;

/// One bullet of the contract and its proof.
#[derive(Debug, Clone, Copy)]
pub struct StateCase {
    name: &'static str,
    hook: Option<StateHook>,
    run: Run,
}

impl StateCase {
    /// The name: the first word of the bullet.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// What its harness must be able to do beyond starting a store.
    #[must_use]
    pub fn hook(&self) -> Option<StateHook> {
        self.hook
    }
}

/// A case named like its function, perhaps with what it needs.
macro_rules! case {
    ($run:ident) => {
        $crate::state::StateCase {
            name: stringify!($run),
            hook: None,
            run: |bench| Box::pin($run(bench)),
        }
    };
    ($run:ident, by $hook:ident) => {
        $crate::state::StateCase { hook: Some($crate::state::StateHook::$hook), ..case!($run) }
    };
}

use case;

/// Every case, in the order of the contract.
pub fn cases() -> impl Iterator<Item = StateCase> {
    cases::CASES.iter().copied()
}

/// Runs every case, one after another, each with a store of its own.
///
/// Cases that need what the harness does not offer are shown as
/// [`Untried`](Outcome::Untried) and are not run.
pub async fn run(harness: &dyn StateHarness) -> Report {
    let mut rows = Vec::new();
    for case in cases() {
        rows.push((case.name, run_case(harness, &case).await));
    }
    Report { rows }
}

/// Runs one case.
pub async fn run_case(harness: &dyn StateHarness, case: &StateCase) -> Outcome {
    if let Some(hook) = case.hook.filter(|hook| !harness.offers(*hook)) {
        return Outcome::Untried(hook.into());
    }
    let bed = match harness.start().await {
        Ok(bed) => bed,
        Err(error) => return Outcome::Failed(format!("no store: {error}")),
    };
    let bench = Bench::new(bed, harness.lifetime(), harness.patience());
    let outcome = execute((case.run)(&bench), harness.patience() * 6, Outcome::Passed).await;
    bench.stop().await;
    outcome
}
