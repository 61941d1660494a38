//! Starts and stops a node's modules to match its stored declaration, and supervises their processes.
//!
//! The host reports the state of each module, and the controller continues or halts a rollout according
//! to those reports. A process is *ready* once it has connected and registered its handlers.
//!
//! ```text
//!             ready             ready for `stable_for`
//!  Starting ─────────▶ Running ────────────────────────▶ Running and stable
//!     │                   │                                  │      ▲
//!     │ exits, or is      │ exits                      exits │      │ ready for `stable_for`
//!     ▼ not ready in time ▼                                  ▼      │
//!     └───────────────────┴─────────────────────────────────▶ Failed
//! ```
//!
//! A process that exits is restarted with a backoff. One that is not ready in time keeps running,
//! because it may only be slow. In both cases, the module stays `Failed` until it is stable, so that a
//! module that keeps crashing does not look healthy in between. Its last error stays in the report
//! until the release changes, so that the controller also learns of a crash between two reports.
//!
//! A release can also start normally and yet break a tool. If a tool worked in the previous process and
//! has only failed in this one, the module fails instead of becoming stable, until a call succeeds.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mesh_core::name::{ModuleName, ToolName};
use mesh_core::port::Reason;
use mesh_core::time::Backoff;
use mesh_manifest::{Readiness, Run};

use super::dir::Declared;
use super::files::{CREDENTIAL, MANIFEST, MODULES, PROVISIONS, READY_FILE, STATE, open_secrets};
use super::{Host, LastError, Process, ProcessState, RETRY_DELAY};
use crate::messages::{ModuleReport, ModuleSpec, ModuleState, run_digest};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How much of a failed process's output is reported.
const FAILURE_OUTPUT_BYTES: usize = 2048;
/// The delay before a restart. A run that lasts for `max` resets it.
const RESTART: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(60) };

/// The future that supervises or stops each module. Replacing one cancels it.
type Tasks<'a> = BTreeMap<ModuleName, BoxFuture<'a, ()>>;

impl Host {
    /// Applies each stored declaration. It never returns.
    pub(super) async fn converge(&self) {
        let mut declarations = self.declared.subscribe();
        let mut tasks = Tasks::new();
        let mut last_error = LastError::default();
        loop {
            let latest = declarations.borrow_and_update().clone();
            let mut failed = false;
            if let Some(declared) = latest {
                let copy = declared.clone();
                let node = self.node.clone();
                let result = self.blocking(move |dir| copy.install(dir, &node)).await;
                failed = last_error.log(&result, "cannot write the declared files; retrying");
                let file_error = result.err().map(|error| error.to_string());
                self.update_tasks(&declared, file_error, &mut tasks);
            }
            // The tasks borrow the host, so they are polled here instead of being spawned.
            let run_tasks = poll_fn(|context| {
                tasks.retain(|_, task| task.poll_unpin(context).is_pending());
                Poll::Pending
            });
            tokio::select! {
                () = run_tasks => {}
                _ = declarations.changed() => {}
                () = self.clock.sleep(RETRY_DELAY), if failed => {}
            }
        }
    }

    /// Restarts the modules whose release has changed, and stops those that are not declared.
    fn update_tasks<'a>(&'a self, new: &Declared, error: Option<String>, tasks: &mut Tasks<'a>) {
        let mut status = self.status.borrow().clone();
        let mut previous = std::mem::take(&mut status.modules);
        for module in &new.spec.modules {
            let Some(run) = &module.run else { continue };
            let name = module.name.clone();
            let digest = module.digest.unwrap_or_else(|| run_digest(run));
            let unchanged = previous.remove(&name).filter(|report| report.digest == digest);
            let report = unchanged.unwrap_or_else(|| {
                tasks.insert(name.clone(), self.supervise(self.process(module, run)).boxed());
                ModuleReport {
                    name,
                    digest,
                    state: ModuleState::Starting,
                    stable: false,
                    restarts: 0,
                    error: None,
                    output: String::new(),
                }
            });
            status.modules.insert(report.name.clone(), report);
        }
        for name in previous.into_keys() {
            tasks.insert(name.clone(), async move { self.runtime.stop(&name).await }.boxed());
        }
        status.applied = Some(new.revision);
        status.file_error = error;
        status.logs.clone_from(&new.spec.logs);
        self.status.send_replace(status);
    }

    fn process(&self, module: &ModuleSpec, run: &Run) -> Process {
        let root = self.dir.root.join(MODULES).join(module.name.as_str());
        Process {
            name: module.name.clone(),
            version: module.version.clone(),
            run: run.clone(),
            // A declaration whose secrets cannot be opened is never stored.
            secrets: open_secrets(module, &self.dir).unwrap_or_default(),
            manifest: root.join(MANIFEST),
            ready_file: root.join(READY_FILE),
            credential: root.join(CREDENTIAL),
            provisions: root.join(PROVISIONS),
            state: root.join(STATE),
        }
    }

    /// Keeps a module running.
    async fn supervise(&self, process: Process) {
        let name = &process.name;
        let mut failures = 0_u32;
        loop {
            tracing::info!(module = %name, "starting the module");
            let mut uptime = Duration::ZERO;
            match self.runtime.start(&process).await {
                Ok(()) => {
                    let started = self.clock.monotonic();
                    let exit = self.watch(name, process.run.readiness).await;
                    uptime = self.clock.monotonic().saturating_sub(started);
                    self.fail(name, &exit, &self.runtime.output(name).latest);
                }
                Err(error) => self.fail(name, &error.to_string(), ""),
            }
            failures = if uptime < RESTART.max { failures.saturating_add(1) } else { 1 };
            self.clock.sleep(RESTART.max_delay(failures - 1)).await;
            self.update_module(name, |report| report.restarts = report.restarts.saturating_add(1));
        }
    }

    /// Reports a process as it becomes ready and then stable, and describes its exit.
    ///
    /// A process that is not ready in time is reported as failed, but keeps running, because it
    /// may only be slow.
    async fn watch(&self, name: &ModuleName, readiness: Readiness) -> String {
        let mut ready_deadline = Some(self.clock.monotonic().saturating_add(readiness.timeout));
        let mut ready_since = None;
        let mut checks_tools = !readiness.stable_for.is_zero();
        let mut reported_tool = None;
        loop {
            self.clock.sleep(POLL_INTERVAL).await;
            let now = self.clock.monotonic();
            match self.runtime.state(name).await {
                None => return "the process has disappeared".to_owned(),
                Some(ProcessState::Exited(exit)) => return exit,
                Some(ProcessState::Starting) if readiness.signals && ready_since.is_none() => {
                    // Without the broker, no module can become ready.
                    if !self.is_connected() {
                        ready_deadline =
                            ready_deadline.map(|_| now.saturating_add(readiness.timeout));
                    }
                    if ready_deadline.take_if(|deadline| now >= *deadline).is_some() {
                        self.fail(name, &not_ready(readiness), &self.runtime.output(name).latest);
                    }
                }
                Some(ProcessState::Starting | ProcessState::Ready) => {
                    let ready_for = now.saturating_sub(*ready_since.get_or_insert(now));
                    if checks_tools && ready_for >= readiness.stable_for {
                        if let Some(tool) = self.runtime.broken_tool(name) {
                            if reported_tool.replace(tool.clone()).is_none() {
                                self.fail(name, &broken(&tool), &self.runtime.output(name).latest);
                            }
                            continue;
                        }
                        checks_tools = false;
                    }
                    self.update_module(name, |report| {
                        report.stable = ready_for >= readiness.stable_for;
                        // A module that keeps crashing must not look healthy in between.
                        if report.stable || report.state == ModuleState::Starting {
                            report.state = ModuleState::Running;
                            report.output.clear();
                        }
                    });
                }
            }
        }
    }

    fn fail(&self, name: &ModuleName, error: &str, output: &str) {
        let error = Reason::new(error);
        tracing::warn!(module = %name, %error, "the module has failed");
        self.update_module(name, |report| {
            report.state = ModuleState::Failed;
            report.stable = false;
            report.error = Some(error.to_string());
            last_lines(output, FAILURE_OUTPUT_BYTES).clone_into(&mut report.output);
        });
    }

    fn update_module(&self, name: &ModuleName, change: impl FnOnce(&mut ModuleReport)) {
        self.status.send_if_modified(|status| {
            let Some(report) = status.modules.get_mut(name) else { return false };
            let before = report.clone();
            change(report);
            *report != before
        });
    }
}

fn broken(tool: &ToolName) -> String {
    format!(
        "every call of its tool {tool} has failed, although it worked in the previous process; \
         `stable_for = \"0s\"` under `[run]` skips this check"
    )
}

fn not_ready(readiness: Readiness) -> String {
    format!(
        "it was not ready after {:?}; it must connect and handle every tool and the events in its \
         manifest, and a program without an SDK needs `signals_ready = false` under `[run]`",
        readiness.timeout
    )
}

/// Returns as many of the last lines of `text` as fit in `max_bytes`.
fn last_lines(mut text: &str, max_bytes: usize) -> &str {
    while text.len() > max_bytes {
        text = text.split_once('\n').map_or("", |(_, rest)| rest);
    }
    text
}
