//! What every command takes alike: the mesh's files, the controller's credential, the server's program.

use std::os::unix::fs::PermissionsExt as _;

use super::{Folder, mesh, program, text};

const MODULE: &str = "name = 'a'\nversion = '1'\nemits = ['x']\n";
const MESH: &str = "nodes = [{ name = 'n1' }]\npeople = [{ name = 'ada', administrator = true }]\n\
    [[assignments]]\nmodule = 'a'\nmanifest = 'a.toml'\nnodes = ['n1']\n";

fn files(name: &str) -> Folder {
    let folder = Folder::new(name);
    folder.write("a.toml", MODULE);
    folder.write("mesh.toml", MESH);
    folder.write("bus/nothing", "");
    let store = folder.0.join("store");
    std::fs::create_dir(&store).unwrap();
    std::fs::set_permissions(&store, std::fs::Permissions::from_mode(0o700)).unwrap();
    folder
}

/// Each command that needs a mesh's files, and what it says once it has read them.
const COMMANDS: [(&str, &str); 6] = [
    ("bus genesis", "MESH_CREDENTIAL is not set"),
    ("bus status", "MESH_CREDENTIAL is not set"),
    ("bus adopt --prepare --dir bus", "no assigned module claims the broker seat"),
    ("operator issue ada --plain --out ada.json --store store --bus bus", "tls/cert.pem"),
    ("perm explain b.n1", "no user b.n1"),
    ("perm compose --store store --out bus", "no secret for"),
];

#[test]
fn a_meshs_file_is_found_the_same_way_by_every_command() {
    let folder = files("arguments-mesh");
    let elsewhere = files("arguments-elsewhere");
    std::fs::remove_file(elsewhere.0.join("mesh.toml")).unwrap();
    let path = folder.0.display().to_string();
    for (command, told) in COMMANDS {
        let run = |at: &Folder, more: &[&str]| {
            let arguments = command.split_whitespace().chain(more.iter().copied());
            let run = program().current_dir(&at.0).args(arguments).output().unwrap();
            assert_eq!(run.status.code(), Some(2), "{command}: {}", text(&run.stdout));
            text(&run.stderr)
        };
        // Here; in a folder that is named; and by its own name.
        let file = folder.0.join("mesh.toml").display().to_string();
        for (at, more) in [
            (&folder, &[][..]),
            (&elsewhere, &["--mesh", &path][..]),
            (&elsewhere, &["--mesh", &file][..]),
        ] {
            let said = run(at, more);
            assert!(said.contains(told), "{command} {more:?}: {said}");
        }
        let said = run(&elsewhere, &[]);
        assert!(said.contains("mesh.toml: can't read it"), "{command}: {said}");
    }
}

#[test]
fn adopting_takes_the_credential_that_the_variable_names_as_genesis_does() {
    let folder = files("arguments-credential");
    folder.write("a.toml", format!("{MODULE}claims = ['mesh-broker']\n"));
    let adopt = |variable: Option<&str>| {
        let mut run = program();
        run.current_dir(&folder.0).args(["bus", "adopt", "--dir", "bus"]);
        match variable {
            Some(file) => run.env("MESH_CREDENTIAL", file),
            None => run.env_remove("MESH_CREDENTIAL"),
        };
        text(&run.output().unwrap().stderr)
    };
    let told = adopt(None);
    assert!(told.contains("MESH_CREDENTIAL is not set") && told.contains("--credential"), "{told}");
    let told = adopt(Some("controller.json"));
    assert!(told.contains("cannot inspect the server"), "{told}");
}

#[test]
fn the_server_that_the_variable_names_is_run_and_no_other() {
    let folder = files("arguments-server");
    let run = program()
        .current_dir(&folder.0)
        .args(["bus", "run", "--dir", "bus"])
        .env("MESH_NATS_SERVER", "/nowhere/nats-server")
        .output()
        .unwrap();
    assert_eq!(run.status.code(), Some(2));
    let told = text(&run.stderr);
    assert!(told.contains("/nowhere/nats-server: it can't be run"), "{told}");
}

#[test]
fn a_manifest_that_is_too_large_is_told_as_that_wherever_its_module_is_asked_for() {
    let folder = files("arguments-large");
    folder.write("a.toml", format!("{MODULE}# {}\n", "x".repeat(1 << 20)));
    let file = folder.0.join("mesh.toml").display().to_string();
    for command in ["perm explain a.n1", "perm can-i a.n1 publish mesh.events.a.x"] {
        let arguments: Vec<&str> = command.split(' ').chain(["--mesh", &file]).collect();
        let run = mesh(&arguments);
        assert_eq!(run.status.code(), Some(2));
        let told = text(&run.stderr);
        assert!(told.contains("more than 1048576 bytes long"), "{command}: {told}");
        assert!(!told.contains("no manifest has the name"), "{command}: {told}");
    }
}

#[test]
fn what_nobody_could_accept_is_refused_before_a_broker_is_asked() {
    let folder = files("arguments-accept");
    for (accept, told) in [
        ("EVENTS.retention", "retention never needs approval"),
        ("EVENTS.discards", "expected one of"),
        ("EVENT.discard", "the mesh has no stream or consumer EVENT"),
        ("EVENTS/n1_b.filters", "the mesh has no stream or consumer EVENTS/n1_b"),
    ] {
        let run = program()
            .current_dir(&folder.0)
            .args([
                "bus",
                "genesis",
                "--credential",
                "none.json",
                "--reconcile",
                "--accept",
                accept,
            ])
            .output()
            .unwrap();
        assert_eq!(run.status.code(), Some(2));
        assert!(text(&run.stderr).contains(told), "{accept}: {}", text(&run.stderr));
    }
}

#[test]
fn a_claim_of_no_seat_is_told_with_the_one_that_is_meant() {
    let folder = files("arguments-claims");
    folder.write("a.toml", format!("{MODULE}claims = ['mesh-brokr']\n"));
    let run = mesh(&["check", &folder.0.join("mesh.toml").display().to_string()]);
    let told = text(&run.stdout) + &text(&run.stderr);
    assert!(told.contains("no mesh has a seat mesh-brokr"), "{told}");
    assert!(told.contains("did you mean `mesh-broker`?"), "{told}");
}
