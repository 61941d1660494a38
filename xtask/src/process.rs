//! Runs cargo and other programs at the workspace root.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{env, iter, thread};

use crate::Result;

/// Returns the workspace root.
pub(crate) fn root() -> &'static Path {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask)
}

/// Returns a command with space-separated `arguments` that runs at the workspace root.
pub(crate) fn command(program: impl AsRef<OsStr>, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split_whitespace()).current_dir(root()).stdin(Stdio::null());
    // These describe the xtask package. Inheriting them would make cargo rerun build scripts.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Returns a cargo command with space-separated `arguments`.
pub(crate) fn cargo(arguments: &str) -> Command {
    command(env!("CARGO"), arguments)
}

/// Returns a command for the cargo subcommand `name`, which is installed like any [`tool`].
pub(crate) fn cargo_tool(name: &str, version: &str, arguments: &str) -> Result<Command> {
    tool(&format!("cargo-{name}"), version, &format!("{name} {arguments}"))
}

/// Returns a command for the program of the crate `name`. Installs `version` under `target/tools`
/// unless the program is on `PATH`.
pub(crate) fn tool(name: &str, version: &str, arguments: &str) -> Result<Command> {
    if command(name, "--help").output().is_ok() {
        return Ok(command(name, arguments));
    }
    let tools = root().join("target/tools");
    let program = tools.join("bin").join(name);
    if !program.exists() {
        // These tools run for seconds, so optimising them would cost more than it saves.
        let install = format!("install --debug --locked {name}@{version} --root");
        run(cargo(&install).arg(tools).env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    }
    Ok(command(program, arguments))
}

/// Returns `PATH` with `directory`, which is relative to the workspace root, first.
pub(crate) fn path_with(directory: &str) -> Result<OsString> {
    let rest = env::var_os("PATH").unwrap_or_default();
    Ok(env::join_paths(iter::once(root().join(directory)).chain(env::split_paths(&rest)))?)
}

/// Prints and runs a command. Fails if the command does.
pub(crate) fn run(command: &mut Command) -> Result {
    let line = describe(command);
    eprintln!("$ {line}");
    let status = command.status().map_err(|error| format!("cannot run `{line}`: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("`{line}` failed: {status}").into()) }
}

/// Like [`run`], but also returns the lines that the command has printed to standard output.
pub(crate) fn run_and_record(command: &mut Command) -> Result<(Result, Vec<String>)> {
    let (reader, writer) = io::pipe()?;
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(reader).split(b'\n').map_while(io::Result::ok) {
            let line = String::from_utf8_lossy(&line).into_owned();
            let _ = writeln!(io::stdout(), "{line}");
            let _ = sender.send(line);
        }
    });
    let result = run(command.stdout(writer));
    // This closes the writing end. A leftover process may still hold it, hence the timeout.
    command.stdout(Stdio::inherit());
    Ok((result, iter::from_fn(|| lines.recv_timeout(Duration::from_secs(2)).ok()).collect()))
}

/// Runs a command and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("`{}` failed: {}", describe(command), output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn describe(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name();
    let words: Vec<_> =
        program.into_iter().chain(command.get_args()).map(OsStr::to_string_lossy).collect();
    words.join(" ")
}
