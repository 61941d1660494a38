//! The keys in a store, for commands that run without a controller.

use std::collections::BTreeMap;

use mesh_core::name::NodeName;

use super::records::{ControllerRecord, Write};
use super::{CONTROLLER_RECORD, ControlStore, PortError};
use crate::messages::NodeKeys;
use crate::signed::{SigningKey, VerifyingKey};

/// The public keys of a controller and of its enrolled nodes.
#[derive(Debug, Clone, Default)]
pub struct StoredKeys {
    /// `None` if the next controller generates one.
    pub controller: Option<VerifyingKey>,
    /// The keys of each enrolled node.
    pub nodes: BTreeMap<NodeName, NodeKeys>,
}

impl StoredKeys {
    /// Reads the keys, and skips any corrupt record.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn read(store: &dyn ControlStore) -> Result<Self, PortError> {
        let mut keys = Self::default();
        for (key, value) in store.load().await? {
            if key == CONTROLLER_RECORD {
                let record = serde_json::from_str::<ControllerRecord>(&value).ok();
                keys.controller = record.map(|it| SigningKey::from_seed(&it.seed).verifying_key());
            } else if let Some(Write::Node(name, node)) = Write::decode(&key, &value) {
                keys.nodes.extend(node.host.map(|host| (name, host.keys)));
            }
        }
        Ok(keys)
    }
}
