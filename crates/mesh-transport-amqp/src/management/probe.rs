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

use super::ManagementApi;
use crate::options::AmqpOptions;
use crate::session::{Session, declare_passive};

const INSPECT: Operation = Operation::Inspect;
/// One publishes, and one consumes.
const SESSION_CONNECTIONS: usize = 2;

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
    /// The same, while the user has connections, which may themselves fill its limit.
    NoRoom,
}

impl ManagementApi {
    /// Logs in at `endpoint`, and makes the probes until the broker denies one.
    ///
    /// # Errors
    /// Fails if the broker or its API is unreachable, or does not accept the password.
    pub async fn probe(
        &self,
        endpoint: &Endpoint,
        probes: &[Probe],
    ) -> Result<Verdict, TransportError> {
        let user = self.user_name(&endpoint.principal);
        let others = self.connections_of(&user).await?;
        // Otherwise, a cutover would take this for a process that needs a restart.
        let options = AmqpOptions { cutover: true, ..AmqpOptions::default() };
        let session = match Session::open(1, endpoint, &options).await {
            Err(error) if is_not_allowed(&error) => {
                // A command that has just ended can still be listed.
                let have_ended = self.wait_until_closed(&user, &others).await?;
                return Ok(if have_ended { Verdict::NotAdmitted(error) } else { Verdict::NoRoom });
            }
            opened => opened?,
        };
        let deadline = deadline(options.connect_timeout);
        let verdict = first_denial(&session, probes, deadline).await;

        // A connection that ends before it is listed can stay listed, and use up the user's limit.
        let is_new = |name: &String| !others.contains(name);
        let is_listed =
            |names: &[String]| names.iter().filter(|it| is_new(it)).count() >= SESSION_CONNECTIONS;
        let listed = self.wait_for_connections(&user, is_listed).await;
        session.close(deadline).await;
        // The next probe needs their room.
        self.wait_until_closed(&user, &Vec::from_iter(listed?.into_iter().filter(is_new))).await?;
        Ok(verdict.map_or(Verdict::Allowed, Verdict::Denied))
    }
}

/// Other failures, such as a missing queue, have their own checks.
async fn first_denial(
    session: &Session,
    probes: &[Probe],
    deadline: Instant,
) -> Option<TransportError> {
    for probe in probes {
        if let Err(error) = run(session, probe, deadline).await
            && error.kind() == ErrorKind::Denied
        {
            return Some(error);
        }
    }
    None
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
