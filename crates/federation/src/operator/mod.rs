//! Admin commands for leases and sessions, available only inside the realm.

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use mesh_core::json::{JsonKind, RawJson};
use mesh_core::mx::{EdgeCode, ErrorBody, MxPath};
use serde::{Deserialize, Serialize};

use crate::lease::{
    ActiveRegistration, EndReason, FederationFacade, Lease, LeaseService, bad_request,
};
use crate::session::SessionDirectory;
use crate::{Call, ComponentHost, HostError, Registration};

/// Serves commands on the local bus that let an operator list sessions, and list and evict leases.
///
/// | Command | Request | Reply |
/// |---|---|---|
/// | `_operator.accepts.leases` | `{offset?, limit?}` | `{leases: [{id, sourcePath, sinkRealm, sinkPath, profile, expiresAtMs, forwarder}], next?, total}` |
/// | `_operator.accepts.evict` | `{id}` | `{ended}` |
/// | `_operator.accepts.sessions` | `{offset?, limit?}` | `{sessions: [{principalKey, tabRealm, profile, expiresAtMs}], next?, total}` |
///
/// `offset` is the start of a page, and `limit` is its size: 100 by default and at most 500. `next`
/// is the `offset` of the following page, and is absent on the last page. If entries are added or
/// removed between two requests, some may be skipped or listed twice. `forwarder` is the name of the
/// gateway that forwards a lease's events.
///
/// Other realms cannot use these commands, because gateways deny paths that start with `_`. If a
/// request nevertheless has the `_mx` field, which a gateway adds to requests from other realms, it
/// is refused with `MX.EDGE.POLICY_DENIED`.
///
/// If several gateways share a lease store, only the active forwarder serves `leases` and `evict`.
///
/// Dropping this value unregisters the commands.
pub struct AdminApi {
    lease_commands: [ActiveRegistration; 2],
    sessions_command: Registration,
}

#[derive(Debug, Default, Deserialize)]
struct PageRequest {
    offset: Option<usize>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct EvictRequest {
    id: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LeaseRow {
    id: String,
    source_path: String,
    sink_realm: String,
    sink_path: String,
    profile: &'static str,
    expires_at_ms: i64,
    forwarder: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SessionRow {
    principal_key: String,
    tab_realm: String,
    profile: &'static str,
    expires_at_ms: i64,
}

#[derive(Serialize)]
struct LeasePage {
    leases: Vec<LeaseRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<usize>,
    total: usize,
}

#[derive(Serialize)]
struct SessionPage {
    sessions: Vec<SessionRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<usize>,
    total: usize,
}

const MAX_PAGE_SIZE: usize = 500;

type Reply = Result<RawJson<'static>, ErrorBody<'static>>;

impl AdminApi {
    /// Starts serving the commands for `facade` and `sessions` on the host's bus.
    ///
    /// # Errors
    /// Returns [`HostError`] if the commands cannot be registered.
    pub async fn start(
        host: &ComponentHost,
        facade: &FederationFacade,
        sessions: &Arc<SessionDirectory>,
    ) -> Result<Self, HostError> {
        let list_service = facade.service();
        let evict_service = facade.service();
        let sessions = Arc::clone(sessions);
        let leases = move |call: Call| {
            let service = list_service.clone();
            async move { list_leases(&service, &call) }
        };
        let evict = move |call: Call| {
            let service = evict_service.clone();
            async move { evict(&service, &call).await }
        };
        let sessions = move |call: Call| {
            let sessions = Arc::clone(&sessions);
            async move { list_sessions(&sessions, &call) }
        };
        let service = facade.service();
        Ok(Self {
            lease_commands: [
                service.accept(command_path("leases"), leases).await?,
                service.accept(command_path("evict"), evict).await?,
            ],
            sessions_command: host.accept(command_path("sessions"), sessions).await?,
        })
    }

    /// Stops serving the commands, and waits up to `timeout` for those that are under way.
    pub async fn close(self, timeout: Duration) {
        let leases = join_all(self.lease_commands.map(|command| command.close(timeout)));
        join(leases, self.sessions_command.close(timeout)).await;
    }
}

#[expect(clippy::expect_used, reason = "the command names are constants")]
fn command_path(command: &str) -> MxPath<'static> {
    MxPath::new(format!("_operator.accepts.{command}")).expect("valid path")
}

fn require_local(call: &Call) -> Result<(), ErrorBody<'static>> {
    if call.is_local() {
        return Ok(());
    }
    tracing::warn!("rejected an admin command that arrived through a gateway");
    Err(ErrorBody::from_edge_code(
        EdgeCode::PolicyDenied,
        "the admin API is available only inside the realm",
    ))
}

fn parse_page(call: &Call) -> Result<(usize, usize), ErrorBody<'static>> {
    require_local(call)?;
    let request: PageRequest = match call.params.kind() {
        JsonKind::Null => PageRequest::default(),
        _ => call.params.decode().map_err(bad_request)?,
    };
    Ok((request.offset.unwrap_or(0), request.limit.unwrap_or(100).clamp(1, MAX_PAGE_SIZE)))
}

fn list_leases(service: &LeaseService, call: &Call) -> Reply {
    let (offset, limit) = parse_page(call)?;
    let now = service.now();
    let (page, total) = service.page(offset, limit);
    let next = (page.len() == limit).then(|| offset + limit);
    let row = |lease: Arc<Lease>| LeaseRow {
        id: lease.id().to_string(),
        source_path: lease.source.as_str().to_owned(),
        sink_realm: lease.sink_realm.as_str().to_owned(),
        sink_path: lease.sink_path.as_str().to_owned(),
        profile: lease.profile.name(),
        expires_at_ms: lease.expires_at(now).as_millis(),
        forwarder: service.name.clone(),
    };
    encode_reply(&LeasePage { leases: page.into_iter().map(row).collect(), next, total })
}

async fn evict(service: &LeaseService, call: &Call) -> Reply {
    require_local(call)?;
    let body: EvictRequest = call.params.decode().map_err(bad_request)?;
    let ended = match body.id.parse() {
        Ok(id) => service.end(id, EndReason::Evicted).await,
        Err(_) => false,
    };
    encode_reply(&serde_json::json!({ "ended": ended }))
}

fn list_sessions(directory: &SessionDirectory, call: &Call) -> Reply {
    let (offset, limit) = parse_page(call)?;
    let now = directory.now();
    let page = directory.page(offset, limit);
    let next = (page.len() == limit).then(|| offset + limit);
    let row = |session: crate::session::Session| SessionRow {
        expires_at_ms: session.expires_at(now).as_millis(),
        principal_key: session.principal,
        tab_realm: session.tab_realm.as_str().to_owned(),
        profile: session.profile.name(),
    };
    let sessions = page.into_iter().map(row).collect();
    encode_reply(&SessionPage { sessions, next, total: directory.status().sessions })
}

fn encode_reply(value: &impl Serialize) -> Reply {
    RawJson::from_serialize(value)
        .map_err(|error| ErrorBody::from_edge_code(EdgeCode::HandlerError, error.to_string()))
}

impl fmt::Debug for AdminApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminApi").finish_non_exhaustive()
    }
}
