//! A simulated module: a process that runs `mesh-sdk` and is restarted after each crash.

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::event::{DeliverySettings, EventPattern, RetryPolicy};
use mesh_core::identity::{Instance, Principal};
use mesh_core::json::{JsonText, SerializeError};
use mesh_core::port::{Clock as _, ErrorKind, TransportError};
use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, RunHistory, RunKey, RunOutcome, StoreError, StoreErrorKind,
};
use mesh_core::subject::Filter;
use mesh_core::tool::{ToolFailure, ToolRef, codes};
use mesh_manifest::ModuleManifest;
use mesh_sdk::{
    Broker, HandlerError, MemoryDedupStore, OutgoingEvent, PublishError, ReceivedEvent, ToolCall,
    ToolRequest,
};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tokio::task::{JoinHandle, JoinSet};

use super::behaviour::{Behaviour, HandlerActions, HandlerInput, HandlerOutcome};
use super::input::{ScheduledCall, ScheduledEvent};
use super::schedule::Schedule;
use super::world::World;
use crate::faults::Link;
use crate::rng::{Rng, derive_seed};
use crate::trace::{EventKey, Observer as _, TraceEvent, TraceKind};

/// The delay before a process that failed to start is tried again.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The capacity of the default deduplication store.
const DEDUP_CAPACITY: usize = 10_000_000;
/// The lower limit of [`retry_window`], which allows for outages.
pub(crate) const MIN_RETRY_WINDOW: Duration = Duration::from_hours(3);

const CRASHED: &str = "the process crashed";
const SIMULATED_FAILURE: &str = "simulated failure";

type BoxError = Box<dyn Error + Send + Sync>;

/// A scheduled action of a module.
#[derive(Debug)]
pub(crate) enum Action {
    Publish(ScheduledEvent),
    Request(ScheduledCall),
}

/// The state of a module instance that survives crashes.
pub(crate) struct Module {
    pub(crate) instance: Instance,
    pub(crate) schedule: Schedule<Action>,
    pub(crate) behaviour: Mutex<Option<Behaviour>>,
    world: Arc<World>,
    manifest: ModuleManifest,
    store: Arc<dyn DedupStore>,
    /// The interruptions of each run, which an in-memory store cannot detect.
    interruptions: Arc<Mutex<HashMap<RunKey, u32>>>,
}

/// Returns a time that exceeds all attempts of one event.
pub(crate) fn retry_window(manifest: &ModuleManifest) -> Duration {
    let DeliverySettings { retry, handler_timeout, .. } = manifest.delivery;
    let attempt = retry.max_delay.saturating_add(handler_timeout);
    let attempts = retry.max_attempts.unwrap_or(RetryPolicy::MAX_ATTEMPTS);
    attempt.saturating_mul(attempts).max(MIN_RETRY_WINDOW)
}

impl Module {
    pub(crate) fn new(world: &Arc<World>, instance: Instance, manifest: ModuleManifest) -> Self {
        let store = match &world.settings.stores {
            Some(stores) => stores(&instance),
            None => {
                let clock = Arc::new(world.clock.clone());
                Arc::new(MemoryDedupStore::with_limits(
                    clock,
                    DEDUP_CAPACITY,
                    retry_window(&manifest),
                ))
            }
        };
        Self {
            instance,
            schedule: Schedule::default(),
            behaviour: Mutex::default(),
            world: Arc::clone(world),
            manifest,
            store,
            interruptions: Arc::default(),
        }
    }

    /// Spawns a task that runs the module's process and restarts it whenever it ends.
    pub(crate) fn supervise(self: &Arc<Self>) -> JoinHandle<()> {
        let module = Arc::clone(self);
        tokio::spawn(async move {
            for generation in 0..u64::MAX {
                let delay = match module.run_until_crash(generation).await {
                    Ok(()) => module.world.settings.restart_delay,
                    Err(error) => {
                        tracing::debug!(module = %module.instance, %error, "failed to start");
                        START_RETRY_DELAY
                    }
                };
                module.world.clock.sleep(delay).await;
            }
        })
    }

    async fn run_until_crash(self: &Arc<Self>, generation: u64) -> Result<(), BoxError> {
        let settings = &self.world.settings;
        let (connection, link) = self.world.connect(&Principal::from(self.instance.clone()))?;
        let store = Arc::new(ProcessStore {
            store: Arc::clone(&self.store),
            interruptions: Arc::clone(&self.interruptions),
            started: Mutex::default(),
            link: Arc::clone(&link),
        });
        let broker = Broker::builder(connection)
            .manifest(&self.manifest)
            .consumes(EventPattern::minimal_filters(&self.manifest.consumes))
            .seed(derive_seed(settings.seed, format_args!("{} {generation}", self.instance)))
            .dedup_store(store.clone())
            .build()?;
        let process = Arc::new(Process {
            module: Arc::clone(self),
            link,
            store,
            running: Mutex::default(),
            broker: Mutex::new(Some(broker)),
        });
        let _exit = ExitGuard(&process);
        tokio::select! {
            biased;
            () = process.link.crashed() => Ok(()),
            result = process.run() => result,
        }
    }

    /// Returns how often a handler was interrupted during an event since its last failure.
    fn interruptions_of(&self, handler: &Filter, event: &EventKey) -> u32 {
        let key = DedupKey {
            consumer: self.world.composition.mesh().consumer_name(&self.instance),
            handler: handler.clone(),
            module: event.module.clone(),
            name: event.name.clone(),
            event: event.id.clone(),
        };
        self.interruptions.lock().get(&RunKey { key, replay: None }).copied().unwrap_or(0)
    }

    /// Returns the handler's actions for an input. `key` identifies the input and seeds the random
    /// number generator, so that the result does not depend on other inputs.
    fn react(&self, key: &str, input: &HandlerInput) -> HandlerActions {
        let Some(behaviour) = self.behaviour.lock().clone() else {
            return HandlerActions::new(HandlerOutcome::Success);
        };
        let seed = self.world.settings.seed;
        behaviour.react(input, &mut Rng::for_name(seed, format_args!("{} {key}", self.instance)))
    }
}

/// One run of a module, from start to crash.
struct Process {
    module: Arc<Module>,
    link: Arc<Link>,
    store: Arc<ProcessStore>,
    /// The event of each running handler.
    running: Mutex<Vec<EventKey>>,
    /// `None` after exit. The broker owns the handlers, which refer to this process, so keeping the
    /// broker would leave a reference cycle.
    broker: Mutex<Option<Broker>>,
}

/// Stops everything that a process has started, however it ends.
struct ExitGuard<'a>(&'a Process);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        let Process { link, store, running, broker, .. } = self.0;
        link.terminate();
        store.interrupt();
        let running = std::mem::take(&mut *running.lock());
        for key in &running {
            let alone = running.iter().all(|other| other == key);
            self.0.trace(key, TraceKind::HandlerInterrupted { alone });
        }
        let _broker = broker.lock().take();
    }
}

/// Traces the end of a handler, even if a timeout cancels it.
struct RunGuard<'a> {
    process: &'a Process,
    key: &'a EventKey,
    kind: TraceKind,
}

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        let Self { process, key, kind } = self;
        if !process.link.is_crashed() {
            let mut running = process.running.lock();
            running.extract_if(.., |other| other == *key).next();
            process.trace(key, kind.clone());
        }
    }
}

impl Process {
    fn broker(&self) -> Result<Broker, BoxError> {
        Ok(self.broker.lock().clone().ok_or(CRASHED)?)
    }

    fn trace(&self, key: &EventKey, kind: TraceKind) {
        let world = &self.module.world;
        let event = TraceEvent::new(world.now(), &self.link.principal, kind);
        world.record(TraceEvent { key: Some(key.clone()), ..event });
    }

    /// Registers the manifest's handlers, then performs scheduled actions until it is dropped.
    async fn run(self: &Arc<Self>) -> Result<(), BoxError> {
        let Module { world, manifest, schedule, .. } = &*self.module;
        for filter in EventPattern::minimal_filters(&manifest.consumes) {
            let process = Arc::clone(self);
            let pattern = filter.clone();
            let handler = move |event| Arc::clone(&process).handle_event(pattern.clone(), event);
            self.broker()?.subscribe(filter, handler).await?;
        }
        for tool in &manifest.tools {
            let process = Arc::clone(self);
            let name = ToolRef { module: manifest.name.clone(), tool: tool.name.clone() };
            let handler = move |call| Arc::clone(&process).handle_request(name.clone(), call);
            self.broker()?.handle(tool.name.clone(), handler).await?;
        }
        world.trace(&self.link.principal, TraceKind::Started);
        let mut requests = JoinSet::new();
        loop {
            while requests.try_join_next().is_some() {}
            match schedule.next(&world.clock).await {
                (number, Action::Publish(input)) => self.publish_input(number, input).await,
                (_, Action::Request(ScheduledCall { tool, body, timeout, .. })) => {
                    let process = Arc::clone(self);
                    let request = ToolRequest::new(tool.module, tool.tool).timeout(timeout);
                    // The result is ignored because the trace already records it.
                    requests.spawn(async move { process.request(request, &body).await.ok() });
                }
            }
        }
    }

    async fn handle_event(
        self: Arc<Self>,
        pattern: Filter,
        received: ReceivedEvent,
    ) -> Result<(), HandlerError> {
        let ReceivedEvent { module, name, attempt, event, .. } = received;
        let key = EventKey { module: module.clone(), name: name.clone(), id: event.id().clone() };
        let input =
            HandlerInput::Event { module, event: name, body: event.data().clone(), attempt };
        let crashes = self.module.interruptions_of(&pattern, &key);
        let reaction = self.module.react(&format!("{key} {attempt} {crashes} {pattern}"), &input);

        // Unless the handler reaches its end, the guard traces a failure.
        self.running.lock().push(key.clone());
        let mut guard = RunGuard { process: &self, key: &key, kind: TraceKind::HandlerFailed };
        let world = &self.module.world;
        world.clock.sleep(reaction.handler_time).await;
        let retry = |error: BoxError| HandlerError::retry(error.to_string());
        for (event, body) in reaction.emits {
            self.publish(OutgoingEvent::new(event), &body).await.map_err(retry)?;
        }
        for (ToolRef { module, tool }, body) in reaction.calls {
            self.request(ToolRequest::new(module, tool), &body).await.map_err(retry)?;
        }

        if reaction.outcome == HandlerOutcome::Crash {
            self.link.crash();
        }
        // An injected fault may also have crashed the process.
        if self.link.is_crashed() {
            return Err(HandlerError::retry(CRASHED));
        }
        match reaction.outcome {
            HandlerOutcome::Success => {}
            HandlerOutcome::CrashBeforeAck => {
                world.crash_before_ack.lock().insert((self.link.principal.clone(), key.clone()));
            }
            HandlerOutcome::Reject => return Err(HandlerError::reject(SIMULATED_FAILURE)),
            _ => return Err(HandlerError::retry(SIMULATED_FAILURE)),
        }
        guard.kind = TraceKind::Handled(pattern);
        Ok(())
    }

    async fn handle_request(
        self: Arc<Self>,
        tool: ToolRef,
        call: ToolCall,
    ) -> Result<Box<RawValue>, ToolFailure> {
        let key = format!("{tool} {}", call.input.as_str());
        let reaction = self.module.react(&key, &HandlerInput::Call { tool, body: call.input });
        self.module.world.clock.sleep(reaction.handler_time).await;
        if reaction.outcome == HandlerOutcome::Crash {
            self.link.crash();
        }
        if !matches!(reaction.outcome, HandlerOutcome::Success | HandlerOutcome::CrashBeforeAck) {
            return Err(ToolFailure::new(codes::FAILED, SIMULATED_FAILURE));
        }
        let reply = reaction.reply.as_ref().map_or("null", JsonText::as_str).to_owned();
        RawValue::from_string(reply)
            .map_err(|error| ToolFailure::new(codes::FAILED, error.to_string()))
    }

    async fn publish(&self, event: OutgoingEvent, body: &JsonText) -> Result<(), BoxError> {
        let data: &RawValue =
            serde_json::from_str(body.as_str()).map_err(SerializeError::Serialize)?;
        match self.broker()?.publish(event, data).await {
            Ok(_) => Ok(()),
            Err(PublishError::Transport(error)) => Err(error.into()),
            Err(error) => Err(error.into()),
        }
    }

    async fn request(&self, request: ToolRequest, body: &JsonText) -> Result<(), BoxError> {
        let input: &RawValue = serde_json::from_str(body.as_str())?;
        self.broker()?.request::<_, _, IgnoredAny>(request, input).await?;
        Ok(())
    }

    /// Publishes a scheduled input and reports it if the broker does not confirm it.
    async fn publish_input(&self, number: u64, input: ScheduledEvent) {
        let crashed = "the module crashed before the broker confirmed the event".to_owned();
        let failure = Some((ErrorKind::Disconnected, crashed));
        let mut guard = InputGuard { world: &self.module.world, number, failure };
        let result = self.publish(OutgoingEvent::new(input.event), &input.body).await;
        guard.failure = result.err().map(|error| {
            let kind = error.downcast_ref().map_or(ErrorKind::Invalid, TransportError::kind);
            (kind, error.to_string())
        });
    }
}

/// Reports a failed input to the collector, even if a crash cancels the publish.
struct InputGuard<'a> {
    world: &'a World,
    number: u64,
    failure: Option<(ErrorKind, String)>,
}

impl Drop for InputGuard<'_> {
    fn drop(&mut self) {
        if let Some((kind, cause)) = self.failure.take() {
            self.world.collector.lock().reject_input(self.world.now(), self.number, kind, cause);
        }
    }
}

/// One process's handle to the deduplication store. It fails once the process has crashed.
#[derive(Debug)]
struct ProcessStore {
    store: Arc<dyn DedupStore>,
    interruptions: Arc<Mutex<HashMap<RunKey, u32>>>,
    /// The runs that this process has started and not finished.
    started: Mutex<HashSet<RunKey>>,
    link: Arc<Link>,
}

impl ProcessStore {
    fn store(&self) -> Result<&dyn DedupStore, StoreError> {
        if self.link.is_crashed() {
            return Err(StoreError::new(StoreErrorKind::Unavailable, CRASHED));
        }
        Ok(&*self.store)
    }

    /// Counts an interruption for each run that the process leaves unfinished.
    fn interrupt(&self) {
        for run in self.started.lock().drain() {
            *self.interruptions.lock().entry(run).or_default() += 1;
        }
    }
}

#[async_trait]
impl DedupStore for ProcessStore {
    async fn begin(&self, run: &RunKey, expected: &RunHistory) -> Result<DedupStatus, StoreError> {
        // The simulation counts interruptions itself, so the wrapped store always sees none.
        let interruptions = self.interruptions.lock().get(run).copied().unwrap_or(0);
        let stored = RunHistory { interruptions: 0, ..expected.clone() };
        let stored = match self.store()?.begin(run, &stored).await? {
            DedupStatus::Started if interruptions == expected.interruptions => {
                self.started.lock().insert(run.clone());
                return Ok(DedupStatus::Started);
            }
            DedupStatus::Started => stored,
            DedupStatus::Changed(history) => history,
            status => return Ok(status),
        };
        Ok(DedupStatus::Changed(RunHistory { interruptions, ..stored }))
    }

    async fn finish(&self, run: &RunKey, outcome: RunOutcome) -> Result<(), StoreError> {
        let cancelled = outcome == RunOutcome::Cancelled;
        self.store()?.finish(run, outcome).await?;
        self.started.lock().remove(run);
        if !cancelled {
            self.interruptions.lock().remove(run);
        }
        Ok(())
    }

    fn window(&self) -> Duration {
        self.store.window()
    }
}
