//! Command handlers and their input.

use async_trait::async_trait;
use mesh_core::json::RawJson;
use mesh_core::mx::{ErrorBody, InternalRequest, MxPath, Profile};
use mesh_core::name::RealmName;

/// Handles a component's command. Implemented for async closures that take a [`Call`].
///
/// A handler that panics or times out produces `MX.EDGE.HANDLER_ERROR`. The panic message is not
/// sent to the caller.
///
/// ```
/// use mesh_core::{json::RawJson, mx::ErrorBody};
/// use mesh_federation::{Call, Handler};
///
/// fn count() -> impl Handler {
///     |call: Call| async move {
///         match call.remote {
///             Some(remote) if remote.realm.as_str() != "shop" => {
///                 Err(ErrorBody::new("STOCK.FORBIDDEN", "only shop may count"))
///             }
///             _ => Ok(RawJson::string("7 apples")),
///         }
///     }
/// }
/// ```
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles one call.
    ///
    /// # Errors
    /// The error is sent to the caller unchanged.
    async fn handle(&self, call: Call) -> Result<RawJson<'static>, ErrorBody<'static>>;
}

#[async_trait]
impl<F, A> Handler for F
where
    F: Fn(Call) -> A + Send + Sync + 'static,
    A: Future<Output = Result<RawJson<'static>, ErrorBody<'static>>> + Send,
{
    async fn handle(&self, call: Call) -> Result<RawJson<'static>, ErrorBody<'static>> {
        self(call).await
    }
}

/// One invocation of a command.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Call {
    /// The path under which the handler is registered.
    pub path: MxPath<'static>,
    /// The exact text of the parameters, or `null` if there are none.
    pub params: RawJson<'static>,
    /// The calling realm, or `None` for a local call.
    ///
    /// The gateway sets this, but so can any client that may publish on the local bus. The realm
    /// name is unauthenticated unless the backbone or MXSEC/1 verifies it.
    pub remote: Option<Remote>,
    /// The ID that the host copies into the reply.
    pub correlation_id: String,
}

/// The gateway's metadata about a request from another realm: `_mx` on the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Remote {
    /// The calling realm.
    #[doc(alias = "fromRealm")]
    pub realm: RealmName,
    /// The request's wire profile.
    #[doc(alias = "incomingProfile")]
    pub profile: Profile,
    /// The request's `msgId`.
    pub msg_id: Option<String>,
    /// The [`principal_key`](mesh_core::mx::principal_key) of the request's principal.
    pub principal_key: Option<String>,
    /// The request's `traceId`.
    pub trace_id: Option<String>,
    /// Whether the gateway authenticated the realm, normally with MXSEC/1, and found that the realm
    /// may assert the principal. Otherwise `realm` and `principal_key` are only claims.
    pub authenticated: bool,
}

impl Call {
    /// Creates a local call, for testing a handler.
    #[must_use]
    pub fn new(path: MxPath<'static>, params: RawJson<'static>) -> Self {
        Self { path, params, remote: None, correlation_id: String::new() }
    }

    /// Returns whether the call came from inside the realm.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.remote.is_none()
    }

    pub(super) fn from_request(path: MxPath<'static>, request: InternalRequest<'_>) -> Self {
        let remote = request.mx.map(|meta| Remote {
            realm: meta.from_realm.to_name(),
            profile: meta.incoming_profile,
            msg_id: meta.msg_id.map(Into::into),
            principal_key: meta.principal_key.map(Into::into),
            trace_id: meta.trace_id.map(Into::into),
            authenticated: meta.authenticated,
        });
        let correlation_id = request.correlation_id.into_owned();
        Self { path, params: request.params.into_owned(), remote, correlation_id }
    }
}

impl Remote {
    /// Creates metadata without the optional fields, for testing a handler.
    #[must_use]
    pub fn new(realm: RealmName, profile: Profile) -> Self {
        Self {
            realm,
            profile,
            msg_id: None,
            principal_key: None,
            trace_id: None,
            authenticated: false,
        }
    }
}
