//! The gateway's side of the admin API.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, maybe_done};
use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, ErrorBody, MxUri, Profile};
use mesh_core::port;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::MAX_CALL_TIMEOUT;
use super::watch::Relays;
use super::wire::{
    CallReply, CallRequest, Command, GatewayStatus, bad_request, decode, handler_error, raw_value,
    reply,
};
use crate::edge::EdgeGateway;
use crate::lease::FederationFacade;
use crate::{
    Call, CallOptions, ComponentHost, HostError, RealmClient, Registration, RemoteError, Reply,
};

/// Serves the admin commands until it is dropped.
pub(in crate::service) struct AdminServer {
    client: RealmClient,
    relays: Arc<Relays>,
    registrations: Vec<Registration>,
}

impl AdminServer {
    pub(in crate::service) async fn start(
        host: &ComponentHost,
        gateway: &Arc<EdgeGateway>,
        facade: &FederationFacade,
        client: &RealmClient,
    ) -> Result<Self, HostError> {
        let gateway = Arc::clone(gateway);
        let leases = facade.status_reader();
        let status = move |call: Call| {
            let status = || reply(&GatewayStatus::new(&gateway.status(), &leases().counts));
            ready(require_local(&call).and_then(|()| status()))
        };
        let relays = Arc::new(Relays::new(client.clone()));
        let registrations = vec![
            host.accept(Command::Guards.path(), status).await?,
            accept(host, Command::Call, client, call).await?,
            accept(host, Command::Emit, client, emit).await?,
            accept(host, Command::Watch, &relays, Relays::start).await?,
            accept(host, Command::Renew, &relays, Relays::renew).await?,
            accept(host, Command::Unwatch, &relays, Relays::stop).await?,
        ];
        Ok(Self { client: client.clone(), relays, registrations })
    }

    /// Finishes the commands that are under way, closes the client, and lets the watches publish their
    /// last item. Each step may take `timeout`.
    pub(in crate::service) async fn close(self, timeout: Duration) {
        let clock = &**self.client.host().local().clock();
        // A call that outlasts the first step fails with the client, and can still send that error.
        let commands = self.registrations.into_iter().map(|it| it.close(timeout.saturating_mul(3)));
        let mut commands = pin!(maybe_done(join_all(commands)));
        port::timeout(clock, timeout, &mut commands).await;
        self.client.close(timeout).await;
        let finish = async {
            commands.await;
            self.relays.join().await;
        };
        port::timeout(clock, timeout, finish).await;
    }
}

/// Serves `command` to local callers, by passing `state` and the decoded request to `handle`.
async fn accept<S, R, F>(
    host: &ComponentHost,
    command: Command,
    state: &S,
    handle: fn(S, R) -> F,
) -> Result<Registration, HostError>
where
    S: Clone + Send + Sync + 'static,
    R: DeserializeOwned + 'static,
    F: Future<Output = Reply> + Send + 'static,
{
    let state = state.clone();
    let handler = move |call: Call| {
        let request = require_local(&call).and_then(|()| decode(&call));
        let handling = request.map(|request| handle(state.clone(), request));
        async move { handling?.await }
    };
    host.accept(command.path(), handler).await
}

async fn call(client: RealmClient, request: CallRequest) -> Reply {
    let (uri, body, options) = parse(&request)?;
    call_reply(client.call_with(&uri, &body, &options).await)
}

async fn emit(client: RealmClient, request: CallRequest) -> Reply {
    let (uri, body, options) = parse(&request)?;
    let path = uri.path().as_str();
    let is_reserved = ["_", "watch.", "sessions."].iter().any(|prefix| path.starts_with(prefix));
    if is_reserved && *uri.realm() == *client.realm() {
        return Err(bad_request(format!("only the gateway may emit {path}")));
    }
    call_reply(client.emit_to(&uri, &body, &options).await.map(|()| RawJson::NULL))
}

fn parse(
    request: &CallRequest,
) -> Result<(MxUri<'_>, RawJson<'_>, CallOptions), ErrorBody<'static>> {
    let uri = MxUri::parse(&request.uri).map_err(bad_request)?;
    let profile = request.profile.as_deref().map(|name| {
        Profile::from_name(name).ok_or_else(|| bad_request(format!("unknown profile {name:?}")))
    });
    let options = CallOptions {
        timeout: request.deadline_ms.map(|ms| Duration::from_millis(ms).min(MAX_CALL_TIMEOUT)),
        profile: profile.transpose()?,
        ..CallOptions::default()
    };
    let body = request.body.as_deref().map_or("null", RawValue::get);
    Ok((uri, RawJson::new(body).map_err(bad_request)?, options))
}

fn call_reply(result: Result<RawJson<'_>, RemoteError>) -> Reply {
    reply(&match result {
        Ok(body) => CallReply::Body(raw_value(&body).map_err(handler_error)?),
        Err(error) => CallReply::Failed(error.into()),
    })
}

/// Rejects calls that arrived through a gateway, in case a guard let one pass.
fn require_local(call: &Call) -> Result<(), ErrorBody<'static>> {
    if call.is_local() {
        return Ok(());
    }
    Err(ErrorBody::from_edge_code(
        EdgeCode::PolicyDenied,
        "the admin API is available only inside the realm",
    ))
}
