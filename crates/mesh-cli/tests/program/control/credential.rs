//! Issuing, rotating, revoking and restoring credentials without a server.

use std::os::unix::fs::symlink;
use std::time::SystemTime;

use mesh_bus::digest::Digest;
use mesh_bus::dir::{Outcome, ReloadReport};
use mesh_bus::secrets::Identity;
use mesh_core::time::Timestamp;
use serde_json::json;

use super::*;

const ADA_PLAIN: &str = "ada --plain --out ada.json";
const NEXT_FILE: &str = "creds/n1.mail.json.next";
const ROTATE_STORE_ONLY: &str = "credential rotate --store store --store-only --credentials creds --certificate bus/tls/cert.pem";

impl Project {
    /// Returns whether the composed configuration accepts the password in a credential file.
    fn accepts(&self, file: &str) -> bool {
        let (login, config) = (self.login(file), self.config());
        let line =
            config.lines().find(|line| line.contains(&format!("user: \"{}\"", login.user())));
        line.is_some_and(|line| {
            bcrypt::verify(login.password().expose(), line.split('"').nth(3).unwrap()).unwrap()
        })
    }

    /// Runs a command and kills it while it waits for the reload.
    fn kill_during_reload(&self, parts: &[&str]) {
        let (_supervisor, before) = (self.silent_supervisor(), self.config());
        let mut child = self.command(parts).stdout(Stdio::piped()).spawn().unwrap();
        wait_until(|| self.config() != before);
        child.kill().unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout, b"");
    }

    /// Runs a command whose configuration the supervisor refuses.
    fn refuse_reload(&self, parts: &[&str]) {
        let (_supervisor, before) = (self.silent_supervisor(), self.config());
        let child = self.command(parts).stderr(Stdio::piped()).spawn().unwrap();
        wait_until(|| self.config() != before);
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
        let (before, output) = (snapshot(), self.fails(parts));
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
fn mesh_on_rabbitmq_has_no_default_store() {
    let project = Project::composed("");
    project.write(".mesh/rabbitmq/settings.json", "{}");
    fs::rename(project.path("store"), project.path(".mesh/secrets")).unwrap();
    fs::rename(project.path("bus"), project.path(".mesh/bus")).unwrap();
    for verb in ["revoke mail.n1", "rotate mail.n1", "restore mail.n1", "list"] {
        assert_contains!(project.fails(&["credential", verb]), "--store .mesh/rabbitmq/secrets");
    }
    assert_contains!(project.fails(&["operator issue", ADA_PLAIN]), ".mesh/rabbitmq/credentials");
    project.ok(&["credential revoke mail.n1 --store .mesh/secrets --bus .mesh/bus"]);
}

#[test]
fn issued_credential_is_encrypted_and_can_be_opened() {
    let project = Project::composed("");
    let key = project.ok(&["operator keygen ada.key"]);
    project.write("ada.age", project.ok(&[ISSUE, "ada --recipient", &key]));
    let open = "credential open ada.age --identity ada.key --out";
    assert_contains!(
        project.ok(&[open, "ada.json"]),
        "ada.json: credential of person ada for tls://"
    );
    assert_eq!([project.mode("ada.key"), project.mode("ada.json")], [0o600; 2]);
    assert_contains!(project.read("ada.json"), &project.certificate.fingerprint());
    assert_contains!(project.config(), project.login("ada.json").user());

    assert_contains!(project.ok(&[open, "ada.json"]), "(unchanged)");
    assert_contains!(project.fails(&[open, "mail.toml"]), "already exists", "--replace");
    assert_contains!(project.fails(&["operator keygen ada.key"]), "already exists");
    project.chmod("ada.key", 0o640);
    assert_contains!(project.fails(&[open, "other.json"]), "chmod 600 ada.key");

    let list = project.json(0, &[LIST, "--mesh mesh.toml"]);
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
    symlink("ada.json", project.path("link.json")).unwrap();
    for (args, expected) in [
        ("ada --plain --out new.json", "--rotate"),
        ("ada --rotate --plain --out ada.json", "--replace"),
        ("ada --rotate --plain --out link.json --replace", "not a regular file"),
        ("ada --rotate --plain --out missing/ada.json", "missing/ada.json"),
        ("eve --plain --out eve.json", "no person eve"),
        ("a/../b --plain --out eve.json", "PERSON"),
        ("bob", "--recipient"),
        ("bob --plain", "--out"),
        ("bob --recipient age1invalid", "not an age recipient"),
        (&format!("bob --recipient {secret_key}"), "this is a secret key"),
        ("bob --plain --out bob.json --url tls://u:hunter2@host", "without a user"),
        ("bob --plain --out bob.json --certificate missing.pem", "mesh bus certificate"),
    ] {
        assert_contains!(project.fails_cleanly(&[ISSUE, args]), expected);
    }
    project.assert_not_leaked(&secret_key);
    project.assert_not_leaked("hunter2");
    project.ok(&[ISSUE, ADA_PLAIN, "--rotate --replace"]);
    assert!(project.accepts("ada.json"));
}

#[test]
fn first_credential_is_withheld_until_the_reload() {
    let project = Project::composed("");
    let _supervisor = project.silent_supervisor();
    assert_contains!(project.fails(&[ISSUE, ADA_PLAIN, "--timeout 10ms"]), "no reload within 10ms");
    assert!(!project.path("ada.json").exists());
    assert_eq!(project.json(0, &[ISSUE, ADA_PLAIN, "--no-wait"])["applied"], "not-awaited");
    assert!(project.accepts("ada.json"));
}

#[test]
fn rotation_changes_only_the_selected_user() {
    let project = Project::composed("");
    let (config, old) = (project.config(), project.login(MAIL_FILE));
    assert_contains!(project.ok(&[ROTATE, "mail.n1"]), "rotated mail.n1: creds/n1.mail.json\n");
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
    project.ok(&[REVOKE, "builder.n1"]);
    let report = project.json(0, &[ROTATE, "--node n1"]);
    assert_eq!(
        (users(&report), &report["skipped"][0]["user"]),
        (vec!["host.n1", "mail.n1"], &json!("builder.n1"))
    );
    assert_eq!(
        users(&project.json(0, &[REVOKE, "--node n1"])),
        ["builder.n1", "host.n1", "mail.n1"]
    );
    let output = project.ok(&[RESTORE, "--node n1"]);
    assert_contains!(output, "restored host.n1", "skipped builder.n1: it was revoked by name");
    assert!(!project.accepts("creds/builder.n1.json"));
    project.ok(&[ROTATE, "builder.n1"]);
    assert!(project.accepts("creds/builder.n1.json"));
}

#[test]
fn rotation_rejects_invalid_requests_without_a_change() {
    let project = Project::composed("");
    assert_contains!(project.fails_cleanly(&[ROTATE, "--node n9"]), "no node n9");
    assert_contains!(project.fails_cleanly(&[ROTATE, "mail.n9"]), "no user mail.n9");
    project.ok(&[ROTATE, "host.n1", &recipient()]);
    assert_contains!(project.fails_cleanly(&[ROTATE, "host.n1"]), "would become plain");
    project.write(MAIL_FILE, project.read("creds/builder.n1.json"));
    assert_contains!(
        project.fails_cleanly(&[ROTATE, "mail.n1"]),
        "contains the credential of builder"
    );
}

#[test]
fn invalid_manifest_removes_no_account_unless_requested() {
    let project = Project::composed("");
    let config = project.config();
    project.write("mail.toml", "name = ");
    assert_contains!(project.fails_cleanly(&[ISSUE, ADA_PLAIN]), "mail.toml:", "--skip-invalid");
    assert_contains!(project.fails_cleanly(&[ROTATE, "host.n1"]), "--skip-invalid");
    for command in [&[ROTATE, "--skip-invalid"][..], &[ROTATE_STORE_ONLY]] {
        assert_contains!(
            project.fails_cleanly(&[command, &["--node n1"]].concat()),
            "mail.n1 has an active secret"
        );
    }
    assert_contains!(project.ok(&[LIST, "--mesh mesh.toml"]), "mail.n1: invalid-manifest");
    assert_contains!(project.run(1, &[COMPOSE]), "partly composed", "invalid manifest: mail.toml");
    assert_eq!(project.config(), without_user(&config, "mail.n1"));
    project.ok(&[ISSUE, ADA_PLAIN, "--skip-invalid"]);
    project.write("mail.toml", MAIL);
    project.ok(&[COMPOSE]);
    assert!(project.accepts(MAIL_FILE));
}

#[test]
fn refused_reload_keeps_the_old_credential_valid() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let snapshot = || [project.config(), project.read(MAIL_FILE), project.read("ada.json")];
    let before = snapshot();
    project.refuse_reload(&[ROTATE, "mail.n1"]);
    project.refuse_reload(&[ISSUE, ADA_PLAIN, "--rotate --replace"]);
    project.refuse_reload(&[ISSUE, "ada --rotate", &recipient()]);
    assert_eq!(snapshot(), before);
}

#[test]
fn rotation_killed_during_the_reload_resumes() {
    let project = Project::composed("");
    project.kill_during_reload(&[ROTATE, "mail.n1"]);
    let staged = project.read(NEXT_FILE);
    assert!(project.accepts(NEXT_FILE) && project.mode(NEXT_FILE) == 0o600);
    assert_contains!(project.ok(&[LIST]), "a rotation was interrupted");
    project.ok(&[COMPOSE]);
    assert!(project.accepts(MAIL_FILE));

    project.ok(&[ROTATE, "mail.n1"]);
    assert!(project.accepts(MAIL_FILE) && project.read(MAIL_FILE) == staged);
    assert!(!project.ok(&[LIST]).contains("interrupted") && !project.path(NEXT_FILE).exists());
}

#[test]
fn revocation_cancels_an_interrupted_rotation() {
    let project = Project::composed("");
    for command in [ROTATE, REVOKE, RESTORE] {
        project.kill_during_reload(&[command, "mail.n1"]);
    }
    assert!(project.accepts(MAIL_FILE));
}

#[test]
fn printed_credential_is_printed_again_after_a_kill() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let key = project.ok(&["operator keygen ada.key"]);
    let command = [ISSUE, "ada --rotate --recipient", &key];
    project.kill_during_reload(&command);
    let config = project.config();
    project.write("ada.age", project.ok(&command));
    project.ok(&["credential open ada.age --identity ada.key --out new.json"]);
    assert!(project.accepts("new.json") && project.config() == config);
    assert!(!project.path("store/.person.ada.next.age").exists());
}

#[test]
fn unconfirmed_rotation_keeps_a_copy_of_the_old_credential() {
    let project = Project::composed("");
    let _supervisor = project.silent_supervisor();
    for command in [&format!("{ROTATE} --no-wait"), ROTATE_STORE_ONLY] {
        let old = project.read(MAIL_FILE);
        assert_contains!(project.ok(&[command, "mail.n1"]), "n1.mail.json.before");
        assert_eq!(project.read("creds/n1.mail.json.before"), old);
    }
    assert!(project.accepts("creds/n1.mail.json.before") && !project.accepts(MAIL_FILE));
}

#[test]
fn stale_temporary_files_are_removed() {
    let project = Project::composed("");
    let stale = ["bus/.nats-server.conf", "store/.mail.n1.json", "creds/.a.json.age"];
    let foreign = ["bus/.notes.txt", "store/.notes.txt", "creds/.notes.txt"];
    let path = |name: &&str| project.path(&format!("{name}.abcdef.tmp"));
    for name in stale.iter().chain(&foreign) {
        File::create(path(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    project.ok(&[ROTATE, "mail.n1"]);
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
        project.fails_cleanly(&[REVOKE, "mail.n1 controller"]),
        "cannot revoke controller"
    );
    assert_contains!(
        project.fails_cleanly(&[REVOKE, "person.ada"]),
        "person.ada has no credential"
    );
    assert_contains!(
        project.fails_cleanly(&["credential revoke mail.n1 --store store --bus typo"]),
        "no such directory"
    );
    project.ok(&[REVOKE, "mail.n1"]);
    assert_eq!(project.config(), without_user(&config, "mail.n1"));
    assert_contains!(project.ok(&[COMPOSE, "--credentials creds"]), "(unchanged)");
    assert_contains!(project.ok(&[REVOKE, "mail.n1"]), "revoked mail.n1 (unchanged)");
    project.ok(&[RESTORE, "mail.n1"]);
    assert_eq!(project.config(), config);

    project.ok(&[ISSUE, ADA_PLAIN]);
    project.ok(&[REVOKE, "person.ada"]);
    assert_contains!(
        project.fails_cleanly(&[ISSUE, ADA_PLAIN, "--replace"]),
        "is revoked",
        "--rotate"
    );
}

#[test]
fn revocation_works_with_invalid_mesh_files_and_records() {
    let project = Project::composed("");
    let mesh = project.edit("mesh.toml", "nodes", "invalid");
    project.write("store/host.n1.json", "{");
    fs::remove_file(project.path("store/mail.n1.json")).unwrap();
    project.ok(&[REVOKE, "--node n1"]);
    project.ok(&[REVOKE, "mail.n1"]);
    assert!(!project.config().contains(".n1\""), "{}", project.config());

    project.write("mesh.toml", mesh);
    assert_contains!(project.ok(&[COMPOSE, "--credentials creds"]), "(unchanged)");
    assert_contains!(
        project.fails_cleanly(&[RESTORE, "builder.n1 host.n1"]),
        "no verifier is stored for host.n1"
    );
    assert_contains!(project.ok(&[RESTORE, "--node n1"]), "restored builder.n1", "skipped host.n1");
}

#[test]
fn revocation_is_recorded_if_the_configuration_was_edited() {
    let project = Project::composed("");
    project.edit("bus/nats-server.conf", "{ user: \"mail.n1\"", "{ \"user\": \"mail.n1\"");
    let edited = project.config();
    assert_contains!(project.fails(&[REVOKE, "mail.n1"]), "was edited", "mesh perm compose");
    assert_eq!((project.config(), project.state("mail.n1")), (edited, Some(State::Revoked)));
}

#[test]
fn changes_wait_for_a_locked_store() {
    let project = Project::composed("");
    let mail = "mail.n1";
    for command in [[ISSUE, ADA_PLAIN], [ROTATE, mail], [RESTORE, mail], [REVOKE, mail]] {
        let store = project.store();
        assert_contains!(project.fails(&[LIST]), "locked by process");
        let mut child =
            project.command(&command).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let note = BufReader::new(child.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        assert_contains!(note, "waiting up to 60s", "(test)");
        drop(store);
        assert!(child.wait().unwrap().success(), "{command:?}");
    }
    assert!(!project.accepts(MAIL_FILE));
}

#[test]
fn invalidated_secrets_are_removed_from_the_fallback_configuration() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let mut expected = project.config();
    project.write("bus/running.conf", &expected);
    let mut assert_removed = |user| {
        expected = without_user(&expected, user);
        assert_eq!(project.read("bus/running.conf"), expected, "{user}");
    };
    project.write("bus/nats-server.conf", "{");
    project.fails(&[REVOKE, "host.n1"]);
    assert_removed("host.n1");
    fs::remove_file(project.bus().composed_file()).unwrap();
    project.ok(&[REVOKE, "builder.n1"]);
    assert_removed("builder.n1");
    project.ok(&[ROTATE, "mail.n1"]);
    assert_removed("mail.n1");
    project.edit("mesh.toml", ADA, "");
    project.ok(&[COMPOSE]);
    assert_removed("person.ada");
}

#[test]
fn unreadable_fallback_blocks_every_change() {
    let project = Project::composed("");
    project.ok(&[REVOKE, "builder.n1"]);
    fs::create_dir(project.path("bus/running.conf")).unwrap();
    for command in [[COMPOSE, ""], [ROTATE, "mail.n1"], [RESTORE, "builder.n1"], [ISSUE, ADA_PLAIN]]
    {
        assert_contains!(project.fails_cleanly(&command), "running.conf", "remove the file");
    }
}

#[test]
fn removed_users_do_not_regain_access_when_added_again() {
    let project = Project::composed("");
    project.ok(&[ISSUE, ADA_PLAIN]);
    let mesh = project.edit("mesh.toml", ADA, "");
    project.edit("mesh.toml", MAIL_ASSIGNMENT, "");
    project.run(1, &[COMPOSE, "--check"]);
    project.ok(&["perm compose --store store --out preview.conf"]);
    assert_contains!(project.ok(&[LIST, "--mesh mesh.toml"]), "mail.n1: absent", "host.n1: live");
    assert_eq!(project.json(0, &[COMPOSE])["deactivated"], json!(["mail.n1", "person.ada"]));
    assert_contains!(project.fails_cleanly(&[RESTORE, "mail.n1"]), "no user mail.n1");

    project.write("mesh.toml", mesh);
    assert_contains!(
        project.fails_cleanly(&[COMPOSE]),
        "no secret for mail.n1",
        "credential restore"
    );
    project.write("old.json", project.read(MAIL_FILE));
    project.ok(&[COMPOSE, "--credentials creds --replace"]);
    assert!(
        project.accepts(MAIL_FILE) && !project.accepts("old.json") && !project.accepts("ada.json")
    );
    project.ok(&[RESTORE, "person.ada"]);
    assert!(project.accepts("ada.json"));
}

#[test]
fn file_of_another_mesh_needs_rebind_store() {
    let project = Project::composed("");
    project.edit("mesh.toml", "[bus]", "[bus]\nname = 'other'");
    for command in [[COMPOSE, ""], [ROTATE, "mail.n1"], [RESTORE, "mail.n1"], [ISSUE, ADA_PLAIN]] {
        assert_contains!(project.fails_cleanly(&command), "belongs to bus `bus`", "--rebind-store");
    }
    project.ok(&[COMPOSE, "--rebind-store"]);
    project.ok(&[ROTATE, "mail.n1"]);
}

#[test]
fn store_errors_have_hints_and_corrupt_records_are_not_replaced() {
    let project = Project::composed("");
    assert_contains!(project.fails(&["credential list --store missing"]), "mkdir -m 700");
    project.chmod("store", 0o750);
    assert_contains!(project.fails(&[REVOKE, "mail.n1"]), "mode 750", "chmod 700");
    project.chmod("store", 0o700);
    project.write("store/mail.n1.json", "{");
    assert_contains!(project.run(1, &[LIST]), "corrupt: store/mail.n1.json: truncated");
    for command in [[COMPOSE, ""], [COMPOSE, "--credentials creds --replace"], [ISSUE, ADA_PLAIN]] {
        assert_contains!(project.fails_cleanly(&command), "store/mail.n1.json: truncated");
    }
}

#[test]
fn rabbitmq_credentials_follow_the_virtual_host_and_the_legacy_marks() {
    let project = Project::new("");
    let compose = "perm compose --store store --out bus --format rabbit --credentials creds";
    assert_contains!(project.fails(&[compose]), "amqps://");
    let url = "--url amqps://bus/first";
    assert_contains!(project.fails(&[compose, url, "--vhost other"]), "--url is first");
    project.ok(&[compose, url]);
    let read = |file| serde_json::from_str::<Value>(&project.read(file)).unwrap();
    let before = read("creds/n1.mail.json");

    fs::remove_file(project.path("creds/person.bob.json")).unwrap();
    project.edit("mesh.toml", "module = 'mail'", "legacy = true, module = 'mail'");
    assert_contains!(project.ok(&[compose]), "cannot update the credential of person.bob");
    assert_eq!(read("bus/rabbitmq-definitions.json")["vhosts"][0]["name"], "first");
    let after = read("creds/n1.mail.json");
    assert_eq!((&after["url"], &after["fingerprint"]), (&before["url"], &before["fingerprint"][0]));
    assert_eq!(read("creds/person.ada.json")["legacy"][0], "mail");
    project.ok(&[ROTATE_STORE_ONLY, "person.bob", url]);
    assert_eq!(read("creds/person.bob.json")["legacy"][0], "mail");

    project.edit("mesh.toml", "legacy = true, ", "");
    project.ok(&[compose]);
    assert_eq!(read("creds/n1.mail.json"), before);
}

#[test]
fn rabbitmq_credentials_are_managed_in_the_store_only() {
    let project = Project::new("");
    let (compose, url) =
        ("perm compose --store store --out bus --format rabbit", "--url amqps://bus/mesh");
    let report = project.json(0, &[compose, url, "--credentials creds"]);
    let issued: Vec<_> =
        report["issued"].as_array().unwrap().iter().map(|file| &file["user"]).collect();
    assert_eq!(
        issued,
        ["builder.n1", "substrate", "host.n1", "n1.mail", "person.ada", "person.bob"]
    );
    assert_eq!(project.mode("bus/rabbitmq-definitions.json"), 0o600);
    assert_contains!(project.fails(&[COMPOSE]), "another kind of broker");
    assert_contains!(project.fails(&[ROTATE, "n1.mail"]), "--store-only");
    let definitions = || {
        project.ok(&[compose]);
        project.read("bus/rabbitmq-definitions.json")
    };

    let first = definitions();
    project.ok(&[ROTATE_STORE_ONLY, "n1.mail", url]);
    let rotated = definitions();
    assert_ne!(rotated, first);
    let commands =
        "rabbitmqctl delete_user n1.mail\n  rabbitmqctl close_all_user_connections n1.mail";
    assert_contains!(
        project.ok(&["credential revoke n1.mail --store store --store-only"]),
        commands
    );
    assert_contains!(project.ok(&[LIST]), commands);
    assert!(!definitions().contains("\"n1.mail\""));
    project.ok(&["credential restore n1.mail --store store --store-only"]);
    assert_eq!(definitions(), rotated);
    project.edit("mesh.toml", MAIL_ASSIGNMENT, "");
    assert_contains!(project.ok(&[compose]), "deactivated n1.mail", commands);
}
