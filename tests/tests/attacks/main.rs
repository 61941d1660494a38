//! Runs the attacks of protocol §4 on a real nats-server and compares each outcome with the table in
//! `docs/security.md`. With `MESH_WRITE_TABLE=1`, updates the table instead.
//!
//! Each attack runs in four modes: two account layouts, each with two reply modes.
//! `cargo xtask test` runs the default mode, and `--full` adds the other three and a cluster.
#![expect(unreachable_pub, reason = "a test")]

mod acknowledgements;
mod attack;
mod authentication;
mod cluster;
mod collusion;
mod controller_requests;
mod deliveries;
mod documentation;
mod exhaustion;
mod failure_records;
mod helpers;
mod inspection;
mod jetstream_headers;
mod malformed_headers;
mod manifests;
mod privilege_escalation;
mod puback_redirects;
mod publish_permissions;
mod pulls;
mod recovery;
mod revocation;
mod subscribe_permissions;
mod table;
mod tool_calls;
mod traces;
mod unchecked_replies;
mod victim;

use std::collections::BTreeMap;
use std::env;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

use attack::{Attack, Outcome};
use libtest_mimic::{Failed, Trial};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::split::{self, FixtureResult, Isolation, Mode, ReplyPolicy};
use table::Table;

/// Returns all attacks in table order.
fn attacks() -> Vec<Attack> {
    [
        manifests::ATTACKS,
        authentication::ATTACKS,
        revocation::ATTACKS,
        privilege_escalation::ATTACKS,
        publish_permissions::ATTACKS,
        subscribe_permissions::ATTACKS,
        puback_redirects::ATTACKS,
        acknowledgements::ATTACKS,
        tool_calls::ATTACKS,
        controller_requests::ATTACKS,
        inspection::ATTACKS,
        unchecked_replies::ATTACKS,
        collusion::ATTACKS,
        deliveries::ATTACKS,
        pulls::ATTACKS,
        exhaustion::ATTACKS,
        failure_records::ATTACKS,
        jetstream_headers::ATTACKS,
        traces::ATTACKS,
        malformed_headers::ATTACKS,
    ]
    .concat()
}

type Outcomes = Arc<Mutex<BTreeMap<(&'static str, usize), Outcome>>>;

fn main() -> ExitCode {
    let is_listing = env::args().any(|argument| argument == "--list");
    let update_table = env::var_os("MESH_WRITE_TABLE").is_some() && !is_listing;
    let table = match Table::read() {
        Ok(table) => Arc::new(table),
        Err(error) => return report_error(&*error),
    };
    let outcomes = Outcomes::default();
    let mut trials = Vec::new();
    for attack in attacks() {
        for mode in Mode::ALL {
            let table = Arc::clone(&table);
            let outcomes = Arc::clone(&outcomes);
            let tier = if attack.is_flood { "full_tier_flood::" } else { "" };
            let name = format!("{}::{tier}{}", mode_name(mode), attack.name);
            trials.push(trial(&name, Weight::Normal, move || {
                let outcome = run_attack(attack, mode)?;
                let mut outcomes = outcomes.lock().unwrap_or_else(PoisonError::into_inner);
                outcomes.insert(table::key(attack.name, mode), outcome);
                if update_table { Ok(()) } else { compare(&table, attack, mode, outcome) }
            }));
        }
    }
    if !update_table {
        trials.extend(documentation::trials(&table, &attacks()));
        trials.extend(cluster::trials(&table, &attacks()));
    }
    let conclusion = schedule::run_trials(trials);
    // A trial that failed keeps its previously recorded outcome.
    if update_table {
        let outcomes = outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        let written =
            server_version().and_then(|version| table.write(&attacks(), &outcomes, &version));
        if let Err(error) = written {
            return report_error(&*error);
        }
    }
    conclusion.exit_code()
}

fn trial(
    name: &str,
    weight: Weight,
    run: impl FnOnce() -> Result<(), Failed> + Send + 'static,
) -> Trial {
    Trial::test(format!("attacks::{name}"), move || {
        let _permit = schedule::acquire(weight);
        run()
    })
}

fn report_error(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("{error}");
    ExitCode::FAILURE
}

const fn mode_name(mode: Mode) -> &'static str {
    match (mode.isolation, mode.reply_mode) {
        (Isolation::Split, ReplyPolicy::Scoped) => "split",
        (Isolation::Split, ReplyPolicy::AllowResponses) => "full_tier_split_allow_responses",
        (Isolation::OneAccount, ReplyPolicy::Scoped) => "full_tier_one_account",
        (Isolation::OneAccount, ReplyPolicy::AllowResponses) => {
            "full_tier_one_account_allow_responses"
        }
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn run_attack(attack: Attack, mode: Mode) -> Result<Outcome, Failed> {
    let outcome: FixtureResult<_> = runtime()?.block_on((attack.run)(mode));
    outcome.map_err(|error| Failed::from(error.to_string()))
}

/// Compares an outcome with the table. The error includes the server version, because some outcomes
/// depend on undocumented server behaviour (protocol §4).
fn compare(table: &Table, attack: Attack, mode: Mode, outcome: Outcome) -> Result<(), Failed> {
    let Attack { name, attacker, description, .. } = attack;
    if table.expected(name, mode) == Some(outcome) {
        return Ok(());
    }
    let expected = table.expected(name, mode).map_or("no outcome", Outcome::as_str);
    let version = server_version().unwrap_or_else(|error| error.to_string());
    Err(format!(
        "{attacker} {description}: docs/security.md records {expected:?}, but the outcome on nats-server {version} is {:?}; {}",
        outcome.as_str(),
        table::UPDATE_HINT
    )
    .into())
}

/// Returns the version of the nats-server under test.
fn server_version() -> FixtureResult<String> {
    use mesh_tests::servers::nats::{NatsConfig, NatsServer};
    let version = async {
        let server = NatsServer::launch(NatsConfig::new()).await?;
        FixtureResult::Ok(
            server.varz().await?["version"].as_str().ok_or("/varz has no version")?.to_owned(),
        )
    };
    runtime()?.block_on(version)
}
