use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::json::JsonText;
use mesh_core::name::ToolName;
use mesh_core::port::{self, Clock};
use mesh_core::provision::{
    GRANT_TOOL, GrantRequest, GrantedCredential, Handover, MAX_HANDOVER_BYTES, ProvisionKey,
    WITHDRAW_TOOL, WithdrawRequest,
};
use mesh_core::tool::{ToolFailure, codes};
use mesh_manifest::Provision;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{GrantStore, MemoryGrantStore, ProvideError};
use crate::broker::Broker;
use crate::error::HandleError;
use crate::keyed::{KeyedQueue, Ticket};
use crate::scope::{Has, Tools};
use crate::serve::{ToolCall, ToolHandler};

/// Creates and removes the resources that a module provides. See [Implementing a
/// provisioner](super#implementing-a-provisioner) for the requirements.
pub trait Provisioner: Send + Sync + 'static {
    /// The credential returned to the consumer. It must serialize as a JSON object with exactly the
    /// fields that the manifest declares. A module with several provisions can use a
    /// `#[serde(untagged)]` enum.
    type Credential: Serialize + Send;

    /// Creates the consumer's resource, or finds the existing one, and returns its credential.
    ///
    /// The result is stored even if the caller has timed out by then.
    ///
    /// # Errors
    /// The failure is sent to the controller unchanged, so it must not contain secrets.
    fn grant(
        &self,
        context: GrantContext,
    ) -> impl Future<Output = Result<Self::Credential, ToolFailure>> + Send;

    /// Removes the resource identified by `key`. Must succeed if the resource does not exist.
    ///
    /// # Errors
    /// The failure is sent to the controller unchanged, so it must not contain secrets. The
    /// controller is expected to retry.
    fn withdraw(&self, key: ProvisionKey) -> impl Future<Output = Result<(), ToolFailure>> + Send;
}

/// The parameters of [`Provisioner::grant`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct GrantContext {
    /// The provision and its consumer.
    pub key: ProvisionKey,
    /// The `contributes` object from the consumer's manifest.
    pub contributed: JsonText,
    /// The remainder of the controller's timeout, if it sent one.
    pub timeout: Option<Duration>,
}

impl GrantContext {
    /// Deserializes [`contributed`](Self::contributed).
    ///
    /// # Errors
    /// Returns a [`ToolFailure`] with the code [`codes::BAD_REQUEST`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, ToolFailure> {
        self.contributed
            .decode()
            .map_err(|error| ToolFailure::new(codes::BAD_REQUEST, format!("contributed: {error}")))
    }
}

/// Serves grant and withdraw requests with a [`Provisioner`].
pub struct Provider<P> {
    provisioner: P,
    grant_store: Arc<dyn GrantStore>,
}

impl<P: Provisioner> Provider<P> {
    /// Creates a provider that stores its grants in a [`MemoryGrantStore`].
    #[must_use]
    pub fn new(provisioner: P) -> Self {
        Self { provisioner, grant_store: Arc::new(MemoryGrantStore::default()) }
    }

    /// Sets the store for granted credentials.
    #[must_use]
    pub fn grant_store(mut self, store: Arc<dyn GrantStore>) -> Self {
        self.grant_store = store;
        self
    }

    /// Serves the tools `provision_grant` and `provision_withdraw` until the broker is closed or
    /// its last clone is dropped. If either tool cannot be served, neither is.
    ///
    /// # Errors
    /// Returns [`ProvideError::NothingProvided`] if the broker has no manifest with `provides`
    /// entries. Otherwise fails like [`Broker::handle`].
    pub async fn serve<S: Has<Tools>>(self, broker: &Broker<S>) -> Result<(), ProvideError> {
        let provides = broker.0.settings.provides.clone();
        if provides.is_empty() {
            return Err(ProvideError::NothingProvided);
        }
        let clock = Arc::clone(broker.0.connection.clock());
        let Self { provisioner, grant_store } = self;
        let service = Arc::new(Service {
            provisioner,
            provides,
            grant_store,
            locks: KeyedQueue::new(),
            clock,
        });
        // `Service` catches panics from the provisioner itself, so any panic caught here comes from
        // the grant store.
        let shared = Arc::clone(&service);
        let grant: ToolHandler = Box::new(move |call| {
            catch_panic("the grant store", Arc::clone(&shared).grant(call)).boxed()
        });
        let withdraw: ToolHandler = Box::new(move |call| {
            catch_panic("the grant store", Arc::clone(&service).withdraw(call)).boxed()
        });
        let tool = |name| ToolName::new(name).map_err(HandleError::from);
        let tools = [(tool(GRANT_TOOL)?, grant), (tool(WITHDRAW_TOOL)?, withdraw)];
        Ok(broker.serve_all(tools).await?)
    }
}

/// Handles grant and withdraw calls, one at a time per key.
struct Service<P> {
    provisioner: P,
    provides: Vec<Provision>,
    grant_store: Arc<dyn GrantStore>,
    locks: KeyedQueue<ProvisionKey>,
    clock: Arc<dyn Clock>,
}

impl<P: Provisioner> Service<P> {
    /// Returns the stored grant, or creates one and stores it before replying.
    async fn grant(self: Arc<Self>, call: ToolCall) -> Result<JsonText, ToolFailure> {
        let request =
            GrantRequest::decode_legacy(call.input.as_bytes(), None).map_err(bad_request)?;
        let key = request.key();
        let fields = self.declared_fields(request.key())?;
        let (_lock, timeout) = self.lock(key, call.timeout).await?;
        match self.grant_store.get(key).await.map_err(store_error)? {
            Some(granted) if granted.check(fields).is_ok() => return Ok(granted.encode()),
            // The manifest has changed since this was granted.
            Some(_) => self.grant_store.remove(key).await.map_err(store_error)?,
            None => {}
        }
        let context =
            GrantContext { key: key.clone(), contributed: request.contributed().clone(), timeout };
        let credential = catch_panic("the provisioner", async {
            // A serialization error may quote the secret, so its message is discarded.
            JsonText::from_value(&self.provisioner.grant(context).await?)
                .map_err(|_| bad_credential("cannot be serialized as JSON"))
        });
        let granted =
            GrantedCredential::from_json(&credential.await?, fields).map_err(bad_credential)?;
        let size = Handover::new(key.clone(), granted.clone()).encode().as_bytes().len();
        if size > MAX_HANDOVER_BYTES {
            let message = format!("{size} bytes exceed the limit of {MAX_HANDOVER_BYTES}");
            return Err(bad_credential(message));
        }
        let granted = self.grant_store.get_or_insert(key, granted).await.map_err(store_error)?;
        granted.check(fields).map_err(bad_credential)?;
        tracing::info!(%key, "granted");
        Ok(granted.encode())
    }

    /// Withdraws a grant. The stored credential is removed before the provisioner is called, so
    /// that it cannot be returned again if the withdrawal fails halfway.
    async fn withdraw(self: Arc<Self>, call: ToolCall) -> Result<JsonText, ToolFailure> {
        let request =
            WithdrawRequest::decode_legacy(call.input.as_bytes(), None).map_err(bad_request)?;
        let key = request.key();
        self.declared_fields(key)?;
        let _lock = self.lock(key, call.timeout).await?;
        self.grant_store.remove(key).await.map_err(store_error)?;
        let withdraw = async { self.provisioner.withdraw(key.clone()).await };
        catch_panic("the provisioner", withdraw).await?;
        tracing::info!(%key, "withdrawn");
        JsonText::new("{}").map_err(|error| ToolFailure::new(codes::FAILED, error.to_string()))
    }

    fn declared_fields(&self, key: &ProvisionKey) -> Result<&[String], ToolFailure> {
        let name = &key.provision;
        let provision = self.provides.iter().find(|provision| provision.name == *name);
        provision.map(|provision| &*provision.credential).ok_or_else(|| {
            ToolFailure::new(codes::NOT_PROVIDED, format!("this module does not provide {name}"))
        })
    }

    /// Locks `key` within the caller's timeout, and returns the remainder of the timeout.
    async fn lock(
        &self,
        key: &ProvisionKey,
        caller_timeout: Option<Duration>,
    ) -> Result<(Ticket<ProvisionKey>, Option<Duration>), ToolFailure> {
        let start = self.clock.monotonic();
        let lock = self.locks.lock(key.clone());
        let Some(limit) = caller_timeout else { return Ok((lock.await, None)) };
        let lock = port::timeout(&*self.clock, limit, lock).await;
        let remaining = limit.saturating_sub(self.clock.monotonic().saturating_sub(start));
        lock.filter(|_| !remaining.is_zero()).map(|lock| (lock, Some(remaining))).ok_or_else(|| {
            let message = format!("timed out after {limit:?} waiting for another call for {key}");
            ToolFailure::new(codes::TIMED_OUT, message)
        })
    }
}

/// Converts a panic into a failure. The panic message is discarded because it may hold a secret.
async fn catch_panic<T>(
    source: &str,
    future: impl Future<Output = Result<T, ToolFailure>> + Send,
) -> Result<T, ToolFailure> {
    let result = AssertUnwindSafe(future).catch_unwind().await;
    result.unwrap_or_else(|_| Err(ToolFailure::new(codes::PANICKED, format!("{source} panicked"))))
}

fn bad_request(error: impl fmt::Display) -> ToolFailure {
    ToolFailure::new(codes::BAD_REQUEST, error.to_string())
}

fn bad_credential(error: impl fmt::Display) -> ToolFailure {
    ToolFailure::new(codes::BAD_CREDENTIAL, error.to_string())
}

fn store_error(message: String) -> ToolFailure {
    ToolFailure::new(codes::GRANT_STORE_UNAVAILABLE, message)
}

impl<P> fmt::Debug for Provider<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Provider").field("grant_store", &self.grant_store).finish_non_exhaustive()
    }
}
