//! Chooses between the direct route and the backbone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_core::message::Message;
use mesh_core::mx::{Envelope, MailboxKind, MsgType, Profile, Shard, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::{Capability, Connection, ErrorKind, PublishOptions, TransportError};

use super::error::RemoteError;
use crate::counters::{define_counters, increment};
use crate::{DirectErrorKind, DirectRoute, Sign};

/// Sends envelopes to other realms, directly if possible and otherwise over the backbone
/// (protocol §8). Clones share their counters.
///
/// The backbone is used only if the direct route certainly did not deliver the message, and it
/// carries the same bytes. A timeout never causes a second send.
#[derive(Debug, Clone)]
pub struct ResolvedClient {
    backbone: Connection,
    direct: Option<Arc<dyn DirectRoute>>,
    router: Option<RealmName>,
    pub(super) signer: Option<Arc<dyn Sign>>,
    counters: Arc<SendCounters>,
}

/// The route that a message took.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[must_use]
pub enum SendOutcome {
    /// The direct route.
    Direct,
    /// The backbone.
    Backbone,
    /// The message was sent but not confirmed. A reply may still arrive.
    InDoubt,
}

define_counters! {
    /// Message totals of a [`ResolvedClient`].
    pub struct SendCounts, pub(super) struct SendCounters {
        /// Messages delivered directly.
        direct,
        /// Messages for which the direct route failed.
        fell_back,
        /// Messages sent over the backbone.
        backbone,
        /// Messages sent but not confirmed.
        in_doubt,
        /// Messages that the backbone rejected.
        failed,
    }
}

impl ResolvedClient {
    /// Creates a client that sends over `backbone`.
    #[must_use]
    pub fn new(backbone: Connection) -> Self {
        Self { backbone, direct: None, router: None, signer: None, counters: Arc::default() }
    }

    /// Sets a direct route to try first.
    #[must_use]
    pub fn with_direct(self, direct: Arc<dyn DirectRoute>) -> Self {
        Self { direct: Some(direct), ..self }
    }

    /// Sends an MXENV/1 event to the router of `realm` if the backbone denies the destination's
    /// mailbox. Commands are not routed, because replies go straight to the caller's mailbox.
    #[must_use]
    pub fn with_router(self, realm: RealmName) -> Self {
        Self { router: Some(realm), ..self }
    }

    /// Sets the signer for MXENV/1 envelopes that have no `auth` field.
    #[must_use]
    pub fn with_signer(self, signer: Arc<dyn Sign>) -> Self {
        Self { signer: Some(signer), ..self }
    }

    /// Returns the backbone connection.
    #[must_use]
    pub fn backbone(&self) -> &Connection {
        &self.backbone
    }

    /// Returns the message totals.
    #[must_use]
    pub fn counts(&self) -> SendCounts {
        self.counters.read()
    }

    /// Encodes `envelope` in `profile` and sends it, waiting up to `timeout` for the broker.
    ///
    /// # Errors
    /// An error means that the message was not sent, unless the connection failed during the
    /// publish. Such a connection failure is reported as [`RemoteError::Unavailable`], as is a
    /// mailbox without subscribers.
    pub async fn send(
        &self,
        mut envelope: Envelope<'_>,
        profile: Profile,
        timeout: Duration,
    ) -> Result<SendOutcome, RemoteError> {
        // The legacy profile has no field for a signature.
        let needs_signature = profile == Profile::MxEnv1 && envelope.auth.is_none();
        if needs_signature && let Some(signer) = &self.signer {
            envelope.auth = Some(signer.sign(&envelope, self.backbone.clock().now())?);
        }
        let realm = envelope.to.realm.to_name();
        let bytes = Bytes::from(profile.encode(&envelope)?);

        let outcome = match self.send_direct(&realm, &bytes).await {
            Some(outcome) => outcome,
            None => self
                .send_on_backbone(&realm, &bytes, profile, envelope.kind, timeout)
                .await
                .inspect_err(|_| increment(&self.counters.failed))?,
        };
        increment(match outcome {
            SendOutcome::Direct => &self.counters.direct,
            SendOutcome::Backbone => &self.counters.backbone,
            SendOutcome::InDoubt => &self.counters.in_doubt,
        });
        Ok(outcome)
    }

    /// Tries the direct route. Returns `None` only if it certainly did not deliver the message.
    async fn send_direct(&self, realm: &RealmName, bytes: &Bytes) -> Option<SendOutcome> {
        let direct = self.direct.as_ref()?;
        let Err(error) = direct.send(realm, bytes.clone()).await else {
            return Some(SendOutcome::Direct);
        };
        tracing::debug!(%realm, %error, "direct delivery did not succeed");
        match error.kind() {
            DirectErrorKind::InDoubt => return Some(SendOutcome::InDoubt),
            DirectErrorKind::NoRoute => {}
            _ => increment(&self.counters.fell_back),
        }
        None
    }

    /// Publishes to the realm's mailbox or, if that is denied and the message is routable, to the
    /// router.
    async fn send_on_backbone(
        &self,
        realm: &RealmName,
        bytes: &Bytes,
        profile: Profile,
        kind: MsgType,
        timeout: Duration,
    ) -> Result<SendOutcome, TransportError> {
        let mailbox = match profile {
            Profile::Matrix3 => MailboxKind::Legacy,
            Profile::MxEnv1 => MailboxKind::default(),
        };
        let transport = self.backbone.transport();
        let require_receiver = transport.capabilities().has(Capability::ReceiverCheck);
        let options = PublishOptions { require_receiver, confirm: true, timeout };
        let publish =
            |subject| transport.publish(Message::new(subject, bytes.clone()), options.clone());

        let mut result = publish(mailbox.subject(realm)).await;
        let is_denied = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Denied);
        let is_routable = profile == Profile::MxEnv1 && kind == MsgType::Evt;
        if is_denied
            && is_routable
            && let Some(router) = &self.router
        {
            result = publish(Topic::route_inbox(router, Shard::default())).await;
        }
        match result {
            Ok(()) => Ok(SendOutcome::Backbone),
            Err(error) if error.kind() == ErrorKind::TimedOut => Ok(SendOutcome::InDoubt),
            Err(error) => Err(error),
        }
    }
}
