//! Issuing, rotating, revoking and restoring credentials without a server.

use std::os::unix::fs::symlink;
use std::time::SystemTime;

use mesh_core::time::Timestamp;
use mesh_secrets::Identity;
use mesh_secrets::digest::Digest;
use mesh_server::dir::{Outcome, ReloadReport};
use serde_json::json;

use super::*;

const ADA_PLAIN: &str = "ada --plain";
const NEXT_FILE: &str = "creds/n1.mail.json.next";

impl Project {
    /// Returns whether the composed configuration accepts the password in a credential file.
    fn accepts(&self, file: &str) -> bool {
        let login = self.login(file);
        let config = self.config();
        let line =
            config.lines().find(|line| line.contains(&format!("user: \"{}\"", login.user())));
        line.is_some_and(|line| {
            bcrypt::verify(login.password().expose(), line.split('"').nth(3).unwrap()).unwrap()
        })
    }

    /// Runs a command and kills it while it waits for the reload.
    fn kill_during_reload(&self, parts: &[&str]) {
        let _supervisor = self.silent_supervisor();
        let before = self.config();
        let mut child = self.command(parts).stdout(Stdio::piped()).spawn().unwrap();
        block_until(|| self.config() != before);
        child.kill().unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout, b"");
    }

    /// Runs a command whose configuration the supervisor refuses.
    fn refuse_reload(&self, parts: &[&str]) {
        let _supervisor = self.silent_supervisor();
        let before = self.config();
        let child = self.command(parts).stderr(Stdio::piped()).spawn().unwrap();
        block_until(|| self.config() != before);
        let report = ReloadReport::new(
            Timestamp::UNIX_EPOCH,
            Outcome::Refused,
            Some(Digest::compute(self.config())),
        );
        self.bus().write_report(&report).unwrap();
        assert_contains!(text(&child.wait_with_output().unwrap().stderr), "not live: refused");
        fs::remove_file(self.bus().report_file()).unwrap();
    }

    /// Runs a command that must fail without changing the store, the configuration or mail's file.
    #[track_caller]
    fn fails_cleanly(&self, parts: &[&str]) -> String {
        let snapshot = || {
            let records: Vec<_> =
                self.store().records().map(|(_, record)| record.clone()).collect();
            (records, self.config(), self.read(MAIL_FILE))
        };
        let before = snapshot();
        let output = self.fails(parts);
        assert_eq!(snapshot(), before, "{parts:?}");
        output
    }

    fn assert_not_leaked(&self, secret: &str) {
        assert!(!self.output.borrow().contains(secret) && !self.config().contains(secret));
    }
}

fn without_user(config: &str, user: &str) -> String {
    config
        .split_inclusive('\n')
        .filter(|line| !line.contains(&format!("user: \"{user}\"")))
        .collect()
}

fn users(report: &Value) -> Vec<&str> {
    report["users"].as_array().unwrap().iter().map(|user| user["user"].as_str().unwrap()).collect()
}

fn recipient() -> String {
    format!("--recipient {}", Identity::generate().recipient())
}

#[test]
fn issued_credential_is_encrypted_and_can_be_opened() {
    let project = Project::composed("");
    let key = project.ok(&["operator keygen ada.key"]);
    project.ok(&[ISSUE, "ada --recipient", &key]);
    let open = "credential open creds/person.ada.json.age --identity ada.key --out";
    assert_contains!(
        project.ok(&[open, "ada.json"]),
        "ada.json: credential of person ada for tls://"
    );
    assert_eq!([project.mode("ada.key"), project.mode("ada.json")], [0o600; 2]);
    assert_contains!(project.read("ada.json"), &project.certificate.fingerprint());
    assert_contains!(project.config(), project.login("ada.json").user());

    assert_contains!(project.ok(&[open, "ada.json"]), "(unchanged)");
    assert_contains!(project.fails(&[open, "mail.toml"]), "already exists", "--overwrite");
    assert_contains!(project.fails(&["operator keygen ada.key"]), "already exists");
    project.chmod("ada.key", 0o640);
    assert_contains!(project.fails(&[open, "other.json"]), "chmod 600 ada.key");

    let list = project.json(0, &[LIST]);
    assert_eq!(
        (&list["users"][5]["recipients"][0], &list["without_credential"]),
        (&json!(key.trim()), &json!(["person.bob"]))
    );
    project.assert_not_leaked(project.login("ada.json").password().expose());
    project.assert_not_leaked(project.read("ada.key").lines().last().unwrap());
}

#[test]
fn issue_rejects_invalid_requests_without_a_change() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    project.ok(&["operator keygen bob.key"]);
    let secret_key = project.read("bob.key").lines().last().unwrap().to_owned();
    symlink("person.ada.json", project.path("creds/person.bob.json")).unwrap();
    for (args, expected) in [
        ("ada --plain", "mesh credential rotate"),
        ("bob --plain", "not a regular file"),
        ("eve --plain", "no person eve"),
        ("a/../b --plain", "PERSON"),
        ("bob", "--recipient"),
        ("bob --recipient age1invalid", "not an age recipient"),
        (&format!("bob --recipient {secret_key}"), "this is a secret key"),
    ] {
        assert_contains!(project.fails_cleanly(&[ISSUE, args]), expected);
    }
    project.assert_not_leaked(&secret_key);
    project.unconfirmed(&[ROTATE, "ada"]);
    assert!(project.accepts(ADA_FILE));
}

#[test]
fn first_credential_is_withheld_until_the_reload() {
    let project = Project::composed("");
    let supervisor = project.silent_supervisor();
    assert_contains!(project.fails(&[ISSUE, ADA_PLAIN, "--timeout 10ms"]), "no reload within 10ms");
    assert!(!project.path(ADA_FILE).exists());
    drop(supervisor);
    project.ok(&[ISSUE, ADA_PLAIN]);
    assert!(project.accepts(ADA_FILE));
}

#[test]
fn rotation_changes_only_the_selected_user() {
    let project = Project::composed("");
    let config = project.config();
    let old = project.login(MAIL_FILE);
    assert_contains!(
        project.unconfirmed(&[ROTATE, "mail"]),
        "rotated n1.mail: creds/n1.mail.json\n"
    );
    assert!(project.accepts(MAIL_FILE) && project.login(MAIL_FILE) != old);
    assert_eq!(without_user(&project.config(), "mail.n1"), without_user(&config, "mail.n1"));
    assert_eq!(project.mode(MAIL_FILE), 0o600);
    project.assert_not_leaked(project.login(MAIL_FILE).password().expose());
}

#[test]
fn node_selection_excludes_revoked_users_and_realms() {
    let realm = "[[realms]]\nname = 'shop'\ngateways = ['n1']\noperators = ['n1']\n\
                 [[realms.components]]\nmodule = 'till'\nnodes = ['n1']";
    let project = Project::composed(realm);
    project.unconfirmed(&[REVOKE, "builder.n1"]);
    let report = project.json(1, &[ROTATE, "--node n1"]);
    assert_eq!(
        (users(&report), &report["skipped"][0]["user"]),
        (vec!["host.n1", "n1.mail"], &json!("builder.n1"))
    );
    assert_eq!(
        users(&project.json(1, &[REVOKE, "--node n1"])),
        ["builder.n1", "host.n1", "n1.mail"]
    );
    let output = project.ok(&[RESTORE, "--node n1"]);
    assert_contains!(output, "restored host.n1", "skipped builder.n1: it was revoked by name");
    assert!(!project.accepts("creds/builder.n1.json"));
    project.unconfirmed(&[ROTATE, "builder.n1"]);
    assert!(project.accepts("creds/builder.n1.json"));
}

#[test]
fn rotation_rejects_invalid_requests_without_a_change() {
    let project = Project::composed("");
    assert_contains!(project.fails_cleanly(&[ROTATE, "--node n9"]), "no node n9");
    assert_contains!(project.fails_cleanly(&[ROTATE, "mail.n1"]), "did you mean n1.mail?");
    project.unconfirmed(&[ROTATE, "host.n1", &recipient()]);
    assert_contains!(project.fails_cleanly(&[ROTATE, "host.n1"]), "would become plain");
    project.write(MAIL_FILE, project.read("creds/builder.n1.json"));
    assert_contains!(
        project.fails_cleanly(&[ROTATE, "n1.mail"]),
        "contains the credential of builder"
    );
}

#[test]
fn refused_reload_keeps_the_old_credential_valid() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let snapshot = || [project.config(), project.read(MAIL_FILE), project.read(ADA_FILE)];
    let before = snapshot();
    project.refuse_reload(&[ROTATE, "n1.mail"]);
    project.refuse_reload(&[ROTATE, "ada"]);
    project.refuse_reload(&[ROTATE, "ada", &recipient()]);
    assert_eq!(snapshot(), before);
}

#[test]
fn rotation_killed_during_the_reload_resumes() {
    let project = Project::composed("");
    project.kill_during_reload(&[ROTATE, "n1.mail"]);
    let staged = project.read(NEXT_FILE);
    assert!(project.accepts(NEXT_FILE) && project.mode(NEXT_FILE) == 0o600);
    assert_contains!(project.ok(&[LIST]), "a rotation was interrupted");
    project.ok(&[APPLY]);
    assert!(project.accepts(MAIL_FILE));

    project.unconfirmed(&[ROTATE, "n1.mail"]);
    assert!(project.accepts(MAIL_FILE) && project.read(MAIL_FILE) == staged);
    assert!(!project.ok(&[LIST]).contains("interrupted") && !project.path(NEXT_FILE).exists());
}

#[test]
fn revocation_cancels_an_interrupted_rotation() {
    let project = Project::composed("");
    for command in [ROTATE, REVOKE, RESTORE] {
        project.kill_during_reload(&[command, "n1.mail"]);
    }
    assert!(project.accepts(MAIL_FILE));
}

#[test]
fn encrypted_rotation_resumes_after_a_kill_and_removes_the_plain_file() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let key = project.ok(&["operator keygen ada.key"]);
    let command = [ROTATE, "ada --recipient", &key];
    project.kill_during_reload(&command);
    let config = project.config();
    project.unconfirmed(&command);
    project.ok(&["credential open creds/person.ada.json.age --identity ada.key --out new.json"]);
    assert!(project.accepts("new.json") && project.config() == config);
    assert!(!project.path(ADA_FILE).exists());
}

#[test]
fn stale_temporary_files_are_removed() {
    let project = Project::composed("");
    let stale =
        [".mesh/bus/.nats-server.conf", ".mesh/secrets/nats/.mail.n1.json", "creds/.a.json.age"];
    let foreign = [".mesh/bus/.notes.txt", ".mesh/secrets/nats/.notes.txt", "creds/.notes.txt"];
    let path = |name: &&str| project.path(&format!("{name}.abcdef.tmp"));
    for name in stale.iter().chain(&foreign) {
        File::create(path(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    project.unconfirmed(&[ROTATE, "n1.mail"]);
    assert!(
        !stale.iter().any(|name| path(name).exists())
            && foreign.iter().all(|name| path(name).exists())
    );
}

#[test]
fn revocation_survives_composing_until_it_is_restored() {
    let project = Project::composed("");
    let config = project.config();
    assert_contains!(
        project.fails_cleanly(&[REVOKE, "n1.mail controller"]),
        "cannot revoke controller"
    );
    assert_contains!(project.fails_cleanly(&[REVOKE, "person.eve"]), "no user person.eve");

    project.unconfirmed(&[REVOKE, "n1.mail"]);
    assert_eq!(project.config(), without_user(&config, "mail.n1"));
    project.ok(&[APPLY]);
    assert!(!project.accepts(MAIL_FILE));
    assert_contains!(project.unconfirmed(&[REVOKE, "n1.mail"]), "revoked n1.mail (unchanged)");
    project.ok(&[RESTORE, "n1.mail"]);
    assert_eq!(project.config(), config);

    project.ok(&[ISSUE, ADA_PLAIN]);
    project.unconfirmed(&[REVOKE, "person.ada"]);
    assert_contains!(project.fails_cleanly(&[ISSUE, ADA_PLAIN]), "is revoked", "credential rotate");
}

#[test]
fn revocation_works_with_invalid_mesh_files_and_records() {
    let project = Project::composed("");
    let mesh = project.edit("mesh.toml", "nodes", "invalid");
    project.write(".mesh/secrets/nats/host.n1.json", "{");
    fs::remove_file(project.path(".mesh/secrets/nats/mail.n1.json")).unwrap();
    let snapshot = project.edit(".mesh/applied.json", "nodes", "invalid");
    project.unconfirmed(&[REVOKE, "--node n1"]);
    project.write(".mesh/applied.json", snapshot);
    project.unconfirmed(&[REVOKE, "n1.mail"]);
    assert!(!project.config().contains(".n1\""), "{}", project.config());

    project.write("mesh.toml", mesh);
    project.ok(&[APPLY]);
    assert!(!project.accepts(MAIL_FILE));
    assert_contains!(
        project.fails_cleanly(&[RESTORE, "builder.n1 host.n1"]),
        "no verifier is stored for host.n1"
    );
    assert_contains!(project.ok(&[RESTORE, "--node n1"]), "restored builder.n1", "skipped host.n1");
}

#[test]
fn revocation_is_recorded_if_the_configuration_was_edited() {
    let project = Project::composed("");
    project.edit(".mesh/bus/nats-server.conf", "{ user: \"mail.n1\"", "{ \"user\": \"mail.n1\"");
    let edited = project.config();
    assert_contains!(project.fails(&[REVOKE, "n1.mail"]), "was edited", "mesh apply");
    assert_eq!((project.config(), project.state("mail.n1")), (edited, Some(State::Revoked)));
}

#[test]
fn changes_wait_for_a_locked_store() {
    let project = Project::composed("");
    let mail = "n1.mail";
    for command in [[ISSUE, ADA_PLAIN], [ROTATE, mail], [RESTORE, mail], [REVOKE, mail]] {
        let store = project.store();
        let mut child =
            project.command(&command).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let note = BufReader::new(child.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        assert_contains!(note, "waiting up to 150s", "(test)");
        drop(store);
        assert!(child.wait().unwrap().code() < Some(2), "{command:?}");
    }
    assert!(!project.accepts(MAIL_FILE));
}

#[test]
fn invalidated_secrets_are_removed_from_the_fallback_configuration() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let mut expected = project.config();
    project.write(".mesh/bus/running.conf", &expected);
    let mut assert_removed = |user| {
        expected = without_user(&expected, user);
        assert_eq!(project.read(".mesh/bus/running.conf"), expected, "{user}");
    };
    project.write(".mesh/bus/nats-server.conf", "{");
    project.fails(&[REVOKE, "host.n1"]);
    assert_removed("host.n1");
    fs::remove_file(project.bus().composed_file()).unwrap();
    project.unconfirmed(&[REVOKE, "builder.n1"]);
    assert_removed("builder.n1");
    project.unconfirmed(&[ROTATE, "n1.mail"]);
    assert_removed("mail.n1");
    project.edit("mesh.toml", ADA, "");
    project.ok(&[APPLY]);
    assert_removed("person.ada");

    // The account of the streams cannot be left without a user.
    project.unconfirmed(&[ROTATE, "controller"]);
    assert!(!project.path(".mesh/bus/running.conf").exists());
}

#[test]
fn unreadable_fallback_blocks_every_change() {
    let project = Project::composed("");
    project.unconfirmed(&[REVOKE, "builder.n1"]);
    fs::create_dir(project.path(".mesh/bus/running.conf")).unwrap();
    for command in [[APPLY, ""], [ROTATE, "n1.mail"], [RESTORE, "builder.n1"], [ISSUE, ADA_PLAIN]] {
        assert_contains!(project.fails_cleanly(&command), "running.conf", "remove the file");
    }
}

#[test]
fn removed_users_do_not_regain_access_when_added_again() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let mesh = project.edit("mesh.toml", ADA, "");
    project.edit("mesh.toml", MAIL_ASSIGNMENT, "");
    assert_eq!(project.apply(0)["deactivated"], json!(["n1.mail", "person.ada"]));
    assert_contains!(project.fails_cleanly(&[RESTORE, "n1.mail"]), "no user n1.mail");

    project.write("mesh.toml", mesh);

    project.write("old.json", project.read(MAIL_FILE));
    project.ok(&[APPLY]);
    assert!(
        project.accepts(MAIL_FILE) && !project.accepts("old.json") && !project.accepts(ADA_FILE)
    );
    project.ok(&[RESTORE, "person.ada"]);
    assert!(project.accepts(ADA_FILE));
}

#[test]
fn store_errors_have_hints_and_corrupt_records_are_not_replaced() {
    let project = Project::composed("");
    project.chmod(".mesh/secrets/nats", 0o755);
    assert_contains!(project.fails(&[REVOKE, "n1.mail"]), "mode 755", "chmod 700");
    project.chmod(".mesh/secrets/nats", 0o700);
    project.write(".mesh/secrets/nats/mail.n1.json", "{");
    assert_contains!(
        project.run(1, &[LIST]),
        "corrupt: .mesh/secrets/nats/mail.n1.json: truncated"
    );
    for command in [[APPLY, ""], [ISSUE, ADA_PLAIN]] {
        assert_contains!(
            project.fails_cleanly(&command),
            ".mesh/secrets/nats/mail.n1.json: truncated"
        );
    }
}

#[test]
fn unapplied_edit_does_not_affect_a_rotation() {
    let project = Project::composed("");
    project.write("mail.toml", "name = ");
    assert_contains!(project.fails_cleanly(&[APPLY]), "mail.toml:");
    assert_contains!(project.unconfirmed(&[ROTATE, "host.n1"]), "until `mesh apply`");
    assert!(project.accepts(MAIL_FILE));
}

#[test]
fn credentials_follow_their_directory() {
    let project = Project::composed("");
    project.edit("mesh.toml", "'creds'", "'etc/mesh'");
    assert_contains!(project.ok(&[APPLY]), "restart the modules");
    assert!(project.accepts("etc/mesh/host.n1.json"));
    assert_contains!(project.unconfirmed(&[ROTATE, "mail"]), "etc/mesh/n1.mail.json");
    fs::remove_file(project.path("etc/mesh/n1.mail.json")).unwrap();
    assert_contains!(project.ok(&[APPLY]), "no credential file for n1.mail");
}

#[test]
fn audit_log_has_each_change_survives_a_restore_and_reaches_a_new_machine() {
    let project = Project::composed("");
    project.ok(&["controller backup backup"]);
    project.ok(&["operator keygen ada.key"]);
    let secret = project.read("ada.key").lines().last().unwrap().to_owned();
    project.fails(&[ROTATE, "mail --recipient", &secret]);
    project.kill_during_reload(&[REVOKE, "mail"]);
    for reading in [LIST, "apply --dry-run"] {
        project.ok(&[reading]);
    }
    project.ok(&["controller restore backup"]);

    let read = |project: &Project| {
        let log = project.read(".mesh/audit.jsonl");
        Vec::from_iter(log.lines().map(|line| {
            let entry: Value = serde_json::from_str(line).unwrap();
            assert!(entry["time"].is_string() && entry["uid"].is_u64() && entry["machine"] != "");
            let arguments: Vec<String> =
                serde_json::from_value(entry["arguments"].clone()).unwrap();
            format!("{}: {}", arguments.join(" "), entry["result"].as_str().unwrap())
        }))
    };
    let expected = [
        "apply --yes: started",
        "apply --yes: succeeded",
        "credential rotate mail --recipient ***: started",
        "credential rotate mail --recipient ***: failed",
        "credential revoke mail: started",
        "controller restore backup: started",
        "controller restore backup: succeeded",
    ];
    assert_eq!(read(&project), expected);
    assert_eq!(project.mode(".mesh/audit.jsonl"), 0o600);

    let other = Project::new("");
    other.ok(&["controller restore", project.path("backup").to_str().unwrap()]);
    assert_eq!(read(&other)[..2], expected[..2]);
}

#[test]
fn options_that_seem_to_select_another_mesh_are_pointed_out() {
    let project = Project::composed("");
    let mut list = project.command(&["credential list --mesh ."]);
    let output = list.env("MESH_DIR", "other").output().unwrap();
    assert_contains!(text(&output.stderr), "using MESH_DIR instead of ./.mesh");
    assert_contains!(project.fails(&["node keygen --mesh ."]), "--host-dir");
}
