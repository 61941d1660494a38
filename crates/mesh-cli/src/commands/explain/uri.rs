//! `mesh explain uri`.

use clap::Args;
use mesh_core::mx::{MailboxKind, MxPath, MxUri, Shard, Topic};

use super::{Explanation, print};
use crate::shell::snippet::Diagnostic;
use crate::shell::{Exit, Failure, Shell};

/// Show the parts of a URI and the topics that it maps to. Exits with 1 if it is invalid.
#[derive(Debug, Args)]
pub(super) struct Uri {
    /// The URI, such as matrix://acme.com/project/daemon.project.accepts.scan
    uri: String,
}

pub(super) fn run(args: &Uri, shell: &mut Shell) -> Result<Exit, Failure> {
    let Uri { uri } = args;
    print([explain(uri)], shell)
}

pub(super) fn explain(text: &str) -> Explanation {
    let uri = match MxUri::parse(text) {
        Ok(uri) => uri,
        Err(error) => {
            let hint = "expected matrix://<realm>/[<mount>/…]<component>.<accepts|emits>.<message>";
            let diagnostic = Diagnostic::new("invalid-uri", error.to_string(), hint);
            return Explanation::invalid_argument(diagnostic, text, error.offset);
        }
    };
    let realm = uri.realm().to_name();
    path_fields(Explanation::new("uri", "MXURI").field("realm", &realm), uri.path())
        .field("compact", &uri)
        .field("segmented", uri.segmented())
        .optional("topic", Topic::internal(&realm, uri.path()).ok())
        .field("mailbox", MailboxKind::Mx(Shard::default()).subject(&realm))
        .field("legacy_mailbox", MailboxKind::Legacy.subject(&realm))
}

pub(super) fn path_fields(explanation: Explanation, path: &MxPath<'_>) -> Explanation {
    explanation
        .list("mounts", path.mount_segments())
        .field("component", path.component_path())
        .field("plane", path.plane())
        .field("message", path.message_name())
}
