use std::fmt;

/// The reason why a router dropped a message. Drops are counted, and the sender is not notified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DropReason {
    /// The message is not a valid MXENV/1 envelope, for example because `ttl` is not an integer.
    Malformed,
    /// The `ttl` exceeds the router's maximum.
    TtlTooLarge,
    /// The `ttl` allows no further hop.
    TtlExpired,
    /// The destination is below this realm, but no child matches it.
    NoChild,
    /// The destination is outside this subtree, and the router has no parent.
    NoParent,
    /// Both the sender and the destination are outside this subtree.
    Transit,
    /// The queue limit for the next hop, or the total queue limit, is reached.
    QueueFull,
    /// The next inbox or mailbox has no subscriber.
    NoResponders,
    /// Publishing on the backbone failed.
    PublishFailed,
}

impl DropReason {
    /// All variants.
    pub(crate) const ALL: [Self; 9] = [
        Self::Malformed,
        Self::TtlTooLarge,
        Self::TtlExpired,
        Self::NoChild,
        Self::NoParent,
        Self::Transit,
        Self::QueueFull,
        Self::NoResponders,
        Self::PublishFailed,
    ];

    /// Returns the value of the `mx.reason` metric label.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::TtlTooLarge => "ttl_too_large",
            Self::TtlExpired => "ttl_expired",
            Self::NoChild => "no_child",
            Self::NoParent => "no_parent",
            Self::Transit => "transit",
            Self::QueueFull => "queue_full",
            Self::NoResponders => "no_responders",
            Self::PublishFailed => "publish_failed",
        }
    }
}

impl fmt::Display for DropReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Malformed => "invalid MXENV/1 envelope",
            Self::TtlTooLarge => "ttl exceeds the maximum",
            Self::TtlExpired => "ttl expired",
            Self::NoChild => "no child matches the destination",
            Self::NoParent => "no parent for a destination outside this subtree",
            Self::Transit => "sender and destination are outside this subtree",
            Self::QueueFull => "queue full",
            Self::NoResponders => "no responders at the next hop",
            Self::PublishFailed => "publish to the backbone failed",
        })
    }
}
