//! Commands must not block on a named pipe that has no writer.

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use super::{TestDir, program, text};

const MESH: &str = "\
nodes = [{ name = 'n1' }]
assignments = [
  { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
  { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
]
";

/// Creates a directory with a mesh.
fn mesh_dir(name: &str) -> TestDir {
    let dir = TestDir::new(name);
    dir.write("mesh.toml", MESH);
    dir.write("mail.toml", "name = 'mail'\nversion = '1'\n");
    dir.write("shop.toml", "name = 'shop'\nversion = '1'\n");
    dir
}

fn make_fifo(dir: &TestDir, name: &str) {
    let _ = fs::remove_file(dir.0.join(name));
    assert!(Command::new("mkfifo").arg(dir.0.join(name)).status().unwrap().success());
}

/// Runs a command, and panics if it does not exit within a minute.
fn run_with_timeout(dir: &TestDir, command: &str) -> Output {
    let mut program = program();
    program.current_dir(&dir.0).args(command.split(' ')).stdin(Stdio::null());
    let mut child = program.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while child.try_wait().unwrap().is_none() {
        let timed_out = Instant::now() > deadline;
        if timed_out {
            child.kill().unwrap();
        }
        assert!(!timed_out, "command blocked: {command}");
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().unwrap()
}

/// A manifest that is a named pipe must not block, or its author could stop every command.
#[test]
fn fifo_manifest_is_rejected_without_affecting_other_modules() {
    let dir = mesh_dir("pipe-manifest");
    make_fifo(&dir, "mail.toml");
    let run = run_with_timeout(&dir, "perm explain n1.shop");
    assert_eq!(run.status.code(), Some(0), "{}", text(&run.stderr));
    assert!(text(&run.stdout).contains("mail.toml: not a regular file"));
}

#[test]
fn fifo_without_writer_fails_for_every_file_argument() {
    let dir = mesh_dir("pipe-files");
    make_fifo(&dir, "pipe");
    make_fifo(&dir, "out.conf");
    fs::set_permissions(dir.0.join("pipe"), Permissions::from_mode(0o600)).unwrap();
    for command in [
        "apply --mesh pipe",
        "status --mesh pipe",
        "bus export out.conf",
        "tool list --credential pipe",
        "credential open pipe --identity pipe --out opened.json",
    ] {
        let run = run_with_timeout(&dir, command);
        let stderr = text(&run.stderr);
        assert_eq!(run.status.code(), Some(2), "{command}: {stderr}{}", text(&run.stdout));
        assert!(stderr.starts_with("error: ") && stderr.contains("hint: "), "{command}: {stderr}");
    }
}

/// Process substitution in a shell also passes a pipe, which must be read normally.
#[test]
fn pipe_with_writer_is_read_to_end() {
    let dir = mesh_dir("pipe-written");
    let mut program = program();
    program.current_dir(&dir.0).args(["check", "/dev/stdin"]);
    let program = program.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = program.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    // Write in two parts to check that the command waits for the rest.
    stdin.write_all(b"name = 'mail'\n").unwrap();
    stdin.flush().unwrap();
    std::thread::yield_now();
    stdin.write_all(b"version = '1'\n").unwrap();
    drop(stdin);
    let run = child.wait_with_output().unwrap();
    assert_eq!(run.status.code(), Some(0), "{}{}", text(&run.stdout), text(&run.stderr));
}
