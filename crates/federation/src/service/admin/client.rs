//! The client of the admin API.

use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, Profile};
use mesh_core::name::RealmName;
use mesh_core::port::{Connection, ErrorKind, TransportError};
use mesh_core::text::error_chain;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use super::watch::RemoteWatch;
use super::wire::{
    CallReply, CallRequest, Command, GatewayStatus, LeaseInfo, Page, RemoteFailure, SessionInfo,
};
use super::{MAX_CALL_TIMEOUT, REQUEST_TIMEOUT};
use crate::{LocalError, LocalOptions, LocalRequestReplyClient};

const PAGE_SIZE: usize = 500;

/// An error from an [`AdminClient`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The request to the gateway failed.
    #[error(transparent)]
    Request(#[from] LocalError),
    /// The gateway's request to the other realm failed.
    #[error(transparent)]
    Remote(#[from] RemoteFailure),
    /// The request or the reply is not valid.
    #[error("invalid admin message: {0}")]
    Codec(String),
    /// The subscription for replies or watch items failed or ended.
    #[error("cannot subscribe on the local bus: {0}")]
    Subscription(String),
}

impl AdminError {
    /// Returns whether the cause is an outage or an overload.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Request(LocalError::NoResponders { .. } | LocalError::TimedOut) => true,
            Self::Request(LocalError::Transport(error)) => is_outage(error),
            Self::Request(LocalError::Failed(error)) => {
                error.code == EdgeCode::RateLimited.as_str()
            }
            Self::Remote(failure) => failure.retryable,
            _ => false,
        }
    }
}

pub(super) fn is_outage(error: &TransportError) -> bool {
    error.is_retryable() || error.kind() == ErrorKind::Disconnected
}

/// A client for the admin API of a running gateway.
///
/// The connection must be allowed to publish to `mx/1/<realm>/_operator.accepts.*`, and to subscribe
/// to `mx/1/<realm>/_reply.*` and `mx/1/<realm>/watch.*.emits.*`.
#[derive(Debug)]
pub struct AdminClient {
    realm: RealmName,
    pub(super) local: Connection,
    requests: LocalRequestReplyClient,
}

impl AdminClient {
    /// Creates a client on the local bus of `realm`.
    ///
    /// # Errors
    /// Returns [`AdminError::Subscription`] if the client cannot subscribe to its replies.
    pub async fn new(realm: RealmName, local: Connection) -> Result<Self, AdminError> {
        let requests =
            LocalRequestReplyClient::new(realm.clone(), local.clone(), LocalOptions::default())
                .await
                .map_err(|error| AdminError::Subscription(error_chain(&error)))?;
        Ok(Self { realm, local, requests })
    }

    /// Returns the realm of the gateway.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.realm
    }

    /// Returns the gateway's counters and subscriptions.
    pub async fn status(&self) -> Result<GatewayStatus, AdminError> {
        self.request(Command::Guards, &(), REQUEST_TIMEOUT).await
    }

    /// Returns a page of leases. `offset` is `None` or the [`Page::next`] of the previous page.
    pub async fn leases(&self, offset: Option<u32>) -> Result<Page<LeaseInfo>, AdminError> {
        self.request(
            Command::Leases,
            &json!({ "offset": offset, "limit": PAGE_SIZE }),
            REQUEST_TIMEOUT,
        )
        .await
    }

    /// Returns a page of sessions. `offset` is `None` or the [`Page::next`] of the previous page.
    pub async fn sessions(&self, offset: Option<u32>) -> Result<Page<SessionInfo>, AdminError> {
        self.request(
            Command::Sessions,
            &json!({ "offset": offset, "limit": PAGE_SIZE }),
            REQUEST_TIMEOUT,
        )
        .await
    }

    /// Ends a lease and notifies its holder. Returns whether the lease existed.
    pub async fn evict(&self, id: &str) -> Result<bool, AdminError> {
        #[derive(Deserialize)]
        struct Evicted {
            ended: bool,
        }
        let reply: Evicted =
            self.request(Command::Evict, &json!({ "id": id }), REQUEST_TIMEOUT).await?;
        Ok(reply.ended)
    }

    /// Calls a command of another realm through the gateway and returns the reply's body.
    ///
    /// `timeout` is capped at [`MAX_CALL_TIMEOUT`]. `profile` overrides the configured profile.
    ///
    /// # Errors
    /// Returns [`AdminError::Remote`] if the other realm refuses the call or does not reply.
    pub async fn call(
        &self,
        uri: &str,
        body: Box<RawValue>,
        timeout: Duration,
        profile: Option<Profile>,
    ) -> Result<Box<RawValue>, AdminError> {
        self.send(Command::Call, uri, body, timeout, profile).await
    }

    /// Sends an event through the gateway, and returns when a broker has accepted it. An event of the
    /// gateway's own realm is published on the local bus, and so reaches the realms that watch it.
    ///
    /// `timeout` and `profile` are as for [`call`](Self::call).
    ///
    /// # Errors
    /// Returns [`AdminError::Remote`] if the event is not sent. A refusal by the other realm is not
    /// reported, because an event has no reply.
    pub async fn emit(
        &self,
        uri: &str,
        body: Box<RawValue>,
        timeout: Duration,
        profile: Option<Profile>,
    ) -> Result<(), AdminError> {
        self.send(Command::Emit, uri, body, timeout, profile).await.map(drop)
    }

    async fn send(
        &self,
        command: Command,
        uri: &str,
        body: Box<RawValue>,
        timeout: Duration,
        profile: Option<Profile>,
    ) -> Result<Box<RawValue>, AdminError> {
        let timeout = timeout.min(MAX_CALL_TIMEOUT);
        let request = CallRequest {
            uri: uri.to_owned(),
            body: Some(body),
            deadline_ms: u64::try_from(timeout.as_millis()).ok(),
            profile: profile.map(|profile| profile.name().to_owned()),
        };
        match self.request(command, &request, timeout + REQUEST_TIMEOUT).await? {
            CallReply::Body(body) => Ok(body),
            CallReply::Failed(failure) => Err(failure.into()),
        }
    }

    /// Watches events of another realm through the gateway.
    ///
    /// # Errors
    /// Returns [`AdminError::Remote`] if the other realm refuses the lease or does not reply.
    pub async fn watch(&self, uri: &str) -> Result<RemoteWatch<'_>, AdminError> {
        RemoteWatch::start(self, uri).await
    }

    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        command: Command,
        body: &(impl Serialize + Sync),
        timeout: Duration,
    ) -> Result<T, AdminError> {
        let body =
            RawJson::from_serialize(body).map_err(|error| AdminError::Codec(error.to_string()))?;
        let reply = self.requests.request_with_timeout(&command.path(), &body, timeout).await?;
        serde_json::from_str(reply.as_str()).map_err(|error| AdminError::Codec(error.to_string()))
    }
}
