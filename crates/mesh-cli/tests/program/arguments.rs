//! Arguments that several commands share: the mesh file, the credential and the server executable.

use super::{TestDir, mesh, program, text};

const MODULE: &str = "name = 'a'\nversion = '1'\nemits = ['x']\n";
const MESH: &str = "nodes = [{ name = 'n1' }]\npeople = [{ name = 'ada', administrator = true }]\n\
    [[assignments]]\nmodule = 'a'\nmanifest = 'a.toml'\nnodes = ['n1']\n";

fn mesh_dir(name: &str) -> TestDir {
    let dir = TestDir::new(name);
    dir.write("a.toml", MODULE);
    dir.write("mesh.toml", MESH);
    dir.write("bus/.keep", "");
    dir
}

/// Each command that reads a mesh, and the error that it prints after reading it successfully.
const COMMANDS: [(&str, &str); 4] = [
    ("status", "never been started"),
    ("cutover plan", "never been started"),
    ("operator issue ada --plain", "never been started"),
    ("perm explain n1.b", "no user n1.b"),
];

#[test]
fn all_commands_resolve_mesh_file_consistently() {
    let dir = mesh_dir("arguments-mesh");
    let elsewhere = mesh_dir("arguments-elsewhere");
    std::fs::remove_file(elsewhere.0.join("mesh.toml")).unwrap();
    let path = dir.0.display().to_string();
    for (command, expected) in COMMANDS {
        let run = |working_dir: &TestDir, extra: &[&str]| {
            let arguments = command.split_whitespace().chain(extra.iter().copied());
            let run = program().current_dir(&working_dir.0).args(arguments).output().unwrap();
            assert_eq!(run.status.code(), Some(2), "{command}: {}", text(&run.stdout));
            text(&run.stderr)
        };
        // The default file, a directory, and an explicit file.
        let file = dir.0.join("mesh.toml").display().to_string();
        for (working_dir, extra) in [
            (&dir, &[][..]),
            (&elsewhere, &["--mesh", &path][..]),
            (&elsewhere, &["--mesh", &file][..]),
        ] {
            let stderr = run(working_dir, extra);
            assert!(stderr.contains(expected), "{command} {extra:?}: {stderr}");
        }
        let stderr = run(&elsewhere, &[]);
        assert!(
            stderr.contains("no mesh.toml in the current directory or above"),
            "{command}: {stderr}"
        );
    }
}

#[test]
fn url_in_place_of_a_path_never_prints_its_password() {
    let dir = mesh_dir("arguments-urls");
    for (command, code) in [
        ("status --credential URL", 2),
        ("--json dlq list --credential=URL", 2),
        ("perm who x --mesh URL", 2),
        ("bus export URL", 2),
        ("check URL", 2),
        ("check --url URL", 2),
        ("dlq show -- --url URL", 2),
        ("URL", 2),
        // These read the URL from `MESH_CREDENTIAL`.
        ("tool list", 2),
        ("--json event publish x", 2),
        ("federation call matrix://b.com/x.accepts.y --realm a.com", 2),
        ("status --help", 0),
    ] {
        for url in ["nats://ann:hunter2@bus:4222", "tls://hunter2@a,tls://ann:p@/hunter2@b"] {
            let mut run = program();
            run.current_dir(&dir.0).env("MESH_CREDENTIAL", url).env("MESH_LOG", "trace");
            let run = run.args(command.replace("URL", url).split(' ')).output().unwrap();
            let output = text(&run.stdout) + &text(&run.stderr);
            assert_eq!(run.status.code(), Some(code), "{command}: {output}");
            assert_eq!(output.contains("[redacted]@"), code == 2, "{command}: {output}");
            assert!(!output.contains("hunter2"), "{command}: {output}");
        }
    }
}

#[test]
fn broker_url_never_prints_its_password() {
    let dir = mesh_dir("arguments-broker-url");
    for command in ["status --url URL", "tool list --url=URL", "dlq --url URL"] {
        for url in ["amqp://ann:hunter2@127.0.0.1:1", "tls://hunter2@a,tls://ann:p@/hunter2@b"] {
            let (code, _, stderr) = dir.run(&command.replace("URL", url));
            assert!(code == 2 && !stderr.contains("hunter2"), "{command}: {stderr}");
        }
    }
}

#[test]
fn init_never_prints_the_password_in_an_invalid_url() {
    let dir = mesh_dir("arguments-init-url");
    let pin = "0".repeat(64);
    for url in ["ann:hunter2@bus/mesh", "amqps://bus/mesh?password=hunter2"] {
        let (code, _, stderr) = dir.run(&format!("init new --amqp {url} --fingerprint {pin}"));
        assert!(code == 2 && !stderr.contains("hunter2"), "{stderr}");
        assert!(!dir.0.join("new").exists());
    }
}

#[test]
fn conflicting_seat_claims_are_not_applied() {
    let dir = mesh_dir("arguments-seats");
    dir.write("a.toml", format!("{MODULE}claims = ['mesh-broker']"));
    dir.write("b.toml", "name = 'b'\nversion = '1'\nclaims = ['mesh-broker']");
    let assignment = "[[assignments]]\nmodule = 'b'\nmanifest = 'b.toml'\nnodes = ['n1']";
    dir.write("mesh.toml", format!("{MESH}{assignment}"));
    for command in ["apply --yes", "up"] {
        let (code, _, stderr) = dir.run(command);
        assert!(code == 2 && stderr.contains("also claimed by a on n1"), "{command}: {stderr}");
    }
}

#[test]
fn bus_run_uses_only_server_from_environment() {
    let dir = mesh_dir("arguments-server");
    let run = program()
        .current_dir(&dir.0)
        .args(["bus", "run", "--dir", "bus"])
        .env("MESH_NATS_SERVER", "/nowhere/nats-server")
        .output()
        .unwrap();
    assert_eq!(run.status.code(), Some(2));
    let stderr = text(&run.stderr);
    assert!(stderr.contains("/nowhere/nats-server: cannot run the program"), "{stderr}");
}

#[test]
fn oversized_manifest_is_reported_by_perm_queries() {
    let dir = mesh_dir("arguments-large");
    dir.write("a.toml", format!("{MODULE}# {}\n", "x".repeat(1 << 20)));
    let file = dir.0.join("mesh.toml").display().to_string();
    for command in ["perm explain n1.a", "perm can-i n1.a publish mesh.events.a.x"] {
        let arguments: Vec<&str> = command.split(' ').chain(["--mesh", &file]).collect();
        let run = mesh(&arguments);
        assert_eq!(run.status.code(), Some(2));
        let stderr = text(&run.stderr);
        assert!(stderr.contains("larger than 1048576 bytes"), "{command}: {stderr}");
        assert!(!stderr.contains("no manifest for module"), "{command}: {stderr}");
    }
}
