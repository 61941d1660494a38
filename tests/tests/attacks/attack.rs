//! The definition of an attack and its possible outcomes.

use std::future::Future;
use std::pin::Pin;

use mesh_tests::schedule::Weight;

use crate::split::{FixtureResult, MeshFixture, Mode, Setup};

/// The outcome of an attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The manifest or mesh file fails validation, so no configuration is composed from it.
    InvalidConfig,
    /// The server denies the operation.
    Denied,
    /// The server permits the message, but JetStream rejects it. Stored data is unchanged.
    Rejected,
    /// The server permits the message, but it reaches no target.
    Undelivered,
    /// The message is delivered, but the SDK or adapter does not act on it.
    Ignored,
    /// The victim is affected, reports it and recovers without data loss.
    Recovered,
    /// The attack achieves its goal.
    Succeeds,
}

impl Outcome {
    const ALL: [Self; 7] = [
        Self::InvalidConfig,
        Self::Denied,
        Self::Rejected,
        Self::Undelivered,
        Self::Ignored,
        Self::Recovered,
        Self::Succeeds,
    ];

    /// Returns the label that the table uses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InvalidConfig => "invalid config",
            Self::Denied => "denied",
            Self::Rejected => "rejected",
            Self::Undelivered => "undelivered",
            Self::Ignored => "ignored",
            Self::Recovered => "recovered",
            Self::Succeeds => "**succeeds**",
        }
    }

    /// Parses a label from the table.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|outcome| outcome.as_str() == text)
    }
}

pub type AttackResult = FixtureResult<Outcome>;
type AttackFn = fn(Mode) -> Pin<Box<dyn Future<Output = AttackResult>>>;

/// An attack on the test mesh. Its expected outcomes are recorded in `docs/security.md`.
#[derive(Clone, Copy)]
pub struct Attack {
    pub name: &'static str,
    /// The kind of user that attacks.
    pub attacker: &'static str,
    /// The attacker's action, as a verb phrase.
    pub description: &'static str,
    pub run: AttackFn,
    pub is_flood: bool,
}

impl Attack {
    /// Marks an attack that sends as fast as it can, which only the full tier runs.
    pub const fn flood(self) -> Self {
        Self { is_flood: true, ..self }
    }

    /// Returns the weight of the trial on three clusters at once. A flood would time out other trials.
    pub const fn cluster_weight(self) -> Weight {
        if self.is_flood { Weight::Exclusive } else { Weight::Normal }
    }
}

/// `attack!(function, by "attacker", "description")` defines an attack named after its function.
/// A closure can follow instead of a function with that name.
macro_rules! attack {
    ($name:ident, by $attacker:literal, $description:literal) => {
        attack!($name, by $attacker, $description, |mode| $name(mode))
    };
    ($name:ident, by $attacker:literal, $description:literal, |$mode:ident| $run:expr) => {
        $crate::attack::Attack {
            name: stringify!($name),
            attacker: $attacker,
            description: $description,
            run: |$mode| Box::pin($run),
            is_flood: false,
        }
    };
}

pub(crate) use attack;

/// Starts the test mesh in `mode`.
pub async fn start_fixture(mode: Mode) -> FixtureResult<MeshFixture> {
    MeshFixture::start(Setup::new(mode)).await
}
