use std::fmt;

/// An optional feature of a transport.
///
/// The conformance suite checks that each declared capability works, and that using an undeclared
/// one fails with `Unsupported`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Capability {
    /// `subscribe` accepts filters with `*` and `>`.
    Wildcards,
    /// `subscribe` accepts a queue group, in which one member receives each message.
    QueueGroups,
    /// `publish` can fail with `NoResponders` if the subject has no subscriber.
    ReceiverCheck,
    /// Request/reply. A request fails immediately if there are no responders.
    Requests,
    /// Appended messages are stored until the durable consumers have settled them.
    DurableConsumers,
    /// An append that repeats a recent ID is not stored again and is reported as a duplicate.
    Deduplication,
    /// Stored messages have sequence numbers, which support conditional appends and direct reads.
    Sequences,
    /// A stream can retain only the newest message of each subject.
    NewestPerSubject,
    /// A delivery is redelivered if it is neither settled nor reported as in progress within the
    /// consumer's `ack_wait`.
    AckWait,
    /// `nak` accepts a redelivery delay.
    DelayedNak,
    /// A message that is terminated or reaches its delivery limit is dead-lettered automatically.
    DeadLetters,
    /// Dead letters include the handler's error (`x-dead-error`) and the delivery count
    /// (`x-dead-deliveries`).
    DeadLetterReasons,
    /// Streams and consumers can be listed, and drifted settings can be updated in place.
    Reconcile,
    /// Each connection has permissions that the broker enforces.
    Permissions,
    /// The reply address of a call names the caller and the responder, and the broker allows only
    /// that responder to publish to it.
    ScopedReplies,
}

impl Capability {
    /// All capabilities.
    pub const ALL: [Self; 15] = [
        Self::Wildcards,
        Self::QueueGroups,
        Self::ReceiverCheck,
        Self::Requests,
        Self::DurableConsumers,
        Self::Deduplication,
        Self::Sequences,
        Self::NewestPerSubject,
        Self::AckWait,
        Self::DelayedNak,
        Self::DeadLetters,
        Self::DeadLetterReasons,
        Self::Reconcile,
        Self::Permissions,
        Self::ScopedReplies,
    ];

    const fn bit(self) -> u16 {
        1 << self as u16
    }
}

/// The message size limits of a transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum payload size in bytes.
    pub max_payload: usize,
    /// The maximum total size of the headers in bytes, as counted by
    /// [`Headers::wire_bytes`](crate::message::Headers::wire_bytes).
    pub max_header_bytes: usize,
}

impl Default for Limits {
    /// Returns limits of 1 MiB for the payload and 32 KiB for the headers.
    ///
    /// nats-server applies a single limit (1 MiB by default) to both together, so the NATS adapter
    /// subtracts the header limit from the payload limit.
    fn default() -> Self {
        Self { max_payload: 1024 * 1024, max_header_bytes: 32 * 1024 }
    }
}

/// The capabilities and size limits of a transport.
///
/// ```
/// use mesh_core::port::{Capabilities, Capability, Limits};
///
/// let capabilities = Capabilities::new(Limits::default(), [Capability::ReceiverCheck]);
/// assert!(capabilities.has(Capability::ReceiverCheck));
/// assert!(!capabilities.has(Capability::Wildcards));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Capabilities {
    set: u16,
    limits: Limits,
}

impl Capabilities {
    /// Creates a set with the given limits and capabilities.
    #[must_use]
    pub fn new(limits: Limits, capabilities: impl IntoIterator<Item = Capability>) -> Self {
        let set = capabilities.into_iter().fold(0, |set, capability| set | capability.bit());
        Self { set, limits }
    }

    /// Returns `true` if the transport declares `capability`.
    #[must_use]
    pub const fn has(&self, capability: Capability) -> bool {
        self.set & capability.bit() != 0
    }

    /// Iterates over the declared capabilities.
    pub fn iter(&self) -> impl Iterator<Item = Capability> + '_ {
        Capability::ALL.into_iter().filter(|capability| self.has(*capability))
    }

    /// Returns the message size limits.
    #[must_use]
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }
}

impl fmt::Debug for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Capabilities")
            .field("limits", &self.limits)
            .field("set", &self.iter().collect::<Vec<_>>())
            .finish()
    }
}
