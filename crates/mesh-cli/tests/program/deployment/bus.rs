//! Drift and `mesh status`.

use mesh_core::message::Message;
use mesh_core::port::AppendOptions;
use mesh_manifest::ONE_ACCOUNT_SENTENCE;

use super::*;

#[test]
fn invalid_arguments_are_rejected_before_any_change() {
    let project = Project::new("");
    assert_contains!(project.fails(&["status"]), "never been started");
    for (args, expected) in [
        ("--accept EVENTS", "expected OBJECT.FIELD"),
        ("--accept EVENTS.retention", "cannot approve retention"),
        ("--accept EVENTS.discards", "expected one of"),
        ("--accept EVENT.discard", "no stream or consumer EVENT"),
        ("--accept EVENTS/n1_b.filters", "no stream or consumer EVENTS/n1_b"),
    ] {
        assert_contains!(project.fails(&[APPLY, args]), expected);
    }
}

#[test]
fn status_without_a_server_reports_local_problems() {
    let project = Project::composed("");
    project.chmod(".mesh/credentials/controller.json", 0o444);
    assert_contains!(project.fails(&["status"]), "mesh bus run", "chmod 400");
    project.write(".mesh/bus/reload.json", "{");
    assert_contains!(project.fails(&["status"]), "reload.json", "corrupt");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn apply_and_status_work_with_a_separate_supervisor() {
    let project = Project::composed("");
    let supervisor = project.start();
    assert_contains!(
        project.run(1, &["status"]),
        "n1.mail is missing",
        "controller is not running"
    );
    assert_contains!(project.ok(&[APPLY]), "create EVENTS\n", "the bus matches");
    assert_eq!(project.json(1, &["status"])["server"]["live"], true);

    // The first update after a restart must not be reported as blocked.
    drop(supervisor);
    let _supervisor = project.start();
    project.edit("mail.toml", "'mail.sent'", "'mail.*'");
    assert_contains!(project.ok(&[APPLY]), "update EVENTS/n1_mail: filters");

    let mail = project.connect(MAIL_FILE).await.unwrap();
    let event = Message::new("mesh.events.mail.sent".parse().unwrap(), "1");
    mail.streams().unwrap().append(event, AppendOptions::default()).await.unwrap();
    project.edit("mesh.toml", "[bus]", "[bus]\nevents.max_age = '1s'");
    block_until(|| project.ok(&["apply --dry-run"]).contains("would expire"));
    assert_contains!(project.run(1, &[APPLY]), "--accept EVENTS.max_age", "partly applied");
    project.ok(&[APPLY, "--accept EVENTS.max_age"]);

    project.bus().write(&(project.config() + "nonsense: 1\n")).unwrap();
    block_until(|| project.run(1, &["status"]).contains("not live (refused)"));
}

#[test]
#[ignore = "requires a broker"]
fn one_account_layout_is_warned_about() {
    let project = Project::composed(&format!(
        "isolation = 'one-account'\naccept_one_account = '{ONE_ACCOUNT_SENTENCE}'"
    ));
    let _supervisor = project.start();
    assert_contains!(project.ok(&[APPLY]), "all users share one account");
    assert_contains!(project.run(1, &["status"]), "note: all users share one account");
}

/// A server that is killed while it creates a stream leaves a directory that it cannot recover.
#[test]
#[ignore = "requires a broker"]
fn unrecovered_stream_is_an_alarm_until_apply_recreates_it() {
    let project = Project::composed("");
    fs::create_dir_all(project.path(".mesh/bus/jetstream/jetstream/BUS/streams/NODES/msgs"))
        .unwrap();
    let _supervisor = project.start();
    assert_contains!(project.read(".mesh/bus/reload.json"), "could not be recovered", "mesh apply");
    assert_contains!(project.run(1, &["status"]), "could not be recovered");
    project.ok(&[APPLY]);
    assert!(!project.run(1, &["status"]).contains("recovered"));
}
