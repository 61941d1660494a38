//! Requests that are waiting for a reply.

use std::time::Duration;

use dashmap::DashMap;
use mesh_core::message::Message;
use mesh_core::port::TransportError;
use mesh_core::subject::Subject;
use mesh_core::topology::Account;
use tokio::sync::oneshot;

use crate::access::Origin;

/// The pending requests of a broker, by reply address.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests(DashMap<Subject, PendingRequest>);

#[derive(Debug)]
pub(crate) struct PendingRequest {
    /// Increases with each request.
    pub(crate) id: u64,
    pub(crate) client: u64,
    pub(crate) account: Account,
    pub(crate) sent_at: Duration,
    pub(crate) reply: oneshot::Sender<Result<Message, TransportError>>,
}

/// Removes a pending request when it is dropped.
pub(crate) struct PendingGuard<'a>(&'a PendingRequests, Subject);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.0.remove(&self.1);
    }
}

impl PendingRequests {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn insert(&self, address: Subject, request: PendingRequest) -> PendingGuard<'_> {
        self.0.insert(address.clone(), request);
        PendingGuard(self, address)
    }

    /// Returns the time at which the request with this reply address was sent.
    pub(crate) fn sent_at(&self, address: &Subject) -> Option<Duration> {
        self.0.get(address).map(|request| request.sent_at)
    }

    /// Completes the request that `message` replies to, and returns whether there was one.
    pub(crate) fn complete(&self, origin: Origin, message: &Message) -> bool {
        let address = message.subject();
        let request =
            self.0.remove_if(address, |_, request| origin.is_visible_in(request.account, address));
        request.is_some_and(|(_, request)| request.reply.send(Ok(message.clone())).is_ok())
    }

    pub(crate) fn fail(&self, address: &Subject, error: TransportError) {
        if let Some((_, request)) = self.0.remove(address) {
            // The caller may have been cancelled in the meantime.
            let _ = request.reply.send(Err(error));
        }
    }

    /// Fails the requests of a client in the order they were sent, which keeps runs reproducible.
    pub(crate) fn fail_all(&self, client: u64, error: &TransportError) {
        let requests = self.0.iter().filter(|request| request.client == client);
        let mut requests: Vec<_> = requests.map(|entry| (entry.id, entry.key().clone())).collect();
        requests.sort_by_key(|(id, _)| *id);
        for (_, address) in requests {
            self.fail(&address, error.clone());
        }
    }
}
