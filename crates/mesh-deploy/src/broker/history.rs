//! Keeps an outdated copy of the state directory from changing the bus (protocol §4).
//!
//! The state directory, `.mesh/`, may have copies, such as a backup. A command in an old copy would
//! bring back the secrets that another copy has rotated or revoked.
//!
//! Each change therefore has an ID. A directory first records the ID in its
//! [`History`](mesh_server::history::History), and then gives it to the broker. If the broker shows an
//! ID that is not in the history, another copy has changed the bus, and the command is refused. The ID
//! need not be the latest in the history, because a command may have been interrupted, or the owner of
//! an adopted server may have yet to reload it.
//!
//! | Broker | Holds the ID in | A copy is outdated if |
//! |---|---|---|
//! | RabbitMQ | A policy that matches no queue | The ID is not in its history |
//! | The mesh's cluster | The first line of each member's configuration | A member's ID is not in its history |
//! | An adopted server | A password in each revision of the accounts file | None of its recent passwords works |
//! | The mesh's single server | Nothing, because it reads only its own directory | A server answers, but does not run here |
//!
//! A broker that does not answer passes this check, because a revocation or a rollback must work during
//! an outage. A command that needs that broker fails later, when it uses the broker.
//!
//! A [restore](crate::Project::restore_backup) deliberately makes an old copy the current one. It adds
//! RabbitMQ's ID to the history. On a cluster, it discards the directory's *term*, so that the next
//! update claims a later one, which the members prefer to that of any other copy. An adopted server does
//! not reveal its ID, so it is not checked until it has loaded a revision of the restored directory.

use crate::error::Error;

pub(crate) const OUTDATED_HINT: &str = "run commands in the directory that made the latest change; \
    only if that one is lost, see `mesh controller restore --help`";

/// The error of an outdated directory. `evidence` says what the broker has shown.
pub(crate) fn outdated(evidence: impl std::fmt::Display) -> Error {
    Error::refused(format!("another copy of .mesh has changed the bus: {evidence}"), OUTDATED_HINT)
}
