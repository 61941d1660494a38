//! The connection to the mesh, and the last known list of tools.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::catalog::{self, CatalogEntry};
use mesh_core::text::Printable;
use mesh_core::tool::ToolRef;
use serde_json::value::RawValue;
use tokio::sync::{Mutex, Semaphore, watch};

use super::convert;
use crate::client::{CallError, CallErrorKind, Client, CredentialFiles, DEFAULT_TIMEOUT};

/// Further calls are refused, because a queue of waiting calls would be unbounded.
const MAX_CONCURRENT_CALLS: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_secs(3);

type Entries = Arc<[CatalogEntry]>;

/// The result of the last request to the catalogue.
#[derive(Debug, PartialEq)]
pub(super) enum Listing {
    NotRequested,
    Failed,
    Known(Entries),
}

/// A person's tools, under their MCP names.
pub(super) struct MeshTools {
    files: CredentialFiles,
    /// The end and the result of the last connection attempt.
    attempt: Mutex<Option<(Instant, Result<Client, CallError>)>>,
    listing: watch::Sender<Listing>,
    call_permits: Semaphore,
}

impl MeshTools {
    /// Does not connect, so that a session can start while the broker is unreachable.
    pub(super) fn new(files: CredentialFiles) -> Self {
        Self {
            files,
            attempt: Mutex::default(),
            listing: watch::Sender::new(Listing::NotRequested),
            call_permits: Semaphore::new(MAX_CONCURRENT_CALLS),
        }
    }

    /// Returns a receiver that is notified when the result of [`list`](Self::list) changes.
    pub(super) fn changes(&self) -> watch::Receiver<Listing> {
        self.listing.subscribe()
    }

    /// Requests the list periodically, to detect changes.
    pub(super) async fn poll(&self) -> ! {
        let mut was_failing = false;
        loop {
            let error = self.list().await.err();
            if let Some(error) = error.as_ref().filter(|_| !was_failing) {
                tracing::warn!("{}; {}", Printable(&error.message), error.hint);
            }
            was_failing = error.is_some();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests the list from the catalogue. While the controller is down, tools can still be
    /// called, so the last list is returned.
    pub(super) async fn list(&self) -> Result<Entries, CallError> {
        let result = async { self.client().await?.tools().await }.await.map(Entries::from);
        if let (Err(error), Listing::Known(entries)) = (&result, &*self.listing.borrow())
            && matches!(error.kind, CallErrorKind::NoResponders | CallErrorKind::TimedOut)
        {
            return Ok(Arc::clone(entries));
        }
        let new = result.clone().map_or(Listing::Failed, Listing::Known);
        self.listing.send_if_modified(|listing| {
            let old = std::mem::replace(listing, new);
            old != Listing::NotRequested && old != *listing
        });
        result
    }

    /// Calls the tool with this MCP name, once.
    pub(super) async fn call(
        &self,
        name: &str,
        input: &RawValue,
    ) -> Result<Box<RawValue>, CallError> {
        let _permit = self.call_permits.try_acquire().map_err(|_| {
            let message = format!("too many concurrent calls: the limit is {MAX_CONCURRENT_CALLS}");
            CallError::new(CallErrorKind::Invalid, message, "retry when another call has finished")
        })?;
        let client = self.client().await?;
        let (tool, timeout) = self.resolve(name).await?;
        client.call(&tool, input, timeout).await
    }

    /// Returns a tool and its timeout. The broker decides whether an unlisted tool may be called.
    async fn resolve(&self, name: &str) -> Result<(ToolRef, Duration), CallError> {
        let find = |entries: &Entries| {
            let entry = entries.iter().find(|entry| convert::mcp_name(&entry.name()) == name)?;
            Some((entry.name(), Duration::from_millis(entry.timeout_ms)))
        };
        if let Listing::Known(entries) = &*self.listing.borrow()
            && let Some(found) = find(entries)
        {
            return Ok(found);
        }
        let listed = self.list().await.map(|entries| find(&entries));
        // The catalogue would give an agent whatever the person may inspect.
        let unlisted = convert::parse_mcp_name(name).filter(|tool| *tool != catalog::tool());
        match (listed, unlisted) {
            (Ok(Some(found)), _) => Ok(found),
            (_, Some(tool)) => Ok((tool, DEFAULT_TIMEOUT)),
            (Err(error), None) => Err(error),
            (Ok(None), None) => {
                let message = format!("unknown tool {name:?}");
                Err(CallError::new(CallErrorKind::Invalid, message, "list the tools again"))
            }
        }
    }

    /// Returns a connected client. A disconnected one is replaced: its calls would wait until they
    /// time out, whereas a new connection attempt reports the cause, such as a revoked credential.
    ///
    /// Concurrent callers share a failed attempt, so that their waits do not add up.
    async fn client(&self) -> Result<Client, CallError> {
        let start = Instant::now();
        let mut attempt = self.attempt.lock().await;
        match &*attempt {
            Some((_, Ok(client))) if client.is_connected() => return Ok(client.clone()),
            Some((end, Err(error))) if *end > start => return Err(error.clone()),
            _ => *attempt = None,
        }
        // Boxed, because copies of this large future would overflow the stack of a debug build.
        let result = Box::pin(Client::connect(&self.files)).await;
        *attempt = Some((Instant::now(), result.clone()));
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn concurrent_calls_share_a_failed_connection_attempt() {
        let broker = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("tls://person.ada:secret@{}", broker.local_addr().unwrap());
        let document = serde_json::json!({
            "kind": "person", "name": "ada", "url": url, "fingerprint": "ab".repeat(32),
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, document.to_string()).unwrap();
        let tools = MeshTools::new(CredentialFiles::absolute(file.path(), None).unwrap());
        let accepted = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&accepted);
        tokio::spawn(async move {
            while let Ok(_socket) = broker.accept().await {
                counter.fetch_add(1, Ordering::SeqCst);
            }
        });
        let connections = async |calls| {
            join_all((0..calls).map(|_| tools.call("stock_count", RawValue::NULL))).await;
            accepted.swap(0, Ordering::SeqCst)
        };
        let single = connections(1).await;
        assert!(single > 0);
        assert_eq!(connections(8).await, single);
    }
}
