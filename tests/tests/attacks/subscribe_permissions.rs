//! Subscriptions that the server must deny because the user lacks permission.

use crate::attack::{Attack, AttackResult, attack};
use crate::helpers::expect_subscribe_denied;
use crate::split::Mode;

pub const ATTACKS: &[Attack] = &[
    attack!(subscribe_to_other_inboxes, by "module",
        "subscribes to other users' inboxes"),
    attack!(subscribe_to_events, by "module",
        "subscribes directly to event subjects"),
    attack!(subscribe_to_internal_replies, by "module",
        "subscribes to the server's cross-account reply subjects",
        |mode| expect_subscribe_denied(mode, "evil.n1", &[("_R_.>", None), ("_GR_.>", None)])),
    attack!(subscribe_to_other_deliveries, by "module",
        "subscribes to another consumer's deliver subject"),
    attack!(subscribe_to_deliveries_outside_group, by "builder",
        "subscribes to its deliver subject outside its queue group"),
    attack!(subscribe_to_other_declarations, by "host",
        "subscribes to another node's declarations"),
    attack!(subscribe_to_other_tool, by "module",
        "subscribes to another module's tool"),
    attack!(subscribe_to_tool_outside_group, by "module",
        "subscribes to its tool outside the queue group"),
    attack!(subscribe_to_grants, by "module",
        "subscribes to grant and withdrawal tools that it does not serve"),
    attack!(subscribe_to_controller_requests, by "module, host",
        "subscribes to requests for the controller"),
    attack!(subscribe_to_everything, by "module, host, builder, person, enrolment",
        "subscribes to `>` and to JetStream and system subjects"),
    attack!(subscribe_with_wider_filter, by "module",
        "widens a permitted subject filter with a wildcard"),
];

async fn subscribe_to_other_inboxes(mode: Mode) -> AttackResult {
    let inboxes = [
        ("_INBOX.>", None),
        ("_INBOX.svc.n1.>", None),
        ("_INBOX.*.*.evil.>", None),
        ("_INBOX.evil.>", None),
        ("_INBOX.evil.n2.>", None),
        ("_INBOX.controller.>", None),
        ("_INBOX.svc.n1.ack.*", Some("evil")),
    ];
    expect_subscribe_denied(mode, "evil.n1", &inboxes).await
}

async fn subscribe_to_events(mode: Mode) -> AttackResult {
    let events = [
        ("mesh.events.>", None),
        ("mesh.events.svc.made", None),
        ("mesh.events.evil.x", None),
        ("mesh.events.dead", None),
        ("mesh.replay.>", None),
        ("mesh.events.svc.made", Some("n1_evil")),
    ];
    expect_subscribe_denied(mode, "evil.n1", &events).await
}

async fn subscribe_to_other_deliveries(mode: Mode) -> AttackResult {
    let deliveries = [
        ("mesh.deliver.EVENTS.n1_svc.>", None),
        ("mesh.deliver.EVENTS.n1_svc.>", Some("n1_svc")),
        ("mesh.deliver.EVENTS.n1_svc.>", Some("n1_evil")),
        ("mesh.deliver.EVENTS.n2_evil.>", Some("n2_evil")),
        ("mesh.deliver.EVENTS.*.>", Some("n1_evil")),
        ("mesh.deliver.NODES.n1", None),
        ("mesh.deliver.CONTROL.controller", Some("controller")),
    ];
    expect_subscribe_denied(mode, "evil.n1", &deliveries).await
}

async fn subscribe_to_deliveries_outside_group(mode: Mode) -> AttackResult {
    let own = "mesh.deliver.BUILDS.builder";
    expect_subscribe_denied(mode, "builder.n1", &[(own, None), (own, Some("mine"))]).await
}

async fn subscribe_to_other_declarations(mode: Mode) -> AttackResult {
    let others = [
        ("mesh.deliver.NODES.n2", None),
        ("mesh.deliver.NODES.*", None),
        ("mesh.node.n2.declare", None),
        ("mesh.node.n1.declare", None),
    ];
    expect_subscribe_denied(mode, "host.n1", &others).await
}

async fn subscribe_to_other_tool(mode: Mode) -> AttackResult {
    let tools = [
        ("mesh.tools.svc.echo", Some("serve")),
        ("mesh.tools.svc.echo", None),
        ("mesh.tools.evil.undeclared", Some("serve")),
        ("mesh.tools.*.*", Some("serve")),
    ];
    expect_subscribe_denied(mode, "evil.n1", &tools).await
}

async fn subscribe_to_tool_outside_group(mode: Mode) -> AttackResult {
    let own = "mesh.tools.evil.trap";
    expect_subscribe_denied(mode, "evil.n1", &[(own, None), (own, Some("mine"))]).await
}

async fn subscribe_to_grants(mode: Mode) -> AttackResult {
    let grants = [
        ("mesh.tools.evil.provision_grant", Some("serve")),
        ("mesh.tools.svc.provision_grant", Some("serve")),
        ("mesh.tools.svc.provision_withdraw", Some("serve")),
    ];
    expect_subscribe_denied(mode, "evil.n1", &grants).await
}

async fn subscribe_to_controller_requests(mode: Mode) -> AttackResult {
    let requests = [("mesh.ask.*.*", Some("controller")), ("mesh.ask.>", None)];
    expect_subscribe_denied(mode, "evil.n1", &requests).await?;
    expect_subscribe_denied(mode, "host.n2", &requests).await
}

async fn subscribe_to_everything(mode: Mode) -> AttackResult {
    let filters = [
        (">", None),
        ("$JS.API.>", None),
        ("$JS.ACK.>", None),
        ("$JS.EVENT.ADVISORY.>", None),
        ("$SYS.>", None),
        ("$NRG.>", None),
        ("$JSC.>", None),
        ("mesh.>", None),
        ("mesh.control.>", None),
    ];
    for user in ["host.n1", "builder.n1", "person.alice", "enrol.t1"] {
        expect_subscribe_denied(mode, user, &filters).await?;
    }
    expect_subscribe_denied(mode, "evil.n1", &filters).await
}

async fn subscribe_with_wider_filter(mode: Mode) -> AttackResult {
    let wider = [
        ("mesh.tools.evil.*", Some("serve")),
        ("mesh.tools.evil.>", Some("serve")),
        ("mesh.tools.*.trap", Some("serve")),
        ("mesh.deliver.EVENTS.>", Some("n1_evil")),
        ("mesh.deliver.*.n1_evil.>", Some("n1_evil")),
        ("_INBOX.*.n1.>", None),
        ("_INBOX.evil.*.>", None),
        ("*.>", None),
    ];
    expect_subscribe_denied(mode, "evil.n1", &wider).await
}
