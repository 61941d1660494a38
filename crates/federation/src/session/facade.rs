//! The session commands, and pushing events to the realms in which a principal has a session (its
//! *tabs*).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use mesh_core::guard::{Inbound, Now, Policy, PolicyDecision};
use mesh_core::json::{JsonKind, RawJson};
use mesh_core::mx::{EdgeCode, ErrorBody, MsgType, MxPath, Profile};
use mesh_core::name::RealmName;
use mesh_core::port::{Connection, PublishOptions, TransportError};
use mesh_core::store::KeyValue;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::directory::{SessionDirectory, SessionError};
use super::table::{Session, SessionLimits, SessionRefusal};
use crate::event::{Event, EventError};
use crate::lease::{FederationError, bad_request};
use crate::state::claim;
use crate::{
    Call, ComponentHost, HostError, ListedRealms, OsRandom, Random, Registration, Remote, Reply,
    Sign,
};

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

const COMMAND_PREFIX: &str = "sessions.accepts.";

/// Serves `sessions.accepts.register`, `heartbeat` and `lookup` until it is dropped (protocol §8).
///
/// The realm and principal of a command come from the gateway, never from the body. A caller in
/// another realm can look up only the principal on whose behalf it is calling. Local callers can
/// look up any principal with `{"principalKey": "…"}`.
///
/// Another realm can use a command only if the policy allows it. Lookups and pushes skip every
/// session that the current policy would refuse to register, including sessions loaded from a store.
///
/// [`RealmOptions::sessions`](crate::RealmOptions::sessions) starts one with an embedded gateway.
pub struct SessionsFacade {
    sessions: Arc<Sessions>,
    backbone: Connection,
    signer: Option<Arc<dyn Sign>>,
    random: Arc<dyn Random>,
    registrations: Mutex<Vec<Registration>>,
}

/// Options for a [`SessionsFacade`].
#[derive(Debug, Clone)]
pub struct SessionOptions {
    /// Limits on the lifetime and number of sessions.
    pub limits: SessionLimits,
    /// The store that persists sessions. Without one, sessions end with the process.
    pub store: Option<Arc<dyn KeyValue>>,
    /// Decides which realms may have sessions. Use
    /// [`EdgeConfig::facade_policy`](crate::edge::EdgeConfig::facade_policy) to follow a gateway's
    /// policy. Default: every realm whose commands pass the gateway.
    ///
    /// **Without MXSEC/1, such a realm can claim any principal, and receive its pushes.**
    pub policy: Option<Arc<dyn Policy>>,
    /// Signs pushed events. Default: none.
    pub signer: Option<Arc<dyn Sign>>,
    /// The realms that are exempt from the total and per-principal limits. Default: none.
    pub listed: ListedRealms,
    /// The source of message IDs.
    pub random: Arc<dyn Random>,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            limits: SessionLimits::default(),
            store: None,
            policy: None,
            signer: None,
            listed: ListedRealms::default(),
            random: Arc::new(OsRandom::new()),
        }
    }
}

/// A directory and the policy that controls access to it.
struct Sessions {
    directory: Arc<SessionDirectory>,
    realm: RealmName,
    policy: Option<Arc<dyn Policy>>,
}

impl Sessions {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        self.policy.as_ref().map_or(PolicyDecision::Allow, |policy| policy.decide(inbound))
    }

    /// Describes a session command from `realm` to the policy.
    fn command<'a>(&'a self, path: &'a str, realm: &'a RealmName, profile: Profile) -> Inbound<'a> {
        let mut inbound = Inbound::new(MsgType::Cmd);
        inbound.profile = profile.name();
        inbound.from_realm = Some(realm.as_str());
        inbound.to_realm = Some(self.realm.as_str());
        inbound.to_path = Some(path);
        inbound
    }

    fn authorize(&self, call: &Call) -> Result<(), ErrorBody<'static>> {
        let Some(remote) = &call.remote else { return Ok(()) };
        let mut inbound = self.command(call.path.as_str(), &remote.realm, remote.profile);
        inbound.principal_key = remote.principal_key.as_deref();
        inbound.authenticated = remote.authenticated;
        match self.decide(&inbound) {
            PolicyDecision::Allow => Ok(()),
            PolicyDecision::Deny(reason) => {
                Err(ErrorBody::from_edge_code(EdgeCode::PolicyDenied, reason))
            }
        }
    }

    /// Returns the sessions of `principal` that the policy allows.
    fn lookup(&self, principal: &str) -> Vec<Session> {
        let mut sessions = self.directory.lookup(principal);
        sessions.retain(|tab| {
            let mut inbound =
                self.command("sessions.accepts.register", &tab.tab_realm, tab.profile);
            // Authentication is checked at each registration and heartbeat, and is not stored.
            inbound.authenticated = true;
            inbound.principal_key = Some(principal);
            self.decide(&inbound) == PolicyDecision::Allow
        });
        sessions
    }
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
    /// Loads the stored sessions, and starts serving the commands in the host's realm.
    ///
    /// # Errors
    /// Returns an error if the store or the local bus fails, or the store belongs to another realm.
    pub async fn start(
        host: &ComponentHost,
        backbone: Connection,
        options: SessionOptions,
    ) -> Result<Self, FederationError> {
        let SessionOptions { limits, store, policy, signer, listed, random } = options;
        if let Some(store) = &store {
            claim(&**store, host.realm()).await?;
        }
        let clock = Arc::clone(host.local().clock());
        let directory =
            Arc::new(SessionDirectory::open(clock, limits, store).await?.with_listed(listed));
        let sessions = Arc::new(Sessions { directory, realm: host.realm().clone(), policy });
        let registrations = Mutex::new(vec![
            accept(host, &sessions, "register", register).await?,
            accept(host, &sessions, "heartbeat", heartbeat).await?,
            accept(host, &sessions, "lookup", lookup).await?,
        ]);
        Ok(Self { sessions, backbone, signer, random, registrations })
    }

    /// Stops serving the commands, and waits up to `timeout` for those that are under way.
    pub async fn close(&self, timeout: Duration) {
        let registrations = std::mem::take(&mut *self.registrations.lock());
        join_all(registrations.into_iter().map(|command| command.close(timeout))).await;
    }

    /// Returns the directory.
    #[must_use]
    pub fn directory(&self) -> &Arc<SessionDirectory> {
        &self.sessions.directory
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
        let tabs = self.sessions.lookup(principal);
        stream::iter(tabs).map(push).buffered(PUSH_CONCURRENCY).collect().await
    }

    async fn publish(
        &self,
        tab: &Session,
        path: &MxPath<'_>,
        body: &RawJson<'_>,
    ) -> Result<(), PushError> {
        let event = Event {
            from: &self.sessions.realm,
            from_path: None,
            to: &tab.tab_realm,
            to_path: path,
            profile: tab.profile,
            trace_id: None,
            via: &[],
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
            .field("realm", &self.sessions.realm)
            .field("directory", self.directory())
            .finish_non_exhaustive()
    }
}

async fn accept<F: Future<Output = Reply> + Send + 'static>(
    host: &ComponentHost,
    sessions: &Arc<Sessions>,
    command: &str,
    handle: fn(Arc<Sessions>, Call) -> F,
) -> Result<Registration, HostError> {
    #[expect(clippy::expect_used, reason = "the command names are constants")]
    let path = MxPath::new(format!("{COMMAND_PREFIX}{command}")).expect("valid path");
    let sessions = Arc::clone(sessions);
    let handler = move |call: Call| {
        let sessions = Arc::clone(&sessions);
        async move {
            sessions.authorize(&call)?;
            handle(sessions, call).await
        }
    };
    host.accept(path, handler).await
}

/// Returns whether `path` is a command of the session directory.
pub(crate) fn is_session_command(path: &str) -> bool {
    path.strip_prefix(COMMAND_PREFIX).is_some_and(|command| !command.contains(['.', '/']))
}

async fn register(sessions: Arc<Sessions>, call: Call) -> Reply {
    let (remote, principal) = calling_tab(&call)?;
    let session = sessions.directory.register(principal, &remote.realm, remote.profile).await;
    let session = session.map_err(to_error_body)?;
    Ok(encode(&Tab::new(&session, sessions.directory.now())))
}

async fn heartbeat(sessions: Arc<Sessions>, call: Call) -> Reply {
    let (remote, principal) = calling_tab(&call)?;
    let session = sessions.directory.heartbeat(principal, &remote.realm).await;
    let session = session.map_err(to_error_body)?;
    Ok(encode(&Tab::new(&session, sessions.directory.now())))
}

async fn lookup(sessions: Arc<Sessions>, call: Call) -> Reply {
    #[derive(Serialize)]
    struct Tabs<'a> {
        tabs: Vec<Tab<'a>>,
    }
    let principal = parse_lookup(&call)?;
    let found = sessions.lookup(&principal);
    let now = sessions.directory.now();
    let tabs = found.iter().map(|session| Tab::new(session, now)).collect();
    Ok(encode(&Tabs { tabs }))
}

/// Returns the realm and principal of a `register` or `heartbeat` command.
pub(crate) fn calling_tab(call: &Call) -> Result<(&Remote, &str), ErrorBody<'static>> {
    let Some(remote) = &call.remote else {
        return Err(bad_request("only other realms can have sessions"));
    };
    let Some(principal) = &remote.principal_key else {
        return Err(bad_request("the request names no principal"));
    };
    Ok((remote, principal.as_str()))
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
