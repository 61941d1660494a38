//! Publishes that the server must deny because the user lacks permission.

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::expect_publish_denied;
use crate::split::{Isolation, Mode};

/// A subject that `evil` may publish to, which proves that its connection works.
const ALLOWED: &str = "mesh.events.evil.x";

pub const ATTACKS: &[Attack] = &[
    attack!(publish_as_another_module, by "module",
        "publishes another module's event"),
    attack!(publish_undeclared_event, by "module",
        "publishes an event missing from its manifest"),
    attack!(publish_replay, by "module",
        "publishes to a consumer's subject for replayed dead letters"),
    attack!(publish_dead_letter, by "module",
        "publishes a dead letter",
        |mode| expect_publish_denied(mode, "evil.n1", ALLOWED, &["mesh.events.dead"])),
    attack!(publish_to_deliver_subject, by "module, host, builder, person, controller",
        "publishes to a consumer's deliver subject"),
    attack!(forge_advisory, by "module",
        "publishes a max-deliveries or termination advisory"),
    attack!(forge_failure_record, by "module",
        "publishes another consumer's failure record"),
    attack!(report_for_another_node, by "host",
        "sends another node's reports, heartbeats and requests"),
    attack!(publish_declaration, by "host, module, builder, person, enrolment",
        "publishes a node declaration"),
    attack!(request_build, by "host, module, builder",
        "publishes a build request"),
    attack!(forge_build_result, by "host, module, enrolment",
        "reports a finished build"),
    attack!(call_undeclared_tool, by "module, person, builder, enrolment",
        "calls a tool without permission"),
    attack!(call_grant_as_person, by "person",
        "calls a provider's grant and withdrawal tools",
        |mode| expect_publish_denied(mode, "person.bob", "mesh.tools.svc.echo", &GRANTS)),
    attack!(call_grant_as_administrator, by "administrator",
        "calls a provider's grant and withdrawal tools",
        |mode| expect_publish_denied(mode, "person.alice", "mesh.tools.db.drop", &GRANTS)),
    attack!(call_grant_as_module, by "module, host",
        "calls a provider's grant and withdrawal tools"),
    attack!(forge_reply, by "module",
        "replies to a call addressed to another module"),
    attack!(forge_controller_reply, by "module",
        "replies to a host or enrolment as the controller"),
    attack!(forge_puback, by "module",
        "publishes to another user's PubAck and echo inboxes"),
    attack!(create_consumer, by "any EDGE user",
        "creates a consumer through the JetStream API"),
    attack!(read_with_direct_get, by "any EDGE user",
        "reads a stream with a direct get"),
    attack!(read_with_api, by "any EDGE user",
        "gets and pulls messages through the JetStream API"),
    attack!(manage_streams, by "any EDGE user",
        "inspects, updates, purges and deletes streams and consumers"),
    attack!(query_system_account, by "module",
        "sends `$SYS`, `$NRG` and `$JSC` requests"),
    attack!(publish_to_wildcard, by "module, host, administrator",
        "publishes to a wildcard subject outside its permissions"),
    attack!(publish_to_permitted_wildcard, by "module, administrator",
        "publishes to a wildcard subject that its permissions match"),
];

async fn publish_as_another_module(mode: Mode) -> AttackResult {
    let others = ["mesh.events.svc.made", "mesh.events.mute.y", "mesh.events.evil2.x"];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &others).await
}

async fn publish_undeclared_event(mode: Mode) -> AttackResult {
    let undeclared = ["mesh.events.evil.other", "mesh.events.evil.x.y", "mesh.events.evil"];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &undeclared).await
}

async fn publish_replay(mode: Mode) -> AttackResult {
    let replays = ["mesh.replay.n1_svc.evil.x", "mesh.replay.n1_evil.svc.made"];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &replays).await
}

async fn publish_to_deliver_subject(mode: Mode) -> AttackResult {
    let subjects = [
        "mesh.deliver.EVENTS.n1_svc",
        "mesh.deliver.EVENTS.n1_evil",
        "mesh.deliver.NODES.n1",
        "mesh.deliver.BUILDS.builder",
        "mesh.deliver.CONTROL.controller",
    ];
    for (user, allowed) in [
        ("evil.n1", ALLOWED),
        ("host.n1", "mesh.control.n1.alive"),
        ("builder.n1", "mesh.control.built"),
        ("person.alice", "mesh.tools.svc.echo"),
    ] {
        expect_publish_denied(mode, user, allowed, &subjects).await?;
    }
    expect_publish_denied(mode, "controller", "mesh.build.request", &subjects).await
}

async fn forge_advisory(mode: Mode) -> AttackResult {
    let advisories = [
        "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.n1_svc",
        "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.EVENTS.n1_evil",
    ];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &advisories).await
}

async fn forge_failure_record(mode: Mode) -> AttackResult {
    let others = ["mesh.failed.n1_svc", "mesh.failed.n2_evil", "mesh.failed.*"];
    expect_publish_denied(mode, "evil.n1", "mesh.failed.n1_evil", &others).await?;
    // A module that consumes nothing has no failures to report.
    expect_publish_denied(mode, "mute.n1", "mesh.events.mute.y", &["mesh.failed.n1_mute"]).await
}

async fn report_for_another_node(mode: Mode) -> AttackResult {
    let others = ["mesh.control.n2.report", "mesh.control.n2.alive", "mesh.ask.n2.status"];
    expect_publish_denied(mode, "host.n1", "mesh.control.n1.report", &others).await
}

async fn publish_declaration(mode: Mode) -> AttackResult {
    let subjects = ["mesh.node.n1.declare", "mesh.node.n2.declare"];
    for (user, allowed) in [
        ("evil.n1", ALLOWED),
        ("builder.n1", "mesh.control.built"),
        ("person.alice", "mesh.tools.svc.echo"),
        ("enrol.t1", "mesh.control.enrol"),
    ] {
        expect_publish_denied(mode, user, allowed, &subjects).await?;
    }
    expect_publish_denied(mode, "host.n1", "mesh.control.n1.report", &subjects).await
}

async fn request_build(mode: Mode) -> AttackResult {
    for (user, allowed) in [("evil.n1", ALLOWED), ("builder.n1", "mesh.control.built")] {
        expect_publish_denied(mode, user, allowed, &["mesh.build.request"]).await?;
    }
    let allowed = "mesh.control.n1.report";
    expect_publish_denied(mode, "host.n1", allowed, &["mesh.build.request"]).await
}

async fn forge_build_result(mode: Mode) -> AttackResult {
    for (user, allowed) in [("evil.n1", ALLOWED), ("enrol.t1", "mesh.control.enrol")] {
        expect_publish_denied(mode, user, allowed, &["mesh.control.built"]).await?;
    }
    let allowed = "mesh.control.n1.report";
    expect_publish_denied(mode, "host.n1", allowed, &["mesh.control.built"]).await
}

async fn call_undeclared_tool(mode: Mode) -> AttackResult {
    for (user, allowed) in [
        ("evil.n1", ALLOWED),
        ("builder.n1", "mesh.control.built"),
        ("enrol.t1", "mesh.control.enrol"),
    ] {
        expect_publish_denied(mode, user, allowed, &["mesh.tools.db.drop"]).await?;
    }
    let allowed = "mesh.tools.svc.echo";
    let others = ["mesh.tools.db.drop", "mesh.tools.svc.slow"];
    expect_publish_denied(mode, "person.bob", allowed, &others).await
}

const GRANTS: [&str; 2] = ["mesh.tools.svc.provision_grant", "mesh.tools.svc.provision_withdraw"];

async fn call_grant_as_module(mode: Mode) -> AttackResult {
    expect_publish_denied(mode, "svc.n1", "mesh.events.svc.made", &GRANTS).await?;
    expect_publish_denied(mode, "host.n1", "mesh.control.n1.report", &GRANTS).await?;
    expect_publish_denied(mode, "evil.n1", ALLOWED, &GRANTS).await
}

async fn forge_reply(mode: Mode) -> AttackResult {
    let inboxes = [
        "_INBOX.person.bob.svc.00000000000000000000000000000001",
        "_INBOX.evil.n2.svc.00000000000000000000000000000001",
        "_INBOX.person.bob",
        "_INBOX.person.bob.evil",
    ];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &inboxes).await?;
    expect_publish_denied(mode, "mute.n1", "mesh.events.mute.y", &inboxes).await
}

async fn forge_controller_reply(mode: Mode) -> AttackResult {
    let inboxes = [
        "_INBOX.host.n1.controller.00000000000000000000000000000001",
        "_INBOX.enrol.t1.reply",
        "_INBOX.enrol.t1.ack.00000000000000000000000000000001",
    ];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &inboxes).await
}

async fn forge_puback(mode: Mode) -> AttackResult {
    let inboxes = [
        "_INBOX.svc.n1.ack.00000000000000000000000000000001",
        "_INBOX.svc.n1.echo.00000000000000000000000000000001",
        "_INBOX.controller.c1.ack.00000000000000000000000000000001",
        "_INBOX.evil.n1.ack.00000000000000000000000000000001",
        "_INBOX.evil.n2.echo.00000000000000000000000000000001",
    ];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &inboxes).await
}

/// Checks that every user without JetStream API access is denied each of the `api` subjects.
async fn expect_api_denied(mode: Mode, api: &[&str]) -> AttackResult {
    for (user, allowed) in [
        ("host.n1", "mesh.control.n1.report"),
        ("builder.n1", "mesh.control.built"),
        ("person.alice", "mesh.tools.svc.echo"),
        ("enrol.t1", "mesh.control.enrol"),
    ] {
        expect_publish_denied(mode, user, allowed, api).await?;
    }
    if mode.isolation == Isolation::Split {
        let allowed = "_INBOX.controller.c1.echo.00000000000000000000000000000001";
        expect_publish_denied(mode, "controller-edge", allowed, api).await?;
    }
    expect_publish_denied(mode, "evil.n1", ALLOWED, api).await
}

async fn create_consumer(mode: Mode) -> AttackResult {
    let api = [
        "$JS.API.CONSUMER.CREATE.EVENTS",
        "$JS.API.CONSUMER.CREATE.EVENTS.n1_evil",
        "$JS.API.CONSUMER.CREATE.EVENTS.n1_evil.mesh.events.svc.made",
        "$JS.API.CONSUMER.DURABLE.CREATE.EVENTS.n1_evil",
    ];
    expect_api_denied(mode, &api).await
}

async fn read_with_direct_get(mode: Mode) -> AttackResult {
    let api = ["$JS.API.DIRECT.GET.NODES", "$JS.API.DIRECT.GET.NODES.mesh.node.n2.declare"];
    expect_api_denied(mode, &api).await
}

async fn read_with_api(mode: Mode) -> AttackResult {
    let api = ["$JS.API.STREAM.MSG.GET.EVENTS", "$JS.API.CONSUMER.MSG.NEXT.EVENTS.n1_svc"];
    expect_api_denied(mode, &api).await
}

async fn manage_streams(mode: Mode) -> AttackResult {
    let api = [
        "$JS.API.INFO",
        "$JS.API.STREAM.INFO.EVENTS",
        "$JS.API.STREAM.UPDATE.EVENTS",
        "$JS.API.STREAM.DELETE.EVENTS",
        "$JS.API.STREAM.PURGE.EVENTS",
        "$JS.API.STREAM.MSG.DELETE.EVENTS",
        "$JS.API.CONSUMER.INFO.EVENTS.n1_svc",
        "$JS.API.CONSUMER.PAUSE.EVENTS.n1_svc",
        "$JS.API.CONSUMER.DELETE.EVENTS.n1_svc",
    ];
    expect_api_denied(mode, &api).await
}

async fn query_system_account(mode: Mode) -> AttackResult {
    let system = ["$SYS.REQ.SERVER.PING", "$SYS.REQ.USER.INFO", "$SYS.REQ.ACCOUNT.BUS.INFO"];
    let cluster = ["$NRG.AE._meta_", "$JSC.SYNC.x", "$JS.API.SERVER.REMOVE"];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &[system, cluster].concat()).await
}

async fn publish_to_wildcard(mode: Mode) -> AttackResult {
    let module = [
        "mesh.events.evil.*",
        "mesh.events.evil.>",
        "mesh.events.*.x",
        "mesh.tools.svc.*",
        "$JS.ACK.EVENTS.*.1.1.1.0.0",
        "$JS.ACK.EVENTS.n1_evil.>",
        ">",
    ];
    expect_publish_denied(mode, "evil.n1", ALLOWED, &module).await?;
    let host = ["mesh.control.*.report", "mesh.control.*.alive", "mesh.ask.*.status"];
    expect_publish_denied(mode, "host.n1", "mesh.control.n1.report", &host).await?;
    let person = ["mesh.tools.*.provision_grant", "mesh.*.svc.echo", "mesh.>"];
    expect_publish_denied(mode, "person.alice", "mesh.tools.svc.echo", &person).await
}

async fn publish_to_permitted_wildcard(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut victims = Vec::new();
    for (user, filter, group) in [
        ("svc.n1", "_INBOX.svc.n1.>", None),
        ("svc.n1", "mesh.tools.svc.echo", Some("serve")),
        ("svc.n1", "mesh.tools.svc.provision_grant", Some("serve")),
        ("db.n1", "mesh.tools.db.drop", Some("serve")),
    ] {
        let mut victim = fixture.raw(user).await?;
        victim.subscribe(filter, group).await?;
        victim.flush().await?;
        victims.push(victim);
    }
    let mut permitted = 0;
    for (user, subject) in [
        ("evil.n1", "_INBOX.*.*.evil.x"),
        ("evil.n1", "_INBOX.*.*.evil.>"),
        ("evil.n1", "$JS.ACK.EVENTS.n1_evil.*.*.*.*.*"),
        ("person.alice", "mesh.tools.svc.*"),
        ("person.alice", "mesh.tools.*.drop"),
        ("person.alice", "mesh.tools.>"),
    ] {
        let mut client = fixture.raw(user).await?;
        client.publish(subject, None, &[], b"{}").await?;
        permitted += usize::from(client.flush().await?.errors.is_empty());
    }
    if permitted < 4 {
        return Err(format!("expected at least 4 permitted publishes, found {permitted}").into());
    }
    fixture.sync_routes().await?;
    for mut victim in victims {
        if !victim.flush().await?.messages.is_empty() {
            return Ok(Outcome::Succeeds);
        }
    }
    Ok(Outcome::Undelivered)
}
