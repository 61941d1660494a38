//! The transport conformance suite: one case for each guarantee in the port contracts.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use libtest_mimic::{Arguments, Trial};
use mesh_core::port::Capability;

pub use crate::adapter::context::{Case, Failure};
use crate::adapter::context::{CaseFn, CaseResult, Context};
pub use crate::adapter::harness::{
    FaultyHarness, Harness, Hook, HookError, StartError, TestBroker,
};

/// Returns every case, in the order of the port documentation.
pub fn cases() -> impl Iterator<Item = Case> {
    crate::adapter::cases::all()
}

/// Runs every case, one after another.
pub async fn run(harness: &dyn Harness) -> Report {
    let mut rows = Vec::new();
    for case in cases() {
        rows.push((case.name(), run_case(harness, &case).await));
    }
    Report { rows }
}

/// Runs one case within the harness's case timeout.
pub async fn run_case(harness: &dyn Harness, case: &Case) -> Outcome {
    let (run, success) = match select(harness, case) {
        Ok(selected) => selected,
        Err(skipped) => return skipped,
    };
    let context = Context::new(harness);
    let outcome = execute(run(&context), harness.case_timeout(), success).await;
    context.stop().await;
    outcome
}

/// Runs a transport or store case. A panic or a timeout fails only this case.
pub(crate) async fn execute(
    case: impl Future<Output = CaseResult> + Send,
    timeout: Duration,
    success: Outcome,
) -> Outcome {
    match tokio::time::timeout(timeout, AssertUnwindSafe(case).catch_unwind()).await {
        Ok(Ok(Ok(()))) => success,
        Ok(Ok(Err(failure))) => Outcome::Failed(failure.to_string()),
        Ok(Err(panic)) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Outcome::Failed(format!("panicked: {}", text.unwrap_or("no message")))
        }
        Err(_) => Outcome::Failed(format!("timed out after {timeout:?}")),
    }
}

/// Returns the function to run and its outcome on success, or the reason for skipping the case.
fn select(harness: &dyn Harness, case: &Case) -> Result<(CaseFn, Outcome), Outcome> {
    let declared = harness.capabilities();
    let lacks = |capability: &Capability| !declared.contains(capability);
    let (missing, fallback) =
        match (case.port.filter(lacks), case.required_capability.filter(lacks)) {
            // If the transport lacks the whole port, run only the fallback that checks that the
            // port is unsupported.
            (Some(port), _) => (port, case.fallback.filter(|_| case.required_capability.is_none())),
            (None, Some(required)) => (required, case.fallback),
            (None, None) => {
                let hook = case.hook.filter(|hook| !harness.supports(*hook));
                return hook.map_or(Ok((case.run, Outcome::Passed)), |hook| {
                    Err(Outcome::MissingHook(hook))
                });
            }
        };
    fallback.map(|run| (run, Outcome::Unsupported(missing))).ok_or(Outcome::Skipped(missing))
}

/// The `main` function of a test binary with `harness = false`. It runs the [`trials`] with the
/// arguments of `cargo test`.
pub fn main(harnesses: Vec<(&'static str, Arc<dyn Harness>)>) -> ExitCode {
    libtest_mimic::run(&Arguments::from_args(), trials(harnesses)).exit_code()
}

/// Returns one test per harness and case, named `<harness>::<case>`. A case that does not apply is
/// ignored, and its name includes the reason.
#[must_use]
pub fn trials(harnesses: Vec<(&'static str, Arc<dyn Harness>)>) -> Vec<Trial> {
    let trial = |name: &str, harness: Arc<dyn Harness>, case: Case| {
        let skipped = select(&*harness, &case).err().map(|reason| format!(" ({reason})"));
        let name = format!("{name}::{}{}", case.name(), skipped.as_deref().unwrap_or(""));
        let test = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            match runtime.block_on(run_case(&*harness, &case)) {
                Outcome::Failed(cause) => Err(cause.into()),
                _ => Ok(()),
            }
        };
        Trial::test(name, test).with_ignored_flag(skipped.is_some())
    };
    let all = harnesses.into_iter();
    all.flat_map(|(name, harness)| cases().map(move |case| trial(name, Arc::clone(&harness), case)))
        .collect()
}

/// The result of one case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The guarantee holds.
    Passed,
    /// The capability is not declared, and the transport behaves as documented for that situation,
    /// usually by returning `Unsupported`.
    Unsupported(Capability),
    /// The capability is not declared, so the case does not apply.
    Skipped(Capability),
    /// The harness lacks a feature that the case needs.
    MissingHook(Hook),
    /// The guarantee does not hold.
    Failed(String),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed => f.write_str("passed"),
            Self::Unsupported(capability) => {
                write!(f, "passed: {capability:?} is unsupported, as declared")
            }
            Self::Skipped(capability) => write!(f, "skipped: {capability:?} is not declared"),
            Self::MissingHook(hook) => write!(f, "skipped: {hook}"),
            Self::Failed(cause) => write!(f, "FAILED: {cause}"),
        }
    }
}

/// The outcomes of all cases, in the order of the port documentation. `Display` prints a table and
/// the [summary](Self::summary).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub(crate) rows: Vec<(&'static str, Outcome)>,
}

impl Report {
    /// Returns the name and outcome of each case.
    #[must_use]
    pub fn rows(&self) -> &[(&'static str, Outcome)] {
        &self.rows
    }

    /// Returns the outcome of the named case.
    #[must_use]
    pub fn outcome(&self, case: &str) -> Option<&Outcome> {
        let row = self.rows.iter().find(|(name, _)| *name == case);
        row.map(|(_, outcome)| outcome)
    }

    /// Returns the names of the failed cases.
    pub fn failures(&self) -> impl Iterator<Item = &'static str> {
        let failed = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_));
        let rows = self.rows.iter();
        rows.filter(move |(_, outcome)| failed(outcome)).map(|(name, _)| *name)
    }

    /// Returns a line such as `26 passed, 6 unsupported, 96 skipped, 0 failed`.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut counts = [0; 4];
        for (_, outcome) in &self.rows {
            let kind = match outcome {
                Outcome::Passed => 0,
                Outcome::Unsupported(_) => 1,
                Outcome::Skipped(_) | Outcome::MissingHook(_) => 2,
                Outcome::Failed(_) => 3,
            };
            counts[kind] += 1;
        }
        let [passed, unsupported, skipped, failed] = counts;
        format!("{passed} passed, {unsupported} unsupported, {skipped} skipped, {failed} failed")
    }

    /// Asserts that no case failed.
    ///
    /// # Panics
    /// Panics with the whole table otherwise.
    #[track_caller]
    #[expect(clippy::panic, reason = "test assertion")]
    pub fn assert_passed(&self) {
        if self.failures().next().is_some() {
            panic!("conformance cases failed:\n{self}");
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.rows.iter().map(|(name, _)| name.len()).max();
        let width = width.unwrap_or_default();
        for (name, outcome) in &self.rows {
            writeln!(f, "{name:width$}  {outcome}")?;
        }
        f.write_str(&self.summary())
    }
}
