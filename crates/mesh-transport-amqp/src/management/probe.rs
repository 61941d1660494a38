//! Asks the broker whether a user may do its work, without doing any.
//!
//! The permissions alone do not show that, because releases interpret them differently.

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

/// Logs in at `endpoint`, and returns the broker's refusal of the first probe that it denies.
///
/// # Errors
/// Fails like [`connect`](crate::connect()).
pub async fn probe(
    endpoint: &Endpoint,
    probes: &[Probe],
) -> Result<Option<TransportError>, TransportError> {
    // Otherwise, a cutover would take this for a process that needs a restart.
    let options = AmqpOptions { cutover: true, ..AmqpOptions::default() };
    let session = Session::open(1, endpoint, &options).await?;
    let deadline = deadline(options.connect_timeout);
    let mut refusal = None;
    for probe in probes {
        // Other failures, such as a missing queue, have their own checks.
        let result = run(&session, probe, deadline).await;
        refusal = result.err().filter(|error| error.kind() == ErrorKind::Denied);
        if refusal.is_some() {
            break;
        }
    }
    session.close(deadline).await;
    Ok(refusal)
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
