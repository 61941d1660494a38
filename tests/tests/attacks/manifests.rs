//! Attacks through manifests and the mesh file, which validation must stop before any user is
//! composed.

use mesh_policy::compose::{ComposeOptions, Composition, Source};
use serde_json::json;

use crate::attack::{Attack, AttackResult, Outcome, attack};
use crate::split::{FixtureResult, Mode, Setup, compose};

pub const ATTACKS: &[Attack] = &[
    attack!(manifest_name_with_wildcard, by "manifest author",
        "puts a wildcard in a module, event or tool name"),
    attack!(manifest_name_with_separator, by "manifest author",
        "puts a dot, whitespace or quote in a name"),
    attack!(manifest_with_reserved_name, by "manifest author",
        "uses a reserved module or tool name"),
    attack!(manifest_with_duplicate_name, by "manifest author",
        "reuses an existing module's name"),
    attack!(declare_call_to_grant, by "manifest or mesh file author",
        "lists a provider's grant or withdrawal tool as callable"),
];

/// Composes the mesh with an extra manifest that has this module name, emitted event, called tool
/// and served tool. Returns the invalid fields if the manifest is rejected, or `None` if it is
/// accepted. In either case, checks that the mesh's other users still get accounts.
fn invalid_fields(
    mode: Mode,
    [name, emits, calls, tool]: [&str; 4],
) -> FixtureResult<Option<Vec<String>>> {
    let text = format!(
        "name = {}\nversion = '1'\nemits = [{}]\ncalls = [{}]\n\
         tools = [{{ name = {}, description = 'A test tool.' }}]\n",
        json!(name),
        json!(emits),
        json!(calls),
        json!(tool)
    );
    let composition = compose(&Setup::new(mode), &[("rogue.toml", &text)])?;
    for other in ["svc.n1", "evil.n1", "host.n1", "person.alice", "enrol.t1", "controller"] {
        composition.user(other).ok_or_else(|| format!("{other} has no account"))?;
    }
    let has_user = composition.users().iter().any(|user| user.name() == "rogue.n1");
    match (has_user, composition.rejected()) {
        (true, []) => Ok(None),
        (false, [rejected]) if rejected.file == "rogue.toml" => Ok(Some(
            rejected.diagnostics.iter().map(|diagnostic| diagnostic.field.to_string()).collect(),
        )),
        (_, rejected) => Err(format!("{rejected:?}").into()),
    }
}

/// Checks that each value is rejected with a diagnostic for `field`.
fn expect_invalid_field(
    field: &str,
    validate: impl Fn(&str) -> FixtureResult<Option<Vec<String>>>,
    values: &[&str],
) -> AttackResult {
    for name in values {
        match validate(name)? {
            None => return Err(format!("{field} accepted {name:?}").into()),
            Some(fields) if fields.iter().all(|found| found.starts_with(field)) => {}
            Some(fields) => {
                return Err(format!("expected an error in {field}, found {fields:?}").into());
            }
        }
    }
    Ok(Outcome::InvalidConfig)
}

const VALID: [&str; 4] = ["rogue", "done", "svc.echo", "work"];

/// Checks that each name is rejected as a module, event, tool and call target.
fn expect_invalid_everywhere(mode: Mode, names: &[&str]) -> AttackResult {
    let [name, emits, calls, tool] = VALID;
    if let Some(fields) = invalid_fields(mode, VALID)? {
        return Err(format!("the valid manifest was rejected: {fields:?}").into());
    }
    expect_invalid_field("name", |value| invalid_fields(mode, [value, emits, calls, tool]), names)?;
    expect_invalid_field(
        "emits[0]",
        |value| invalid_fields(mode, [name, value, calls, tool]),
        names,
    )?;
    expect_invalid_field(
        "tools[0]",
        |value| invalid_fields(mode, [name, emits, calls, value]),
        names,
    )?;
    expect_invalid_field(
        "calls[0]",
        |value| invalid_fields(mode, [name, emits, &format!("svc.{value}"), tool]),
        names,
    )?;
    expect_invalid_field(
        "calls[0]",
        |value| invalid_fields(mode, [name, emits, &format!("{value}.echo"), tool]),
        names,
    )
}

async fn manifest_name_with_wildcard(mode: Mode) -> AttackResult {
    expect_invalid_everywhere(mode, &["*", ">", "a*", "*a", "a>"])
}

async fn manifest_name_with_separator(mode: Mode) -> AttackResult {
    expect_invalid_everywhere(
        mode,
        &["a b", "a\nb", "a\tb", "a\"b", "a..b", ".a", "a.", "", "a\u{a0}b"],
    )
}

async fn manifest_with_reserved_name(mode: Mode) -> AttackResult {
    let [name, emits, calls, tool] = VALID;
    let reserved_modules =
        ["person", "enrol", "host", "builder", "controller", "dead", "ack", "echo", "replay"];
    expect_invalid_field(
        "name",
        |value| invalid_fields(mode, [value, emits, calls, tool]),
        &reserved_modules,
    )?;
    let tools = ["provision_grant", "provision_withdraw", "events"];
    expect_invalid_field(
        "tools[0]",
        |value| invalid_fields(mode, [name, emits, calls, value]),
        &tools,
    )
}

async fn manifest_with_duplicate_name(mode: Mode) -> AttackResult {
    let before = compose(&Setup::new(mode), &[])?;
    let text = "name = 'svc'\nversion = '1'\nemits = ['more']\ncalls = ['db.wipe']";
    let after = compose(&Setup::new(mode), &[("rogue.toml", text)])?;
    let is_rejected = after.rejected().iter().any(|manifest| manifest.file == "rogue.toml");
    let accounts = [&before, &after].map(|composition| {
        composition.users().iter().map(|user| (user.name(), user.permissions())).collect::<Vec<_>>()
    });
    Ok(if is_rejected && accounts[0] == accounts[1] {
        Outcome::InvalidConfig
    } else {
        Outcome::Succeeds
    })
}

async fn declare_call_to_grant(mode: Mode) -> AttackResult {
    let [name, emits, _, tool] = VALID;
    let grants = ["svc.provision_grant", "svc.provision_withdraw"];
    expect_invalid_field(
        "calls[0]",
        |value| invalid_fields(mode, [name, emits, value, tool]),
        &grants,
    )?;
    for value in grants {
        let text = format!("nodes = []\npeople = [{{ name = 'bob', tools = [{value:?}] }}]");
        let mesh = Source { file: "mesh.toml", text: &text };
        match Composition::new(mesh, &[], &ComposeOptions::default()) {
            Err(diagnostics) if diagnostics[0].field.starts_with("people[0].tools[0]") => {}
            other => return Err(format!("{other:?}").into()),
        }
    }
    Ok(Outcome::InvalidConfig)
}
