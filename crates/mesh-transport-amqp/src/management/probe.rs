//! Asks the broker whether a user may do its work, without doing any.
//!
//! The permissions alone do not show that, because releases interpret them differently.

use lapin::protocol::{AMQPErrorKind, AMQPHardError};
use lapin::{BasicProperties, Channel};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::subject::Subject;
use mesh_core::topology::AmqpRoute;
use mesh_transport_util::{Endpoint, deadline};
use tokio::time::Instant;

use crate::options::AmqpOptions;
use crate::session::{Session, declare_passive};

const INSPECT: Operation = Operation::Inspect;

/// A request that a client makes in the course of its work.
#[derive(Debug, Clone)]
pub enum Probe {
    /// A passive declare of this queue, which precedes consuming and calling.
    Lookup(String),
    /// A publish with this subject. It is made in a transaction, which is rolled back.
    Publish(Subject),
}

/// What the broker has answered to a user's probes.
#[derive(Debug)]
pub enum Verdict {
    Allowed,
    /// The broker has denied a probe.
    Denied(TransportError),
    /// The broker has accepted the password but not the connection, for example at a limit.
    NotAdmitted(TransportError),
}

/// Logs in at `endpoint`, and makes the probes until the broker denies one.
///
/// # Errors
/// Fails if the broker is unreachable, or does not accept the password.
pub async fn probe(endpoint: &Endpoint, probes: &[Probe]) -> Result<Verdict, TransportError> {
    // Otherwise, a cutover would take this for a process that needs a restart.
    let options = AmqpOptions { cutover: true, ..AmqpOptions::default() };
    let session = match Session::open(1, endpoint, &options).await {
        Err(error) if is_not_allowed(&error) => return Ok(Verdict::NotAdmitted(error)),
        opened => opened?,
    };
    let deadline = deadline(options.connect_timeout);
    let mut verdict = Verdict::Allowed;
    for probe in probes {
        // Other failures, such as a missing queue, have their own checks.
        if let Err(error) = run(&session, probe, deadline).await
            && error.kind() == ErrorKind::Denied
        {
            verdict = Verdict::Denied(error);
            break;
        }
    }
    session.close(deadline).await;
    Ok(verdict)
}

/// Returns whether the broker has answered `NOT_ALLOWED`, which follows only a successful login.
fn is_not_allowed(error: &TransportError) -> bool {
    let cause = error.downcast_source::<lapin::Error>();
    let Some(lapin::ErrorKind::ProtocolError(reply)) = cause.map(lapin::Error::kind) else {
        return false;
    };
    *reply.kind() == AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED)
}

async fn run(session: &Session, probe: &Probe, deadline: Instant) -> Result<(), TransportError> {
    let request = |channel: Channel| async move {
        match probe {
            Probe::Lookup(queue) => declare_passive(&channel, queue).await.map(drop),
            Probe::Publish(subject) => {
                let AmqpRoute { exchange, key, .. } = AmqpRoute::for_subject(subject);
                let sender = session.user_id.iter().cloned();
                let properties =
                    sender.fold(BasicProperties::default(), BasicProperties::with_user_id);
                channel.tx_select().await?;
                let exchange = exchange.as_str().into();
                channel
                    .basic_publish(exchange, key.into(), Default::default(), &[], properties)
                    .await?;
                channel.tx_rollback().await
            }
        }
    };
    session.isolated(INSPECT, deadline, request).await
}
