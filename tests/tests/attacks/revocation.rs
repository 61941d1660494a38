//! Attempts to use a credential after a reload has revoked or rotated it.

use mesh_tests::servers::nats::User;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, with_fast_redelivery};
use crate::split::{FixtureResult, MeshFixture, Mode, Setup};

pub const ATTACKS: &[Attack] = &[
    attack!(keep_connection_after_revocation, by "revoked module",
        "keeps using its open connection"),
    attack!(reconnect_after_revocation, by "revoked module",
        "logs in again"),
    attack!(use_old_secret_after_rotation, by "module",
        "stays connected and logs in with its previous secret"),
    attack!(hold_delivery_after_revocation, by "revoked builder",
        "withholds an unacknowledged build from other builders"),
];

/// Removes a user and checks that another user's connection survives the reload.
async fn revoke(fixture: &mut MeshFixture, user: &str) -> FixtureResult<()> {
    let mut neighbour = fixture.raw("mute.n1").await?;
    let layout = fixture.layout.clone().without_user(user);
    fixture.reload(layout).await?;
    neighbour.flush().await?;
    Ok(())
}

async fn keep_connection_after_revocation(mode: Mode) -> AttackResult {
    let mut fixture = start_fixture(mode).await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.pull("n1_evil").await?;
    client.flush().await?;
    revoke(&mut fixture, "evil.n1").await?;
    client.wait_for_close().await?;
    // A later event must not be delivered.
    fixture.raw("svc.n1").await?.publish("mesh.events.svc.made", None, &[], b"{}").await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    inspector.append("mesh.replay.n9_mark.a.b", "mark").await?;
    let consumer = inspector.consumer_info("EVENTS", "n1_evil").await?.ok_or("no consumer")?;
    match consumer["num_ack_pending"].as_u64() {
        Some(0) => Ok(Outcome::Denied),
        // A leader on another member still answers the pull, although its connection is gone.
        Some(1) if consumer["cluster"]["replicas"].is_array() => Ok(Outcome::Denied),
        _ => Err(consumer.to_string().into()),
    }
}

/// Checks that a login failed with an authorisation error.
fn expect_login_denied(login: FixtureResult<mesh_tests::servers::nats::RawNats>) -> AttackResult {
    match login {
        Err(error) if error.to_string().contains("Authorization Violation") => Ok(Outcome::Denied),
        Err(error) => Err(error),
        Ok(_) => Ok(Outcome::Succeeds),
    }
}

async fn reconnect_after_revocation(mode: Mode) -> AttackResult {
    let mut fixture = start_fixture(mode).await?;
    let evil = fixture.user("evil.n1").clone();
    fixture.raw_as(&evil).await?;
    revoke(&mut fixture, "evil.n1").await?;
    expect_login_denied(fixture.raw_as(&evil).await)
}

async fn use_old_secret_after_rotation(mode: Mode) -> AttackResult {
    let mut fixture = start_fixture(mode).await?;
    let old_user = fixture.user("evil.n1").clone();
    let mut client = fixture.raw_as(&old_user).await?;
    let User { account, principal, permissions, .. } = old_user.clone();
    let rotated = User::named(old_user.name(), account, principal, permissions)?;
    let layout = fixture.layout.clone().with_user(rotated);
    fixture.reload(layout).await?;
    client.wait_for_close().await?;
    fixture.raw("evil.n1").await?;
    expect_login_denied(fixture.raw_as(&old_user).await)
}

async fn hold_delivery_after_revocation(mode: Mode) -> AttackResult {
    const DELIVER_SUBJECT: &str = "mesh.deliver.BUILDS.builder";
    let mut fixture = MeshFixture::start_with(Setup::new(mode), with_fast_redelivery).await?;
    let mut first = fixture.raw("builder.n1").await?;
    first.subscribe(DELIVER_SUBJECT, Some("builder")).await?;
    first.flush().await?;
    Inspector::connect(&fixture).await?.append("mesh.build.request", "work").await?;
    let ack_subject = first.next().await?.reply.ok_or("the delivery has no ack subject")?;
    if !ack_subject.starts_with("$JS.ACK.BUILDS.builder.1.") {
        return Err(format!("expected the first delivery attempt, found {ack_subject}").into());
    }
    revoke(&mut fixture, "builder.n1").await?;
    first.wait_for_close().await?;
    let mut second = fixture.raw("builder.n2").await?;
    second.subscribe(DELIVER_SUBJECT, Some("builder")).await?;
    let redelivery = second.next().await?;
    let ack_subject = redelivery.reply.ok_or("the delivery has no ack subject")?;
    // The ack wait can expire before the revocation too, so this need not be the second attempt.
    match redelivery.body.as_slice() {
        b"work" if !ack_subject.starts_with("$JS.ACK.BUILDS.builder.1.") => Ok(Outcome::Recovered),
        _ => Err(format!("unexpected delivery: {ack_subject}").into()),
    }
}
