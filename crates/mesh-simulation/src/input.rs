use std::time::Duration;

use mesh_core::event::EventId;
use mesh_core::json::JsonText;
use mesh_core::manifest::ToolRef;
use mesh_core::name::{EventName, ModuleName, NodeName};

/// An event that a module is to publish: recorded, or made up.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Input {
    /// When, since the world began.
    pub at: Duration,
    /// Which module.
    pub module: ModuleName,
    /// On which node; on the first of the module's unless told.
    pub node: Option<NodeName>,
    /// What happened.
    pub event: EventName,
    /// The event's id; one that follows from the seed and the number of the input unless told.
    pub id: Option<EventId>,
    /// The event's data.
    pub body: JsonText,
}

impl Input {
    /// At that time, `module` publishes `event` with this body.
    #[must_use]
    pub fn new(at: Duration, module: ModuleName, event: EventName, body: JsonText) -> Self {
        Self { at, module, node: None, event, id: None, body }
    }
}

/// A call that a module is to make.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Calling {
    /// When, since the world began.
    pub at: Duration,
    /// Which module asks.
    pub module: ModuleName,
    /// On which node; on the first of the module's unless told.
    pub node: Option<NodeName>,
    /// What it asks.
    pub tool: ToolRef,
    /// With what.
    pub body: JsonText,
    /// How long it waits for the answer. 30 s unless told.
    pub timeout: Duration,
}

impl Calling {
    /// At that time, `module` asks `tool`.
    #[must_use]
    pub fn new(at: Duration, module: ModuleName, tool: ToolRef, body: JsonText) -> Self {
        Self { at, module, node: None, tool, body, timeout: Duration::from_secs(30) }
    }
}

/// What is done to the world.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Blow {
    /// The process of `module` on `node` ends at once, and is started again after
    /// [`Settings::restart`](crate::Settings::restart).
    CrashModule {
        /// Where.
        node: NodeName,
        /// Which.
        module: ModuleName,
    },
    /// All processes of that node end at once, and are started again.
    CrashNode {
        /// Which.
        node: NodeName,
    },
    /// The broker is restarted: what is durable stays, connections and live messages are gone.
    RestartBroker,
    /// The controller is restored from a backup: its epoch is greater, and its versions begin again.
    RestoreController,
    /// That node reaches the broker no more, for that long.
    Partition {
        /// Which.
        node: NodeName,
        /// For how long.
        span: Duration,
    },
    /// The controller says what that node is to be.
    Declare {
        /// Which.
        node: NodeName,
    },
    /// An older declaration of that node is published once more, as one that replays what it has heard
    /// might do.
    DeclareAgain {
        /// Which.
        node: NodeName,
    },
}
