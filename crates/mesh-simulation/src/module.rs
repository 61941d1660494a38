//! A simulated module: a process that runs `mesh-sdk` and is restarted after each crash.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::event::{Event, EventId};
use mesh_core::identity::{Instance, Principal};
use mesh_core::json::{JsonText, SerializeError};
use mesh_core::manifest::{EventPattern, ModuleManifest, ToolRef};
use mesh_core::message::{HeaderName, HeaderValue, Message};
use mesh_core::name::EventName;
use mesh_core::port::{AppendOptions, Clock as _, Connection, ErrorKind, TransportError};
use mesh_core::store::{DedupKey, DedupStatus, DedupStore, StoreError, StoreErrorKind};
use mesh_core::subject::Filter;
use mesh_core::tool::{ToolFailure, codes};
use mesh_core::topology::MeshSubject;
use mesh_sdk::{
    Broker, HandlerError, MemoryDedupStore, OutgoingEvent, PublishError, ReceivedEvent,
    RetryPolicy, ToolCall, ToolRequest,
};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tokio::task::{JoinHandle, JoinSet};

use crate::behaviour::{Behaviour, HandlerActions, HandlerInput, HandlerOutcome};
use crate::faults::Link;
use crate::input::{ScheduledCall, ScheduledEvent};
use crate::rng::{Rng, derive_seed};
use crate::schedule::Schedule;
use crate::trace::{EventKey, Observer as _, TraceEvent, TraceKind};
use crate::world::World;

/// The delay before a process that failed to start is tried again.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The capacity of the default deduplication store.
const DEDUP_CAPACITY: usize = 10_000_000;
/// The limits for publishing a recorded event: in total, per attempt and between attempts.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(100);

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
                    RetryPolicy::MAX_RETRY_WINDOW,
                ))
            }
        };
        let (schedule, behaviour) = Default::default();
        Self { world: Arc::clone(world), schedule, behaviour, instance, manifest, store }
    }

    /// Spawns a task that runs the module's process and restarts it whenever it ends.
    pub(crate) fn supervise(self: &Arc<Self>) -> JoinHandle<()> {
        let module = Arc::clone(self);
        tokio::spawn(async move {
            for generation in 0_u64.. {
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
        let store = ProcessStore { store: Arc::clone(&self.store), link: Arc::clone(&link) };
        let broker = Broker::builder(connection.clone())
            .manifest(&self.manifest)
            .seed(derive_seed(settings.seed, format_args!("{} {generation}", self.instance)))
            .dedup_store(Arc::new(store))
            .retry(settings.retry)
            .build()?;
        let broker = Mutex::new(Some(broker));
        let process = Arc::new(Process { module: Arc::clone(self), connection, link, broker });
        let _exit = ExitGuard(&process);
        tokio::select! {
            biased;
            () = process.link.crashed() => Ok(()),
            result = process.run() => result,
        }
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
    connection: Connection,
    link: Arc<Link>,
    /// `None` after exit. The broker owns the handlers, which refer to this process, so keeping the
    /// broker would leave a reference cycle.
    broker: Mutex<Option<Broker>>,
}

/// Stops everything that a process has started, however it ends.
struct ExitGuard<'a>(&'a Process);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        self.0.link.terminate();
        let _broker = self.0.broker.lock().take();
    }
}

impl Process {
    fn broker(&self) -> Result<Broker, BoxError> {
        Ok(self.broker.lock().clone().ok_or(CRASHED)?)
    }

    /// Registers the manifest's handlers, then performs scheduled actions until it is dropped.
    async fn run(self: &Arc<Self>) -> Result<(), BoxError> {
        let Module { world, manifest, schedule, .. } = &*self.module;
        for filter in EventPattern::minimal_filters(&manifest.consumes) {
            let (process, pattern) = (Arc::clone(self), filter.clone());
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
        let reaction = self.module.react(&format!("{key} {attempt} {pattern}"), &input);
        let world = &self.module.world;
        world.clock.sleep(reaction.handler_time).await;
        let retry = |error: BoxError| HandlerError::retry(error.to_string());
        for (event, body) in reaction.emits {
            self.publish(event, &body).await.map_err(retry)?;
        }
        for (ToolRef { module, tool }, body) in reaction.calls {
            self.request(ToolRequest::new(module, tool), &body).await.map_err(retry)?;
        }
        if self.link.is_crashed() {
            return Err(HandlerError::retry(CRASHED));
        }
        let (kind, result) = match reaction.outcome {
            HandlerOutcome::Success | HandlerOutcome::CrashBeforeAck => {
                (TraceKind::Handled(pattern), Ok(()))
            }
            HandlerOutcome::Reject => {
                (TraceKind::HandlerFailed, Err(HandlerError::reject(SIMULATED_FAILURE)))
            }
            _ => (TraceKind::HandlerFailed, Err(HandlerError::retry(SIMULATED_FAILURE))),
        };
        let trace = TraceEvent::new(world.now(), &self.link.principal, kind);
        world.record(TraceEvent { key: Some(key.clone()), ..trace });
        if reaction.outcome == HandlerOutcome::CrashBeforeAck {
            world.crash_before_ack.lock().insert((self.link.principal.clone(), key));
        } else if reaction.outcome == HandlerOutcome::Crash {
            self.link.crash();
        }
        result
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

    async fn publish(&self, event: EventName, body: &JsonText) -> Result<(), BoxError> {
        let data: &RawValue =
            serde_json::from_str(body.as_str()).map_err(SerializeError::Serialize)?;
        match self.broker()?.publish(OutgoingEvent::new(event), data).await {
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
        let mut guard =
            InputGuard { world: &self.module.world, number, scheduled_key: None, failure };
        let result = match input.id.clone() {
            Some(id) => {
                let (module, name) = (input.module.clone(), input.event.clone());
                let key = EventKey { module, name, id: id.clone() };
                guard.world.collector.lock().scheduled.insert(key.clone(), input.at);
                guard.scheduled_key = Some(key);
                self.publish_recorded(id, input).await
            }
            None => self.publish(input.event, &input.body).await,
        };
        guard.failure = result.err().map(|error| {
            let kind = error.downcast_ref().map_or(ErrorKind::Invalid, TransportError::kind);
            (kind, error.to_string())
        });
    }

    /// Appends an event directly to the stream, because the SDK cannot publish with a given event
    /// ID.
    async fn publish_recorded(&self, id: EventId, input: ScheduledEvent) -> Result<(), BoxError> {
        let (Instance { node, module }, clock) = (&self.module.instance, self.connection.clock());
        let subject = MeshSubject::Event { module: module.clone(), event: input.event };
        let event = Event::new(id, module.clone(), node.clone(), clock.now(), input.body);
        let mut message = Message::new(subject.to_subject()?, event.data().as_bytes().clone());
        for (name, value) in event.headers() {
            message = message.with_header(HeaderName::new(name)?, HeaderValue::new(value)?);
        }
        let id = Some(event.publish_id()?);
        let options = AppendOptions { id, timeout: ATTEMPT_TIMEOUT, ..AppendOptions::default() };
        let deadline = clock.monotonic() + PUBLISH_TIMEOUT;
        let streams = self.connection.streams()?;
        while let Err(error) = streams.append(message.clone(), options.clone()).await {
            let transient = matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::TimedOut);
            if !transient || clock.monotonic() + PUBLISH_RETRY_DELAY >= deadline {
                return Err(error.into());
            }
            clock.sleep(PUBLISH_RETRY_DELAY).await;
        }
        Ok(())
    }
}

/// Reports a failed input to the collector, even if a crash cancels the publish.
struct InputGuard<'a> {
    world: &'a World,
    number: u64,
    scheduled_key: Option<EventKey>,
    failure: Option<(ErrorKind, String)>,
}

impl Drop for InputGuard<'_> {
    fn drop(&mut self) {
        let mut collector = self.world.collector.lock();
        if let Some(key) = &self.scheduled_key {
            collector.scheduled.remove(key);
        }
        if let Some((kind, cause)) = self.failure.take() {
            collector.reject_input(self.world.now(), self.number, kind, cause);
        }
    }
}

/// One process's handle to the deduplication store. It fails once the process has crashed.
#[derive(Debug)]
struct ProcessStore {
    store: Arc<dyn DedupStore>,
    link: Arc<Link>,
}

impl ProcessStore {
    fn store(&self) -> Result<&dyn DedupStore, StoreError> {
        if self.link.is_crashed() {
            return Err(StoreError::new(StoreErrorKind::Unavailable, CRASHED));
        }
        Ok(&*self.store)
    }
}

#[async_trait]
impl DedupStore for ProcessStore {
    async fn begin(&self, key: &DedupKey) -> Result<DedupStatus, StoreError> {
        self.store()?.begin(key).await
    }

    async fn record(&self, key: DedupKey) -> Result<(), StoreError> {
        self.store()?.record(key).await
    }

    async fn forget(&self, key: &DedupKey) -> Result<(), StoreError> {
        self.store()?.forget(key).await
    }

    fn window(&self) -> Duration {
        self.store.window()
    }
}
