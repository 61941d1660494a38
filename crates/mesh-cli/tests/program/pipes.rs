//! Pipes in the places of files: nobody is waited for who may never come.

use std::fs::{self, DirBuilder, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use mesh_tests::servers::Certificate;

use super::{Folder, program, text};

const MESH: &str = "\
nodes = [{ name = 'n1' }]
assignments = [
  { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
  { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
]
";

/// A mesh in a folder, with a store and a certificate.
fn folder(name: &str) -> Folder {
    let folder = Folder::new(name);
    folder.write("mesh.toml", MESH);
    folder.write("mail.toml", "name = 'mail'\nversion = '1'\n");
    folder.write("shop.toml", "name = 'shop'\nversion = '1'\n");
    folder.write("tls/cert.pem", Certificate::local().unwrap().cert_pem());
    DirBuilder::new().mode(0o700).create(folder.0.join("store")).unwrap();
    folder
}

fn pipe(folder: &Folder, name: &str) {
    let _ = fs::remove_file(folder.0.join(name));
    assert!(Command::new("mkfifo").arg(folder.0.join(name)).status().unwrap().success());
}

/// What the program says, if it ends.
fn ended(folder: &Folder, command: &str) -> Output {
    let mut program = program();
    program.current_dir(&folder.0).args(command.split(' ')).stdin(Stdio::null());
    let mut child = program.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while child.try_wait().unwrap().is_none() {
        let is_late = Instant::now() > deadline;
        if is_late {
            child.kill().unwrap();
        }
        assert!(!is_late, "it waits: {command}");
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().unwrap()
}

/// Whoever may write a module's manifest kept every other from being composed.
#[test]
fn a_manifest_that_is_a_pipe_is_refused_and_harms_no_other() {
    let folder = folder("pipe-manifest");
    pipe(&folder, "mail.toml");
    let compose =
        "perm compose --mesh mesh.toml --store store --out server.conf --credentials given";
    let run = ended(&folder, compose);
    assert_eq!(run.status.code(), Some(1), "{}", text(&run.stderr));
    let told = text(&run.stdout);
    assert!(told.contains("can't read mail.toml: it is not a file"), "{told}");
    let composed = fs::read_to_string(folder.0.join("server.conf")).unwrap();
    assert!(composed.contains("\"shop.n1\"") && !composed.contains("\"mail.n1\""));
}

#[test]
fn a_pipe_that_nobody_writes_into_is_told_of_in_every_place_of_a_file() {
    let folder = folder("pipe-files");
    pipe(&folder, "pipe");
    pipe(&folder, "out.conf");
    fs::set_permissions(folder.0.join("pipe"), Permissions::from_mode(0o600)).unwrap();
    for command in [
        "perm compose --mesh pipe --store store --out bus",
        "perm compose --mesh mesh.toml --store store --out out.conf --check",
        "perm compose --mesh mesh.toml --store store --out bus --credentials given --certificate pipe",
        "bus genesis --mesh pipe --credential pipe",
        "bus genesis --mesh mesh.toml --credential pipe",
        "bus adopt --prepare --mesh pipe --dir bus",
        "credential open pipe --identity pipe --out given.json",
    ] {
        let run = ended(&folder, command);
        let told = text(&run.stderr);
        assert_eq!(run.status.code(), Some(2), "{command}: {told}{}", text(&run.stdout));
        assert!(told.starts_with("error: ") && told.contains("hint: "), "{command}: {told}");
    }
}

/// What a shell gives in place of a file is a pipe, too, and somebody writes into it.
#[test]
fn a_pipe_that_somebody_writes_into_is_read_to_its_end() {
    let folder = folder("pipe-written");
    let mut program = program();
    program.current_dir(&folder.0).args(["check", "/dev/stdin"]);
    let program = program.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = program.spawn().unwrap();
    let mut into = child.stdin.take().unwrap();
    // In two pieces: what is not there yet is waited for.
    into.write_all(b"name = 'mail'\n").unwrap();
    into.flush().unwrap();
    std::thread::yield_now();
    into.write_all(b"version = '1'\n").unwrap();
    drop(into);
    let run = child.wait_with_output().unwrap();
    assert_eq!(run.status.code(), Some(0), "{}{}", text(&run.stdout), text(&run.stderr));
}
