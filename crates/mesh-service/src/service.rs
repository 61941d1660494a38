//! The definition of a service: its handlers, declarations and settings.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mesh_core::json::JsonText;
use mesh_core::store::DedupStore;
use mesh_manifest::ModuleManifest;
use mesh_sdk::provision::{ProvideError, Provider, Provisioner};
use mesh_sdk::{Broker, BrokerBuilder, Rate, ReceivedEvent, RetryPolicy};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Layer, ServiceExt as _};

use crate::context::{Context, Message, Request};
use crate::error::{Error, Failure, Result};
use crate::extension::Extension;
use crate::manifest::{self, Declarations, Section, json_string, tool_section};
use crate::message::{Event, Tool};

/// The JSON output of a tool, or `None` for an event.
pub type Response = Option<Box<RawValue>>;

/// A handler as a tower service, which a [layer](Service::layer) wraps.
pub type Route = BoxCloneSyncService<Request, Response, BoxError>;

/// An async function that takes a [`Context`] and a payload `I`, and returns `Result<O, E>` for any
/// error type `E`. A closure must state its types, and should use the state instead of captures:
///
/// ```
#[doc = include_str!("example_types.txt")]
/// let audit = Service::new("audit").on(async |_: Context, _: OrderPlaced| -> Result { Ok(()) });
/// ```
#[diagnostic::on_unimplemented(
    message = "this is not a handler",
    note = "a handler looks like `async fn(Context<State>, Payload) -> Result<Output>`"
)]
pub trait Handler<S, I, O>: Send + Sync + 'static {
    /// Runs the handler.
    fn call(&self, context: Context<S>, input: I) -> impl Future<Output = Result<O>> + Send;
}

impl<S, I, O, F, W, E> Handler<S, I, O> for F
where
    F: Fn(Context<S>, I) -> W + Send + Sync + 'static,
    W: Future<Output = Result<O, E>> + Send,
    E: Into<BoxError>,
{
    fn call(&self, context: Context<S>, input: I) -> impl Future<Output = Result<O>> + Send {
        self(context, input).map(|result| result.map_err(Into::into))
    }
}

pub(crate) type Callback<S> =
    Arc<dyn Fn(Context<S>) -> BoxFuture<'static, Result<Response>> + Send + Sync>;
pub(crate) type KeyFn = Arc<dyn Fn(&ReceivedEvent) -> String + Send + Sync>;
type ServeProvider =
    Box<dyn FnOnce(Broker) -> BoxFuture<'static, Result<(), ProvideError>> + Send + Sync>;

/// A handler whose payload type has been erased.
pub(crate) struct Entry<S> {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) callback: Callback<S>,
}

pub(crate) enum Kind {
    /// `batch` is the unchecked size and wait of a batch handler.
    Event {
        ordering_key: Option<KeyFn>,
        batch: Option<(usize, Duration)>,
    },
    Tool,
}

/// The settings that are not part of the manifest.
#[derive(Default)]
pub(crate) struct Options {
    pub(crate) layers: Vec<Box<dyn Fn(Route) -> Route + Send + Sync>>,
    pub(crate) configure: Vec<Box<dyn FnOnce(BrokerBuilder) -> BrokerBuilder + Send + Sync>>,
    pub(crate) dedup_store: Option<Arc<dyn DedupStore>>,
    pub(crate) extensions: Vec<Arc<dyn Extension>>,
    pub(crate) provider: Option<ServeProvider>,
    #[cfg(any(feature = "nats", feature = "amqp"))]
    pub(crate) target: Option<crate::process::Target>,
    #[cfg(feature = "http")]
    pub(crate) http: Option<String>,
}

/// A module's handlers, and the events and tools that it uses.
///
/// `S` is the state that the handlers still need. [`with_state`](Self::with_state) supplies it and
/// returns a plain `Service`, which can [`run`](Service::run). Invalid names and settings are
/// reported when the service starts.
#[must_use = "a service does nothing until it is run or started"]
pub struct Service<S = ()> {
    pub(crate) handlers: Vec<Entry<S>>,
    pub(crate) declared: Declarations,
    pub(crate) options: Options,
}

impl<S: Send + Sync + 'static> Service<S> {
    /// Creates the module `name`, which consists of lowercase letters, digits and `-`.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock");
    /// ```
    pub fn new(name: impl Into<String>) -> Self {
        let declared = Declarations { name: name.into(), ..Declarations::default() };
        Self { handlers: Vec::new(), declared, options: Options::default() }
    }

    /// Sets the version in the printed manifest. A host restarts a module when its version changes.
    /// Default: `0.1.0`.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock").version("1.2.0");
    /// assert_eq!(stock.manifest()?.version, "1.2.0");
    /// # Ok::<(), mesh_service::Error>(())
    /// ```
    pub fn version(mut self, version: impl Into<String>) -> Self {
        self.declared.version = Some(version.into());
        self
    }

    /// Handles the events of type `E`, concurrently and in no particular order.
    ///
    /// An error or a panic is [retried](Self::retry), unless a [`Failure`] says otherwise. A payload
    /// that is not an `E` becomes an `undecodable` dead letter.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// async fn reserve(_: Context, order: OrderPlaced) -> Result {
    ///     std::fs::write("last-order", order.id.to_string())?;
    ///     Ok(())
    /// }
    ///
    /// let stock = Service::new("stock").on(reserve);
    /// ```
    pub fn on<E: Event + DeserializeOwned>(mut self, handler: impl Handler<S, E, ()>) -> Self {
        self.declared.consumes.push(E::NAME);
        self.add(E::NAME, Kind::Event { ordering_key: None, batch: None }, handler, |()| Ok(None))
    }

    /// Like [`on`](Self::on), but handles events with the same key one at a time, in order. All
    /// handlers share the keys. One replica then receives the module's events, and the others stand by.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # async fn reserve(_: Context, _: OrderPlaced) -> Result { Ok(()) }
    /// let stock = Service::new("stock").on_ordered(reserve, |order| order.id);
    /// ```
    pub fn on_ordered<E: Event + DeserializeOwned, K: ToString>(
        mut self,
        handler: impl Handler<S, E, ()>,
        key: impl Fn(&E) -> K + Send + Sync + 'static,
    ) -> Self {
        self.declared.delivery.ordered = true;
        self.declared.consumes.push(E::NAME);
        self.add(
            E::NAME,
            Kind::Event { ordering_key: Some(ordering_key(key)), batch: None },
            handler,
            |()| Ok(None),
        )
    }

    /// Serves the tool `T`. Input that is not a `T` fails with `MESH.BAD_REQUEST`.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// async fn count(_: Context, input: Count) -> Result<u32> {
    ///     match input.article.as_str() {
    ///         "lamp" => Ok(3),
    ///         _ => Err(Failure::with_code("UNKNOWN_ARTICLE", "we sell only lamps").into()),
    ///     }
    /// }
    ///
    /// let stock = Service::new("stock").serve(count);
    /// ```
    pub fn serve<T>(self, handler: impl Handler<S, T, T::Output>) -> Self
    where
        T: Tool<Output: Serialize> + DeserializeOwned,
    {
        self.add_tool(tool_section::<T>(), handler)
    }

    /// Like [`serve`](Self::serve), and puts the JSON Schemas of the input and the output into the
    /// manifest. The input must be a struct with braces. Requires the `schemars` feature.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # async fn count(_: Context, _: Count) -> Result<u32> { Ok(3) }
    /// let stock = Service::new("stock").serve_with_schema(count);
    /// ```
    #[cfg(feature = "schemars")]
    pub fn serve_with_schema<T>(self, handler: impl Handler<S, T, T::Output>) -> Self
    where
        T: Tool<Output: Serialize + schemars::JsonSchema> + DeserializeOwned + schemars::JsonSchema,
    {
        let mut section = tool_section::<T>();
        section.push(("input", json_string(schemars::schema_for!(T).as_value())));
        section.push(("output", json_string(&output_schema::<T::Output>())));
        self.add_tool(section, handler)
    }

    /// Declares that the service publishes `E`.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// let shop: Service = Service::new("shop").emits::<OrderPlaced>();
    /// ```
    pub fn emits<E: Event>(mut self) -> Self {
        self.declared.emits.insert(E::NAME);
        self
    }

    /// Like [`emits`](Self::emits), and puts the event's JSON Schema into the manifest. Requires the
    /// `schemars` feature.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// let shop: Service = Service::new("shop").emits_with_schema::<OrderPlaced>();
    /// ```
    #[cfg(feature = "schemars")]
    pub fn emits_with_schema<E: Event + schemars::JsonSchema>(mut self) -> Self {
        self.declared.schemas.insert(E::NAME, output_schema::<E>());
        self.emits::<E>()
    }

    /// Declares that the service calls `T`.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// let shop: Service = Service::new("shop").calls::<Count>();
    /// ```
    pub fn calls<T: Tool>(mut self) -> Self {
        self.declared.calls.insert(T::NAME);
        self
    }

    /// Supplies the state that the handlers share. Call it after adding them.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// use std::sync::atomic::{AtomicU32, Ordering};
    ///
    /// async fn tally(context: Context<AtomicU32>, _: OrderPlaced) -> Result {
    ///     context.state().fetch_add(1, Ordering::Relaxed);
    ///     Ok(())
    /// }
    ///
    /// let audit = Service::new("audit").on(tally).with_state(AtomicU32::new(0));
    /// ```
    pub fn with_state(self, state: S) -> Service {
        let state = Arc::new(state);
        let bind = |Entry { name, kind, callback }| {
            let state = Arc::clone(&state);
            let callback: Callback<()> = Arc::new(move |Context { run, .. }| {
                callback(Context { state: Arc::clone(&state), run })
            });
            Entry { name, kind, callback }
        };
        let handlers = self.handlers.into_iter().map(bind).collect();
        Service { handlers, declared: self.declared, options: self.options }
    }

    /// Wraps each handler in tower middleware, including handlers that are added later. The last
    /// layer is the outermost. Its errors have the same effect as a handler's. The wrapped service
    /// must be `Clone`, so combine a rate limit with `buffer` in a `tower::ServiceBuilder`.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// use tower::limit::GlobalConcurrencyLimitLayer;
    ///
    /// let stock: Service = Service::new("stock").layer(GlobalConcurrencyLimitLayer::new(4));
    /// ```
    pub fn layer<L>(mut self, layer: L) -> Self
    where
        L: Layer<Route, Service: Clone + Send + Sync> + Send + Sync + 'static,
        L::Service:
            tower::Service<Request, Response = Response, Error: Into<BoxError>, Future: Send>,
    {
        let wrap = move |route| Route::new(layer.layer(route).map_err(Into::into));
        self.options.layers.push(Box::new(wrap));
        self
    }

    /// Sets the attempts of an event and the backoff. Default: 12 attempts in about six minutes.
    ///
    /// ```
    /// # use mesh_service::{RetryPolicy, Service};
    /// let policy = RetryPolicy { max_attempts: Some(3), ..RetryPolicy::default() };
    /// let stock: Service = Service::new("stock").retry(policy);
    /// ```
    pub fn retry(mut self, policy: RetryPolicy) -> Self {
        self.declared.delivery.retry = policy;
        self
    }

    /// Sets how long an event handler may run before it is cancelled and [retried](Self::retry),
    /// from 10 ms to 24 hours. Default: 5 minutes.
    ///
    /// ```
    /// # use {mesh_service::Service, std::time::Duration};
    /// let stock: Service = Service::new("stock").handler_timeout(Duration::from_secs(10));
    /// ```
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.declared.delivery.handler_timeout = timeout;
        self
    }

    /// Limits how many event handlers each process starts, to at least 12 an hour. The starts are evenly
    /// spaced, and the backlog waits in the broker.
    ///
    /// ```
    /// # use mesh_service::{Rate, Service};
    /// let mail: Service = Service::new("mail").rate(Rate::per_second(10));
    /// ```
    pub fn rate(mut self, rate: Rate) -> Self {
        self.declared.delivery.rate = Some(rate);
        self
    }

    /// Limits the unsettled events, including those that wait for a [retry](Self::retry), to between
    /// 1 and 10,000. The [default](mesh_core::event::DeliverySettings::max_in_flight) depends on
    /// the broker.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock").max_in_flight(500);
    /// ```
    pub fn max_in_flight(mut self, limit: usize) -> Self {
        self.declared.delivery.max_in_flight = Some(limit);
        self
    }

    /// Declares that the service needs a resource from another module, to which it passes the JSON
    /// object `contributes`. [`provisions`](Service::provisions) reads the granted credential.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let mail: Service = Service::new("mail").requires("database", &serde_json::json!({}));
    /// ```
    pub fn requires(mut self, provision: &str, contributes: &Value) -> Self {
        let section = [("provision", provision.into()), ("contributes", json_string(contributes))];
        self.declared.requires.push(section.into());
        self
    }

    /// Grants [resources](mesh_sdk::provision) to other modules. Each has a name and the fields of
    /// its credential. A service has one provider, so a second call replaces the first.
    ///
    /// ```
    /// # use mesh_service::{Service, sdk::provision::{Provider, Provisioner}};
    /// # fn define(postgres: impl Provisioner) -> Service {
    /// Service::new("pg").provides(&[("database", &["user", "password"])], Provider::new(postgres))
    /// # }
    /// ```
    pub fn provides<P: Provisioner>(
        mut self,
        provisions: &[(&str, &[&str])],
        provider: Provider<P>,
    ) -> Self {
        let section = |&(name, fields): &(&str, &[&str])| {
            vec![("name", name.into()), ("credential", fields.to_vec().into())]
        };
        self.declared.provides = provisions.iter().map(section).collect();
        self.options.provider =
            Some(Box::new(|broker| async move { provider.serve(&broker).await }.boxed()));
        self
    }

    /// Changes settings of this process, such as its concurrency.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock").configure(|broker| broker.concurrency(64));
    /// ```
    pub fn configure(
        mut self,
        configure: impl FnOnce(BrokerBuilder) -> BrokerBuilder + Send + Sync + 'static,
    ) -> Self {
        self.options.configure.push(Box::new(configure));
        self
    }

    /// Records handler runs in `store`. The default SQLite file is then not opened.
    ///
    /// ```
    /// # use {mesh_service::{Service, sdk::core::store::DedupStore}, std::sync::Arc};
    /// # fn define(store: Arc<dyn DedupStore>) -> Service {
    /// Service::new("stock").dedup_store(store)
    /// # }
    /// ```
    pub fn dedup_store(mut self, store: Arc<dyn DedupStore>) -> Self {
        self.options.dedup_store = Some(store);
        self
    }

    /// Declares that every process of the service uses the same durable store, as those on one machine
    /// do. An ordered key then need not wait until NATS has confirmed each acknowledgement. If the
    /// stores differ after all, a repeat can follow a newer event. PostgreSQL needs no declaration.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock").shared_store();
    /// ```
    pub fn shared_store(mut self) -> Self {
        self.declared.delivery.shared_store = true;
        self
    }

    /// Adds a component that starts and stops with the service.
    ///
    /// ```
    /// # use mesh_service::{Extension, Service};
    /// # fn define(relay: impl Extension) -> Service {
    /// Service::new("stock").extension(relay)
    /// # }
    /// ```
    pub fn extension(mut self, extension: impl Extension) -> Self {
        self.options.extensions.push(Arc::new(extension));
        self
    }

    /// Returns all extensions, for the test kit.
    #[doc(hidden)]
    pub fn extensions(&self) -> impl Iterator<Item = &dyn Extension> {
        self.options.extensions.iter().map(Arc::as_ref)
    }

    /// Sets how long a shutdown waits for running handlers, whose events are then redelivered.
    /// Up to 24 hours. Default: 8 s, which is within Docker's grace period. It is part of the
    /// manifest, so that a host waits long enough.
    ///
    /// ```
    /// # use {mesh_service::Service, std::time::Duration};
    /// let stock: Service = Service::new("stock").shutdown_timeout(Duration::from_secs(25));
    /// ```
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.declared.delivery.shutdown_timeout = timeout;
        self
    }

    /// Makes `run` and `start` serve the [health and metrics endpoints](crate::Endpoints) on
    /// `address`, even while they wait for the broker. Requires the `http` feature.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock").endpoints("0.0.0.0:9464");
    /// ```
    #[cfg(feature = "http")]
    pub fn endpoints(mut self, address: impl Into<String>) -> Self {
        self.options.http = Some(address.into());
        self
    }

    /// Returns the manifest that the code declares.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// let shop: Service = Service::new("shop").emits::<OrderPlaced>();
    /// assert_eq!(shop.manifest()?.emits.len(), 1);
    /// # Ok::<(), Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Invalid`] or [`Error::ForeignName`].
    pub fn manifest(&self) -> Result<ModuleManifest, Error> {
        self.declared.to_manifest()
    }

    /// Returns the text of the manifest file.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// let shop: Service = Service::new("shop").emits::<OrderPlaced>();
    /// assert!(shop.manifest_toml()?.contains(r#"emits = ["order.placed"]"#));
    /// # Ok::<(), Error>(())
    /// ```
    ///
    /// # Errors
    /// Fails like [`manifest`](Self::manifest).
    pub fn manifest_toml(&self) -> Result<String, Error> {
        self.manifest()?;
        self.declared.to_toml()
    }

    /// Asserts in a test that a manifest file agrees with the code. It ignores order, comments and
    /// the deployment fields: `version`, `sdk`, `claims`, `[run]` and a requirement's `from`.
    ///
    /// ```no_run
    /// # fn stock() -> mesh_service::Service { mesh_service::Service::new("stock") }
    /// stock().assert_manifest("modules/stock.toml");
    /// ```
    ///
    /// # Panics
    /// Panics with the expected text if the file is unreadable, invalid or different.
    #[track_caller]
    #[expect(clippy::panic, reason = "an assertion for tests")]
    pub fn assert_manifest(&self, path: impl AsRef<Path>) {
        let path = path.as_ref();
        if let Err(error) = self.compare_manifest(path) {
            let expected = self.manifest_toml().unwrap_or_default();
            panic!("{}: {error}\n\nThe code declares:\n\n{expected}", path.display());
        }
    }

    fn compare_manifest(&self, path: &Path) -> Result {
        let declared = self.manifest()?;
        let file = ModuleManifest::parse(&path.to_string_lossy(), &fs::read_to_string(path)?)?;
        match manifest::differences(&declared, &file).as_slice() {
            [] => Ok(()),
            keys => Err(format!("the file differs from the code in: {}", keys.join(", ")).into()),
        }
    }

    fn add_tool<T>(mut self, section: Section, handler: impl Handler<S, T, T::Output>) -> Self
    where
        T: Tool<Output: Serialize> + DeserializeOwned,
    {
        self.declared.tools.push((T::NAME, section));
        // Unlike serde_json, `JsonText` refuses to write NaN as `null`.
        self.add(T::NAME, Kind::Tool, handler, |output| {
            Ok(Some(JsonText::from_value(&output)?.decode()?))
        })
    }

    /// Erases a handler's types: its callback decodes the input, and passes the output to `encode`.
    fn add<I: DeserializeOwned + Send, O: 'static>(
        mut self,
        name: &'static str,
        kind: Kind,
        handler: impl Handler<S, I, O>,
        encode: fn(O) -> Result<Response>,
    ) -> Self {
        let handler = Arc::new(handler);
        let callback: Callback<S> = Arc::new(move |context| {
            let handler = Arc::clone(&handler);
            Box::pin(async move {
                let input = decode(context.request())?;
                encode(handler.call(context, input).await?)
            })
        });
        self.handlers.push(Entry { name, kind, callback });
        self
    }
}

pub(crate) fn ordering_key<E: DeserializeOwned, K: ToString>(
    key: impl Fn(&E) -> K + Send + Sync + 'static,
) -> KeyFn {
    // An undecodable event needs no particular key, because it never reaches the handler.
    Arc::new(move |event| {
        event.decode().map(|payload| key(&payload).to_string()).unwrap_or_default()
    })
}

fn decode<I: DeserializeOwned>(request: &Request) -> Result<I, Failure> {
    match &request.message {
        Message::Event(event) => event.decode().map_err(|error| Failure::reject(error.to_string())),
        Message::Call(call) => Ok(call.decode()?),
        Message::Batch(_) => Err(Failure::reject("the handler takes no batches")),
    }
}

/// Returns the schema of a type as it is serialized.
#[cfg(feature = "schemars")]
fn output_schema<T: schemars::JsonSchema>() -> Value {
    let settings = schemars::generate::SchemaSettings::default().for_serialize();
    settings.into_generator().into_root_schema_for::<T>().to_value()
}

impl<S> fmt::Debug for Service<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("name", &self.declared.name).finish_non_exhaustive()
    }
}
