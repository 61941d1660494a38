//! The participants of a mesh (protocol §4).
//!
//! ```
//! use mesh_core::identity::{Principal, Responder};
//!
//! let mail = Principal::Module { node: "n1".parse()?, module: "mail".parse()? };
//! assert_eq!(mail.inbox_tokens(), ("mail", "n1"));
//! assert_eq!(mail.responder(), Some(Responder::Module("mail".parse()?)));
//! # Ok::<(), mesh_core::name::NameError>(())
//! ```

use std::fmt;

use crate::catalog;
use crate::name::{ConsumerName, InstanceName, ModuleName, NodeName, PersonName, TokenId};
use crate::subject::Filter;

/// The user that owns the exchanges and queues of the AMQP bus (protocol §7).
const SUBSTRATE: &str = "substrate";

/// An identity that connects to the broker with its own account.
///
/// The enum is exhaustive, so that the code that generates broker accounts fails to compile if it
/// misses a variant.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Principal {
    /// A module on a node.
    Module {
        /// The node.
        node: NodeName,
        /// The module.
        module: ModuleName,
    },
    /// The program that applies declarations on a node.
    Host {
        /// The node.
        node: NodeName,
    },
    /// The program that builds modules on a node.
    Builder {
        /// The node.
        node: NodeName,
    },
    /// A person who calls tools.
    Person {
        /// The person.
        name: PersonName,
    },
    /// The mesh's controller.
    Controller {
        /// The instance name.
        name: InstanceName,
    },
    /// A node that is joining the mesh. This identity is valid only as long as its enrolment token.
    Enrolment {
        /// The token.
        token: TokenId,
    },
    /// A realm's gateway, connecting to the backbone.
    Gateway {
        /// The instance name.
        name: InstanceName,
    },
}

impl Principal {
    /// Returns the kind and name tokens that follow `_INBOX` in this principal's subjects.
    ///
    /// For a module, they are the module name and the node name. The pair is unique, because no
    /// module may be named after a kind of principal, such as `host` (protocol §1).
    #[must_use]
    pub fn inbox_tokens(&self) -> (&str, &str) {
        match self {
            Self::Module { node, module } => (module.as_str(), node.as_str()),
            Self::Host { node } => ("host", node.as_str()),
            Self::Builder { node } => ("builder", node.as_str()),
            Self::Person { name } => ("person", name.as_str()),
            Self::Controller { name } => ("controller", name.as_str()),
            Self::Enrolment { token } => ("enrol", token.as_str()),
            Self::Gateway { name } => ("gateway", name.as_str()),
        }
    }

    /// Returns the AMQP user: `<node>.<module>`, `person.<name>`, `host.<node>`, … (protocol §7).
    #[must_use]
    pub fn amqp_user(&self) -> String {
        let (kind, name) = self.inbox_tokens();
        match self {
            Self::Module { node, module } => format!("{node}.{module}"),
            _ => format!("{kind}.{name}"),
        }
    }

    /// Parses an AMQP user. `substrate`, the owner of the AMQP bus, maps to a controller.
    #[must_use]
    pub fn from_amqp_user(user: &str) -> Option<Self> {
        if user == SUBSTRATE {
            return Some(Self::Controller { name: InstanceName::new(SUBSTRATE).ok()? });
        }
        let (kind, name) = user.split_once('.')?;
        Self::from_kind(kind, name).unwrap_or_else(|| {
            Some(Self::Module {
                node: NodeName::new(kind).ok()?,
                module: ModuleName::new(name).ok()?,
            })
        })
    }

    /// Parses the tokens returned by [`inbox_tokens`](Self::inbox_tokens).
    #[must_use]
    pub fn from_inbox_tokens(kind: &str, name: &str) -> Option<Self> {
        Self::from_kind(kind, name).unwrap_or_else(|| {
            Some(Self::Module {
                node: NodeName::new(name).ok()?,
                module: ModuleName::new(kind).ok()?,
            })
        })
    }

    /// Parses a principal other than a module. Returns `None` if `kind` is not a kind of principal,
    /// and `Some(None)` if `name` is invalid.
    fn from_kind(kind: &str, name: &str) -> Option<Option<Self>> {
        Some(match kind {
            "host" => NodeName::new(name).ok().map(|node| Self::Host { node }),
            "builder" => NodeName::new(name).ok().map(|node| Self::Builder { node }),
            "person" => PersonName::new(name).ok().map(|name| Self::Person { name }),
            "controller" => InstanceName::new(name).ok().map(|name| Self::Controller { name }),
            "enrol" => TokenId::new(name).ok().map(|token| Self::Enrolment { token }),
            "gateway" => InstanceName::new(name).ok().map(|name| Self::Gateway { name }),
            _ => return None,
        })
    }

    /// Returns the responder under which this principal replies to requests, or `None` if it cannot
    /// reply. Only modules and the controller can.
    #[must_use]
    pub fn responder(&self) -> Option<Responder> {
        match self {
            Self::Module { module, .. } => Some(Responder::Module(module.clone())),
            Self::Controller { .. } => Some(Responder::Controller),
            Self::Host { .. }
            | Self::Builder { .. }
            | Self::Person { .. }
            | Self::Enrolment { .. }
            | Self::Gateway { .. } => None,
        }
    }

    /// Like [`responder`](Self::responder), for a subscription to `filter`. The controller replies
    /// as the module `mesh-catalog` if `filter` is exactly the catalogue's subject.
    #[must_use]
    pub fn responder_for(&self, filter: &Filter) -> Option<Responder> {
        match self {
            Self::Controller { .. } if filter.as_str() == catalog::SUBJECT => {
                Some(Responder::Module(catalog::tool().module))
            }
            _ => self.responder(),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Module { node, module } => write!(f, "module {module} on {node}"),
            Self::Host { node } => write!(f, "host {node}"),
            Self::Builder { node } => write!(f, "builder {node}"),
            Self::Person { name } => write!(f, "person {name}"),
            Self::Controller { name } => write!(f, "controller {name}"),
            Self::Enrolment { token } => write!(f, "enrolment {token}"),
            Self::Gateway { name } => write!(f, "gateway {name}"),
        }
    }
}

/// A module on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instance {
    /// The node.
    pub node: NodeName,
    /// The module.
    pub module: ModuleName,
}

impl Instance {
    /// Returns the name of this instance's event consumer, `<node>_<module>`.
    #[must_use]
    pub fn consumer(&self) -> ConsumerName {
        ConsumerName::for_module(&self.node, &self.module)
    }
}

impl From<Instance> for Principal {
    fn from(Instance { node, module }: Instance) -> Self {
        Self::Module { node, module }
    }
}

impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.module, self.node)
    }
}

/// The party that is allowed to reply to a request. A reply address names it just before the random
/// suffix (protocol §4).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Responder {
    /// A module, for calls to its tools.
    Module(ModuleName),
    /// The controller, for requests from nodes.
    Controller,
}

impl Responder {
    /// Returns the token used in reply addresses.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Module(module) => module.as_str(),
            Self::Controller => "controller",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn principals_have_distinct_inboxes() {
        let tokens = |principal: Principal| {
            let (kind, name) = principal.inbox_tokens();
            (format!("{kind}.{name}"), principal.responder().is_some())
        };
        let node = || NodeName::new("n1").unwrap();
        let instance = || InstanceName::new("c1").unwrap();
        let module = ModuleName::new("mail").unwrap();
        let person = PersonName::new("alice").unwrap();
        let token = TokenId::new("t0k3n").unwrap();
        for (principal, expected) in [
            (Principal::Module { node: node(), module }, ("mail.n1", true)),
            (Principal::Host { node: node() }, ("host.n1", false)),
            (Principal::Builder { node: node() }, ("builder.n1", false)),
            (Principal::Person { name: person }, ("person.alice", false)),
            (Principal::Controller { name: instance() }, ("controller.c1", true)),
            (Principal::Enrolment { token }, ("enrol.t0k3n", false)),
            (Principal::Gateway { name: instance() }, ("gateway.c1", false)),
        ] {
            assert_eq!(tokens(principal.clone()), (expected.0.to_owned(), expected.1));
            let (kind, name) = principal.inbox_tokens();
            assert_eq!(Principal::from_inbox_tokens(kind, name), Some(principal.clone()));
            assert_eq!(Principal::from_amqp_user(&principal.amqp_user()), Some(principal));
        }
    }
}
