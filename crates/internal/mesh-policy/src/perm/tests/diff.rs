//! Diffs between variants of a small mesh.

use mesh_core::permissions::Effect;

use super::super::{ChangeKind, Diff, GrantDiff, UserDiff};
use super::composed;
use crate::compose::Composition;

fn format_grant(change: &GrantDiff<'_>, sign: char) -> String {
    let never = if change.grant.effect == Effect::Deny { "never " } else { "" };
    let filter = &change.grant.rule.filter;
    let effect = match &change.gain {
        None => String::new(),
        Some(gain) => match &gain.example {
            Some(example) => format!(" ({example})"),
            None => " (?)".to_owned(),
        },
    };
    format!("\n  {sign} {never}{filter}{effect}, {}", change.grant.source)
}

fn format_user(user: &UserDiff<'_>) -> String {
    let symbol = match user.kind {
        ChangeKind::Added => "+",
        ChangeKind::Removed => "-",
        ChangeKind::Changed => "~",
    };
    let mut text = format!("{symbol} {}", user.name);
    if user.kind == ChangeKind::Changed {
        text.extend(user.granted.iter().map(|granted| format_grant(granted, '+')));
        text.extend(user.revoked.iter().map(|revoked| format_grant(revoked, '-')));
    }
    text
}

/// Returns a summary of the diff and whether it widens permissions.
fn summarize(old: &Composition, new: &Composition) -> (String, bool) {
    let diff = Diff::new(old, new);
    let settings = diff.settings.iter().map(ToString::to_string);
    let all: Vec<String> = settings.chain(diff.users.iter().map(format_user)).collect();
    (all.join("\n"), diff.widens())
}

/// Summarises the diff from the original files to the changed ones, and the reverse diff.
fn diff_both_ways(changes: &[(&str, &str)]) -> [(String, bool); 2] {
    let old = composed(&[]);
    let new = composed(changes);
    [summarize(&old, &new), summarize(&new, &old)]
}

#[test]
fn identical_and_reordered_files_have_no_diff() {
    let empty = (String::new(), false);
    assert_eq!(diff_both_ways(&[]), [empty.clone(), empty.clone()]);
    let order = [
        ("emits = ['sent']\nconsumes", "# moved\nversion = '1'\nconsumes"),
        ("name = 'mail'\nversion = '1'", "name = 'mail'\nemits = ['sent']"),
    ];
    assert_eq!(diff_both_ways(&order), [empty.clone(), empty]);
    assert!(Diff::new(&composed(&[]), &composed(&[])).is_empty());
}

#[test]
fn added_grant_widens_and_removed_grant_does_not() {
    let [forward, reverse] = diff_both_ways(&[("emits = ['sent']", "emits = ['sent', 'lost']")]);
    let lost = "mesh.events.mail.lost (mesh.events.mail.lost), mail.toml:3:18: emits[1]";
    assert_eq!(forward, (format!("~ mail.n1\n  + {lost}"), true));
    assert_eq!(reverse, (format!("~ mail.n1\n  - {lost}"), false));
}

#[test]
fn added_builder_widens() {
    let [forward, reverse] = diff_both_ways(&[("name = 'n2'", "name = 'n2', builder = true")]);
    assert_eq!(forward, ("+ builder.n2".to_owned(), true));
    assert_eq!(reverse, ("- builder.n2".to_owned(), false));
}

#[test]
fn added_consumes_entry_widens_without_new_grant() {
    let [forward, reverse] =
        diff_both_ways(&[("consumes = ['vault.*']", "consumes = ['vault.*', 'mail.sent']")]);
    let sent = "mesh.deliver.EVENTS.n1_mail.> (mesh.events.mail.sent), mail.toml:4:12: consumes";
    assert_eq!(forward, (format!("~ mail.n1\n  + {sent}"), true));
    assert_eq!(reverse, (format!("~ mail.n1\n  - {sent}"), false));
    // A narrower pattern does not widen, and a wider one does only if it delivers more events.
    let [other, _] = diff_both_ways(&[("consumes = ['vault.*']", "consumes = ['vault.>']")]);
    let [narrower, _] =
        diff_both_ways(&[("consumes = ['vault.*']", "consumes = ['vault.opened']")]);
    assert!(!narrower.1 && narrower.0.contains("- mesh.deliver"), "{narrower:?}");
    assert_eq!(other.1, other.0.contains("+ mesh.deliver"), "{other:?}");
}

#[test]
fn new_administrator_gains_only_other_tools() {
    let [forward, reverse] = diff_both_ways(&[("tools = ['vault.open']", "administrator = true")]);
    assert_eq!(
        forward.0,
        "~ person.bob\n  + mesh.tools.> (mesh.tools.x), mesh.toml:19:17: people[1].administrator\n  \
         - mesh.tools.vault.open, mesh.toml:19:10: people[1].tools[0]\n  \
         - mesh.tools.mesh-catalog.catalog_tools, every person may list their tools"
    );
    assert!(forward.1);
    assert!(reverse.0.contains("\n  + mesh.tools.vault.open, "), "{}", reverse.0);
    assert!(!reverse.1);
}

#[test]
fn added_user_widens_and_removed_user_does_not() {
    let [forward, reverse] = diff_both_ways(&[("nodes = ['n1']", "nodes = ['n1', 'n2']")]);
    assert_eq!(forward, ("+ mail.n2".to_owned(), true));
    assert_eq!(reverse, ("- mail.n2".to_owned(), false));
}

#[test]
fn rejected_manifest_removes_only_its_users() {
    let [forward, _] = diff_both_ways(&[("emits = ['sent']", "emits = ['s e n t']")]);
    assert_eq!(forward, ("- mail.n1".to_owned(), false));
}

#[test]
fn single_account_widens_with_explanation() {
    let bus = "[bus]\nisolation = 'one-account'\naccept_one_account = 'any user who may acknowledge a message can delete every stream of this mesh'\n\n[[people]]\nname = 'ann'";
    let change = [("[[people]]\nname = 'ann'", bus)];
    let [forward, reverse] = diff_both_ways(&change);
    assert!(
        forward.0.starts_with("isolation: from split to one-account\n~ controller\n"),
        "{}",
        forward.0
    );
    assert!(forward.0.contains("\n- controller-edge"), "{}", forward.0);
    assert!(forward.1);
    let old = composed(&[]);
    let new = composed(&change);
    let explanation = Diff::new(&old, &new).settings[0].explanation.unwrap();
    assert!(explanation.contains("can delete every stream"), "{explanation}");
    // The controller's second user is added back, which counts as widening.
    assert!(reverse.0.contains("+ controller-edge") && reverse.1);
}

#[test]
fn raised_limit_widens() {
    let bus = |limit: u32| {
        format!("[bus.limits]\nedge_connections = {limit}\n\n[[people]]\nname = 'ann'")
    };
    let with_limit = |limit| composed(&[("[[people]]\nname = 'ann'", &bus(limit))]);
    let few = with_limit(10);
    let many = with_limit(20);
    assert_eq!(summarize(&few, &many), ("limits.edge_connections: from 10 to 20".to_owned(), true));
    assert_eq!(
        summarize(&many, &few),
        ("limits.edge_connections: from 20 to 10".to_owned(), false)
    );
}

#[test]
fn raised_reply_limit_widens_and_lowered_one_does_not() {
    let bus = |max: u32, minutes: u32| {
        format!(
            "[bus]\nreply_mode = 'allow_responses'\nresponses = {{ max = {max}, expires = '{minutes}m' }}\n\n\
             [[people]]\nname = 'ann'"
        )
    };
    let with_limit = |max, minutes| composed(&[("[[people]]\nname = 'ann'", &bus(max, minutes))]);
    let widens = |old: &Composition, new: &Composition| summarize(old, new).1;
    let limited = with_limit(2, 20);
    assert!(widens(&composed(&[]), &limited));
    assert!(widens(&limited, &with_limit(3, 20)) && widens(&limited, &with_limit(2, 30)));
    assert!(!widens(&limited, &with_limit(1, 15)));
    assert!(widens(&limited, &with_limit(1, 30)));
}

#[test]
fn legacy_mark_widens_and_qualifies_denials() {
    let plain = composed(&[]);
    let one = composed(&[("module = 'mail'", "legacy = true\nmodule = 'mail'")]);
    let all = composed(&[("nodes = [{", "bus = { legacy = true }\nnodes = [{")]);
    assert_eq!(summarize(&plain, &one), ("legacy: from no modules to mail".to_owned(), true));
    assert!(summarize(&one, &all).1 && !summarize(&all, &one).1 && !summarize(&one, &plain).1);
    let forge = crate::perm::Action::publish("mesh.events.vault.opened", None).unwrap();
    for (mesh, expected) in [(&plain, false), (&one, true)] {
        let notes = crate::perm::can(mesh, mesh.user("mail.n1").unwrap(), &forge).notes;
        assert_eq!(notes.contains(&crate::perm::Note::Legacy), expected);
    }
}

#[test]
fn setting_changes_are_reported_and_public_listener_widens() {
    let bus = |lines: &str| {
        composed(&[(
            "[[people]]\nname = 'ann'",
            &format!("[bus]\n{lines}\n\n[[people]]\nname = 'ann'"),
        )])
    };
    let plain = composed(&[]);
    let open = bus("listen = '0.0.0.0:4222'");
    assert_eq!(
        summarize(&plain, &open),
        ("listen: from 127.0.0.1:4222 to 0.0.0.0:4222".to_owned(), true)
    );
    assert!(!summarize(&open, &plain).1);
    let diff = Diff::new(&plain, &open);
    assert!(diff.settings[0].explanation.unwrap().contains("may reach the server"));
    for (lines, summary) in [
        ("monitor = '127.0.0.1:9222'", "monitor: from 127.0.0.1:8222 to 127.0.0.1:9222"),
        ("tls = { cert = 'a.pem' }", "tls.cert: from tls/cert.pem to a.pem"),
        ("tls = { key = 'k.pem' }", "tls.key: from tls/key.pem to k.pem"),
        ("bcrypt_cost = 5", "bcrypt_cost: from 4 to 5"),
        ("authorization_timeout = '10s'", "authorization_timeout: from 30s to 10s"),
        ("name = 'other'", "name: from bus to other"),
        ("account_prefix = 'M_'", "account_prefix: from \"\" to \"M_\""),
        ("store_dir = '/srv'", "store_dir: from jetstream to /srv"),
        ("sync_interval = '2m'", "sync_interval: from always to 120s"),
        ("events = { max_age = '1d' }", "events.max_age: from 7776000s to 86400s"),
        (
            "events = { max_messages_per_subject = 9 }",
            "events.max_messages_per_subject: from 250000 to 9",
        ),
    ] {
        assert_eq!(summarize(&plain, &bus(lines)), (summary.to_owned(), false));
    }
    let (summary, widens) = summarize(&plain, &bus("events = { max_bytes = 2147483648 }"));
    assert!(
        summary.starts_with("events.max_bytes: from 1073741824 to 2147483648") && widens,
        "{summary}"
    );
    let limited = bus("reply_mode = 'allow_responses'\nresponses = { max = 1, expires = '1m' }");
    let (summary, widens) = summarize(&plain, &limited);
    let first = summary.lines().next().unwrap();
    assert_eq!(
        first,
        "reply_mode: from scoped to allow_responses (up to 1 per request within 60s)"
    );
    assert!(widens && !summarize(&limited, &limited).1);
}

#[test]
fn inspect_grant_widens_the_permissions() {
    let tools = "tools = ['vault.open']";
    let [forward, reverse] = diff_both_ways(&[(tools, &format!("{tools}\ninspect = 'status'"))]);
    assert_eq!(forward, ("people.inspect: from nothing to status for bob".to_owned(), true));
    assert!(!reverse.1);
}
