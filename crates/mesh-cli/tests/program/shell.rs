//! Behaviour that all commands share: errors, colours, logging and failed writes.

use std::process::Stdio;

use serde_json::Value;

use super::{TestDir, mesh, program, text};

#[test]
fn failures_exit_2_with_a_hint_in_text_and_json() {
    let dir = TestDir::new("failures");
    std::fs::create_dir(dir.0.join("empty")).unwrap();
    dir.write("blank", " \n");
    dir.write("invalid.toml", "nodes = [{ name = 'N' }]");
    dir.write("mesh.toml", "nodes = [{ name = 'n1' }]");
    for command in [
        "--color sometimes demo",
        "check no/such.toml",
        "check empty",
        "explain uri",
        "explain envelope empty",
        "explain envelope blank",
        "explain envelope blank --at soon",
        "explain envelope blank --deny admin",
        "explain topic a.b --exchange mesh.event",
        "federation serve no/such.toml",
        "federation guards",
        "federation call not-a-uri --realm x --credential none",
        "federation call matrix://a/b.accepts.c --timeout 5",
        "operator keygen no/such/key",
        "credential list",
        "operator issue ada",
        "credential open blank --identity blank --out x",
        "perm can-i a.n1 publish a.*",
        "perm who a..b",
        "perm diff mesh.toml invalid.toml",
        "bus export no/such/file",
        "completions tcsh",
    ] {
        let (code, _, stderr) = dir.run(command);
        assert_eq!(code, 2, "{command}: {stderr}");
        assert!(
            stderr.starts_with("error: ") && stderr.contains("\nhint: "),
            "{command}: {stderr}"
        );
        let (code, _, stderr) = dir.run(&format!("{command} --json"));
        let failure: Value = serde_json::from_str(&stderr).unwrap();
        assert_eq!((code, &failure["schema"]), (2, &"mesh.failure/1".into()), "{command}");
        assert!(failure["hints"][0].is_string(), "{command}: {failure}");
    }
}

#[test]
fn invalid_log_filter_exits_2() {
    let run = program().arg("demo").env("MESH_LOG", "mesh=loud").output().unwrap();
    assert_eq!((run.status.code(), text(&run.stdout).as_str()), (Some(2), ""));
    assert!(text(&run.stderr).contains("MESH_LOG=\"mesh=loud\": "));
}

#[test]
fn help_completions_and_manual_list_the_commands() {
    assert!(text(&mesh(&[]).stderr).contains("Running a mesh:"));
    for shell in ["bash", "zsh", "fish", "powershell", "elvish"] {
        assert!(text(&mesh(&["completions", shell]).stdout).contains("deny-warnings"), "{shell}");
    }
    assert!(text(&mesh(&["man"]).stdout).contains(".TH mesh 1"));
    assert!(text(&mesh(&["man", "check"]).stdout).contains(".TH mesh-check 1"));
}

/// Runs the program with stderr on a pseudo-terminal, and returns its output and the terminal's.
pub(crate) fn on_terminal(program: &mut std::process::Command) -> (std::process::Output, String) {
    use std::fs::File;
    use std::io::Read as _;

    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

    let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&controller).unwrap();
    unlockpt(&controller).unwrap();
    let path = ptsname(&controller, Vec::new()).unwrap();
    let terminal = File::options().write(true).open(path.to_str().unwrap()).unwrap();
    let reader = std::thread::spawn(move || {
        let mut output = Vec::new();
        // Reading fails with EIO instead of EOF when the last writer closes the terminal.
        drop(File::from(controller).read_to_end(&mut output));
        output
    });
    let child = program.stdout(Stdio::piped()).stderr(terminal).spawn().unwrap();
    // Closes the command's own copy of the terminal.
    program.stderr(Stdio::null());
    (child.wait_with_output().unwrap(), text(&reader.join().unwrap()))
}

#[test]
fn colours_follow_the_terminal_the_environment_and_the_flag() {
    for (variables, arguments, when_piped, when_on_terminal) in [
        (&[][..], "", false, true),
        (&[("NO_COLOR", "1")], "", false, false),
        (&[("TERM", "dumb")], "", false, false),
        (&[("CLICOLOR_FORCE", "1")], "", true, true),
        (&[("CLICOLOR_FORCE", "1")], "--color never", false, false),
        (&[("NO_COLOR", "1")], "--color=always", true, true),
        (&[], "--color always --json", false, false),
    ] {
        let mut command = program();
        command.env("TERM", "xterm").envs(variables.iter().copied());
        command.arg("chek").args(arguments.split_whitespace());
        let piped = text(&command.output().unwrap().stderr).contains('\u{1b}');
        let terminal = on_terminal(&mut command).1.contains('\u{1b}');
        assert_eq!((piped, terminal), (when_piped, when_on_terminal), "{variables:?} {arguments}");
    }
}

#[test]
fn closed_stdout_does_not_change_the_exit_code() {
    let dir = TestDir::new("closed-stdout");
    let events: Vec<_> = (0..2_000).map(|event| format!("E {event}")).collect();
    let file = dir.write("a.toml", format!("name = 'a'\nversion = '1'\nemits = {events:?}"));
    let mut child = program()
        .args(["check", &file])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let run = child.wait_with_output().unwrap();
    assert_eq!((run.status.code(), text(&run.stderr)), (Some(1), String::new()));
}

#[cfg(target_os = "linux")]
#[test]
fn full_disk_exits_2() {
    for arguments in [&["demo"][..], &["explain", "topic", "a.>"], &["--help"]] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let run = program().args(arguments).stdout(full).output().unwrap();
        assert_eq!(run.status.code(), Some(2), "{arguments:?}");
        assert!(text(&run.stderr).starts_with("error: cannot write the output: "), "{arguments:?}");
    }
}
