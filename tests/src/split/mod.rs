//! A nats-server with the users of a small mesh, in either account layout of protocol §4.
//!
//! In the split layout, the account BUS holds the streams and the account EDGE holds the clients.
//! The one-account layout is included to demonstrate the attacks that it permits.

mod fixture;
mod mesh;

pub use fixture::{FixtureResult, MeshFixture, STEP_TIMEOUT};
pub use mesh::{TAP, compose, layout};

/// Whether the streams and the clients share an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    Split,
    OneAccount,
}

/// How a responder is permitted to reply (protocol §4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyPolicy {
    /// Only to inboxes that contain the responder's name.
    Scoped,
    /// To any reply subject, using the server's `allow_responses` setting.
    AllowResponses,
}

/// The account options that a mesh file can select.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mode {
    pub isolation: Isolation,
    pub reply_mode: ReplyPolicy,
}

impl Mode {
    pub const ALL: [Self; 4] = [
        Self { isolation: Isolation::Split, reply_mode: ReplyPolicy::Scoped },
        Self { isolation: Isolation::Split, reply_mode: ReplyPolicy::AllowResponses },
        Self { isolation: Isolation::OneAccount, reply_mode: ReplyPolicy::Scoped },
        Self { isolation: Isolation::OneAccount, reply_mode: ReplyPolicy::AllowResponses },
    ];
}

/// The configuration of the test server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    pub isolation: Isolation,
    pub reply_mode: ReplyPolicy,
    /// Whether deliveries use the v2 format of acknowledgement subjects.
    pub ack_subject_v2: bool,
    /// Whether JetStream rejects unknown request fields.
    pub strict: bool,
    /// An additional subject that EDGE imports, to test an unsafe configuration.
    pub extra_service: Option<&'static str>,
    /// The connection limit of EDGE. The server-wide limit is four times this.
    pub connections: u32,
    /// The per-connection subscription limit in EDGE. The server-wide limit is four times this.
    pub subscriptions: u32,
}

impl Setup {
    pub const fn new(mode: Mode) -> Self {
        Self {
            isolation: mode.isolation,
            reply_mode: mode.reply_mode,
            ack_subject_v2: false,
            strict: true,
            extra_service: None,
            connections: 1000,
            subscriptions: 10_000,
        }
    }

    /// Creates a setup with scoped replies, which is the default in a mesh file.
    pub const fn scoped(isolation: Isolation) -> Self {
        Self::new(Mode { isolation, reply_mode: ReplyPolicy::Scoped })
    }

    pub const fn split() -> Self {
        Self::scoped(Isolation::Split)
    }
}
