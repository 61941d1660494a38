//! The users of an in-memory mesh.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::subject::SubjectError;
use mesh_core::topology::Account;
use mesh_manifest::{Isolation, Mesh};

/// How a client logged in to a mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Login {
    /// As the user with this name.
    Named(Arc<str>),
    /// As a principal, with the combined permissions of all that principal's users.
    Principal,
}

/// A user in a server's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The login name, such as `mail.n1` or `controller-edge`.
    pub name: String,
    /// The account that the user belongs to.
    pub account: Account,
    /// The principal that the user represents.
    pub principal: Principal,
    /// The user's publish and subscribe permissions.
    pub permissions: Permissions,
}

/// The set of users that may connect.
#[derive(Debug, Clone)]
pub(crate) enum Users {
    /// Users are derived from the mesh files, except for revoked principals.
    FromFiles { revoked: BTreeSet<Principal> },
    /// An explicit list of users.
    Composed(Vec<Arc<User>>),
}

/// The account and permissions that a login provides.
#[derive(Debug)]
pub(crate) struct UserAccess {
    pub(crate) account: Account,
    pub(crate) login: Login,
    pub(crate) permissions: Permissions,
}

impl Users {
    /// Returns the access of `principal`, or `None` if it has no user.
    ///
    /// A principal with several users gets their combined permissions. For example, the controller
    /// has two users when the mesh is split into a BUS and an EDGE account.
    pub(crate) fn access_for(
        &self,
        mesh: &Mesh,
        principal: &Principal,
    ) -> Result<Option<UserAccess>, SubjectError> {
        let users = match self {
            Self::FromFiles { revoked } if revoked.contains(principal) => return Ok(None),
            Self::FromFiles { .. } => {
                let account = default_account(mesh, principal);
                let permissions = mesh.permissions(principal)?;
                return Ok(Some(UserAccess { account, login: Login::Principal, permissions }));
            }
            Self::Composed(users) => users,
        };
        let mut matching = users.iter().filter(|user| belongs_to(user, principal));
        let Some(first) = matching.next() else {
            return Ok(None);
        };
        let mut access = first.access();
        for other in matching {
            access.permissions = access.permissions.merge(other.permissions.clone());
            (access.account, access.login) = (Account::Single, Login::Principal);
        }
        Ok(Some(access))
    }

    pub(crate) fn find_by_name(&self, name: &str) -> Option<Arc<User>> {
        match self {
            Self::FromFiles { .. } => None,
            Self::Composed(users) => users.iter().find(|user| user.name == name).cloned(),
        }
    }

    /// Returns the permissions for an existing connection, or `None` if its user was removed or
    /// moved to another account.
    pub(crate) fn current_permissions(
        &self,
        mesh: &Mesh,
        login: &Login,
        principal: &Principal,
        account: Account,
    ) -> Option<Permissions> {
        let access = match login {
            Login::Named(name) => self.find_by_name(name).map(|user| user.access()),
            Login::Principal => self.access_for(mesh, principal).unwrap_or_else(|error| {
                tracing::warn!(%principal, %error, "cannot derive permissions");
                None
            }),
        };
        access.filter(|access| access.account == account).map(|access| access.permissions)
    }
}

impl User {
    pub(crate) fn access(&self) -> UserAccess {
        UserAccess {
            account: self.account,
            login: Login::Named(self.name.as_str().into()),
            permissions: self.permissions.clone(),
        }
    }
}

/// Returns whether `user` belongs to `principal`. All controller instances share the same users.
fn belongs_to(user: &User, principal: &Principal) -> bool {
    use Principal::Controller;
    matches!((&user.principal, principal), (Controller { .. }, Controller { .. }))
        || user.principal == *principal
}

/// Returns the account that the mesh files assign to `principal`. With split accounts, the
/// controller has a user in each, so it gets `Account::Single`, which sees the messages of both.
fn default_account(mesh: &Mesh, principal: &Principal) -> Account {
    match (mesh.bus().isolation, principal) {
        (Isolation::Split, Principal::Controller { .. }) | (Isolation::OneAccount, _) => {
            Account::Single
        }
        (Isolation::Split, _) => Account::Edge,
    }
}
