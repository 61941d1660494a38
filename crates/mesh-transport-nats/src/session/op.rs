use async_nats::Subject;
use mesh_core::port::Operation;
use tokio::time::Instant;

use crate::address::Branch;
use crate::pending::{Key, Kind, Reply};

/// What is about to be sent.
pub(crate) struct Op<'a> {
    pub(crate) operation: Operation,
    pub(crate) kind: Kind,
    /// The subject or filter, by which a refusal names it.
    pub(crate) subject: &'a Subject,
    /// The reply address that it brings.
    pub(crate) reply: Reply,
    /// The random end of that address, if it is the session's.
    pub(crate) key: Key,
    /// Whether an answer is waited for.
    pub(crate) asks: bool,
    /// Whether it is enough that somebody heard it: the answer may be that nobody did.
    pub(crate) heard: bool,
    /// Whether the server is known to let this session publish there.
    pub(crate) known: bool,
    /// Until when it needs no probe of its own.
    pub(crate) lingers: Option<Instant>,
}

impl<'a> Op<'a> {
    pub(crate) fn new(operation: Operation, kind: Kind, subject: &'a Subject) -> Self {
        let key = rand::random();
        Self {
            operation,
            kind,
            subject,
            reply: Reply::None,
            key,
            asks: false,
            heard: false,
            known: false,
            lingers: None,
        }
    }

    /// A publish that is answered, and the address for its answer.
    pub(crate) fn asking(
        operation: Operation,
        subject: &'a Subject,
        branch: &Branch,
    ) -> (Self, Subject) {
        let op = Self::new(operation, Kind::Publish, subject);
        let address = branch.address(op.key);
        (Self { reply: Reply::Own(branch.clone()), asks: true, ..op }, address)
    }
}
