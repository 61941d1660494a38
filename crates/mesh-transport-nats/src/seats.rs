//! Seat ownership. Each seat is an empty stream whose description names the holder.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::SeatName;
use mesh_core::port::{CloseReport, Operation, TransportError};
use mesh_core::store::{StoreError, StoreErrorKind};
use mesh_core::subject::Subject;
use mesh_core::topology::SeatAddress;
use mesh_transport_util::deadline;
use serde_json::{Value, json};

use crate::CredentialProvider;
use crate::admin::{already_exists, optional};
use crate::client::Handle;
use crate::error::{invalid_response, store_error};
use crate::options::NatsOptions;
use crate::{close, jetstream};

/// The server's limit on a stream description, in bytes.
const MAX_HOLDER_LEN: usize = 4096;
const TIMEOUT: Duration = Duration::from_secs(15);

/// Records the holder of each seat of the mesh. Requires the controller's credential.
///
/// A seat is an exclusive role, such as being the mesh's broker. It has at most one holder.
///
/// ```no_run
/// # async fn adopt() -> Result<(), Box<dyn std::error::Error>> {
/// use mesh_core::name::SeatName;
/// use mesh_transport_nats::{CredentialProvider, NatsOptions, NatsSeats, TakeOutcome};
///
/// let controller = CredentialProvider::from_file("/etc/mesh/controller.json");
/// let seats = NatsSeats::connect(controller, NatsOptions::default()).await?;
/// let outcome = seats.take(&SeatName::broker(), "nats on n1", 1).await?;
/// if let TakeOutcome::AlreadyHeld(holder) = outcome {
///     println!("already held by {holder}");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct NatsSeats {
    handle: Handle,
}

/// The result of [`NatsSeats::take`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum TakeOutcome {
    /// The caller holds the seat.
    Acquired,
    /// The seat is already taken. Contains the text that identifies its holder.
    AlreadyHeld(String),
}

/// The result of [`NatsSeats::release`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum ReleaseOutcome {
    /// The seat was released.
    Released,
    /// The seat was not held.
    NotHeld,
    /// The seat has another holder and was not released. Contains the text that identifies that
    /// holder.
    HeldByOther(String),
}

impl NatsSeats {
    /// Connects to the server.
    ///
    /// # Errors
    /// See [`connect`](crate::connect()).
    pub async fn connect(
        provider: impl Into<CredentialProvider>,
        options: NatsOptions,
    ) -> Result<Self, TransportError> {
        Ok(Self { handle: Handle::connect(provider.into(), options).await? })
    }

    /// Atomically takes a free seat. Repeating the call with the same `holder` text succeeds.
    /// `replicas` is [that of the mesh's streams](mesh_core::topology::Topology::replicas).
    ///
    /// # Errors
    /// `TooLarge` if `holder` exceeds 4,096 bytes. After `Unavailable`, the seat may have been taken:
    /// check with [`holder`](Self::holder).
    pub async fn take(
        &self,
        seat: &SeatName,
        holder: &str,
        replicas: u8,
    ) -> Result<TakeOutcome, StoreError> {
        if holder.len() > MAX_HOLDER_LEN {
            let detail = format!(
                "the holder text is {} bytes; the maximum is {MAX_HOLDER_LEN}",
                holder.len()
            );
            return Err(StoreError::new(StoreErrorKind::TooLarge, detail));
        }
        let address = SeatAddress::new(seat.clone());
        let config = json!({
            "name": address.stream(),
            "description": holder,
            "subjects": [address.subject().as_str()],
            "retention": "limits",
            "discard": "new",
            "storage": "file",
            "num_replicas": if self.handle.is_clustered { replicas } else { 1 },
            "max_msgs": 1,
            "max_bytes": 1024,
            "max_msg_size": 1,
            "max_consumers": 1,
            "deny_delete": true,
            "deny_purge": true,
        });
        match self.description(Operation::Assert, &address.create_subject(), Some(&config)).await {
            Ok(current) if current == holder => Ok(TakeOutcome::Acquired),
            Ok(current) => Ok(TakeOutcome::AlreadyHeld(current)),
            Err(error) if already_exists(&error) => {
                Ok(TakeOutcome::AlreadyHeld(self.holder(seat).await?.unwrap_or_default()))
            }
            Err(error) => Err(store_error(error)),
        }
    }

    /// Returns the holder of a seat, or `None` if it is free.
    ///
    /// # Errors
    /// Fails if the server is unreachable or denies the request.
    pub async fn holder(&self, seat: &SeatName) -> Result<Option<String>, StoreError> {
        let subject = SeatAddress::new(seat.clone()).info_subject();
        optional(self.description(Operation::Inspect, &subject, None).await).map_err(store_error)
    }

    /// Releases a seat if `is_ours` returns `true` for its holder. The check and the release are
    /// not atomic, but only another controller process can change the seat between them.
    ///
    /// # Errors
    /// After `Unavailable`, the seat may have been released: check with [`holder`](Self::holder).
    pub async fn release(
        &self,
        seat: &SeatName,
        is_ours: impl Fn(&str) -> bool + Send,
    ) -> Result<ReleaseOutcome, StoreError> {
        match self.holder(seat).await? {
            None => return Ok(ReleaseOutcome::NotHeld),
            Some(holder) if !is_ours(&holder) => return Ok(ReleaseOutcome::HeldByOther(holder)),
            Some(_) => {}
        }
        let subject = SeatAddress::new(seat.clone()).delete_subject();
        match optional(self.call(Operation::Retire, &subject, None).await).map_err(store_error)? {
            None => Ok(ReleaseOutcome::NotHeld),
            Some(response) if response["success"] == true => Ok(ReleaseOutcome::Released),
            Some(_) => {
                Err(StoreError::new(StoreErrorKind::Unavailable, "the seat was not deleted"))
            }
        }
    }

    /// Closes the connection.
    pub async fn close(&self, timeout: Duration) -> CloseReport {
        close::close(&self.handle, Arc::default(), timeout).await
    }

    /// Sends a request that returns stream info, and extracts the description.
    async fn description(
        &self,
        operation: Operation,
        subject: &Subject,
        body: Option<&Value>,
    ) -> Result<String, TransportError> {
        let info = self.call(operation, subject, body).await?;
        let config = info.get("config");
        let config = config.ok_or_else(|| {
            invalid_response(operation, subject.as_str(), "the stream info has no config field")
        })?;
        Ok(config["description"].as_str().unwrap_or_default().to_owned())
    }

    async fn call(
        &self,
        operation: Operation,
        subject: &Subject,
        body: Option<&Value>,
    ) -> Result<Value, TransportError> {
        jetstream::call(&self.handle, operation, subject.as_str(), body, deadline(TIMEOUT)).await
    }
}
