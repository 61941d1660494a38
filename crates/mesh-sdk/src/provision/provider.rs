use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::json::JsonText;
use mesh_core::manifest::Provision;
use mesh_core::name::ToolName;
use mesh_core::port::{Clock, limited};
use mesh_core::provision::{
    GRANT_TOOL, GrantRequest, Granted, Handover, MAX_HANDOVER_BYTES, ProvisionKey, WITHDRAW_TOOL,
    WithdrawRequest,
};
use mesh_core::tool::{ToolFailure, codes};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{GrantStore, MemoryGrants, ProvideError};
use crate::broker::Broker;
use crate::error::HandleError;
use crate::keyed::{KeyedQueue, Ticket};
use crate::scope::{Has, Tools};
use crate::serve::{ToolCall, ToolHandler};

/// Makes instances of what a module provides, and takes them away. What it must be able to do is told in
/// [`provision`](super).
pub trait Provisioner: Send + Sync + 'static {
    /// What is granted: written as a JSON object, it has exactly the fields that the manifest promises. A
    /// module with several provisions can use an enum, `#[serde(untagged)]`.
    type Credential: Serialize + Send;

    /// Gives the consumer its instance: makes it, or finds the one that is there.
    ///
    /// Its caller may have left when it is done; what it gives is remembered all the same.
    ///
    /// # Errors
    /// A code and words for the controller. They are passed on as they are: put no secret into them.
    fn grant(
        &self,
        wanted: Wanted,
    ) -> impl Future<Output = Result<Self::Credential, ToolFailure>> + Send;

    /// Takes the consumer's instance away, and nobody else's. One that is not there is none to be taken.
    ///
    /// # Errors
    /// As [`grant`](Self::grant). The controller asks again.
    fn withdraw(&self, key: ProvisionKey) -> impl Future<Output = Result<(), ToolFailure>> + Send;
}

/// What a provisioner is asked for.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Wanted {
    /// What, and for whom.
    pub key: ProvisionKey,
    /// What the consumer's manifest contributes, a JSON object.
    pub contributed: JsonText,
    /// How long the controller still waits, where it said how long it would.
    pub timeout: Option<Duration>,
}

impl Wanted {
    /// What is contributed as a `T`.
    ///
    /// # Errors
    /// A [`ToolFailure`] of the code [`codes::BAD_REQUEST`] that says where it is wrong.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, ToolFailure> {
        self.contributed
            .decode()
            .map_err(|error| ToolFailure::new(codes::BAD_REQUEST, format!("contributed: {error}")))
    }
}

/// A module's end of provisioning: answers for a [`Provisioner`].
pub struct Provider<P> {
    provisioner: P,
    grants: Arc<dyn GrantStore>,
}

impl<P: Provisioner> Provider<P> {
    /// One that remembers in memory what it grants ([`MemoryGrants`]).
    #[must_use]
    pub fn new(provisioner: P) -> Self {
        Self { provisioner, grants: Arc::new(MemoryGrants::default()) }
    }

    /// Where it is kept what was granted.
    #[must_use]
    pub fn grants(mut self, store: Arc<dyn GrantStore>) -> Self {
        self.grants = store;
        self
    }

    /// Answers `provision_grant` and `provision_withdraw`, until the broker is closed or its last clone is
    /// dropped, as with any tool ([`Broker::handle`]). Both are served, or none.
    ///
    /// # Errors
    /// [`ProvideError::NothingProvided`] where the broker was built without a manifest that provides
    /// something; else as [`Broker::handle`].
    pub async fn serve<S: Has<Tools>>(self, broker: &Broker<S>) -> Result<(), ProvideError> {
        let promised = broker.0.settings.provides.clone();
        if promised.is_empty() {
            return Err(ProvideError::NothingProvided);
        }
        let clock = Arc::clone(broker.0.connection.clock());
        let Self { provisioner, grants } = self;
        let service =
            Arc::new(Service { provisioner, promised, grants, locks: KeyedQueue::new(), clock });
        // The service catches the provisioner's panics itself, so any other panic is the store's.
        let shared = Arc::clone(&service);
        let grant: ToolHandler = Box::new(move |call| {
            catch_panic("the store of grants", Arc::clone(&shared).grant(call)).boxed()
        });
        let withdraw: ToolHandler = Box::new(move |call| {
            catch_panic("the store of grants", Arc::clone(&service).withdraw(call)).boxed()
        });
        let tool = |name| ToolName::new(name).map_err(HandleError::from);
        let tools = [(tool(GRANT_TOOL)?, grant), (tool(WITHDRAW_TOOL)?, withdraw)];
        Ok(broker.serve_all(tools).await?)
    }
}

/// Answers grant and withdraw calls, one at a time per key.
struct Service<P> {
    provisioner: P,
    promised: Vec<Provision>,
    grants: Arc<dyn GrantStore>,
    locks: KeyedQueue<ProvisionKey>,
    clock: Arc<dyn Clock>,
}

impl<P: Provisioner> Service<P> {
    /// Returns the stored grant, or creates one and stores it before replying.
    async fn grant(self: Arc<Self>, call: ToolCall) -> Result<JsonText, ToolFailure> {
        let request =
            GrantRequest::decode_legacy(call.input.as_bytes(), None).map_err(bad_request)?;
        let (key, fields) = (request.key(), self.promised_fields(request.key())?);
        let (_lock, timeout) = self.lock(key, call.timeout).await?;
        match self.grants.look_up(key).await.map_err(store_error)? {
            Some(granted) if granted.check(fields).is_ok() => return Ok(granted.encode()),
            // The manifest has changed since this was granted.
            Some(_) => self.grants.forget(key).await.map_err(store_error)?,
            None => {}
        }
        let wanted =
            Wanted { key: key.clone(), contributed: request.contributed().clone(), timeout };
        let credential = catch_panic("the provisioner", async {
            // A serialization error may quote the secret, so its message is discarded.
            JsonText::from_value(&self.provisioner.grant(wanted).await?)
                .map_err(|_| bad_credential("cannot be serialized as JSON"))
        });
        let granted = Granted::of(&credential.await?, fields).map_err(bad_credential)?;
        let size = Handover::new(key.clone(), granted.clone()).encode().as_bytes().len();
        if size > MAX_HANDOVER_BYTES {
            let message = format!("{size} bytes exceed the limit of {MAX_HANDOVER_BYTES}");
            return Err(bad_credential(message));
        }
        let granted = self.grants.record(key, granted).await.map_err(store_error)?;
        granted.check(fields).map_err(bad_credential)?;
        tracing::info!(%key, "granted");
        Ok(granted.encode())
    }

    /// Removes the stored grant first, so that a partial withdrawal cannot leave it valid.
    async fn withdraw(self: Arc<Self>, call: ToolCall) -> Result<JsonText, ToolFailure> {
        let request =
            WithdrawRequest::decode_legacy(call.input.as_bytes(), None).map_err(bad_request)?;
        let key = request.key();
        self.promised_fields(key)?;
        let _lock = self.lock(key, call.timeout).await?;
        self.grants.forget(key).await.map_err(store_error)?;
        let withdraw = async { self.provisioner.withdraw(key.clone()).await };
        catch_panic("the provisioner", withdraw).await?;
        tracing::info!(%key, "withdrawn");
        JsonText::new("{}").map_err(|error| ToolFailure::new(codes::FAILED, error.to_string()))
    }

    fn promised_fields(&self, key: &ProvisionKey) -> Result<&[String], ToolFailure> {
        let name = &key.provision;
        let provision = self.promised.iter().find(|provision| provision.name == *name);
        provision.map(|provision| &*provision.credential).ok_or_else(|| {
            ToolFailure::new(codes::NOT_PROVIDED, format!("{name} is not provided here"))
        })
    }

    /// Locks `key` within the caller's timeout, and returns the remainder of the timeout.
    async fn lock(
        &self,
        key: &ProvisionKey,
        timeout: Option<Duration>,
    ) -> Result<(Ticket<ProvisionKey>, Option<Duration>), ToolFailure> {
        let (start, lock) = (self.clock.monotonic(), self.locks.lock(key.clone()));
        let Some(timeout) = timeout else { return Ok((lock.await, None)) };
        let lock = limited(&*self.clock, timeout, lock).await;
        let remaining = timeout.saturating_sub(self.clock.monotonic().saturating_sub(start));
        lock.filter(|_| !remaining.is_zero()).map(|lock| (lock, Some(remaining))).ok_or_else(|| {
            let message = format!("timed out after {timeout:?} behind another call for {key}");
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
    ToolFailure::new(codes::GRANTS_AWAY, message)
}

impl<P> fmt::Debug for Provider<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Provider").field("grants", &self.grants).finish_non_exhaustive()
    }
}
