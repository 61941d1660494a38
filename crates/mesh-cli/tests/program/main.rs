//! End-to-end tests of the `mesh` binary: its stdout, stderr and exit codes.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod arguments;
mod check;
mod composed_server;
mod conformance;
mod conformance_brokers;
mod console;
mod cutover;
mod deployment;
mod dlq;
mod event;
mod explain;
mod federation;
mod graph;
mod pipes;
mod rabbitmq_bridge;
mod real_traffic;
mod sdks;
mod shell;
mod snapshots;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use mesh_tests::schedule::{self, Weight};

const MANUAL: &str = include_str!("../../../../docs/reference/cli.md");

/// Returns a command for the binary, without the environment variables that affect its output.
fn program() -> Command {
    schedule::declare(Weight::Normal);
    let mut program = Command::new(env!("CARGO_BIN_EXE_mesh"));
    program.stdin(Stdio::null());
    program
        .env_remove("MESH_CONTEXT")
        .env_remove("MESH_DIR")
        .env_remove("MESH_URL")
        .env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR"));
    for name in ["CI", "MESH_CREDENTIAL", "MESH_LOG", "NO_COLOR", "CLICOLOR", "CLICOLOR_FORCE"] {
        program.env_remove(name);
    }
    program
}

fn mesh(arguments: &[&str]) -> Output {
    program().args(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// A temporary directory that is removed on drop.
struct TestDir(PathBuf);

impl TestDir {
    fn new(name: &str) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        drop(fs::remove_dir_all(&path));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// Creates a directory with the TOML files that the manual shows.
    fn with_readme_files(name: &str) -> Self {
        let dir = Self::new(name);
        for block in MANUAL.split("```toml\n# ").skip(1) {
            let (name, file) = block.split("```").next().unwrap().split_once('\n').unwrap();
            dir.write(name, file);
        }
        dir
    }

    /// Runs `mesh` in this directory, and returns the exit code, stdout and stderr.
    fn run(&self, command: &str) -> (i32, String, String) {
        let run = program().current_dir(&self.0).args(command.split_whitespace()).output().unwrap();
        (run.status.code().unwrap(), text(&run.stdout), text(&run.stderr))
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) -> String {
        let path = self.0.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        // Some of the files are credentials, which cause a warning unless they are private.
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        path.display().to_string()
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}
