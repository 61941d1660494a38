//! A connection beside the session's two, for what the broker refuses again and again: it closes the channel of
//! each refusal, and the client never has the number of that one again. So whoever asks, publishes or declares
//! on and on what is refused uses up this connection, and not the ones that others read and publish on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use lapin::Channel;
use mesh_core::port::{Operation, TransportError};
use mesh_transport_util::Session as _;
use tokio::time::Instant;

use crate::dial::Confirms;
use crate::error::lost;
use crate::fate::Fate;
use crate::kept::{Kept, Lasts};
use crate::session::Session;
use crate::wire::Wire;

/// How many refusals the session's own connections take. Each costs them two numbers of channels at most.
const FEW: u32 = 128;

/// Counts what the broker refused, and has the connection once that was much.
#[derive(Debug, Default)]
pub(crate) struct Beside {
    refused: AtomicU32,
    scout: Kept<Scout>,
}

/// That connection. Dropped, it ends.
#[derive(Debug)]
pub(crate) struct Scout {
    pub(crate) wire: Wire,
    /// Where looks go that wait for each other.
    pub(crate) channel: Kept<Channel>,
    pub(crate) fate: Arc<Fate>,
}

impl Beside {
    /// The broker has closed a channel of the session's own.
    pub(crate) fn refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// The session is over.
    pub(crate) fn end(&self) {
        self.scout.let_go();
    }

    /// Why the broker takes no messages there, if it doesn't.
    pub(crate) fn blocked(&self) -> Option<String> {
        self.scout.lasting()?.fate.blocked()
    }

    /// The connection. Nothing where little was refused, and where the broker gives the account none more.
    pub(crate) async fn scout(
        &self,
        session: &Session,
        operation: Operation,
        due: Instant,
    ) -> Option<Arc<Scout>> {
        if self.refused.load(Ordering::Relaxed) < FEW {
            return None;
        }
        match self.scout.or_made(operation, due, || Scout::sent_out(session, operation)).await {
            Ok(scout) => Some(scout),
            Err(error) => {
                tracing::debug!(%error, "there is no connection for what may be refused");
                // Not tried again for each.
                self.refused.store(0, Ordering::Relaxed);
                None
            }
        }
    }

    /// A channel there, and where its messages are confirmed. Nothing where there is none, or no channel left.
    pub(crate) async fn channel(
        &self,
        session: &Session,
        operation: Operation,
        due: Instant,
    ) -> Option<(Channel, Arc<Confirms>)> {
        let scout = self.scout(session, operation, due).await?;
        let channel = scout.wire.channel(operation, due).await.ok()?;
        Some((channel, Arc::clone(&scout.wire.confirms)))
    }
}

impl Scout {
    async fn sent_out(
        session: &Session,
        operation: Operation,
    ) -> Result<Arc<Self>, TransportError> {
        // Whoever publishes there has a place of the session's.
        let fate = Arc::new(Fate::new(0));
        let wire = session.dial_beside("tries", &fate).await?;
        if !session.stands() {
            return Err(lost(operation, session.why()));
        }
        Ok(Arc::new(Self { wire, channel: Kept::default(), fate }))
    }
}

impl Lasts for Scout {
    fn lasts(&self) -> bool {
        self.fate.stands()
    }
}
