//! Permission changes in the reference broker.

use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;

use super::state::State;

impl State {
    /// Replaces the permissions of the principal's connections, and ends the subscriptions that are
    /// no longer permitted.
    pub fn set_permissions(&mut self, principal: &Principal, permissions: &Permissions) {
        let connection_id = |(id, other): (&u64, &Principal)| (other == principal).then_some(*id);
        let connections: Vec<u64> = self.principals.iter().filter_map(connection_id).collect();
        if self.has_defect("ignores permission changes") {
            return;
        }
        let stays_open = self.has_defect("keeps revoked subscriptions");
        let silent = self.has_defect("ends revoked subscriptions without an error");
        let ends_all = self.has_defect("ends all subscriptions on revocation");
        for id in connections {
            self.permissions.insert(id, permissions.clone());
            for other in self.subscriptions.iter_mut().filter(|other| other.connection == id) {
                let permitted =
                    permissions.subscribe.permits_filter(&other.filter, other.group.as_ref());
                other.rules = permissions.subscribe.clone();
                if (!permitted || ends_all) && !stays_open && !other.ended {
                    (other.ended, other.denied) = (true, !silent);
                }
            }
            if self.has_defect("disconnects on revocation") {
                self.closed.insert(id);
            }
        }
        self.wake_all();
    }
}
