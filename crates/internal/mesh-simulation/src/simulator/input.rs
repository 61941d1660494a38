use std::time::Duration;

use mesh_core::json::JsonText;
use mesh_core::name::{EventName, ModuleName, NodeName};
use mesh_core::tool::ToolRef;

/// An event that a module publishes at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledEvent {
    /// The time since the start of the simulation.
    pub at: Duration,
    /// The publishing module.
    pub module: ModuleName,
    /// The publisher's node. Default: the module's first node by name.
    pub node: Option<NodeName>,
    /// The event name.
    pub event: EventName,
    /// The event's data.
    pub body: JsonText,
}

impl ScheduledEvent {
    /// Creates an event with the default node.
    #[must_use]
    pub fn new(at: Duration, module: ModuleName, event: EventName, body: JsonText) -> Self {
        Self { at, module, node: None, event, body }
    }
}

/// A tool call that a module makes at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledCall {
    /// The time since the start of the simulation.
    pub at: Duration,
    /// The calling module.
    pub module: ModuleName,
    /// The caller's node. Default: the module's first node by name.
    pub node: Option<NodeName>,
    /// The tool to call.
    pub tool: ToolRef,
    /// The request body.
    pub body: JsonText,
    /// How long the caller waits for the reply. Default: 30 s.
    pub timeout: Duration,
}

impl ScheduledCall {
    /// Creates a call with the default node and timeout.
    #[must_use]
    pub fn new(at: Duration, module: ModuleName, tool: ToolRef, body: JsonText) -> Self {
        Self { at, module, node: None, tool, body, timeout: Duration::from_secs(30) }
    }
}

/// A failure or controller operation for [`Simulation::schedule`](super::Simulation::schedule).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum MeshAction {
    /// Crashes the process of `module` on `node`. It restarts after
    /// [`Settings::restart_delay`](super::Settings::restart_delay).
    CrashModule {
        /// The node.
        node: NodeName,
        /// The module.
        module: ModuleName,
    },
    /// Crashes all processes of a node. They restart after the same delay.
    CrashNode {
        /// The node.
        node: NodeName,
    },
    /// Restarts the broker. Streams survive, but connections and core messages are lost.
    RestartBroker,
    /// Restores the controller from a backup, which increments its epoch and resets its versions.
    RestoreController,
    /// Disconnects a node from the broker.
    Partition {
        /// The node.
        node: NodeName,
        /// The length of the partition.
        duration: Duration,
    },
    /// Makes the controller publish a new declaration for a node.
    Declare {
        /// The node.
        node: NodeName,
    },
    /// Publishes the node's previous declaration again, as in a replay attack.
    ReplayDeclaration {
        /// The node.
        node: NodeName,
    },
}
