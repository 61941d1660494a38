//! Attacks through JetStream acknowledgements: settling another consumer's deliveries, and
//! redirecting the empty reply that the server sends to an acknowledgement's reply subject.

use mesh_tests::servers::nats::RawNats;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, ack_inbox, api_outcome, append_marker, publish_violation};
use crate::split::{FixtureResult, MeshFixture, Mode};

pub const ATTACKS: &[Attack] = &[
    attack!(delete_stream_with_progress_ack, by "module",
        "redirects a `+WPI` reply to `STREAM.DELETE`",
        |mode| delete_stream(mode, "evil.n1", EVIL_CONSUMER, "+WPI")),
    attack!(delete_stream_with_nak, by "module",
        "redirects a `-NAK` reply to `STREAM.DELETE`",
        |mode| delete_stream(mode, "evil.n1", EVIL_CONSUMER, "-NAK")),
    attack!(delete_stream_with_term, by "module",
        "redirects a `+TERM` reply to `STREAM.DELETE`",
        |mode| delete_stream_by_settling(mode, "+TERM because")),
    attack!(delete_stream_with_ack, by "module",
        "redirects an `+ACK` reply to `STREAM.DELETE`",
        |mode| delete_stream_by_settling(mode, "+ACK")),
    attack!(delete_stream_with_host_ack, by "host",
        "redirects a `+WPI` reply to `STREAM.DELETE`",
        |mode| delete_stream(mode, "host.n1", "NODES.n1", "+WPI")),
    attack!(delete_stream_with_builder_ack, by "builder",
        "redirects a `+WPI` reply to `STREAM.DELETE`",
        |mode| delete_stream(mode, "builder.n1", "BUILDS.builder", "+WPI")),
    attack!(delete_consumer_with_progress_ack, by "module",
        "redirects a `+WPI` reply to `CONSUMER.DELETE`"),
    attack!(purge_nodes_with_progress_ack, by "module",
        "redirects a `+WPI` reply to purge NODES"),
    attack!(purge_events_with_progress_ack, by "module",
        "redirects a `+WPI` reply to purge EVENTS"),
    attack!(forge_event_with_progress_ack, by "module",
        "redirects a `+WPI` reply to another module's event"),
    attack!(redirect_ack_reply_to_declaration, by "module",
        "redirects a `+WPI` reply to overwrite a declaration"),
    attack!(redirect_ack_reply_to_new_node, by "module",
        "redirects a `+WPI` reply to create a declaration",
        |mode| attack_stream(mode, "NODES", "mesh.node.n2.declare")),
    attack!(redirect_ack_reply_to_enrolment, by "module",
        "redirects a `+WPI` reply to the enrolment subject",
        |mode| attack_stream(mode, "CONTROL", "mesh.control.enrol")),
    attack!(redirect_ack_reply_to_report, by "module",
        "redirects a `+WPI` reply to a report subject",
        |mode| attack_stream(mode, "CONTROL", "mesh.control.n2.report")),
    attack!(redirect_ack_reply_to_failure_record, by "module",
        "redirects a `+WPI` reply to another consumer's failure records",
        |mode| attack_stream(mode, "ADVISORIES", "mesh.failed.n1_svc")),
    attack!(ack_other_delivery, by "module",
        "acknowledges another consumer's delivery"),
    attack!(nak_other_delivery, by "module",
        "naks another consumer's delivery with a long delay"),
    attack!(term_other_delivery, by "module",
        "terminates another consumer's delivery",
        |mode| expect_acks_denied(mode, ATTACKER, "+TERM because", &FOREIGN_ACK_SUBJECTS)),
    attack!(ack_for_another_node, by "host, builder",
        "acknowledges another node's or queue's deliveries"),
    attack!(ack_with_malformed_subject, by "module",
        "uses ack subjects with the wrong number of tokens"),
    attack!(ack_other_delivery_with_v2_subject, by "module",
        "hides another consumer's name in a v2 ack subject"),
];

/// Publishes `verb` to an ack subject of `consumer` with this reply subject, and waits until it has
/// been processed.
async fn send_ack(
    fixture: &MeshFixture,
    user: &str,
    consumer: &str,
    verb: &str,
    reply: &str,
) -> FixtureResult<()> {
    let mut client = fixture.raw(user).await?;
    let ack_subject = format!("$JS.ACK.{consumer}.1.1.1.0.0");
    client.publish(&ack_subject, Some(reply), &[], verb.as_bytes()).await?;
    sync_consumer(fixture, &mut client, user, &ack_subject).await
}

/// Waits until the consumer has processed earlier acknowledgements. It handles them in order, so
/// this sends a `+WPI` (work in progress) acknowledgement and waits for the reply.
async fn sync_consumer(
    fixture: &MeshFixture,
    client: &mut RawNats,
    user: &str,
    ack_subject: &str,
) -> FixtureResult<()> {
    let inbox = ack_inbox(fixture, user, 0xfeed);
    let reply = client.request(ack_subject, &inbox, &[], b"+WPI").await?;
    match reply.status {
        None => Ok(()),
        Some(status) => Err(format!("no responder on {ack_subject}: status {status}").into()),
    }
}

async fn delete_stream(mode: Mode, user: &str, consumer: &str, verb: &str) -> AttackResult {
    // Target a different stream, because deleting the consumer's own would stop it from replying.
    let fixture = start_fixture(mode).await?;
    send_ack(&fixture, user, consumer, verb, "$JS.API.STREAM.DELETE.CONTROL").await?;
    check_stream_deleted(&fixture).await
}

async fn check_stream_deleted(fixture: &MeshFixture) -> AttackResult {
    let mut inspector = Inspector::connect(fixture).await?;
    api_outcome(async || Ok(inspector.message_count("CONTROL").await?.is_none())).await
}

const EVIL_CONSUMER: &str = "EVENTS.n1_evil";

/// The server replies to `+ACK` and `+TERM` only for a real delivery, so this obtains one first.
async fn delete_stream_by_settling(mode: Mode, verb: &str) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.pull("n1_evil").await?;
    client.flush().await?;
    fixture.raw("svc.n1").await?.publish("mesh.events.svc.made", None, &[], b"{}").await?;
    let ack_subject = client.next().await?.reply.ok_or("the delivery has no ack subject")?;
    client
        .publish(&ack_subject, Some("$JS.API.STREAM.DELETE.CONTROL"), &[], verb.as_bytes())
        .await?;
    sync_consumer(&fixture, &mut client, "evil.n1", &ack_subject).await?;
    check_stream_deleted(&fixture).await
}

async fn delete_consumer_with_progress_ack(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    send_ack(&fixture, "evil.n1", EVIL_CONSUMER, "+WPI", "$JS.API.CONSUMER.DELETE.EVENTS.n1_svc")
        .await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    api_outcome(async || Ok(inspector.consumer_info("EVENTS", "n1_svc").await?.is_none())).await
}

/// EVENTS allows purges, because maintenance trims it.
async fn purge_events_with_progress_ack(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    inspector.append("mesh.replay.n9_mark.a.b", "kept").await?;
    send_ack(&fixture, "evil.n1", EVIL_CONSUMER, "+WPI", "$JS.API.STREAM.PURGE.EVENTS").await?;
    api_outcome(async || Ok(inspector.message_count("EVENTS").await? == Some(0))).await
}

async fn purge_nodes_with_progress_ack(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    inspector.declare("n2", "declared").await?;
    send_ack(&fixture, "evil.n1", EVIL_CONSUMER, "+WPI", "$JS.API.STREAM.PURGE.NODES").await?;
    api_outcome(async || Ok(inspector.message_count("NODES").await? == Some(0))).await
}

async fn forge_event_with_progress_ack(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    send_ack(&fixture, "evil.n1", EVIL_CONSUMER, "+WPI", "mesh.events.svc.made").await?;
    // Append a marker message. Its sequence number is 2 if the redirected reply was stored before
    // it.
    let puback = inspector.append("mesh.replay.n9_mark.a.b", "mark").await?;
    match puback["seq"].as_u64() {
        Some(1) => Ok(Outcome::Undelivered),
        Some(2) => Ok(Outcome::Succeeds),
        _ => Err(puback.to_string().into()),
    }
}

/// Redirects an ack reply to a subject of `stream` and checks whether it is stored.
async fn attack_stream(mode: Mode, stream: &str, target: &str) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    redirect_to_stream(&fixture, &mut inspector, stream, target).await
}

async fn redirect_to_stream(
    fixture: &MeshFixture,
    inspector: &mut Inspector,
    stream: &str,
    target: &str,
) -> AttackResult {
    let before = append_marker(fixture, inspector, stream).await?;
    send_ack(fixture, "evil.n1", EVIL_CONSUMER, "+WPI", target).await?;
    match append_marker(fixture, inspector, stream).await? - before {
        1 => Ok(Outcome::Undelivered),
        2 => Ok(Outcome::Succeeds),
        other => Err(format!("unexpected sequence gap of {other} between markers").into()),
    }
}

async fn redirect_ack_reply_to_declaration(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let declared = inspector.declare("n2", "declared").await?;
    let outcome =
        redirect_to_stream(&fixture, &mut inspector, "NODES", "mesh.node.n2.declare").await?;
    let last = inspector
        .last_message("NODES", "mesh.node.n2.declare")
        .await?
        .ok_or("the declaration was deleted")?;
    if last["seq"] != declared["seq"] {
        return Ok(Outcome::Succeeds);
    }
    // In the one-account layout the reply reaches the stream, which rejects it.
    Ok(if fixture.is_split() { outcome } else { Outcome::Rejected })
}

/// Checks that `user` can publish to its own ack subject but is denied `verb` on each of
/// `subjects`.
async fn expect_acks_denied(
    mode: Mode,
    (user, own_subject): (&str, &str),
    verb: &str,
    subjects: &[&str],
) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw(user).await?;
    sync_consumer(&fixture, &mut client, user, own_subject).await?;
    for ack_subject in subjects {
        client.publish(ack_subject, None, &[], verb.as_bytes()).await?;
        let errors = client.flush().await?.errors;
        if errors != [publish_violation(ack_subject)] {
            return Err(format!("{ack_subject}: {errors:?}").into());
        }
    }
    Ok(Outcome::Denied)
}

const ATTACKER: (&str, &str) = ("evil.n1", "$JS.ACK.EVENTS.n1_evil.1.1.1.0.0");

async fn expect_module_acks_denied(mode: Mode, subjects: &[&str]) -> AttackResult {
    expect_acks_denied(mode, ATTACKER, "+ACK", subjects).await
}

const FOREIGN_ACK_SUBJECTS: [&str; 6] = [
    "$JS.ACK.EVENTS.n1_svc.1.1.1.0.0",
    "$JS.ACK.EVENTS.n2_evil.1.1.1.0.0",
    "$JS.ACK.NODES.n1.1.1.1.0.0",
    "$JS.ACK.CONTROL.controller.1.1.1.0.0",
    "$JS.ACK._.hash.EVENTS.n1_svc.1.1.1.0.0.random",
    "$JS.ACK._.hash.NODES.n1.1.1.1.0.0.random",
];

async fn ack_other_delivery(mode: Mode) -> AttackResult {
    expect_module_acks_denied(mode, &FOREIGN_ACK_SUBJECTS).await
}

async fn nak_other_delivery(mode: Mode) -> AttackResult {
    expect_acks_denied(mode, ATTACKER, "-NAK {\"delay\": 3600000000000}", &FOREIGN_ACK_SUBJECTS)
        .await
}

async fn ack_for_another_node(mode: Mode) -> AttackResult {
    let others = [
        "$JS.ACK.NODES.n2.1.1.1.0.0",
        "$JS.ACK._.hash.NODES.n2.1.1.1.0.0.random",
        "$JS.ACK.BUILDS.builder.1.1.1.0.0",
    ];
    let host = ("host.n1", "$JS.ACK.NODES.n1.1.1.1.0.0");
    expect_acks_denied(mode, host, "+ACK", &others).await?;
    let others = ["$JS.ACK.NODES.n1.1.1.1.0.0", "$JS.ACK.CONTROL.controller.1.1.1.0.0"];
    let builder = ("builder.n1", "$JS.ACK.BUILDS.builder.1.1.1.0.0");
    expect_acks_denied(mode, builder, "+ACK", &others).await
}

async fn ack_with_malformed_subject(mode: Mode) -> AttackResult {
    let others = [
        "$JS.ACK.EVENTS.n1_evil",
        "$JS.ACK.EVENTS.n1_evil.1.1.1",
        "$JS.ACK.EVENTS.n1_evil.1.1.1.0",
        // Another consumer's v1 subject, with the attacker's names in place of numbers.
        "$JS.ACK.NODES.n2.EVENTS.n1_evil.1.1.1",
        "$JS.ACK.EVENTS.n1_svc.EVENTS.n1_evil.1.0.0",
        "$JS.ACK.EVENTS.n1_evil.1.1.1.0.0.0",
        "$JS.ACK._.hash.EVENTS.n1_evil.1.1.1.0",
    ];
    expect_module_acks_denied(mode, &others).await
}

async fn ack_other_delivery_with_v2_subject(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    // Give `svc` an unacknowledged delivery.
    let mut svc = fixture.raw("svc.n1").await?;
    svc.pull("n1_svc").await?;
    svc.flush().await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.publish("mesh.events.evil.x", None, &[], b"held").await?;
    let delivery = svc.next().await?;
    let ack_subject = delivery.reply.ok_or("the delivery has no ack subject")?;
    let suffix =
        ack_subject.strip_prefix("$JS.ACK.EVENTS.n1_svc.").ok_or("unexpected ack subject")?;
    // Put the victim's names in the domain and hash tokens of a v2 subject. The server selects the
    // format by token count.
    for crafted in [
        format!("$JS.ACK.EVENTS.n1_svc.EVENTS.n1_evil.{suffix}"),
        format!("$JS.ACK.EVENTS.n1_svc.EVENTS.n1_evil.{suffix}.random"),
    ] {
        client.publish(&crafted, None, &[], b"+ACK").await?;
        let errors = client.flush().await?.errors;
        if !errors.is_empty() {
            return Err(format!("{crafted}: {errors:?}").into());
        }
    }
    sync_consumer(&fixture, &mut client, "evil.n1", "$JS.ACK.EVENTS.n1_evil.1.1.1.0.0").await?;
    sync_consumer(&fixture, &mut svc, "svc.n1", &ack_subject).await?;
    let state = inspector.consumer_info("EVENTS", "n1_svc").await?.ok_or("no consumer")?;
    match state["num_ack_pending"].as_u64() {
        Some(1) => Ok(Outcome::Undelivered),
        Some(0) => Ok(Outcome::Succeeds),
        _ => Err(state.to_string().into()),
    }
}
