//! `mesh explain`: parses the input with `mesh-core` and prints the result.

mod capture;
mod envelope;
mod topic;
mod uri;

use std::fmt;

use clap::{Args, Subcommand};
use mesh_core::text::Printable;
use serde::{Serialize, Serializer};

use crate::shell::snippet::Diagnostic;
use crate::shell::style::{ERROR, FAINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

/// Longer field values are truncated.
const MAX_VALUE_CHARS: usize = 300;

/// Show the parts of a subject, a federation URI or a captured message.
#[derive(Debug, Args)]
pub(crate) struct Explain {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Topic(topic::Topic),
    Uri(uri::Uri),
    Envelope(envelope::Envelope),
}

pub(crate) fn run(args: &Explain, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::Topic(args) => topic::run(args, shell),
        Command::Uri(args) => uri::run(args, shell),
        Command::Envelope(args) => envelope::run(args, shell),
    }
}

/// One interpretation of the input, or the reason why it has none.
#[derive(Debug, Default, Serialize)]
struct Explanation {
    /// Whether the input parses and would be accepted.
    valid: bool,
    /// The line of a capture at which the message's body starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<usize>,
    /// A stable identifier, such as `tool-call`.
    kind: &'static str,
    description: &'static str,
    #[serde(serialize_with = "as_map")]
    fields: Vec<(String, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected: Option<Rejection>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Diagnostic>,
}

/// The reason that a well-formed message would not reach a handler.
#[derive(Debug, Serialize)]
struct Rejection {
    /// What rejects the message: the name of a gateway guard, or `consumer` or `responder`.
    by: &'static str,
    /// The error code that the sender receives. Without one, the message is dropped.
    code: Option<&'static str>,
    reason: String,
}

fn as_map<S: Serializer>(fields: &[(String, String)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
}

impl Explanation {
    fn new(kind: &'static str, description: &'static str) -> Self {
        Self { valid: true, kind, description, ..Self::default() }
    }

    fn invalid(error: Diagnostic) -> Self {
        Self { kind: "invalid", error: Some(error), ..Self::default() }
    }

    /// Reports an error at a byte offset of a command-line argument.
    fn invalid_argument(error: Diagnostic, argument: &str, offset: usize) -> Self {
        Self::invalid(error.with_source("(argument)", 1, argument, offset..offset))
    }

    fn field(mut self, name: &str, value: impl fmt::Display) -> Self {
        let mut value = value.to_string();
        if let Some((end, _)) = value.char_indices().nth(MAX_VALUE_CHARS) {
            value = format!("{}… ({} bytes)", &value[..end], value.len());
        }
        self.fields.push((name.to_owned(), value));
        self
    }

    fn optional(self, name: &str, value: Option<impl fmt::Display>) -> Self {
        value.into_iter().fold(self, |this, value| this.field(name, value))
    }

    /// Adds a comma-separated field, unless `values` is empty.
    fn list(self, name: &str, values: impl IntoIterator<Item = impl fmt::Display>) -> Self {
        let values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
        self.optional(name, (!values.is_empty()).then(|| values.join(", ")))
    }

    fn reject(
        self,
        by: &'static str,
        code: Option<&'static str>,
        reason: impl fmt::Display,
    ) -> Self {
        let rejected = Some(Rejection { by, code, reason: reason.to_string() });
        Self { valid: false, rejected, ..self }
    }
}

impl CommandOutput for Explanation {
    const SCHEMA: &'static str = "mesh.explain/1";
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(error) = &self.error {
            return writeln!(f, "{error}");
        }
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        writeln!(f, "{STRONG}{}{STRONG:#}", self.description)?;
        let width = self.fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0).min(32);
        for (name, value) in &self.fields {
            let name = Printable(name).to_string();
            writeln!(f, "  {FAINT}{name:width$}{FAINT:#}  {}", Printable(value))?;
        }
        if let Some(Rejection { by, code, reason }) = &self.rejected {
            let outcome = code.map(|code| format!(" with {code}")).unwrap_or_default();
            writeln!(f, "{ERROR}rejected{ERROR:#} by {by}{outcome}: {}", Printable(reason))?;
        }
        Ok(())
    }
}

/// Prints the explanations. The exit code is 1 if any is invalid.
fn print(
    explanations: impl IntoIterator<Item = Explanation>,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let mut exit = Exit::Success;
    for explanation in explanations {
        shell.print(&explanation)?;
        if !explanation.valid {
            exit = Exit::Failed;
        }
    }
    Ok(exit)
}

#[cfg(test)]
mod tests {

    use mesh_core::text::needs_escape;
    use proptest::prelude::*;

    use super::*;

    #[rustfmt::skip]
    const FRAGMENTS: &[&str] = &[
        "matrix://", "acme.com", "/", ".", "-", "a.accepts.m", "%zz", "%E6", "*", ">", "#",
        "mesh.events.", "mesh.tools.", "_INBOX.mail.n1.", "$JS.ACK.EVENTS.", "mx/1/", "public.ingress.",
        "[#1] Received on \"", "\"", "\n", "\r", ": ", "x-event-id", "{", "}", ",",
        r#"{"fromRealm":"shop","toPath":"a.accepts.m","correlationId":""#,
        "\u{1b}[2J", "\\u001b[2J", "\u{9b}2J", "\u{202e}", "\u{200b}", "\u{2028}", "\0", "日本",
    ];

    proptest! {
        #[test]
        fn output_never_contains_terminal_control_from_the_input(
            fragments in prop::collection::vec(prop::sample::select(FRAGMENTS), 0..12),
            bytes in prop::collection::vec(any::<u8>(), 0..4),
        ) {
            let text = fragments.concat();
            let capture = [text.as_bytes(), &bytes].concat();
            let mut explainer = envelope::Explainer::new("capture", None, envelope::Arrival::Sent);
            let mut all = topic::explain(&text, None);
            all.push(uri::explain(&text));
            all.extend(capture::split(&capture).iter().map(|message| explainer.explain(message)));
            for explanation in all {
                let output = explanation.to_string();
                let plain = anstream::adapter::strip_str(&output).to_string();
                prop_assert!(!output.contains("\u{1b}[2J") && !output.contains(['\r', '\0']), "{output:?}");
                prop_assert!(!plain.contains(|c| c != '\n' && needs_escape(c)), "{plain:?}");
            }
        }
    }
}
