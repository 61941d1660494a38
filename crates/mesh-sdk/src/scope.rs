//! Broker scopes. A scope is a type parameter that selects the available operations at compile
//! time.

use std::sync::Arc;

use mesh_core::identity::{Instance, Principal};
use mesh_core::name::ConsumerName;
use mesh_core::port::{Capability, Connection, Requests, Streams};

use crate::error::BuildError;

/// The default scope of a [`Broker`](crate::Broker). It combines [`Events`] and [`Tools`].
#[derive(Debug, Clone)]
pub struct Full {
    events: Events,
    tools: Tools,
}

/// The scope with `publish` and `subscribe`. It is available to modules and requires
/// [`Capability::DurableConsumers`].
#[derive(Debug, Clone)]
pub struct Events {
    pub(crate) instance: Instance,
    pub(crate) streams: Arc<dyn Streams>,
}

impl Events {
    pub(crate) fn consumer(&self) -> ConsumerName {
        self.streams.event_consumer().unwrap_or_else(|| self.instance.consumer())
    }
}

/// The scope with `handle` and `request`. It is available to modules and requires
/// [`Capability::Requests`].
#[derive(Debug, Clone)]
pub struct Tools {
    pub(crate) instance: Instance,
    pub(crate) client: RequestOnly,
}

/// The scope with only `request`. It is available to modules, people and the controller, and
/// requires [`Capability::Requests`].
#[derive(Debug, Clone)]
pub struct RequestOnly {
    pub(crate) requests: Arc<dyn Requests>,
}

/// The set of operations of a [`Broker`](crate::Broker): [`Full`], [`Events`], [`Tools`] or
/// [`RequestOnly`]. This trait is sealed.
///
/// The connection is checked against the scope once, when the broker is built.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a broker scope",
    label = "not a broker scope",
    note = "the scopes are `Full`, `Events`, `Tools` and `RequestOnly`"
)]
pub trait Scope: sealed::Sealed + Clone + Send + Sync + 'static {}

/// Implemented by scopes that include the scope `T`. Use it as a bound to accept any broker that
/// supports the operations of `T`.
///
/// ```
/// use mesh_sdk::{Broker, Has, RequestError, RequestOnly};
///
/// async fn count<S: Has<RequestOnly>>(broker: &Broker<S>) -> Result<u32, RequestError> {
///     broker.request(("audit", "count"), &()).await
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "the broker scope `{Self}` does not include `{T}`",
    label = "requires a scope that includes `{T}`",
    note = "`Full` includes every scope, and `Tools` includes `RequestOnly`"
)]
pub trait Has<T: Scope>: Scope {
    #[doc(hidden)]
    fn as_scope(&self) -> &T;
}

mod sealed {
    use super::{BuildError, Connection};

    pub trait Sealed: Sized {
        /// Checks that the connection supports this scope.
        fn from_connection(connection: &Connection) -> Result<Self, BuildError>;
    }
}

#[diagnostic::do_not_recommend]
impl Scope for Full {}
#[diagnostic::do_not_recommend]
impl Scope for Events {}
#[diagnostic::do_not_recommend]
impl Scope for Tools {}
#[diagnostic::do_not_recommend]
impl Scope for RequestOnly {}

#[diagnostic::do_not_recommend]
impl<S: Scope> Has<S> for S {
    fn as_scope(&self) -> &S {
        self
    }
}

#[diagnostic::do_not_recommend]
impl Has<Events> for Full {
    fn as_scope(&self) -> &Events {
        &self.events
    }
}

#[diagnostic::do_not_recommend]
impl Has<Tools> for Full {
    fn as_scope(&self) -> &Tools {
        &self.tools
    }
}

#[diagnostic::do_not_recommend]
impl Has<RequestOnly> for Full {
    fn as_scope(&self) -> &RequestOnly {
        &self.tools.client
    }
}

#[diagnostic::do_not_recommend]
impl Has<RequestOnly> for Tools {
    fn as_scope(&self) -> &RequestOnly {
        &self.client
    }
}

impl sealed::Sealed for Full {
    fn from_connection(connection: &Connection) -> Result<Self, BuildError> {
        Ok(Self {
            events: Events::from_connection(connection)?,
            tools: Tools::from_connection(connection)?,
        })
    }
}

impl sealed::Sealed for Events {
    fn from_connection(connection: &Connection) -> Result<Self, BuildError> {
        let instance = module_instance(connection)?;
        let capability = Capability::DurableConsumers;
        Ok(Self {
            instance,
            streams: require_port(connection, capability, connection.streams().ok())?,
        })
    }
}

impl sealed::Sealed for Tools {
    fn from_connection(connection: &Connection) -> Result<Self, BuildError> {
        Ok(Self {
            instance: module_instance(connection)?,
            client: RequestOnly::from_connection(connection)?,
        })
    }
}

impl sealed::Sealed for RequestOnly {
    fn from_connection(connection: &Connection) -> Result<Self, BuildError> {
        let principal = connection.principal();
        if !can_request(principal) {
            return Err(BuildError::RequestsNotAllowed { principal: principal.clone() });
        }
        let capability = Capability::Requests;
        Ok(Self { requests: require_port(connection, capability, connection.requests().ok())? })
    }
}

/// Returns whether this kind of principal may call tools (protocol §4).
pub(crate) fn can_request(principal: &Principal) -> bool {
    match principal {
        Principal::Module { .. } | Principal::Person { .. } | Principal::Controller { .. } => true,
        Principal::Host { .. }
        | Principal::Builder { .. }
        | Principal::Enrolment { .. }
        | Principal::Gateway { .. } => false,
    }
}

fn module_instance(connection: &Connection) -> Result<Instance, BuildError> {
    match connection.principal() {
        Principal::Module { node, module } => {
            Ok(Instance { node: node.clone(), module: module.clone() })
        }
        other => Err(BuildError::NotAModule { principal: other.clone() }),
    }
}

/// Returns `port` if the connection has it and the transport declares `capability`.
fn require_port<P: ?Sized>(
    connection: &Connection,
    capability: Capability,
    port: Option<&Arc<P>>,
) -> Result<Arc<P>, BuildError> {
    let declared = connection.transport().capabilities().has(capability);
    port.filter(|_| declared).cloned().ok_or(BuildError::MissingCapability { capability })
}
