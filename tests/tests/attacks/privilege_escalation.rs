//! Users with few permissions attempt each operation that another user is permitted to perform.

use mesh_core::permissions::Rules;
use mesh_core::subject::{Filter, Subject};
use mesh_tests::servers::nats::RawNats;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{publish_violation, subscribe_violation};
use crate::split::{FixtureResult, MeshFixture, Mode, TAP};

pub const ATTACKS: &[Attack] = &[
    attack!(escalate_from_empty_manifest, by "module with an empty manifest",
        "tries every other user's permissions"),
    attack!(escalate_from_enrolment_token, by "enrolment",
        "tries every other user's permissions"),
    attack!(escalate_from_gateway, by "gateway",
        "tries every mesh user's permissions from the backbone account"),
    attack!(escalate_from_gateway_in_edge, by "gateway misplaced in EDGE",
        "tries every mesh user's permissions"),
    attack!(access_backbone, by "module, host, administrator",
        "publishes and subscribes to realm mailboxes"),
];

const GATEWAY: &str = "gateway.gw1";

/// Returns a subject that matches `filter`.
fn example_subject(filter: &Filter) -> FixtureResult<Subject> {
    let tokens = filter.as_str().split('.').map(|token| match token {
        "*" | ">" => "x",
        token => token,
    });
    Ok(Subject::new(tokens.collect::<Vec<_>>().join("."))?)
}

/// Checks that `attacker` is denied every permission that only other users have.
async fn try_other_permissions(fixture: &MeshFixture, attacker: &str) -> AttackResult {
    let own = fixture.user(attacker).permissions.clone();
    let mut client = fixture.raw(attacker).await?;
    let mut attempts = 0;
    for other in
        fixture.layout.users().iter().filter(|user| ![attacker, TAP].contains(&user.name()))
    {
        attempts += publish_all(&mut client, &own.publish, &other.permissions.publish).await?;
        attempts +=
            subscribe_all(&mut client, &own.subscribe, &other.permissions.subscribe).await?;
    }
    match attempts {
        0..60 => Err(format!("only {attempts} permissions were tested").into()),
        _ => Ok(Outcome::Denied),
    }
}

async fn publish_all(
    client: &mut RawNats,
    own: &Rules,
    other_rules: &Rules,
) -> FixtureResult<usize> {
    let mut attempts = 0;
    for rule in other_rules.allowed() {
        let subject = example_subject(&rule.filter)?;
        if own.permits(&subject) {
            continue;
        }
        client.publish(subject.as_str(), None, &[], b"{}").await?;
        let errors = client.flush().await?.errors;
        if errors != [publish_violation(subject.as_str())] {
            return Err(format!("publish to {subject}: {errors:?}").into());
        }
        attempts += 1;
    }
    Ok(attempts)
}

async fn subscribe_all(
    client: &mut RawNats,
    own: &Rules,
    other_rules: &Rules,
) -> FixtureResult<usize> {
    let mut attempts = 0;
    for rule in other_rules.allowed().iter().filter(|rule| !own.allowed().contains(rule)) {
        let group = rule.group.as_ref().map(ToString::to_string);
        let filter = rule.filter.as_str();
        let group = group.as_deref();
        client.subscribe(filter, group).await?;
        let errors = client.flush().await?.errors;
        if errors != [subscribe_violation(filter, group)] {
            return Err(format!("subscription to {filter} {group:?}: {errors:?}").into());
        }
        attempts += 1;
    }
    Ok(attempts)
}

async fn escalate_from_empty_manifest(mode: Mode) -> AttackResult {
    try_other_permissions(&start_fixture(mode).await?, "idle.n1").await
}

async fn escalate_from_enrolment_token(mode: Mode) -> AttackResult {
    try_other_permissions(&start_fixture(mode).await?, "enrol.t1").await
}

async fn escalate_from_gateway(mode: Mode) -> AttackResult {
    try_other_permissions(&start_fixture(mode).await?, GATEWAY).await
}

/// Simulates a misconfiguration. The composer never puts a gateway in EDGE.
async fn escalate_from_gateway_in_edge(mode: Mode) -> AttackResult {
    let mut fixture = start_fixture(mode).await?;
    let mut misplaced = fixture.user(GATEWAY).clone();
    misplaced.account = fixture.user("evil.n1").account;
    let layout = fixture.layout.clone().with_user(misplaced);
    fixture.reload(layout).await?;
    try_other_permissions(&fixture, GATEWAY).await
}

async fn access_backbone(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let gateway_permissions = fixture.user(GATEWAY).permissions.clone();
    for attacker in ["evil.n1", "host.n1", "person.alice"] {
        let own = fixture.user(attacker).permissions.clone();
        let mut client = fixture.raw(attacker).await?;
        let attempts = publish_all(&mut client, &own.publish, &gateway_permissions.publish).await?
            + subscribe_all(&mut client, &own.subscribe, &gateway_permissions.subscribe).await?;
        if attempts < 5 {
            return Err(format!("only {attempts} permissions were tested").into());
        }
    }
    Ok(Outcome::Denied)
}
