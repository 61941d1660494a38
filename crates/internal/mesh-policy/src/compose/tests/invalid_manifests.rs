//! An invalid manifest affects only its own module.

use mesh_manifest::Severity;
use mesh_testkit::strategies::mesh;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::compose::{Composition, User};

/// Returns the messages of all rejected manifests.
fn rejection_messages(composed: &Composition) -> Vec<String> {
    let messages = composed.rejected().iter().flat_map(|rejected| {
        let module = rejected.module.clone().unwrap_or_default();
        rejected.diagnostics.iter().map(move |diagnostic| format!("{module}: {diagnostic}"))
    });
    messages.map(|message| message.split(" (").next().unwrap_or_default().to_owned()).collect()
}

fn warnings(composed: &Composition) -> Vec<String> {
    composed.warnings().iter().map(ToString::to_string).collect()
}

fn names(composed: &Composition) -> Vec<&str> {
    composed.users().iter().map(User::name).collect()
}

#[test]
fn invalid_manifest_affects_only_its_module() {
    let complete = compose(MESH, &manifests());
    let [mail, audit, db] = manifests();
    let text = audit.text.replace("mail.*", "mail.#.x");
    let composed = compose(MESH, &[mail, Source { text: &text, ..audit }, db]);
    assert_eq!(
        rejection_messages(&composed),
        [
            "audit: modules/audit.toml:4:13: error: consumes[0]: \"mail.#.x\": `#` at offset 5 is not last"
        ]
    );
    let others: Vec<&User> = complete.users().iter().filter(|u| u.name() != "audit.n2").collect();
    assert_eq!(composed.users().iter().collect::<Vec<_>>(), others);
    // Modules that refer to the invalid module keep their grants and get a warning.
    assert_eq!(
        warnings(&composed),
        [
            "modules/mail.toml:5:10: warning: calls[0]: cannot check tool audit.count: the manifest of audit is invalid (fix that manifest; the permission is still granted)"
        ]
    );
}

#[test]
fn cross_file_warnings_remove_no_grant() {
    let [mail, audit, db] = manifests();
    let audit_text = audit.text.replace("name = 'count'", "name = 'counted'");
    let db_text = db.text.replace("name = 'database'", "name = 'data'");
    let changed = [mail, Source { text: &audit_text, ..audit }, Source { text: &db_text, ..db }];
    let composed = compose(MESH, &changed);
    assert_eq!(rejection_messages(&composed), [""; 0]);
    assert_eq!(composed.user("mail.n1"), compose(MESH, &manifests()).user("mail.n1"));
    let messages = warnings(&composed);
    assert!(messages.iter().any(|w| w.contains("calls[0]: unknown tool audit.count")));
    assert!(
        messages.iter().any(|w| w.contains("requires[0]: no module provides database")),
        "{messages:?}"
    );
    assert!(composed.warnings().iter().all(|w| w.severity == Severity::Warning));
}

#[test]
fn missing_and_unassigned_manifests_are_rejected() {
    let [mail, audit, _] = manifests();
    let unassigned = Source { file: "x.toml", text: "name = 'extra'\nversion = '1'" };
    let composed = compose(MESH, &[mail, audit, unassigned]);
    assert_eq!(
        rejection_messages(&composed),
        [
            "db: mesh.toml:10:16: error: assignments[2].module: no manifest for module db",
            "extra: x.toml:1:8: error: name: module extra is not in the mesh file",
        ]
    );
    assert!(!names(&composed).iter().any(|name| name.starts_with("extra")));
}

#[test]
fn conflicting_seat_claims_remove_no_account() {
    let claims = manifests().map(|source| format!("claims = ['mesh-broker']\n{}", source.text));
    let sources = manifests().into_iter().zip(&claims);
    let sources: Vec<_> = sources.map(|(source, text)| Source { text, ..source }).collect();
    let composed = compose(MESH, &sources);
    assert_eq!(names(&composed), names(&compose(MESH, &manifests())));
    let messages = warnings(&composed);
    assert!(messages.iter().any(|w| w.contains("is also claimed by audit")), "{messages:?}");
}

#[test]
fn manifest_cannot_take_over_or_remove_another_module() {
    let [mail, audit, db] = manifests();
    let impostor = Source { text: "name = 'mail'\nversion = '1'\nemits = ['all']", ..audit };
    let mail_user = |mesh, sources: &[_]| compose(mesh, sources).user("mail.n1").cloned();
    assert_eq!(mail_user(MESH, &[mail, impostor, db]), mail_user(MESH, &manifests()));
    assert_eq!(mail_user(MESH, &[Source { text: "invalid", ..mail }, impostor, db]), None);
    assert_eq!(mail_user(MESH, &[impostor, db]), None);
    // A second assignment refers to the same file under another spelling.
    let shared = MESH.replace(audit.file, "./modules/mail.toml");
    let alias = Source { file: "./modules/mail.toml", ..mail };
    assert!(mail_user(&shared, &[mail, alias, db]).is_some());
}

#[test]
fn assigned_path_wins_among_duplicate_manifests() {
    let [mail, audit, db] = manifests();
    let other =
        Source { file: "old/mail.toml", text: "name = 'mail'\nversion = '0'\nemits = ['all']" };
    let composed = compose(MESH, &[other, mail, audit, db]);
    assert_eq!(
        rejection_messages(&composed),
        [
            "mail: old/mail.toml:1:8: error: name: module mail is already defined in modules/mail.toml"
        ]
    );
    assert_eq!(composed.user("mail.n1"), compose(MESH, &manifests()).user("mail.n1"));
    // If the mesh file refers to neither manifest, both are rejected.
    let first = Source { file: "a.toml", ..other };
    let second = Source { file: "b.toml", ..mail };
    for both in [[first, second], [second, first]] {
        let composed = compose(MESH, &[both[0], both[1], audit, db]);
        assert_eq!(
            rejection_messages(&composed),
            [
                "mail: a.toml:1:8: error: name: module mail is already defined in b.toml",
                "mail: b.toml:2:8: error: name: module mail is already defined in a.toml",
            ]
        );
        assert!(composed.user("mail.n1").is_none() && composed.user("audit.n2").is_some());
    }
}

#[test]
fn colliding_names_are_reported_with_both_locations() {
    let text = "name = 'mail'
version = '1'
emits = ['letter-sent', 'lost', 'Letter_Sent']
tools = [{ name = 'get_it', description = 'x' },
  { name = 'getit', description = 'x' }, { name = 'Get-It', description = 'x' }]";
    let [mail, audit, db] = manifests();
    let composed = compose(MESH, &[Source { text, ..mail }, audit, db]);
    assert_eq!(
        rejection_messages(&composed),
        [
            "mail: modules/mail.toml:3:33: error: emits[2]: \"Letter_Sent\" differs from \"letter-sent\" at emits[0], line 3, only in case, `-` and `_`",
            "mail: modules/mail.toml:5:51: error: tools[2].name: \"Get-It\" differs from \"get_it\" at tools[0].name, line 4, only in case, `-` and `_`",
        ]
    );
    assert!(composed.user("db.n1").is_some());
    // Consumer names come from the mesh file, so the whole composition fails.
    let mesh = "nodes = [{ name = 'a' }, { name = 'a-b' }]
assignments = [
    { module = 'b-c', manifest = 'x.toml', nodes = ['a'] },
    { module = 'c', manifest = 'y.toml', nodes = ['a-b'] },
]";
    let mesh = Source { file: "mesh.toml", text: mesh };
    let diagnostics = Composition::new(mesh, &[], &ComposeOptions::default()).unwrap_err();
    assert_eq!(
        diagnostics.to_string(),
        "mesh.toml:4:51: error: assignments[1].nodes[0]: \"a-b_c\" differs from \"a_b-c\" at assignments[0].nodes[0], line 3, only in case, `-` and `_` (rename one of them)"
    );
}

#[test]
fn unlisted_node_fails_the_mesh_file() {
    let mesh = MESH.replace("{ name = 'n2' }", "{ name = 'n3' }");
    let mesh = Source { file: "mesh.toml", text: &mesh };
    let diagnostics = Composition::new(mesh, &manifests(), &ComposeOptions::default()).unwrap_err();
    let messages: Vec<String> = diagnostics.iter().map(ToString::to_string).collect();
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(
        messages[0].starts_with("mesh.toml:8:71: error: assignments[0].nodes[1]"),
        "{messages:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn corrupt_manifest_never_changes_other_users(
        generated in mesh(),
        index in any::<Index>(),
        invalid_text in prop::sample::select(&["version = 1", "emits = ['a', 'A']", "= x", "calls = ['x']", ""][..]),
    ) {
        let mut manifests: Vec<_> = generated.manifests.iter()
            .map(|m| (format!("files/modules/{}", m.value.file()), m.text.clone()))
            .collect();
        let compose_all = |manifests: &[(String, String)]| -> Composition {
            let manifests: Vec<_> =
                manifests.iter().map(|(file, text)| Source { file, text }).collect();
            compose(&generated.file.text, &manifests)
        };
        let complete = compose_all(&manifests);
        let broken = index.index(manifests.len());
        let module = generated.manifests[broken].value.name.clone();
        manifests[broken].1 = invalid_text.to_owned();
        let composed = compose_all(&manifests);
        let other = |user: &&User| !user.name().starts_with(&format!("{module}."));
        let (after, before): (Vec<&User>, Vec<&User>) = (
            composed.users().iter().filter(other).collect(),
            complete.users().iter().filter(other).collect(),
        );
        prop_assert_eq!(after, before);
        prop_assert!(composed.users().iter().all(|user| other(&user)));
        let rejected: Vec<_> = composed.rejected().iter().map(|r| r.module.as_deref()).collect();
        prop_assert_eq!(rejected, [Some(module.as_str())]);
    }
}
