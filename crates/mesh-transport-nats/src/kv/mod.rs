//! The [`KeyValue`](mesh_core::store::KeyValue) port on JetStream.
//!
//! The key-value store of async-nats is not used: its `watch` needs permission to create consumers,
//! and its `update` cannot set a TTL.

mod bucket;
mod stream;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::{CloseReport, ErrorKind, Operation, TransportError};
use mesh_core::store::{BucketName, StoreError};
use mesh_core::topology::BucketAddress;

pub use self::bucket::NatsBucket;
use self::stream::BucketStream;
pub use self::stream::{BucketSettings, BucketStorage};
use crate::CredentialProvider;
use crate::client::Handle;
use crate::close;
use crate::options::NatsOptions;

/// A connection to the key-value buckets that the gateways of one realm share (protocol §8).
///
/// Each realm's buckets need their own NATS account, separate from the backbone. The reason is that
/// a user who can publish to any stream of an account can make the server send the publish
/// acknowledgement to any subject in that account, and so write to another bucket. Gateways need
/// [`Permissions::for_gateway_state`], or `Permissions::for_gateway_state_creator` to create missing
/// buckets.
///
/// The connection reconnects automatically. It closes when this value and its buckets are dropped.
///
/// ```no_run
/// # async fn gateway() -> Result<(), Box<dyn std::error::Error>> {
/// use mesh_core::store::BucketName;
/// use mesh_transport_nats::{BucketSettings, CredentialProvider, NatsKv, NatsOptions};
///
/// let name = BucketName::new("leases")?;
/// let credential = CredentialProvider::from_file("state.json");
/// let kv = NatsKv::connect(credential, NatsOptions::default()).await?;
/// let leases = kv.bucket_or_create(&name, BucketSettings::default()).await?;
/// # Ok(()) }
/// ```
///
/// [`Permissions::for_gateway_state`]: mesh_core::permissions::Permissions::for_gateway_state
#[derive(Debug, Clone)]
pub struct NatsKv {
    handle: Handle,
    timeout: Duration,
    backlog: usize,
}

impl NatsKv {
    /// Connects to the server.
    ///
    /// # Errors
    /// The errors of [`connect`](crate::connect()), and `Unsupported` if the server is older than 2.11.
    pub async fn connect(
        provider: impl Into<CredentialProvider>,
        options: NatsOptions,
    ) -> Result<Self, TransportError> {
        let handle = Handle::connect(provider.into(), options).await?;
        mesh_transport_util::NatsFeature::Buckets.check(&handle.server_version).map_err(
            |detail| {
                TransportError::new(ErrorKind::Unsupported, Operation::Connect).with_detail(detail)
            },
        )?;
        Ok(Self { handle, timeout: Duration::from_secs(5), backlog: 8192 })
    }

    /// Sets the timeout of each call, including retries. It is capped at one minute, to stay within the
    /// deduplication window. Default: 5 s.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(Duration::from_secs(60));
        self
    }

    /// Sets how many changes are buffered for a watcher before its watch fails. Default: 8,192.
    #[must_use]
    pub fn with_backlog(mut self, changes: usize) -> Self {
        self.backlog = changes.max(1);
        self
    }

    /// Opens an existing bucket and validates its configuration.
    ///
    /// # Errors
    /// `Unavailable` if the server is unreachable. `Other` if the bucket does not exist, access is
    /// denied, or a setting is incompatible.
    pub async fn bucket(&self, name: &BucketName) -> Result<NatsBucket, StoreError> {
        NatsBucket::open(self.stream(name), self.backlog).await
    }

    /// Opens a bucket, and creates it first if it is missing. An existing bucket keeps its settings.
    ///
    /// # Errors
    /// The errors of [`bucket`](Self::bucket) and [`create`](Self::create).
    pub async fn bucket_or_create(
        &self,
        name: &BucketName,
        settings: BucketSettings,
    ) -> Result<NatsBucket, StoreError> {
        let stream = self.stream(name);
        if !stream.exists().await? {
            stream.create(settings).await?;
        }
        NatsBucket::open(stream, self.backlog).await
    }

    /// Returns whether the server is connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.handle.slot.current_session().is_some()
    }

    /// Creates a bucket. Succeeds if it already exists with the same settings.
    ///
    /// # Errors
    /// `Unavailable` if the server is unreachable. `Full` if the account lacks storage. `Other` if the
    /// user may not create it or the bucket exists with different settings.
    pub async fn create(
        &self,
        name: &BucketName,
        settings: BucketSettings,
    ) -> Result<(), StoreError> {
        self.stream(name).create(settings).await
    }

    /// Closes the connection. Later calls on its buckets, and open watches, fail with `Unavailable`.
    pub async fn close(&self, timeout: Duration) -> CloseReport {
        close::close(&self.handle, Arc::default(), timeout).await
    }

    fn stream(&self, name: &BucketName) -> BucketStream {
        let address = BucketAddress::new(name.clone());
        BucketStream { handle: self.handle.clone(), address, timeout: self.timeout }
    }
}
