//! Files with secrets that others may use.

use super::*;

fn open(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn a_private_key_that_others_may_use_is_refused() {
    let mut bed = given("exposed-key");
    let key = bed.good("operator keygen ada.key");
    let sealed = bed.operator(&format!("issue ada --recipient {}", key.trim_end()));
    bed.folder.write("ada.age", &sealed);
    let command = "credential open ada.age --identity ada.key --out ada.json";
    for (mode, who) in [(0o644, "others"), (0o640, "its group"), (0o602, "others")] {
        open(&bed.path("ada.key"), mode);
        let told = bed.refused(command);
        assert!(
            told.contains(&format!("ada.key: {who} may use it (mode {mode:o}, needed is 600)")),
            "{told}"
        );
        assert!(told.contains("`chmod 600 ada.key`"), "{told}");
        assert!(!bed.path("ada.json").exists());
    }
    open(&bed.path("ada.key"), 0o400);
    bed.good(command);
}

#[test]
fn a_credential_that_others_may_use_is_used_and_warned_of() {
    let bed = given("exposed-credential");
    let file = bed.path("given/controller.json");
    // No server is there: what matters is what is said before.
    let status = |log: &str| {
        let mut program = super::super::program();
        program.env("MESH_LOG", log);
        program.current_dir(&bed.folder.0).env("MESH_CREDENTIAL", &file);
        let ran = program.args(["bus", "status", "--mesh", "mesh.toml"]).output().unwrap();
        (ran.status.code(), text(&ran.stdout), text(&ran.stderr))
    };
    let (_, _, told) = status("");
    assert!(!told.contains("may use it"), "{told}");
    open(&file, 0o444);
    let (code, out, told) = status("");
    assert_eq!(code, Some(2), "{out}");
    assert!(
        told.starts_with("warning: ")
            && told.contains("controller.json: others may use it (mode 444, needed is 400)"),
        "{told}"
    );
    assert!(!out.contains("may use it"), "{out}");
    // A program of one's own says it in its log.
    let (_, _, told) = status("mesh_transport_util=warn");
    assert_eq!(
        told.matches("the credential's file is open: others may use it").count(),
        1,
        "{told}"
    );
}

#[test]
fn a_store_that_others_may_use_is_refused() {
    let mut bed = given("exposed-store");
    open(&bed.path("store"), 0o750);
    for command in [
        COMPOSE.to_owned(),
        credential("revoke mail.n1"),
        operator("issue ada --plain --out a.json"),
    ] {
        let told = bed.refused(&command);
        assert!(told.contains("mode 750, needed is 700"), "{told}");
    }
    open(&bed.path("store"), 0o700);
    open(&bed.path("store/mail.n1.json"), 0o644);
    let run = bed.run("credential list --store store");
    assert_eq!(run.status.code(), Some(1));
    assert!(text(&run.stdout).contains("others may use it (mode 644, needed is 600)"));
}
