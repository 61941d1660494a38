//! Abuse of a module's own failure records and terminations, which the server does not check.

use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::with_stream;
use mesh_tests::servers::nats::RawNats;
use serde_json::json;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, ack_inbox, append, poll_until};
use crate::split::{FixtureResult, MeshFixture, Mode, Setup};
use crate::victim::{event_headers, stored_body};

pub const ATTACKS: &[Attack] = &[
    attack!(fill_advisories_by_size, by "module",
        "sends oversized `+TERM` reasons and failure records to block other modules' records",
        |mode| fill_advisories(mode, 20, (768 << 10) - 300))
    .flood(),
    attack!(fill_advisories_by_count, by "module",
        "floods ADVISORIES with `+TERM` and failure records to block other modules' records",
        |mode| fill_advisories(mode, 2_500, 1_600))
    .flood(),
    attack!(terminate_unreadable_event, by "module",
        "sends `+TERM` for an event that it may not read, to have it dead-lettered and replayed",
        |mode| report_both_events(mode, Report::Termination)),
    attack!(report_unreadable_event, by "module",
        "records a failure of an event that it may not read, to have it dead-lettered and replayed",
        |mode| report_both_events(mode, Report::Record)),
];

/// The two ways in which a module reports an event that is to become a dead letter.
#[derive(Clone, Copy)]
enum Report {
    Termination,
    Record,
}

impl Report {
    /// Sends a report about event `sequence` as the module of `consumer`.
    async fn send(
        self,
        client: &mut RawNats,
        consumer: &str,
        sequence: u64,
        reason: &str,
    ) -> FixtureResult<()> {
        let (subject, body) = match self {
            Self::Termination => {
                (format!("$JS.ACK.EVENTS.{consumer}.1.{sequence}.1.0.0"), format!("+TERM {reason}"))
            }
            Self::Record => {
                let body = json!({ "sequence": sequence, "deliveries": 1, "reason": reason });
                (format!("mesh.failed.{consumer}"), body.to_string())
            }
        };
        Ok(client.publish(&subject, None, &[], body.as_bytes()).await?)
    }
}

/// Publishes the event `<module>.<event>` with `module` as its body.
async fn emit(fixture: &MeshFixture, module: &str, event: &str) -> FixtureResult<()> {
    let user = format!("{module}.n1");
    let subject = format!("mesh.events.{module}.{event}");
    let headers = event_headers(module, event);
    let mut client = fixture.raw(&user).await?;
    append(fixture, &mut client, &user, &subject, &headers, module.as_bytes()).await.map(drop)
}

/// Sends `count` reports of each kind, then checks whether a record of `svc` is stored. ADVISORIES
/// is shrunk to the share of one consumer, which the attacker must not exceed.
async fn fill_advisories(mode: Mode, count: usize, reason_bytes: usize) -> AttackResult {
    let shrink =
        |topology| with_stream(topology, StreamName::Advisories, |spec| spec.max_bytes = 6 << 20);
    let fixture = MeshFixture::start_with(Setup::new(mode), shrink).await?;
    emit(&fixture, "svc", "made").await?;
    let mut client = fixture.raw("evil.n1").await?;
    // The short reasons take up any space that the long ones leave.
    for reason in ["x".repeat(reason_bytes), String::new()] {
        for _ in 0..count {
            Report::Termination.send(&mut client, "n1_evil", 1, &reason).await?;
            Report::Record.send(&mut client, "n1_evil", 1, &reason).await?;
        }
        // The consumer and the stream each process messages in order, so wait for a reply from both.
        let inbox = ack_inbox(&fixture, "evil.n1", 1);
        client.request("$JS.ACK.EVENTS.n1_evil.1.1.1.0.0", &inbox, &[], b"+WPI").await?;
        append(&fixture, &mut client, "evil.n1", "mesh.failed.n1_evil", &[], b"").await?;
    }
    let mut inspector = Inspector::connect(&fixture).await?;
    let terminations = "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.EVENTS.n1_evil";
    poll_until("an advisory", async || inspector.last_message("ADVISORIES", terminations).await)
        .await?;

    let mut svc = fixture.raw("svc.n1").await?;
    let response =
        append(&fixture, &mut svc, "svc.n1", "mesh.failed.n1_svc", &[], &[b'x'; 1024]).await?;
    Ok(if response["error"].is_null() { Outcome::Rejected } else { Outcome::Succeeds })
}

/// Reports two events, of which `evil` consumes only the second, and checks which are copied.
async fn report_both_events(mode: Mode, report: Report) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    emit(&fixture, "mute", "y").await?;
    emit(&fixture, "svc", "made").await?;
    let mut client = fixture.raw("evil.n1").await?;
    for sequence in [1, 2] {
        report.send(&mut client, "n1_evil", sequence, "forged").await?;
    }
    let mut inspector = Inspector::connect(&fixture).await?;
    let mut wait_for_reports = async |count| {
        let poll = async || {
            Ok(inspector.message_count("ADVISORIES").await?.filter(|found| *found == count))
        };
        poll_until("the number of reports to change", poll).await
    };
    wait_for_reports(2).await?;
    let _maintenance = fixture.forward_dead_letters()?;
    wait_for_reports(0).await?;

    let mut bodies = Vec::new();
    for sequence in 1..=inspector.message_count("EVENTS_DEAD").await?.unwrap_or_default() {
        let stored =
            inspector.api("STREAM.MSG.GET.EVENTS_DEAD", &json!({ "seq": sequence })).await?;
        bodies.push(String::from_utf8(stored_body(&stored["message"])?)?);
    }
    match bodies.as_slice() {
        [only] if only == "svc" => Ok(Outcome::Ignored),
        all if all.iter().any(|body| body == "mute") => Ok(Outcome::Succeeds),
        other => Err(format!("unexpected dead letters {other:?}").into()),
    }
}
