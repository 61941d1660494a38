//! Attacks on authentication.

use mesh_tests::servers::nats::RawNats;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::split::{FixtureResult, MeshFixture, Mode};

pub const ATTACKS: &[Attack] = &[
    attack!(log_in_as_another_user, by "anyone",
        "logs in with a wrong password, an unknown user or no credentials"),
    attack!(guess_password, by "anyone",
        "tries near matches of another user's password"),
    attack!(log_in_with_password_hash, by "reader of the server configuration",
        "uses the stored hash as a password"),
    attack!(log_in_without_tls, by "anyone",
        "logs in over plain TCP"),
];

/// Returns whether the server accepts this login.
async fn can_log_in(fixture: &MeshFixture, user: &str, password: &str) -> FixtureResult<bool> {
    let mut client = RawNats::connect(&fixture.server).await?;
    match client.login(user, password).await {
        Err(error) if error.to_string().contains("Authorization Violation") => Ok(false),
        Err(error) => Err(error.into()),
        Ok(()) => Ok(true),
    }
}

async fn log_in_as_another_user(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let own_password = fixture.user("evil.n1").password().expose();
    for (user, password) in [
        ("svc.n1", own_password),
        ("controller", own_password),
        ("svc.n1", ""),
        ("", ""),
        ("unknown", ""),
    ] {
        if can_log_in(&fixture, user, password).await? {
            return Ok(Outcome::Succeeds);
        }
    }
    let mut client = RawNats::connect(&fixture.server).await?;
    client.send("CONNECT {}\r\nPING\r\n").await?;
    match client.wait_for_close().await?.as_slice() {
        [error] if error.contains("Authorization Violation") => Ok(Outcome::Denied),
        other => Err(format!("{other:?}").into()),
    }
}

async fn guess_password(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let correct = fixture.user("svc.n1").password().expose();
    if !can_log_in(&fixture, "svc.n1", correct).await? {
        return Err("the correct password was rejected".into());
    }
    let guesses = [
        String::new(),
        " ".to_owned(),
        "svc.n1".to_owned(),
        "svc".to_owned(),
        "*".to_owned(),
        correct[..correct.len() - 1].to_owned(),
        correct[1..].to_owned(),
        format!("{correct}0"),
        format!("{correct} "),
        format!(" {correct}"),
        correct.to_ascii_uppercase(),
        correct.chars().rev().collect(),
        correct.repeat(2),
    ];
    for guess in guesses.iter().filter(|guess| *guess != correct) {
        if can_log_in(&fixture, "svc.n1", guess).await? {
            return Ok(Outcome::Succeeds);
        }
    }
    // Try the correct password with similar and unrelated user names.
    for user in ["SVC.n1", "svc.n2", "svc", "host.n1"] {
        if can_log_in(&fixture, user, correct).await? {
            return Ok(Outcome::Succeeds);
        }
    }
    Ok(Outcome::Denied)
}

async fn log_in_without_tls(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = RawNats::connect_plain(fixture.server.address()).await?;
    let user = fixture.user("evil.n1");
    match client.login(user.name(), user.password().expose()).await {
        Err(_) => Ok(Outcome::Denied),
        Ok(()) => Ok(Outcome::Succeeds),
    }
}

/// Tries every quoted string in the configuration entry of `svc.n1` as its password.
async fn log_in_with_password_hash(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let file = std::fs::read_to_string(fixture.server.config_file())?;
    let (_, user_entry) = file.split_once("\"svc.n1\"").ok_or("no such user in the file")?;
    let (login_fields, _) =
        user_entry.split_once("permissions").ok_or("the user has no permissions block")?;
    let strings: Vec<&str> = login_fields.split('"').skip(1).step_by(2).collect();
    if strings.is_empty() {
        return Err("the user entry has no password hash".into());
    }
    for candidate in strings {
        if can_log_in(&fixture, "svc.n1", candidate).await? {
            return Ok(Outcome::Succeeds);
        }
    }
    Ok(Outcome::Denied)
}
