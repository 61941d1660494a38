//! The node's side of an enrolment (protocol §6).

use std::time::Duration;

use mesh_core::credential::EnrolmentToken;
use mesh_core::port::Connection;
use mesh_core::subject::Filter;
use mesh_core::text::Printable;
use mesh_core::time::Backoff;
use mesh_core::topology::MeshSubject;

use super::bus::{append, lost};
use super::{HostDir, HostError};
use crate::messages::{
    DecodeError, EnrolmentDecision, EnrolmentReply, EnrolmentRequest, Signed as _,
};

/// The time between requests. All nodes share 250 slots while the controller is down.
const REPEAT: Backoff = Backoff { min: Duration::from_secs(2), max: Duration::from_secs(30) };

/// Repeats an enrolment request until the controller replies, and then [joins](HostDir::join).
///
/// `connection` is that of the token's user. The controller only records `tunnel`.
///
/// # Errors
/// [`HostError::Refused`] with the controller's reason, [`HostError::TokenRejected`] once the broker
/// has removed the token's user, or an error of [`HostDir::join`].
pub async fn enrol(
    dir: &HostDir,
    token: &EnrolmentToken,
    connection: &Connection,
    tunnel: Option<String>,
) -> Result<(), HostError> {
    dir.check_node(token.node())?;
    let key = token.controller_key().to_string().parse().map_err(HostError::invalid)?;
    let request = EnrolmentRequest {
        token: token.id().clone(),
        proof: token.secret().expose().to_owned(),
        node: token.node().clone(),
        keys: dir.keys(),
        reply: format!("_INBOX.enrol.{}.reply", token.id()),
        tunnel,
    };
    let inbox = Filter::new(request.reply.as_str()).map_err(HostError::invalid)?;
    let mut replies = connection.transport().subscribe(inbox, <_>::default()).await?;
    let receive = async {
        loop {
            let Ok(message) = replies.next().await? else { continue };
            let reply = EnrolmentReply::verify(&message, |_| Some(key));
            if let Err(DecodeError::Format(error)) = reply {
                return Some(EnrolmentDecision::Refused(error.to_string()));
            }
            if let Some(reply) = reply.ok().filter(|reply| reply.keys == request.keys) {
                return Some(reply.decision);
            }
        }
    };
    let decision = tokio::select! {
        biased;
        Some(decision) = receive => decision,
        error = lost(connection) => return Err(HostError::TokenRejected(error)),
        error = repeat(dir, connection, &request) => return Err(error),
    };
    match decision {
        EnrolmentDecision::Accepted(membership) => {
            dir.join(&membership)?;
            dir.update(|record| record.token = Some(request.token))
        }
        EnrolmentDecision::Refused(why) => Err(HostError::Refused(Printable(&why).to_string())),
    }
}

/// Sends the request until an error is permanent.
async fn repeat(dir: &HostDir, connection: &Connection, request: &EnrolmentRequest) -> HostError {
    let mut attempt = 0_u32;
    loop {
        match append(dir, connection, &MeshSubject::Enrol, request).await {
            Ok(()) => tracing::info!("waiting for the controller to reply"),
            Err(HostError::Transport(error)) if error.is_retryable() => {
                tracing::warn!(%error, "cannot send the enrolment request; retrying");
            }
            Err(error) => return error,
        }
        connection.clock().sleep(REPEAT.max_delay(attempt)).await;
        attempt = attempt.saturating_add(1);
    }
}
