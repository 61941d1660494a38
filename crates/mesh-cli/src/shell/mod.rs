//! Input, output, errors and exit codes, shared by all commands.

mod audit;
pub(crate) mod input;
pub(crate) mod json;
pub(crate) mod secret_file;
pub(crate) mod signals;
pub(crate) mod snippet;
pub(crate) mod style;
pub(crate) mod table;
pub(crate) mod usage;

use std::fmt::{self, Display};
use std::io::{self, ErrorKind, Stdout, Write as _};
use std::process::ExitCode;

use anstream::{AutoStream, ColorChoice};
use audit::AuditLog;
use clap::Args;
use mesh_core::credential::redact_url;
use mesh_core::text::Printable;
use serde::Serialize;
use style::{ERROR, HINT};

pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    the command found a problem and printed it
  2    the command could not run; stderr has the cause and a hint
  130  interrupted by Ctrl-C

Environment:
  MESH_LOG  log to stderr at a level (`debug`) or per crate (`mesh_sdk=trace,warn`);
            default: `info` for long-running commands, otherwise off
  NO_COLOR, CLICOLOR, CLICOLOR_FORCE, TERM=dumb  control colours unless --color is given";

/// The exit status of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Success,
    /// The command ran and found a problem.
    Failed,
    /// The command could not run. See [`Failure`].
    Error,
    Interrupted,
    /// The exit code of a child process.
    Code(u8),
}

impl Exit {
    /// Returns [`Success`](Self::Success) or [`Failed`](Self::Failed).
    pub(crate) fn success_if(is_ok: bool) -> Self {
        if is_ok { Self::Success } else { Self::Failed }
    }

    fn code(self) -> u8 {
        match self {
            Self::Success => 0,
            Self::Failed => 1,
            Self::Error => 2,
            Self::Interrupted => 130,
            Self::Code(code) => code,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

/// The output of a command. `Serialize` produces the JSON form, and `Display` the
/// newline-terminated text form.
pub(crate) trait CommandOutput: Serialize + Display {
    /// The value of the `schema` key, such as `mesh.check/1`. Removing or changing a key requires a
    /// new version; adding one does not.
    const SCHEMA: &'static str;
}

/// An error that stops a command, with at least one hint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Failure {
    error: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<String>,
    hints: Vec<String>,
}

impl Failure {
    pub(crate) fn new(error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { error: error.into(), at: None, hints: vec![hint.into()] }
    }

    /// Sets the location, such as a file or `file:line:column`. A URL's login is redacted.
    #[must_use]
    pub(crate) fn with_location(self, location: impl Display) -> Self {
        Self { at: Some(redact_url(&location.to_string())), ..self }
    }

    /// Returns the location and the error, unescaped and without styles.
    pub(crate) fn message(&self) -> String {
        self.at.as_ref().map_or_else(|| self.error.clone(), |at| format!("{at}: {}", self.error))
    }

    /// Returns the hints as one line.
    pub(crate) fn hint(&self) -> String {
        self.hints.join("; ")
    }

    /// Reports a failed write to stdout.
    #[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
    pub(crate) fn from_write_error(error: io::Error) -> Self {
        let hint = "check that the destination is writable and has free space";
        Self::new(format!("cannot write the output: {error}"), hint)
    }
}

impl From<mesh_deploy::Error> for Failure {
    fn from(error: mesh_deploy::Error) -> Self {
        Self { error: error.message, at: error.location, hints: vec![error.hint] }
    }
}

impl From<mesh_secrets::StoreError> for Failure {
    fn from(error: mesh_secrets::StoreError) -> Self {
        mesh_deploy::Error::from(error).into()
    }
}

impl CommandOutput for Failure {
    const SCHEMA: &'static str = "mesh.failure/1";
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ERROR}error{ERROR:#}: ")?;
        if let Some(location) = &self.at {
            write!(f, "{}: ", Printable(location))?;
        }
        self.error.lines().try_for_each(|line| writeln!(f, "{}", Printable(line)))?;
        self.hints
            .iter()
            .try_for_each(|hint| writeln!(f, "{HINT}hint{HINT:#}: {}", Printable(hint)))
    }
}

#[derive(Debug, Serialize)]
struct Note<'a> {
    note: &'a str,
}

impl CommandOutput for Note<'_> {
    const SCHEMA: &'static str = "mesh.note/1";
}

impl Display for Note<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HINT}note{HINT:#}: {}", Printable(self.note))
    }
}

/// The global output options.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct OutputOptions {
    /// Print one JSON object per line. Errors go to stderr, also as JSON.
    #[arg(long, global = true, help_heading = "Global options")]
    json: bool,
    /// When to use colours.
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        value_name = "WHEN",
        value_enum,
        default_value_t
    )]
    color: clap::ColorChoice,
}

impl OutputOptions {
    fn color(self) -> ColorChoice {
        match self.color {
            clap::ColorChoice::Auto => ColorChoice::Auto,
            clap::ColorChoice::Always => ColorChoice::Always,
            clap::ColorChoice::Never => ColorChoice::Never,
        }
    }
}

/// Writes to stdout and stderr in the selected format.
#[derive(Debug)]
pub(crate) struct Shell {
    options: OutputOptions,
    stdout: AutoStream<Stdout>,
    /// Whether a write to stdout has found a closed pipe.
    pub(crate) is_stdout_closed: bool,
    audit_log: Option<AuditLog>,
}

impl Shell {
    pub(crate) fn new(options: OutputOptions) -> Self {
        let stdout = AutoStream::new(io::stdout(), options.color());
        Self { options, stdout, is_stdout_closed: false, audit_log: None }
    }

    /// Records this command in the audit log of `project`, now and when it [ends](Self::finish).
    pub(crate) fn audit(&mut self, project: &mesh_deploy::Project) {
        self.audit_log = project.audit_log().map(AuditLog);
        self.append_to_audit_log(None);
    }

    fn append_to_audit_log(&mut self, exit: Option<Exit>) {
        if let Some(Err(error)) = self.audit_log.as_ref().map(|log| log.append(exit)) {
            self.print_note(&format!("cannot write the audit log in .mesh: {error}"));
        }
    }

    pub(crate) fn options(&self) -> OutputOptions {
        self.options
    }

    pub(crate) fn is_json(&self) -> bool {
        self.options.json
    }

    /// Prints a command's output to stdout.
    pub(crate) fn print(&mut self, output: &impl CommandOutput) -> Result<(), Failure> {
        let text = self.format(output).map_err(Failure::from_write_error)?;
        self.print_raw(text.as_bytes()).map(drop)
    }

    /// Prints an error to stderr without ending the command.
    pub(crate) fn print_error(&mut self, failure: &impl CommandOutput) {
        self.write_stderr(&self.format(failure).unwrap_or_else(|_| failure.to_string()));
    }

    /// Prints a progress note to stderr.
    pub(crate) fn print_note(&mut self, text: &str) {
        let note = Note { note: text };
        self.write_stderr(&self.format(&note).unwrap_or_else(|_| note.to_string()));
    }

    /// Prints text to stdout regardless of `--json`.
    ///
    /// A closed pipe is not an error, so the exit code still reflects the command's result.
    pub(crate) fn print_raw(&mut self, text: &[u8]) -> Result<Exit, Failure> {
        match self.stdout.write_all(text).and_then(|()| self.stdout.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.is_stdout_closed = true,
            result => result.map_err(Failure::from_write_error)?,
        }
        Ok(Exit::Success)
    }

    /// Prints the command's error, if any, and returns the exit code.
    pub(crate) fn finish(mut self, result: Result<Exit, Failure>) -> ExitCode {
        let exit = result.inspect_err(|failure| self.print_error(failure)).unwrap_or(Exit::Error);
        self.append_to_audit_log(Some(exit));
        exit.into()
    }

    fn format<A: CommandOutput>(&self, output: &A) -> io::Result<String> {
        if self.options.json { json::to_line(A::SCHEMA, output) } else { Ok(output.to_string()) }
    }

    fn write_stderr(&self, text: &str) {
        // A failed write to stderr cannot be reported anywhere.
        drop(AutoStream::new(io::stderr(), self.options.color()).write_all(text.as_bytes()));
    }
}
