//! `mesh perm`.

use serde_json::json;

use super::*;

const GUIDE: &str = include_str!("../../../../../docs/guides/permissions.md");

/// Returns a project with the files from the guide.
fn guide_project() -> Project {
    let project = Project::new("");
    for block in GUIDE.split("```toml ").skip(1) {
        let (name, content) = block.split("```").next().unwrap().split_once('\n').unwrap();
        project.write(name, content);
    }
    project
}

#[test]
fn guide_shows_the_actual_output() {
    let project = guide_project();
    let blocks: Vec<_> = GUIDE.split("```console\n$ mesh ").skip(1).collect();
    assert!(blocks.len() >= 6);
    for block in blocks {
        let (command, expected) = block.split("```").next().unwrap().split_once('\n').unwrap();
        let (command, code) = command.split_once("   # exit ").unwrap_or((command, "0"));
        assert_eq!(project.run(code.parse().unwrap(), &[command]), expected, "{command}");
    }
}

#[test]
fn queries_have_stable_exit_codes_and_hints() {
    let project = guide_project();
    for (args, code, expected) in [
        ("can-i person.ada publish mesh.tools.vault.provision_grant", 1, "(denied)"),
        ("can-i n1.mail publish mesh.events.mail.letter.sent --reply _R_.a", 1, "reserved reply"),
        ("can-i n1.vault subscribe mesh.tools.vault.open --group serve --mesh .", 0, "yes"),
        ("can-i n1.vault subscribe mesh.tools.vault.open", 1, "only in queue group serve"),
        ("can-i n1.mail publish mesh.events.*", 2, "wildcards"),
        ("can-i n1.mail publish mesh.a --group g", 2, "invalid option"),
        ("can-i n1.mail subscribe mesh.a --group g.g", 2, "invalid queue group"),
        ("can-i n1.mail publish mesh.a --mesh mail.toml", 2, "hint"),
        ("can-i mail publish mail.letter.sent", 0, "yes: n1.mail"),
        ("can-i mail subscribe vault.opened", 0, "may consume vault.opened"),
        ("can-i bob subscribe vault.opened", 1, "may not consume"),
        ("can-i bob publish vault.open", 0, "calls the tool"),
        ("can-i n2.vault subscribe vault.open", 0, "serves the tool"),
        ("can-i mail publish mail.letter.snet", 2, "no event or tool"),
        ("who vault.opened", 0, "n1.mail may consume"),
        ("who vault.closed", 2, "no event or tool"),
        ("explain vault", 2, "n1.vault or n2.vault"),
        ("explain mail.n1", 2, "did you mean n1.mail?"),
        ("explain n2.mail", 2, "did you mean n1.mail?"),
        ("explain controller-edge --json", 0, r#""schema":"mesh.perm.permissions/1""#),
        ("who _INBOX.>", 0, "no user may"),
        ("who mesh.tools.vault.open --json", 0, r#""user":"n2.vault""#),
        ("diff . mesh.toml", 0, "unchanged"),
        ("diff next.toml mesh.toml", 0, "not widened"),
        ("diff mesh.toml store", 2, "hint"),
    ] {
        assert_contains!(project.run(code, &["perm", args]), expected);
    }
}

#[test]
fn invalid_manifest_affects_only_its_module() {
    let project = Project::new("");
    project.edit("mail.toml", "'sent'", "'s e n t'");
    assert_contains!(
        project.fails(&["perm explain n1.mail"]),
        "its manifest is invalid",
        "mail.toml:3:10"
    );
    assert_contains!(project.ok(&["perm explain host.n1"]), "invalid manifest: mail.toml:3:10");
}

#[test]
fn diff_reports_changed_consumers() {
    let old = Project::new("");
    let new = Project::new("");
    let diff = |code| new.json(code, &["perm diff", old.dir.path().to_str().unwrap(), "."]);
    old.edit("mail.toml", "'mail.sent'", "'mail.sent', 'mail.lost'");
    assert_eq!(diff(0)["changed_consumers"], json!(["EVENTS/n1_mail"]));
    new.edit("mail.toml", "'mail.sent'", "'mail.lost', 'mail.sent'");
    assert_eq!(diff(0)["changed_consumers"], json!([]));
    new.edit("mail.toml", "['sent'", "['bounced', 'sent'");
    assert_eq!(diff(1)["users"][0]["granted"][0]["affects"], "mesh.events.mail.bounced");
    old.edit("mesh.toml", ADA, "");
    let ada = &diff(1)["users"][1];
    assert_eq!((&ada["user"], &ada["removed"]), (&json!("person.ada"), &json!([])));
}

#[test]
fn diff_fails_for_invalid_files_and_counts_a_new_place_for_secrets() {
    let adopted = format!("[bus.adopted]\nurl = 'tls://h'\nfingerprint = '{:064}'\n", 0);
    let [old, new] = [(); 2].map(|()| {
        let project = Project::new("");
        let mesh = project.read("mesh.toml");
        project.write("mesh.toml", format!("{}{adopted}", mesh.split("[bus]").next().unwrap()));
        project
    });
    for (file, from, to, code, expected) in [
        ("mail.toml", "emits", "emitz", 2, "mail.toml:3"),
        ("mail.toml", "emits", "calls = ['x.y']\nemits", 2, "invalid manifests"),
        ("mesh.toml", "'mail.toml'", "'missing.toml'", 2, "missing.toml"),
        ("mesh.toml", "'creds'", "'/srv/www'", 1, "credentials: from creds to /srv/www"),
        ("mesh.toml", "credentials = 'creds'", "", 0, "to the default"),
        ("mesh.toml", "url =", "accounts = '/srv/www/a'\nurl =", 1, "bus.adopted.accounts"),
    ] {
        let original = new.edit(file, from, to);
        assert_contains!(
            new.run(code, &["perm diff", old.dir.path().to_str().unwrap(), "."]),
            expected
        );
        new.write(file, original);
    }
}

#[test]
fn diff_and_apply_agree_on_what_a_run_table_widens() {
    let project = Project::composed("");
    project.write("own", "s3cr3t");
    project.write("other", "s3cr3t");
    let with_key = |file| format!("{{ command = ['b'], env.KEY.file = '{file}' }}");
    for (run, link, code, expected) in [
        ("{ command = ['a'] }".to_owned(), "own", 1, r#"start mail on its hosts, as ["a"]"#),
        ("{ command = ['b'] }".to_owned(), "own", 0, r#"the command of mail, which runs ["b"]"#),
        (with_key("./own"), "own", 1, "the content of the file own"),
        (with_key("link"), "own", 1, "change the env of mail"),
        (with_key("link"), "own", 0, "permissions are unchanged"),
        (with_key("link"), "other", 1, "the content of the file other"),
    ] {
        // A checkout has links, but no secrets.
        let base = project.copy();
        drop(fs::remove_file(base.path("own")));
        drop(fs::remove_file(project.path("link")));
        std::os::unix::fs::symlink(link, project.path("link")).unwrap();
        project.write("mail.toml", format!("{MAIL}run = {run}"));
        let diff = project.run(code, &["perm diff", base.dir.path().to_str().unwrap(), "."]);
        assert_contains!(diff, expected, "does not vet");
        assert_contains!(project.run(code, &["apply"]), expected);
        project.ok(&[APPLY]);
    }
}

#[test]
fn apply_issues_missing_credentials_once() {
    let project = Project::new("");
    project.write(MAIL_FILE, "other content");
    assert_contains!(project.fails(&[APPLY]), "did not issue");
    fs::remove_file(project.path(MAIL_FILE)).unwrap();
    assert_eq!(project.store().records().len(), 0);

    let report = project.apply(0);
    let issued = report["issued"].as_array().unwrap();
    let config = project.config();
    assert_eq!((issued.len(), &report["activation"]), (5, &json!("no-server")));
    for file in issued.iter().map(|issued| issued["file"].as_str().unwrap()) {
        let login = project.login(file);
        assert!(
            !config.contains(login.password().expose())
                && !report.to_string().contains(login.password().expose())
        );
        assert_eq!(project.mode(file), 0o600);
    }
    assert_eq!(project.ok(&[APPLY]).matches("warning: ").count(), 1);
    assert_eq!(project.config(), config);
}

#[test]
fn export_needs_a_mesh_without_nodes_is_private_and_follows_no_link() {
    let project = Project::new("[[realms]]\nname = 'r'\ngateways = ['g']");
    assert_contains!(project.fails(&["bus export own.conf"]), "`mesh up`", "adoption.md");
    assert!(!project.path("creds").exists());

    let mesh = project.read("mesh.toml");
    project.write("mesh.toml", format!("nodes = []\n{}", &mesh[mesh.find("[bus]").unwrap()..]));
    project.ok(&[APPLY]);
    project.ok(&["bus export own.conf"]);
    assert_eq!((project.mode("own.conf"), project.read("own.conf")), (0o600, project.config()));
    std::os::unix::fs::symlink("own.conf", project.path("link.conf")).unwrap();
    assert_contains!(project.fails(&["bus export link.conf"]), "not a regular file");
}

#[test]
fn users_cannot_share_a_credential_file() {
    let project = Project::new(
        "[[realms]]\nname = 'r'\ngateways = ['g']\ncomponents = [{ module = 'cc', nodes = ['mail'] }]",
    );
    project.ok(&["check"]);
    project.edit("mesh.toml", "'n1'", "'cc-local'");
    assert_contains!(project.run(1, &["check"]), "user cc-local.mail is already defined");
}
