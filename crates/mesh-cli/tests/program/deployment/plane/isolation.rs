//! The operating system's user separates the modules from the controller's state.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;

use rustix::process::geteuid;

use super::*;

const NOBODY: u32 = 65_534;
const SHARED: &str = "can read all of .mesh";
/// Says what it can reach of the state directory in `$STATE`.
const SPY: &str = r#"
cat "$STATE/credentials/controller.json" >/dev/null 2>&1 && echo "file: open" || echo "file: closed"
perl -MIO::Socket::UNIX -e 'print "socket: ", IO::Socket::UNIX->new(shift) ? "open" : "closed", "\n"' \
    "$STATE/controller/admin.sock"
exec sleep 3600"#;

/// Starts the mesh as docs/guides/systemd.md does, but with the host as the user `uid`.
fn spy_as(uid: u32) -> Plane {
    let mut plane = Plane::on_nats();
    let state = plane.project.path(".mesh");
    let run =
        format!("command = ['sh', '-c', {SPY:?}]\nsignals_ready = false\nenv.STATE = {state:?}");
    plane.assign_with("spy", "1", &["n1"], "", &run);
    plane.up();
    // Only the modes within the project may keep the module out.
    plane.project.chmod("", 0o755);
    let home = plane.machines.path().to_owned();
    chown(&home, Some(uid), None).unwrap();
    // The other user may be unable to reach the build's directory.
    let program = home.join("mesh");
    let original = env!("CARGO_BIN_EXE_mesh");
    fs::hard_link(original, &program).or_else(|_| fs::copy(original, &program).map(drop)).unwrap();
    let mut host = Command::new(program);
    host.args(["up", "--join", "--host-dir", "host"]).current_dir(&home).uid(uid);
    host.env("MESH_TOKEN", plane.token("n1").trim());
    plane.spawn("n1", host);
    plane.expect("n1", "socket: ");
    block_until(|| plane.node("n1").state == NodeState::Complete);
    plane
}

#[test]
#[ignore = "requires a broker"]
fn status_says_that_a_module_of_the_same_user_reaches_the_state() {
    let plane = spy_as(geteuid().as_raw());
    assert_contains!(plane.log("n1"), "file: open", "socket: open");
    assert_contains!(plane.project.ok(&["status"]), "the modules on n1", SHARED);
    assert!(!plane.log("up").contains(SHARED));
}

#[test]
#[ignore = "requires a broker"]
fn module_of_another_user_reaches_neither_the_state_nor_the_admin_socket() {
    if !geteuid().is_root() {
        return eprintln!("skipped: only root can start a process as another user");
    }
    let plane = spy_as(NOBODY);
    assert_contains!(plane.log("n1"), "file: closed", "socket: closed");
    assert!(!plane.project.ok(&["status"]).contains(SHARED));
}
