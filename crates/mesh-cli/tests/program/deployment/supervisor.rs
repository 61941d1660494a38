//! `mesh bus run` as a process: signals, exit codes and running as PID 1.

use std::net::TcpStream;

use super::*;

fn is_listening(project: &Project) -> bool {
    TcpStream::connect(project.ports[0].address()).is_ok()
}

#[test]
#[ignore = "requires a broker"]
fn exit_code_reflects_how_the_server_stopped() {
    let project = Project::composed("");
    for (sent, code) in [(Signal::TERM, 0), (Signal::INT, 130)] {
        let supervisor = project.start();
        signal(supervisor.child.id(), sent);
        assert_eq!(
            supervisor.wait(),
            (Some(code), "the server stopped with exit code 0\n".to_owned())
        );
        assert!(!is_listening(&project));
    }
    let supervisor = project.start();
    signal(project.server_pid(), Signal::KILL);
    assert_eq!(
        supervisor.wait(),
        (Some(137), "the server exited unexpectedly with signal 9\n".to_owned())
    );
}

#[test]
#[ignore = "requires a broker"]
fn sighup_reloads_and_reports_are_printed_as_json() {
    let project = Project::composed("");
    let mut supervisor = Supervisor::spawn(project.supervisor_command("--json"));
    assert_contains!(supervisor.wait_for_line("report"), "mesh.bus.run/1", r#""outcome":"live""#);
    signal(supervisor.child.id(), Signal::HUP);
    assert_contains!(supervisor.wait_for_line("report"), r#""outcome":"live""#);
    project.bus().write("{").unwrap();
    assert_contains!(supervisor.wait_for_line("report"), r#""outcome":"refused""#);
}

#[test]
#[ignore = "requires a broker"]
fn second_sigterm_ends_the_lame_duck_period() {
    let project = Project::composed("");
    let mut supervisor = Supervisor::spawn(project.supervisor_command("--lame-duck 1h"));
    supervisor.wait_for_line("live");
    let client = TcpStream::connect(project.ports[0].address()).unwrap();
    BufReader::new(&client).read_line(&mut String::new()).unwrap();
    signal(supervisor.child.id(), Signal::TERM);
    supervisor.wait_for_line("lame-duck");
    block_until(|| !is_listening(&project));
    signal(supervisor.child.id(), Signal::TERM);
    assert_eq!(supervisor.wait().0, Some(0));
}

#[test]
#[ignore = "requires a broker"]
fn startup_errors_have_hints() {
    let project = Project::composed("");
    let server = format!("bus run --dir .mesh/bus --server {}", find_program().unwrap().display());
    assert_contains!(
        project.fails(&["bus run --dir .mesh/bus --server missing/nats-server"]),
        "install version"
    );
    assert_contains!(project.fails(&[&server, "--interval 0s"]), "--interval");
    fs::create_dir(project.path(".mesh/bus/.candidate.conf")).unwrap();
    assert_contains!(project.fails(&[&server]), "cannot validate", "disk space");
    project.bus().write("accounts { M { users: [] } }\n").unwrap();
    assert_contains!(project.run(1, &[&server]), "line 1: account M has an empty list of users");
    fs::remove_file(project.bus().composed_file()).unwrap();
    assert_contains!(project.fails(&[&server]), "no composed file", "mesh apply");
    fs::remove_dir_all(project.path(".mesh/bus")).unwrap();
    assert_contains!(project.fails(&[&server]), "copy its directory from .mesh/bus/members");
}

#[test]
#[ignore = "requires a broker"]
fn validation_is_retried_after_a_transient_failure() {
    let project = Project::composed("");
    drop(project.start());
    project.unconfirmed(&[ROTATE, "n1.mail"]);
    let kill_first_check = "[ $1 = -t ] && [ ! -e killed ] && touch killed && kill -9 $$";
    project.write(
        "wrapper",
        format!("#!/bin/sh\n{kill_first_check}\nexec {:?} \"$@\"\n", find_program().unwrap()),
    );
    project.chmod("wrapper", 0o755);
    let mut supervisor = Supervisor::spawn(project.supervisor_command("--server ./wrapper"));
    supervisor.wait_for_line("refused");
    supervisor.wait_for_line("live");
}

#[test]
#[ignore = "requires a broker"]
fn two_buses_cannot_share_a_store_directory() {
    // The store may be the bus directory itself.
    let first = Project::composed("store_dir = '.'");
    let second = Project::composed(&format!("store_dir = {:?}", first.path(".mesh/bus")));
    let _supervisor = first.start();
    assert_contains!(
        text(&second.supervisor_command("").output().unwrap().stderr),
        "in use by another server"
    );
    assert!(first.bus().has_server().unwrap() && !second.bus().has_server().unwrap());
}

/// PID 1 receives only the signals that it handles, and inherits every orphan.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "requires a broker"]
fn pid_1_handles_signals_and_reaps_orphans() {
    let unshare = |flags: &str| {
        let mut command = Command::new("unshare");
        command.args(flags.split_whitespace()).args([
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child=TERM",
        ]);
        command
    };
    let works = |flags: &&str| {
        unshare(flags).arg("true").output().is_ok_and(|output| output.status.success())
    };
    let Some(flags) = ["", "--user --map-root-user"].into_iter().find(works) else {
        assert_ne!(std::env::var("MESH_NAMESPACES").as_deref(), Ok("required"));
        // Written directly, because the test harness captures `eprintln!`.
        return std::io::Write::write_all(
            &mut std::io::stderr(),
            b"SKIPPED: PID namespaces are not permitted\n",
        )
        .unwrap();
    };
    let children = |parent: u32| -> Vec<u32> {
        let pids = fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let status =
            |pid: &u32| fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        pids.filter(|pid| status(pid).contains(&format!("\nPPid:\t{parent}\n"))).collect()
    };

    let project = Project::composed("");
    let mut command = unshare(flags);
    command
        .args([env!("CARGO_BIN_EXE_mesh"), "bus", "run", "--interval", "50ms", "--dir"])
        .arg(project.path(".mesh/bus"));
    command.arg("--server").arg(find_program().unwrap());
    let mut supervisor = Supervisor::spawn(command);
    supervisor.wait_for_line("live");
    let init = children(supervisor.child.id())[0];
    // `unshare` ignores SIGTERM, so a failed test would wait for it for ever.
    let _init = Orphan(init);
    project.ok(&[ROTATE, "n1.mail"]);

    let mut nsenter = Command::new("nsenter");
    if !flags.is_empty() {
        nsenter.args(["--user", "--preserve-credentials"]);
    }
    nsenter.args(["--target", &init.to_string(), "--pid", "--mount", "sh", "-c", "sleep 0.1 &"]);
    assert!(nsenter.status().unwrap().success());
    // A zombie would remain listed next to the server and its watchdog.
    block_until(|| children(init).len() == 2);
    signal(init, Signal::TERM);
    assert_eq!(supervisor.wait().0, Some(0));
}
