//! Convergence on the stored declaration, and supervision of the modules.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mesh_core::manifest::Run;
use mesh_core::name::ModuleName;
use mesh_core::port::Reason;
use mesh_core::time::Backoff;

use super::dir::Declared;
use super::files::{CREDENTIAL, MODULES, PROVISIONS, STATE};
use super::{Host, LastError, Process, RETRY_DELAY};
use crate::messages::{ModuleReport, ModuleState, run_digest};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a process must run to count as running.
const STARTUP: Duration = Duration::from_secs(2);
/// The delay before a restart. A run that lasts for `max` resets it.
const RESTART: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(60) };

/// The future that supervises or stops each module. Replacing one cancels it.
type Tasks<'a> = BTreeMap<ModuleName, BoxFuture<'a, ()>>;

impl Host {
    /// Applies each stored declaration. It never returns.
    pub(super) async fn converge(&self) {
        let mut declarations = self.declared.subscribe();
        let (mut tasks, mut last_error) = (Tasks::new(), LastError::default());
        loop {
            let (latest, mut failed) = (declarations.borrow_and_update().clone(), false);
            if let Some(declared) = latest {
                let (copy, node) = (declared.clone(), self.node.clone());
                let result = self.blocking(move |dir| copy.install(dir, &node)).await;
                failed = last_error.log(&result, "cannot write the declared files; retrying");
                self.update_tasks(&declared, result.err().map(|it| it.to_string()), &mut tasks);
            }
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

    fn update_tasks<'a>(&'a self, new: &Declared, error: Option<String>, tasks: &mut Tasks<'a>) {
        let mut status = self.status.borrow().clone();
        let mut previous = std::mem::take(&mut status.modules);
        for module in &new.spec.modules {
            let Some(run) = &module.run else { continue };
            let (name, digest) = (module.name.clone(), run_digest(run));
            let unchanged = previous.remove(&name).filter(|report| report.digest == digest);
            let report = unchanged.unwrap_or_else(|| {
                tasks.insert(name.clone(), self.supervise(name.clone(), run.clone()).boxed());
                let state = ModuleState::Starting;
                ModuleReport { name, digest, state, restarts: 0, error: None }
            });
            status.modules.insert(report.name.clone(), report);
        }
        for name in previous.into_keys() {
            tasks.insert(name.clone(), async move { self.runtime.stop(&name).await }.boxed());
        }
        (status.applied, status.file_error) = (Some(new.revision), error);
        self.status.send_replace(status);
    }

    /// Keeps a module running. After a failure, it stays `Failed` until a restart has succeeded.
    async fn supervise(&self, name: ModuleName, run: Run) {
        let root = self.dir.root.join(MODULES).join(name.as_str());
        let [credential, provisions, state] =
            [CREDENTIAL, PROVISIONS, STATE].map(|it| root.join(it));
        let process = Process { name, run, credential, provisions, state };
        let (name, mut failures) = (&process.name, 0_u32);
        loop {
            tracing::info!(module = %name, "starting the module");
            let (error, uptime) = match self.runtime.start(&process).await {
                Ok(()) => self.wait_for_exit(name).await,
                Err(error) => (error.to_string(), Duration::ZERO),
            };
            failures = if uptime < RESTART.max { failures.saturating_add(1) } else { 1 };
            let (error, delay) = (Reason::new(error), RESTART.max_delay(failures - 1));
            tracing::warn!(module = %name, %error, ?delay, "the module failed; restarting");
            self.update_module(name, |report| {
                (report.state, report.error) = (ModuleState::Failed, Some(error.to_string()));
            });
            self.clock.sleep(delay).await;
            self.update_module(name, |report| report.restarts = report.restarts.saturating_add(1));
        }
    }

    /// Returns a description of the exit, and how long the process ran.
    async fn wait_for_exit(&self, name: &ModuleName) -> (String, Duration) {
        let started = self.clock.monotonic();
        loop {
            self.clock.sleep(POLL_INTERVAL).await;
            let uptime = self.clock.monotonic().saturating_sub(started);
            match self.runtime.list().await.remove(name) {
                Some(Ok(())) if uptime < STARTUP => {}
                Some(Ok(())) => self.update_module(name, |it| it.state = ModuleState::Running),
                Some(Err(exit)) => return (exit, uptime),
                None => return ("the process has disappeared".to_owned(), uptime),
            }
        }
    }

    fn update_module(&self, name: &ModuleName, change: impl FnOnce(&mut ModuleReport)) {
        self.status.send_modify(|status| status.modules.get_mut(name).map_or((), change));
    }
}
