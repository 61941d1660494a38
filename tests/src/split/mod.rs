//! A nats-server with the users of a small mesh, in either account layout of protocol §4.
//!
//! In the split layout, the account BUS holds the streams and the account EDGE holds the clients.
//! The one-account layout is included to demonstrate the attacks that it permits.

mod cluster;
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
    /// On a cluster, the index of the attacker's member. Victims use the next member, and member 0
    /// leads every stream and consumer.
    pub member: Option<usize>,
}

impl Mode {
    pub const ALL: [Self; 4] = [
        Self::new(Isolation::Split, ReplyPolicy::Scoped),
        Self::new(Isolation::Split, ReplyPolicy::AllowResponses),
        Self::new(Isolation::OneAccount, ReplyPolicy::Scoped),
        Self::new(Isolation::OneAccount, ReplyPolicy::AllowResponses),
    ];

    /// Creates a mode with a single server.
    pub const fn new(isolation: Isolation, reply_mode: ReplyPolicy) -> Self {
        Self { isolation, reply_mode, member: None }
    }
}

/// The configuration of the test server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    pub isolation: Isolation,
    pub reply_mode: ReplyPolicy,
    /// See [`Mode::member`].
    pub member: Option<usize>,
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
            member: mode.member,
            ack_subject_v2: false,
            strict: true,
            extra_service: None,
            connections: 1000,
            subscriptions: 10_000,
        }
    }

    /// Creates a setup with scoped replies, which is the default in a mesh file.
    pub const fn scoped(isolation: Isolation) -> Self {
        Self::new(Mode::new(isolation, ReplyPolicy::Scoped))
    }

    pub const fn split() -> Self {
        Self::scoped(Isolation::Split)
    }
}
