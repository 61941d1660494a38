//! `mesh bus certificate`, `mesh bus genesis` and `mesh status`.

use mesh_bus::secrets::certificate_fingerprint;
use mesh_core::manifest::ONE_ACCOUNT_SENTENCE;
use mesh_core::message::Message;
use mesh_core::port::AppendOptions;
use serde_json::json;

use super::*;

#[test]
fn certificate_is_private_and_never_replaced() {
    let project = Project::new("");
    let output = project.ok(&["bus certificate new/tls --name bus.example --name 10.0.0.1"]);
    let files = || ["new/tls/cert.pem", "new/tls/key.pem"].map(|name| project.read(name));
    let before = files();
    assert_eq!(output, format!("{}\n", certificate_fingerprint(before[0].as_bytes()).unwrap()));
    assert_eq!(
        ["new", "new/tls", "new/tls/key.pem"].map(|name| project.mode(name)),
        [0o700, 0o700, 0o600]
    );
    assert_contains!(project.fails(&["bus certificate new/tls"]), "key.pem");
    assert_eq!(files(), before);
    assert_contains!(project.fails(&["bus certificate other --name b\u{fc}s"]), "--name");
}

#[test]
fn invalid_arguments_are_rejected_before_connecting() {
    let project = Project::new("");
    for (args, expected) in [
        ("--retire ORDERS/n1_a", "unknown stream"),
        ("--retire n1_a", "expected STREAM/CONSUMER"),
        ("--reconcile --accept EVENTS", "expected OBJECT.FIELD"),
        ("--reconcile --accept EVENTS.retention", "cannot approve retention"),
        ("--reconcile --accept EVENTS.discards", "expected one of"),
        ("--reconcile --accept EVENT.discard", "no stream or consumer EVENT"),
        ("--reconcile --accept EVENTS/n1_b.filters", "no stream or consumer EVENTS/n1_b"),
        ("--accept EVENTS.discard", "--reconcile"),
        ("--dry-run --reconcile", "cannot be used with"),
        ("--discard-pending", "--retire"),
        ("", "controller.json"),
    ] {
        assert_contains!(project.fails(&[GENESIS, args]), expected);
    }
    assert_contains!(project.fails(&["status"]), "no controller credential");
}

#[test]
fn status_without_a_server_reports_local_problems() {
    let project = Project::composed("");
    project.chmod("creds/controller.json", 0o444);
    assert_contains!(project.fails(&[STATUS]), "mesh bus run", "chmod 400");
    project.write("bus/reload.json", "{");
    assert_contains!(project.fails(&[STATUS]), "reload.json", "corrupt");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn genesis_and_status_follow_the_mesh_files() {
    let project = Project::composed("");
    let supervisor = project.start();
    for user in ["n1.mail", "controller-edge"] {
        let credential = format!("--credential creds/{user}.json");
        assert_contains!(project.fails(&["bus genesis", &credential]), "controller's credential");
        assert_contains!(project.fails(&["status", &credential]), "controller's credential");
    }
    assert_contains!(project.run(1, &[GENESIS, "--dry-run"]), "missing EVENTS\n", "0 created");
    assert_contains!(project.run(1, &[STATUS]), "warning: EVENTS/n1_mail is missing");
    assert_contains!(project.ok(&[GENESIS]), "created EVENTS\n", "ok: 10 created");
    assert_contains!(project.ok(&[STATUS]), "\nhealthy\n");
    assert_eq!(project.json(0, &[STATUS])["server"]["live"], true);

    // The first update after a restart must not be reported as blocked.
    drop(supervisor);
    let _supervisor = project.start();
    project.edit("mail.toml", "'mail.sent'", "'mail.*'");
    project.edit("mesh.toml", "[bus]", "[bus]\nevents.max_bytes = 536870912");
    assert_contains!(project.run(1, &[GENESIS]), "reconcilable EVENTS: max_bytes");
    assert_contains!(project.ok(&[GENESIS, "--reconcile"]), "reconciled EVENTS/n1_mail: filters");

    let mail = project.connect(MAIL_FILE).await.unwrap();
    let event = Message::new("mesh.events.mail.sent".parse().unwrap(), "1");
    mail.streams().unwrap().append(event, AppendOptions::default()).await.unwrap();
    project.write("mail.toml", "name = ");
    assert_eq!(project.json(1, &[GENESIS])["unmanaged"][0]["manifest_invalid"], true);
    assert_contains!(project.run(1, &[STATUS]), "warning: invalid manifest: mail.toml");

    project.edit("mesh.toml", MAIL_ASSIGNMENT, "");
    wait_until(|| project.json(0, &[GENESIS])["unmanaged"][0]["pending"] == 1);
    let retire = "--retire EVENTS/n1_mail";
    assert_contains!(
        project.run(1, &[GENESIS, retire]),
        "kept EVENTS/n1_mail: the consumer has 1 pending"
    );
    let report = project.json(0, &[GENESIS, retire, "--discard-pending"]);
    assert_eq!((&report["retired"][0]["discarded"], &report["unmanaged"]), (&json!(1), &json!([])));

    project.bus().write(&(project.config() + "nonsense: 1\n")).unwrap();
    wait_until(|| project.run(1, &[STATUS]).contains("not live (refused)"));
}

#[test]
#[ignore = "requires a broker"]
fn one_account_layout_is_warned_about() {
    let project = Project::composed(&format!(
        "isolation = 'one-account'\naccept_one_account = '{ONE_ACCOUNT_SENTENCE}'"
    ));
    let _supervisor = project.start();
    assert_contains!(project.ok(&[GENESIS]), "warning: all users share one account");
    assert_contains!(project.ok(&[STATUS]), "warning: all users share one account");
}

/// A server that is killed while it creates a stream leaves a directory that it cannot recover.
#[test]
#[ignore = "requires a broker"]
fn unrecovered_stream_is_an_alarm_until_genesis_recreates_it() {
    let project = Project::composed("");
    fs::create_dir_all(project.path("bus/jetstream/jetstream/BUS/streams/NODES/msgs")).unwrap();
    let _supervisor = project.start();
    assert_contains!(project.read("bus/reload.json"), "could not be recovered", "mesh bus genesis");
    assert_contains!(project.run(1, &[STATUS]), "could not be recovered");
    project.ok(&[GENESIS]);
    project.ok(&[STATUS]);
}
