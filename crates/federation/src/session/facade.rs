//! The session commands, and pushing events to the realms in which a principal has a session (its
//! *tabs*).

use std::fmt;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use mesh_core::guard::Now;
use mesh_core::json::{JsonKind, RawJson};
use mesh_core::mx::{EdgeCode, ErrorBody, MxPath};
use mesh_core::name::RealmName;
use mesh_core::port::{Connection, PublishOptions, TransportError};
use serde::{Deserialize, Serialize};

use super::directory::{SessionDirectory, SessionError};
use super::table::{Session, SessionRefusal};
use crate::event::{Event, EventError};
use crate::lease::bad_request;
use crate::{Call, ComponentHost, HostError, Random, Registration, Remote, Sign};

/// Error codes of the session commands.
pub mod codes {
    /// The principal has no session in the calling realm (protocol §8).
    pub const NOT_FOUND: &str = "MX.DIR.NOT_FOUND";
    /// A session limit is reached.
    pub const LIMIT: &str = "MX.DIR.LIMIT";
    /// The shared store is unavailable. The command can be retried.
    pub const UNAVAILABLE: &str = "MX.DIR.UNAVAILABLE";
}

/// The maximum number of concurrent publishes of one push.
const PUSH_CONCURRENCY: usize = 32;

type Reply = Result<RawJson<'static>, ErrorBody<'static>>;

/// Serves `sessions.accepts.register`, `heartbeat` and `lookup` until it is dropped (protocol §8).
///
/// The realm and principal of a command come from the gateway, never from the body. A caller in
/// another realm can look up only the principal on whose behalf it is calling. Local callers can
/// look up any principal with `{"principalKey": "…"}`.
pub struct SessionsFacade {
    directory: Arc<SessionDirectory>,
    realm: RealmName,
    backbone: Connection,
    signer: Option<Arc<dyn Sign>>,
    random: Arc<dyn Random>,
    _registrations: Vec<Registration>,
}

/// The outcome of a push to one tab.
#[derive(Debug)]
#[non_exhaustive]
pub struct PushResult {
    /// The realm of the tab.
    pub tab_realm: RealmName,
    /// Whether the backbone accepted the event. Delivery is not confirmed.
    pub outcome: Result<(), PushError>,
}

/// The reason why a push to one tab failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PushError {
    /// The event could not be signed, or encoded in the tab's profile.
    #[error(transparent)]
    Event(#[from] EventError),
    /// The backbone did not accept the event.
    #[error(transparent)]
    Backbone(#[from] TransportError),
}

impl SessionsFacade {
    /// Starts serving `directory` in the host's realm.
    ///
    /// # Errors
    /// Returns an error if the commands cannot be registered on the local bus.
    pub async fn start(
        host: &ComponentHost,
        backbone: Connection,
        directory: Arc<SessionDirectory>,
        signer: Option<Arc<dyn Sign>>,
        random: Arc<dyn Random>,
    ) -> Result<Self, HostError> {
        let registrations = vec![
            accept(host, &directory, "register", register).await?,
            accept(host, &directory, "heartbeat", heartbeat).await?,
            accept(host, &directory, "lookup", lookup).await?,
        ];
        let realm = host.realm().clone();
        Ok(Self { directory, realm, backbone, signer, random, _registrations: registrations })
    }

    /// Returns the directory.
    #[must_use]
    pub fn directory(&self) -> &Arc<SessionDirectory> {
        &self.directory
    }

    /// Sends `body` as an event to `path` in every realm (*tab*) in which `principal` has a
    /// session, using the profile of that session.
    ///
    /// A failure for one tab does not affect the others.
    pub async fn push(
        &self,
        principal: &str,
        path: &MxPath<'_>,
        body: &RawJson<'_>,
    ) -> Vec<PushResult> {
        let push = |tab: Session| async move {
            let outcome = self.publish(&tab, path, body).await;
            PushResult { tab_realm: tab.tab_realm, outcome }
        };
        let tabs = self.directory.lookup(principal);
        stream::iter(tabs).map(push).buffered(PUSH_CONCURRENCY).collect().await
    }

    async fn publish(
        &self,
        tab: &Session,
        path: &MxPath<'_>,
        body: &RawJson<'_>,
    ) -> Result<(), PushError> {
        let event = Event {
            from: &self.realm,
            from_path: None,
            to: &tab.tab_realm,
            to_path: path,
            profile: tab.profile,
            trace_id: None,
            body,
        };
        let now = self.backbone.clock().now();
        let message = event.to_message(&self.random.id(), now, self.signer.as_deref())?;
        Ok(self.backbone.transport().publish(message, PublishOptions::confirmed()).await?)
    }
}

impl fmt::Debug for SessionsFacade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionsFacade")
            .field("realm", &self.realm)
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

async fn accept<F: Future<Output = Reply> + Send + 'static>(
    host: &ComponentHost,
    directory: &Arc<SessionDirectory>,
    command: &str,
    handle: fn(Arc<SessionDirectory>, Call) -> F,
) -> Result<Registration, HostError> {
    #[expect(clippy::expect_used, reason = "the command names are constants")]
    let path = MxPath::new(format!("sessions.accepts.{command}")).expect("valid path");
    let directory = Arc::clone(directory);
    host.accept(path, move |call: Call| handle(Arc::clone(&directory), call)).await
}

async fn register(directory: Arc<SessionDirectory>, call: Call) -> Reply {
    let (remote, principal) = calling_tab(&call)?;
    let session = directory.register(principal, &remote.realm, remote.profile).await;
    Ok(encode(&Tab::new(&session.map_err(to_error_body)?, directory.now())))
}

async fn heartbeat(directory: Arc<SessionDirectory>, call: Call) -> Reply {
    let (remote, principal) = calling_tab(&call)?;
    let session = directory.heartbeat(principal, &remote.realm).await;
    Ok(encode(&Tab::new(&session.map_err(to_error_body)?, directory.now())))
}

async fn lookup(directory: Arc<SessionDirectory>, call: Call) -> Reply {
    #[derive(Serialize)]
    struct Tabs<'a> {
        tabs: Vec<Tab<'a>>,
    }
    let (sessions, now) = (directory.lookup(&parse_lookup(&call)?), directory.now());
    Ok(encode(&Tabs { tabs: sessions.iter().map(|session| Tab::new(session, now)).collect() }))
}

/// Returns the realm and principal of a `register` or `heartbeat` command.
pub(crate) fn calling_tab(call: &Call) -> Result<(&Remote, &str), ErrorBody<'static>> {
    let remote =
        call.remote.as_ref().ok_or_else(|| bad_request("only other realms can have sessions"))?;
    let principal = remote.principal_key.as_deref();
    Ok((remote, principal.ok_or_else(|| bad_request("the request names no principal"))?))
}

/// Returns the principal that a `lookup` command refers to, if the caller may look it up.
pub(crate) fn parse_lookup(call: &Call) -> Result<String, ErrorBody<'static>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Lookup {
        principal_key: Option<String>,
    }
    let requested = match call.params.kind() {
        JsonKind::Null => None,
        _ => call.params.decode::<Lookup>().map_err(bad_request)?.principal_key,
    };
    if call.remote.is_none() {
        return requested.ok_or_else(|| bad_request("principalKey is missing"));
    }
    let (_, own) = calling_tab(call)?;
    if requested.is_some_and(|requested| requested != own) {
        return Err(ErrorBody::from_edge_code(
            EdgeCode::PolicyDenied,
            "cannot look up another principal",
        ));
    }
    Ok(own.to_owned())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Tab<'a> {
    tab_realm: &'a str,
    expires_at_ms: i64,
}

impl<'a> Tab<'a> {
    fn new(session: &'a Session, now: Now) -> Self {
        let expires_at_ms = session.expires_at(now).as_millis();
        Self { tab_realm: session.tab_realm.as_str(), expires_at_ms }
    }
}

fn encode(reply: &impl Serialize) -> RawJson<'static> {
    // Serialising strings and integers cannot fail.
    RawJson::from_serialize(reply).unwrap_or(RawJson::NULL)
}

#[expect(clippy::needless_pass_by_value, reason = "used with `map_err`")]
fn to_error_body(error: SessionError) -> ErrorBody<'static> {
    let code = match error {
        SessionError::Refused(SessionRefusal::NotFound) => codes::NOT_FOUND,
        SessionError::Refused(SessionRefusal::PrincipalTooLong) => EdgeCode::BadRequest.as_str(),
        SessionError::Refused(_) => codes::LIMIT,
        // The directory has logged the cause, which can name this realm's subjects and files.
        SessionError::Store(_) => {
            return ErrorBody::new(codes::UNAVAILABLE, "temporarily unavailable; try again later");
        }
    };
    ErrorBody::new(code, error.to_string())
}
