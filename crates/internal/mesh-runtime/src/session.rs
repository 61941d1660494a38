//! The methods that the module calls.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::event::EventPattern;
use mesh_core::identity::Principal;
use mesh_core::name::{EventName, ToolName};
use mesh_core::port::{self, Connection, ErrorKind};
use mesh_core::tool::ToolRef;
use mesh_manifest::ModuleManifest;
use mesh_postgres::internal::Attachment;
use mesh_sdk::{BatchLimits, Broker, Handlers, Health, SubscriptionState, ToolRequest};
use mesh_service::internal::{IfUnavailable, Store};
use mesh_service::{Endpoints, Extension as _};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use tokio::io::AsyncBufRead;
use tokio::sync::{Mutex, Semaphore, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::declared::{Declared, ManifestSource};
use crate::error::Error;
use crate::handlers::{RemoteHandlers, Subscriber};
use crate::outgoing::Outgoing;
use crate::peer::{Peer, Request};
use crate::postgres::{self, Database};
use crate::protocol::{self, PLAIN_VERSION, VERSION, parse_body};
use crate::test_mesh::TestMesh;

/// The number of unanswered requests at which the runtime stops reading.
pub(crate) const MAX_REQUESTS: usize = 1024;
const DEFAULT_GRACE: Duration = Duration::from_secs(10);
const DEFAULT_SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after the last handler has stopped, for acknowledgements to reach the broker.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a shutdown waits for the outbox. The next process publishes what is left.
const OUTBOX_TIMEOUT: Duration = Duration::from_secs(1);
/// Disables the SDK's handler timeout, which would release an event while its handler is running.
const NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Opens a connection, and adds any tasks that must run as long as it is open.
pub(crate) type Connect = dyn for<'a> Fn(
        &'a ModuleManifest,
        Store,
        IfUnavailable,
        &'a mut JoinSet<()>,
    ) -> BoxFuture<'a, Result<Connection, mesh_service::Error>>
    + Send
    + Sync;

pub(crate) struct Session {
    pub(crate) peer: Arc<Peer>,
    connect: Box<Connect>,
    /// Known from the start of the first `initialize`, which may wait for the broker or fail.
    publish_timeout: OnceLock<Duration>,
    /// The server of the probes, which outlives a failed `initialize`. Each one holds this lock.
    endpoints: Mutex<JoinSet<()>>,
    /// Set before the module connects, because the outbox needs no broker.
    database: SetOnce<Arc<Database>>,
    module: Arc<SetOnce<Module>>,
}

/// The state after `initialize`.
struct Module {
    broker: Broker,
    declared: Arc<Declared>,
    database: Option<Arc<Database>>,
    if_unavailable: IfUnavailable,
    handlers: Arc<RemoteHandlers>,
    test_mesh: Option<TestMesh>,
    is_closed: AtomicBool,
    _tasks: JoinSet<()>,
}

impl Session {
    pub(crate) fn new(peer: Peer, connect: Box<Connect>) -> Arc<Self> {
        Arc::new(Self {
            peer: Arc::new(peer),
            connect,
            publish_timeout: OnceLock::new(),
            endpoints: Mutex::default(),
            database: SetOnce::new(),
            module: Arc::default(),
        })
    }

    /// Answers requests concurrently until the input ends.
    pub(crate) async fn serve(self: Arc<Self>, mut input: impl AsyncBufRead + Send + Unpin) {
        let slots = Arc::new(Semaphore::new(MAX_REQUESTS));
        while let Some(request) = self.peer.receive(&mut input).await {
            let slot = Arc::clone(&slots).acquire_owned().await;
            let session = Arc::clone(&self);
            tokio::spawn(async move {
                let outcome = session.execute(&request).await;
                session.peer.respond(&request.id, outcome).await;
                drop(slot);
            });
        }
    }

    /// Returns whether `close` has finished, so that no handler is running.
    pub(crate) fn is_closed(&self) -> bool {
        self.module.get().is_some_and(|module| module.is_closed.load(Ordering::Relaxed))
    }

    async fn execute(&self, request: &Request) -> Result<Value, Error> {
        // Rare methods are boxed, because their futures are much larger than the frequent ones.
        match (request.method.as_str(), self.module.get()) {
            ("initialize", _) => Box::pin(self.initialize(request)).await,
            ("manifest", _) => {
                let protocol::Manifest { service, schemas } = request.params()?;
                Ok(json!({ "text": service.into_file(schemas.unwrap_or_default())? }))
            }
            ("outbox.publish", _) => {
                let database = self.database().await?;
                let handlers = self.module.get().map(|module| &*module.handlers);
                database.outbox(request.params_with_body()?, handlers)
            }
            ("outbox.cancel", _) => self.database().await?.cancel(request.params()?),
            (_, Some(module)) => module.execute(request).await,
            (_, None) => Box::pin(self.execute_while_connecting(request)).await,
        }
    }

    /// Serves an application that does not wait for the broker before it publishes or calls.
    async fn execute_while_connecting(&self, request: &Request) -> Result<Value, Error> {
        match request.method.as_str() {
            "health" => Ok(health(None)),
            "publish" => {
                let (module, remaining) = self.wait_for_module(self.publish_timeout()).await?;
                let published =
                    timeout(remaining, module.publish(request.params_with_body()?)).await;
                published.map_err(|_| Error::new(ErrorKind::TimedOut, "the publish timed out"))?
            }
            "request" => {
                let mut params: protocol::Request = request.params_with_body()?;
                let limit = params.timeout_ms.map_or(mesh_manifest::DEFAULT_TIMEOUT, millis);
                let (module, remaining) = self.wait_for_module(limit).await?;
                params.timeout_ms = remaining.as_millis().try_into().ok();
                module.request(params).await
            }
            _ => Err(Error::invalid("send `initialize` first, and wait for its result")),
        }
    }

    fn publish_timeout(&self) -> Duration {
        self.publish_timeout.get().copied().unwrap_or(port::DEFAULT_TIMEOUT)
    }

    /// Returns the database once it is ready.
    async fn database(&self) -> Result<&Database, Error> {
        let limit = self.publish_timeout();
        tokio::select! {
            biased;
            database = self.database.wait() => Ok(database),
            _ = self.module.wait() => Err(Error::invalid(postgres::REQUIRED)),
            () = sleep(limit) => {
                let message = format!("timed out after {limit:?}, while connecting to PostgreSQL");
                Err(Error::new(ErrorKind::TimedOut, message))
            }
        }
    }

    /// Returns the module once it has connected, and what remains of `limit`.
    async fn wait_for_module(&self, limit: Duration) -> Result<(&Module, Duration), Error> {
        let start = Instant::now();
        let module = timeout(limit, self.module.wait()).await.map_err(|_| {
            let message = format!("timed out after {limit:?}, while connecting to the broker");
            Error::new(ErrorKind::TimedOut, message)
        })?;
        Ok((module, limit.saturating_sub(start.elapsed())))
    }

    async fn initialize(&self, request: &Request) -> Result<Value, Error> {
        let protocol::Version { protocol } = request.params()?;
        if ![PLAIN_VERSION, VERSION].contains(&protocol) {
            let older = if protocol < VERSION { "the client" } else { "`mesh`" };
            let message = format!(
                "the client uses version {protocol} of the runtime protocol, but `mesh` uses \
                 version {VERSION}; upgrade {older}"
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let mut endpoints = self.endpoints.lock().await;
        if self.module.initialized() {
            return Err(Error::invalid("the runtime is already initialised"));
        }
        self.peer.detaches_bodies.store(protocol == VERSION, Ordering::Relaxed);
        let started = self.start(request.params()?, &mut endpoints).await?;
        let Principal::Module { node, module } = started.broker.principal() else {
            return Err(Error::invalid("the credential is not a module's"));
        };
        let result = json!({
            "protocol": protocol,
            "node": node,
            "module": module,
            "shutdownTimeoutMs": started.declared.manifest.delivery.shutdown_timeout.as_millis(),
        });
        drop(self.module.set(started));
        Ok(result)
    }

    async fn start(
        &self,
        params: protocol::Initialize,
        endpoints: &mut JoinSet<()>,
    ) -> Result<Module, Error> {
        *self.peer.process_id.lock() = params.process_id;
        let publish_timeout = params.publish_timeout_ms.map_or(port::DEFAULT_TIMEOUT, millis);
        self.publish_timeout.get_or_init(|| publish_timeout);
        let declared = Arc::new(match (params.manifest, params.service) {
            (Some(path), None) => Declared::read(path)?,
            (None, Some(service)) => {
                Declared { manifest: service.into_manifest()?.0, source: ManifestSource::Service }
            }
            _ => return Err(Error::invalid_params("expected either `manifest` or `service`")),
        });
        let manifest = &declared.manifest;

        let grace = params.grace_ms.map_or(DEFAULT_GRACE, millis);
        let peer = Arc::clone(&self.peer);
        let handlers =
            Arc::new(RemoteHandlers::new(peer, manifest.delivery.handler_timeout, grace));

        // The endpoints answer until the module has connected too, and report it as unready.
        if let Some(address) = params.endpoints.filter(|_| endpoints.is_empty()) {
            let module = Arc::clone(&self.module);
            let is_live = move || module.get().is_none_or(|it| !it.handlers.is_hung());
            let module = Arc::clone(&self.module);
            let is_ready = move || module.get().is_some_and(Module::is_ready);
            let server = Endpoints::bind(&address).await?;
            endpoints.spawn(server.serve_with_liveness(is_live, is_ready));
        }

        if let Some(url) = params.postgres.filter(|_| !self.database.initialized()) {
            drop(self.database.set(Arc::new(Database::open(&url, Arc::clone(&declared)).await?)));
        }
        let database = self.database.get().cloned();

        let mut tasks = JoinSet::new();
        let if_unavailable = match params.wait {
            Some(false) => IfUnavailable::Fail,
            Some(true) | None => IfUnavailable::Wait,
        };
        let test_mesh = match params.in_memory {
            Some(true) => Some(TestMesh::start(manifest, database.clone(), &mut tasks).await?),
            Some(false) | None => None,
        };
        let store = if database.is_some() { Store::Own } else { Store::Default };
        let connection = match &test_mesh {
            Some(mesh) => mesh.connect(&manifest.name)?,
            None => (self.connect)(manifest, store, if_unavailable, &mut tasks).await?,
        };
        let mut builder = Broker::builder(connection)
            .manifest(manifest)
            .handler_timeout(NEVER)
            .publish_timeout(publish_timeout)
            .concurrency(params.concurrency.unwrap_or(Broker::DEFAULT_CONCURRENCY));
        if test_mesh.is_some() {
            builder = builder.reveal_tool_errors();
        }
        if let Some(database) = &database {
            let store = Arc::clone(&database.attachment.store);
            builder = builder.dedup_store(store);
        }
        let broker = builder.build().map_err(Error::invalid)?;
        tasks.extend(database.as_ref().map(|database| database.attachment.relay(&broker)));

        Ok(Module {
            broker,
            handlers,
            declared,
            database,
            if_unavailable,
            test_mesh,
            is_closed: AtomicBool::new(false),
            _tasks: tasks,
        })
    }
}

impl Module {
    async fn execute(&self, request: &Request) -> Result<Value, Error> {
        match request.method.as_str() {
            "publish" => self.publish(request.params_with_body()?).await,
            "request" => self.request(request.params_with_body()?).await,
            "subscribe" => Box::pin(self.subscribe(request.params()?)).await,
            "handle" => Box::pin(self.handle(request.params()?)).await,
            "health" => Ok(health(Some(self))),
            "close" => Ok(self.close(request.params()?).await),
            "test.publish" => Box::pin(self.publish_as_emitter(request.params_with_body()?)).await,
            "test.request" => Box::pin(self.request_as_person(request.params_with_body()?)).await,
            "test.handle" => Box::pin(self.fake_tool(request.params()?)).await,
            "test.settle" => Box::pin(self.settle(request.params()?)).await,
            method => Err(Error::unknown_method(method)),
        }
    }

    async fn publish(&self, params: protocol::Publish) -> Result<Value, Error> {
        self.publish_on(&self.broker, self.declared.own_event(&params.event)?, params).await
    }

    async fn publish_on(
        &self,
        broker: &Broker,
        name: &EventName,
        params: protocol::Publish,
    ) -> Result<Value, Error> {
        let event =
            Outgoing::new(params, &self.declared.manifest.name, name, Some(&self.handlers))?;
        event.publish(broker, name).await
    }

    fn attachment(&self) -> Option<&Attachment> {
        self.database.as_deref().map(|database| &database.attachment)
    }

    async fn request(&self, params: protocol::Request) -> Result<Value, Error> {
        let (request, input) = tool_request(self.declared.called_tool(&params.tool)?, params)?;
        let output: Box<RawValue> = self.broker.request(request, &input).await?;
        Ok(json!({ "body": output.get() }))
    }

    async fn subscribe(&self, params: protocol::Subscribe) -> Result<Value, Error> {
        let mut subscriptions = Vec::new();
        for protocol::Subscription { handler, pattern, ordered_by, schema, batch } in
            params.subscriptions
        {
            let options =
                self.declared.subscribe_options(&pattern, ordered_by, schema.as_deref())?;
            let limits = batch.map(|protocol::BatchLimits { size, wait_ms }| {
                let size = size.as_u64().and_then(|size| size.try_into().ok()).unwrap_or(0);
                let limits = BatchLimits::new(size, Duration::from_millis(wait_ms));
                limits.map_err(|error| Error::invalid(format!("{pattern}: {error}")))
            });
            let subscriber = Subscriber { handler, pattern, database: self.database.clone() };
            subscriptions.push((Arc::new(subscriber), options, limits.transpose()?));
        }
        let subscribe = || {
            let mut all = Handlers::new();
            for (subscriber, options, limits) in subscriptions.iter().cloned() {
                let shared = (Arc::clone(&self.handlers), subscriber);
                all = match limits {
                    None => all.on(options, move |event| {
                        let (handlers, subscriber) = shared.clone();
                        async move { handlers.event(&subscriber, event).await }
                    }),
                    Some(limits) => all.on_batch(options, limits, move |events| {
                        let (handlers, subscriber) = shared.clone();
                        async move { handlers.batch(&subscriber, events).await }
                    }),
                };
            }
            self.broker.subscribe_all(all)
        };
        self.if_unavailable.run(subscribe).await?;
        Ok(json!({}))
    }

    async fn handle(&self, params: protocol::Handle) -> Result<Value, Error> {
        self.serve(&self.broker, &self.declared.own_tool(&params.tool)?, params.handler).await
    }

    async fn serve(&self, broker: &Broker, tool: &ToolName, handler: u64) -> Result<Value, Error> {
        let serve = || {
            let handlers = Arc::clone(&self.handlers);
            let name = tool.clone();
            broker.handle(name.clone(), move |call| {
                let handlers = Arc::clone(&handlers);
                let name = name.clone();
                async move { handlers.call(handler, name.as_str(), call).await }
            })
        };
        self.if_unavailable.run(serve).await?;
        Ok(json!({}))
    }

    fn is_healthy(&self) -> bool {
        self.broker.health().is_healthy()
            && self.handlers.overdue_calls() == 0
            && self.attachment().is_none_or(Attachment::is_healthy)
    }

    /// Returns whether the module is healthy, and has registered the handlers that its manifest
    /// promises.
    fn is_ready(&self) -> bool {
        let Health { tools, subscriptions, .. } = self.broker.health();
        let serves_tools =
            self.declared.manifest.tools.iter().all(|tool| tools.contains_key(&tool.name));
        let handles_events =
            self.declared.manifest.consumes.is_empty() || !subscriptions.is_empty();
        self.is_healthy() && serves_tools && handles_events
    }

    async fn close(&self, params: protocol::Timeout) -> Value {
        let timeout =
            params.timeout_ms.map_or(self.declared.manifest.delivery.shutdown_timeout, millis);
        if let Some(attachment) = self.attachment() {
            drop(tokio::time::timeout(OUTBOX_TIMEOUT, attachment.flush()).await);
        }
        // The SDK releases the events of running handlers at its own deadline. By then, they have
        // stopped or the module has failed.
        let close = self.broker.close(timeout + self.handlers.grace + FLUSH_TIMEOUT);
        let cancel = async {
            sleep(timeout).await;
            self.handlers.cancel_all().await;
            sleep(FLUSH_TIMEOUT).await;
        };
        let is_flushed = tokio::select! {
            report = close => report.lost == 0 && !report.timed_out,
            () = cancel => false,
        };
        if !is_flushed {
            tracing::warn!("the broker did not confirm everything before the shutdown");
        }
        // A second `close` returns from the SDK at once, and must still wait for the handlers.
        self.handlers.cancel_all().await;
        self.is_closed.store(true, Ordering::Relaxed);
        json!({})
    }
}

/// The methods of a test, which acts as the rest of the mesh.
impl Module {
    fn test_mesh(&self) -> Result<&TestMesh, Error> {
        self.test_mesh.as_ref().ok_or_else(|| Error::invalid("this method requires `inMemory`"))
    }

    async fn publish_as_emitter(&self, params: protocol::Publish) -> Result<Value, Error> {
        let names = params.event.split_once('.');
        let names = names.and_then(|(module, name)| module.parse().ok().zip(name.parse().ok()));
        // An event that nothing handles would let a test with a misspelt name pass.
        let consumes = &self.declared.manifest.consumes;
        let Some((module, name)) =
            names.filter(|(module, name)| consumes.iter().any(|it| it.matches(module, name)))
        else {
            let patterns = Vec::from_iter(consumes.iter().map(EventPattern::as_str));
            let event = &params.event;
            return Err(Error::invalid(format!("no handler for {event:?}, only for {patterns:?}")));
        };
        self.publish_on(&self.test_mesh()?.stand_in(&module)?, &name, params).await
    }

    async fn request_as_person(&self, params: protocol::Request) -> Result<Value, Error> {
        let tool = ToolRef {
            module: self.declared.manifest.name.clone(),
            tool: self.declared.own_tool(&params.tool)?,
        };
        let (request, input) = tool_request(&tool, params)?;
        let output: Box<RawValue> = self.test_mesh()?.caller()?.request(request, &input).await?;
        Ok(json!({ "body": output.get() }))
    }

    async fn fake_tool(&self, params: protocol::Handle) -> Result<Value, Error> {
        let ToolRef { module, tool } = self.declared.called_tool(&params.tool)?;
        self.serve(&self.test_mesh()?.stand_in(module)?, tool, params.handler).await
    }

    async fn settle(&self, params: protocol::Settle) -> Result<Value, Error> {
        let mesh = self.test_mesh()?;
        let timeout = params.timeout_ms.map_or(DEFAULT_SETTLE_TIMEOUT, millis);
        let duration = Duration::from_millis(params.advance_ms.unwrap_or(0));
        mesh.advance(&self.handlers, duration, timeout).await?;
        mesh.history(&self.declared.manifest).await
    }
}

/// Returns the result of `health`. There is no module until it has connected.
fn health(module: Option<&Module>) -> Value {
    let health = module.map(|module| module.broker.health());
    let flag = |field: fn(&Health) -> bool| health.as_ref().is_some_and(field);
    let count = |field: fn(&Health) -> usize| health.as_ref().map_or(0, field);
    json!({
        "healthy": module.is_some_and(|module| match module.declared.source {
            ManifestSource::File(_) => module.is_healthy(),
            // A service has all the handlers that it declares, and may still be registering them.
            ManifestSource::Service => module.is_ready(),
        }),
        "connected": flag(Health::is_connected),
        "subscriptions": errors_by_name(health.iter().flat_map(|it| &it.subscriptions)),
        "tools": errors_by_name(health.iter().flat_map(|it| &it.tools)),
        "draining": flag(|it| it.draining),
        "blocked": flag(|it| it.blocked),
        "outage": flag(|it| it.outage),
        "handlersCannotPublish": flag(|it| it.handlers_cannot_publish),
        "refusingAllEvents": flag(|it| it.refusing_all_events),
        "eventsAwaitingStore": count(|it| it.events_awaiting_store),
        "eventsAwaitingDeadLetter": count(|it| it.events_awaiting_dead_letter),
        "eventsAwaitingRetry": count(|it| it.events_awaiting_retry),
        "standby": flag(|it| it.standby),
        "stalled": flag(|it| it.stalled),
        "overdueCalls": module.map_or(0, |it| it.handlers.overdue_calls()),
        "timedOutHandlers": module.map_or(0, |it| it.handlers.timeouts.load(Ordering::Relaxed)),
    })
}

fn tool_request(
    tool: &ToolRef,
    params: protocol::Request,
) -> Result<(ToolRequest, Box<RawValue>), Error> {
    let mut request = ToolRequest::new(tool.module.clone(), tool.tool.clone())
        .context(params.context.unwrap_or_default().in_span(params.span.as_ref())?)
        .extra_headers(params.headers.unwrap_or_default().try_into()?);
    if let Some(timeout) = params.timeout_ms {
        request = request.timeout(millis(timeout));
    }
    Ok((request, parse_body(params.body)?))
}

fn millis(count: u32) -> Duration {
    Duration::from_millis(count.into())
}

/// Maps each name to the reason why it receives nothing, or to `null`.
fn errors_by_name<'a>(
    states: impl IntoIterator<Item = (&'a (impl ToString + 'a), &'a SubscriptionState)>,
) -> Map<String, Value> {
    let error = |state: &SubscriptionState| state.error().map(ToString::to_string).into();
    states.into_iter().map(|(name, state)| (name.to_string(), error(state))).collect()
}
