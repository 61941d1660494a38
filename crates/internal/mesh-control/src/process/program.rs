//! Builds as child processes.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use mesh_manifest::Artefact;
use reqwest::Url;
use tokio::io::AsyncReadExt as _;

use super::Child;
use crate::builder::{BuildCommand, BuildLog};
use crate::messages::BuildRequest;

/// The variable for an enrolment token, which builds do not inherit.
const TOKEN_VARIABLE: &str = "MESH_TOKEN";
/// Limits reading after the exit, because a daemon outside the group can keep the pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `PROGRAM SOURCE REVISION` as a [`Child`]. The program must exit with 0, and its last line
/// on standard output must be a SHA-256 digest and a URL or absolute path, as from `sha256sum`.
#[derive(Debug)]
pub struct BuildProgram(PathBuf);

impl BuildProgram {
    /// Creates the command. A name without a slash is searched for in `PATH`.
    #[must_use]
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self(program.into())
    }
}

#[async_trait]
impl BuildCommand for BuildProgram {
    async fn run(&self, request: &BuildRequest, log: &mut BuildLog) -> Result<Artefact, String> {
        let program = self.0.display();
        let mut command = Command::new(&self.0);
        command.args([&request.source, &request.revision]).env_remove(TOKEN_VARIABLE);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = Child::spawn(command).map_err(|e| format!("cannot run {program}: {e}"))?;
        let pipes = child.process.stdout.take().zip(child.process.stderr.take());
        let (mut stdout, mut stderr) = pipes.ok_or("cannot read the program's output")?;
        let mut output = [0; 4096];
        let mut errors = [0; 4096];
        let mut result = BuildLog::default();
        let read = async {
            loop {
                tokio::select! {
                    Ok(length @ 1..) = stdout.read(&mut output) => {
                        log.push(&output[..length]);
                        result.push(&output[..length]);
                    }
                    Ok(length @ 1..) = stderr.read(&mut errors) => log.push(&errors[..length]),
                    else => break,
                }
            }
        };
        tokio::select! {
            () = read => {}
            () = child.wait().then(|_| tokio::time::sleep(DRAIN_TIMEOUT)) => {}
        }
        match child.wait().await {
            exit if exit.success() => parse_artefact(&result.text()).ok_or_else(|| {
                format!("the last line from {program} is not `SHA256 URL` or `SHA256 /PATH`")
            }),
            exit => Err(format!("{program} ended with {exit}")),
        }
    }
}

fn parse_artefact(stdout: &str) -> Option<Artefact> {
    let (digest, location) = stdout.trim_end().lines().last()?.split_once(' ')?;
    let location = location.trim_start_matches([' ', '*']);
    let url = Url::from_file_path(location).map_or_else(|()| location.to_owned(), String::from);
    Artefact::new(url, digest).ok()
}
