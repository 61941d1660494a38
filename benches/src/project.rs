//! A temporary project directory, and the `mesh up` that serves it.

use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::{env, fs, thread};

use mesh_bus::dir::BusDir;
use mesh_tests::servers::{Port, install};
use tempfile::TempDir;

use crate::Result;
use crate::usage::Process;

/// Runs `mesh up` until standard input ends, so that it also stops if this process is killed.
const UP: &str = r#""$0" up --no-host & exec >&-; trap '' INT TERM HUP; read -r _; kill $!; wait"#;

/// Returns the manifest of module `m<index>` in a ring of `count` modules. Each module consumes the
/// events of the previous one and calls the tool of the next.
pub(crate) fn manifest(index: usize, count: usize) -> String {
    let (previous, next) = ((index + count - 1) % count, (index + 1) % count);
    format!(
        "name = 'm{index}'\nversion = '1'\nemits = ['placed']\nconsumes = ['m{previous}.placed']\n\
         calls = ['m{next}.echo']\ntools = [{{ name = 'echo', description = 'Returns its input.' }}]\n"
    )
}

/// A running mesh with default settings. Dropping it stops the mesh and removes its files.
pub(crate) struct Project {
    up: Child,
    dir: TempDir,
    _ports: [Port; 2],
}

impl Project {
    /// Runs `mesh up` in `dir`. `mesh_file` lacks the `bus` table.
    pub(crate) fn start(dir: TempDir, mesh_file: &str) -> Result<Self> {
        let ports = [Port::reserve()?, Port::reserve()?];
        let [listen, monitor] = ports.each_ref().map(Port::address);
        let bus = format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'");
        fs::write(dir.path().join("mesh.toml"), format!("{mesh_file}\n{bus}\n"))?;
        let mut command = Command::new("sh");
        command.args(["-c", UP]).arg(mesh_binary()?).current_dir(&dir).env("NO_COLOR", "1");
        command.env("MESH_NATS_SERVER", install::ensure_nats_server()?).env("MESH_LOG", "warn");
        let up = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut project = Self { up, dir, _ports: ports };
        let mut stdout = BufReader::new(project.up.stdout.take().ok_or("no pipe from `mesh up`")?);
        let mut lines = (&mut stdout).lines().map_while(io::Result::ok);
        lines.find(|line| line.starts_with("ready")).ok_or("`mesh up` failed to start")?;
        thread::spawn(move || io::copy(&mut stdout, &mut io::sink()));
        Ok(project)
    }

    /// Starts a mesh of `count` modules with the [`manifest`] of a ring.
    pub(crate) fn ring(count: usize) -> Result<Self> {
        let (dir, mut mesh_file) = (tempfile::tempdir()?, "nodes = [{ name = 'n1' }]\n".to_owned());
        for index in 0..count {
            fs::write(dir.path().join(format!("m{index}.toml")), manifest(index, count))?;
            mesh_file += &format!(
                "[[assignments]]\nmodule = 'm{index}'\nmanifest = 'm{index}.toml'\nnodes = ['n1']\n"
            );
        }
        Self::start(dir, &mesh_file)
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn credentials(&self) -> PathBuf {
        self.path().join(".mesh/credentials")
    }

    /// Runs a `mesh` command, which must succeed.
    pub(crate) fn mesh(&self, arguments: &str) -> Result {
        let mut command = Command::new(mesh_binary()?);
        let output = command.args(arguments.split(' ')).current_dir(&self.dir).output()?;
        if output.status.success() {
            return Ok(());
        }
        let output = String::from_utf8([output.stdout, output.stderr].concat())?;
        Err(format!("`mesh {arguments}` failed:\n{output}").into())
    }

    pub(crate) fn controller(&self) -> Result<Process> {
        Ok(Process(fs::read_to_string(self.path().join(".mesh/controller/lock"))?.trim().parse()?))
    }

    pub(crate) fn server(&self) -> Result<Process> {
        let report = BusDir::new(self.path().join(".mesh/bus")).report()?;
        Ok(Process(report.and_then(|report| report.pid).ok_or("nats-server is not running")?))
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        // Waiting closes standard input.
        let _ = self.up.wait();
    }
}

pub(crate) fn mesh_binary() -> io::Result<PathBuf> {
    Ok(env::current_exe()?.with_file_name("mesh"))
}
