//! `mesh build`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_control::controller::{Build, NewBuild};
use mesh_control::messages::SdkUsage;
use mesh_core::credential::redact_url;
use mesh_core::text::Printable;
use mesh_deploy::ControllerClient;
use mesh_manifest::{Diagnostic, MAX_FILE_BYTES, ModuleManifest};
use serde::Serialize;

use crate::args::MeshArgs;
use crate::runtime::block_on;
use crate::shell::{CommandOutput, Exit, Failure, Shell, input, table};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Build artefacts on the nodes that have `builder = true`.
#[derive(Debug, Args)]
pub(crate) struct BuildArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Request a build, and print its artefact. Prints the log and exits with 1 if the build fails.
    Submit {
        /// The build command's first argument, such as a repository URL.
        source: String,
        /// The build command's second argument, such as a commit.
        revision: String,
        /// A note for `mesh build list`.
        #[arg(long, value_name = "TEXT")]
        note: Option<String>,
        /// The module's manifest. The builder refuses the build if the module uses a capability
        /// that its SDK has not passed.
        #[arg(long, value_name = "FILE")]
        manifest: Option<PathBuf>,
        /// Do not wait for the outcome.
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        mesh: MeshArgs,
    },
    /// List the outstanding and the most recent builds. With --json, include their logs.
    List(MeshArgs),
}

pub(crate) fn run(args: &BuildArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::Submit { source, revision, note, manifest, no_wait, mesh } => {
            let client = mesh.project_to_change(shell)?.controller();
            let source = source.clone();
            let revision = revision.clone();
            let reason = note.clone().unwrap_or_default();
            let usage =
                manifest.as_deref().map(|path| read_usage(path, shell)).transpose()?.flatten();
            let mut build =
                block_on(client.submit_build(NewBuild { source, revision, reason, usage }))?;
            if !no_wait {
                build = wait(&client, &build.request.id, shell)?;
            }
            let has_failed = build.outcome.as_ref().is_some_and(|outcome| !outcome.ok);
            shell.print(&Submitted(build))?;
            Ok(if has_failed { Exit::Failed } else { Exit::Success })
        }
        Command::List(mesh) => {
            let controller = mesh.project(shell)?.controller();
            shell.print(&List { builds: block_on(controller.builds())? })?;
            Ok(Exit::Success)
        }
    }
}

/// Reads what a manifest needs from its SDK, or returns `None` if it names no SDK.
fn read_usage(path: &Path, shell: &mut Shell) -> Result<Option<SdkUsage>, Failure> {
    let name = input::display_name(path);
    let bytes = input::read(path, MAX_FILE_BYTES)?;
    let parsed = match Diagnostic::check_bytes(&name, &bytes, bytes.len()) {
        Some(error) => Err(error.into()),
        None => ModuleManifest::parse(&name, &String::from_utf8_lossy(&bytes)),
    };
    let manifest = parsed.map_err(|errors| {
        let hint = "run `mesh check` on the file to see the errors in context";
        Failure::new(format!("invalid manifest:\n{errors}"), hint)
    })?;
    if manifest.sdk.is_none() {
        shell.print_note("the manifest has no `sdk`, so no capabilities are checked");
    }
    let used = manifest.used_capabilities().into_iter().collect();
    Ok(manifest.sdk.map(|sdk| SdkUsage { module: manifest.name, sdk, used }))
}

fn wait(client: &ControllerClient, id: &str, shell: &mut Shell) -> Result<Build, Failure> {
    shell.print_note(&format!(
        "waiting for build {id}, which needs a host with --build-command; Ctrl-C does not cancel it"
    ));
    let mut note = Some("the controller does not answer; waiting for `mesh up` to start it");
    loop {
        std::thread::sleep(POLL_INTERVAL);
        // The request survives a restart of the controller.
        let Ok(builds) = block_on(client.builds()) else {
            note.take().into_iter().for_each(|note| shell.print_note(note));
            continue;
        };
        let lost = || Failure::new(format!("the controller has no build {id}"), "submit it again");
        let build = builds.into_iter().find(|build| build.request.id == id).ok_or_else(lost)?;
        if build.outcome.is_some() {
            return Ok(build);
        }
    }
}

/// Returns the line for a manifest's `[run]` table, or the state of a build without an artefact.
fn summary(build: &Build) -> String {
    let Some(outcome) = &build.outcome else { return "outstanding".to_owned() };
    let (true, Some(file)) = (outcome.ok, &outcome.artefact) else { return "failed".to_owned() };
    format!(r#"artefact = {{ url = "{}", sha256 = "{}" }}"#, file.url(), file.sha256())
}

#[derive(Debug, Serialize)]
struct Submitted(Build);

impl CommandOutput for Submitted {
    const SCHEMA: &'static str = "mesh.build.submit/1";
}

impl fmt::Display for Submitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let log = match &self.0.outcome {
            Some(outcome) if outcome.ok => return writeln!(f, "{}", summary(&self.0)),
            outcome => outcome.as_ref().map_or("", |outcome| outcome.log.trim()),
        };
        log.lines().try_for_each(|line| writeln!(f, "{}", Printable(line)))?;
        writeln!(f, "build {}: {}", self.0.request.id, summary(&self.0))
    }
}

#[derive(Debug, Serialize)]
struct List {
    builds: Vec<Build>,
}

impl CommandOutput for List {
    const SCHEMA: &'static str = "mesh.build.list/1";
}

impl fmt::Display for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.builds.iter().map(|build @ Build { request, submitted, .. }| {
            let time = submitted.to_string();
            let source = redact_url(&request.source);
            [&request.id, &time, &source, &request.revision, &request.reason, &summary(build)]
                .map(|cell| Printable(cell).to_string())
        });
        table::write(f, ["ID", "SUBMITTED", "SOURCE", "REVISION", "NOTE", "RESULT"], rows)
    }
}
