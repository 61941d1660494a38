//! The source locations of grants.

use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_testkit::strategies::mesh;
use proptest::prelude::*;

use super::*;
use crate::compose::{Grant, GrantSource};

fn grant_source<'c>(composed: &'c Composition, user: &str, filter: &str) -> String {
    let grants = composed.user(user).unwrap().grants().iter();
    let grants: Vec<&'c Grant> = grants.filter(|g| g.rule.filter.as_str() == filter).collect();
    let [grant] = grants.as_slice() else { panic!("{user} {filter}: {grants:?}") };
    grant.source.to_string()
}

#[test]
fn grant_names_its_source_field() {
    let composed = compose(MESH, &manifests());
    for (user, filter, expected) in [
        ("mail.n1", "mesh.events.mail.sent", "modules/mail.toml:4:10: emits[0]"),
        ("mail.n2", "mesh.events.mail.letter.lost", "modules/mail.toml:4:18: emits[1]"),
        ("mail.n1", "mesh.tools.audit.count", "modules/mail.toml:5:10: calls[0]"),
        ("mail.n1", "mesh.tools.mail.send", "modules/mail.toml:7:1: tools[0]"),
        ("mail.n1", "_INBOX.*.*.mail.>", "modules/mail.toml:7:1: tools"),
        ("audit.n2", "mesh.deliver.EVENTS.n2_audit.>", "modules/audit.toml:4:12: consumes"),
        ("audit.n2", "$JS.ACK.EVENTS.n2_audit.*.*.*.*.*", "modules/audit.toml:4:12: consumes"),
        ("db.n1", "mesh.tools.db.provision_grant", "modules/db.toml:4:12: provides"),
        ("db.n1", "_INBOX.*.*.db.>", "modules/db.toml:4:12: provides"),
        ("person.ada", "mesh.tools.>", "mesh.toml:4:37: people[0].administrator"),
        ("person.bob", "mesh.tools.mail.send", "mesh.toml:5:30: people[1].tools[0]"),
        ("mail.n1", "_INBOX.mail.n1.>", "every user may subscribe to its own inbox"),
        ("host.n2", "mesh.ask.n2.*", "a host sends its node's requests to the controller"),
    ] {
        assert_eq!(grant_source(&composed, user, filter), expected, "{user} {filter}");
    }
    let location = |user: &str| composed.user(user).unwrap().location().map(ToString::to_string);
    assert_eq!(location("mail.n2").unwrap(), "mesh.toml:8:71: assignments[0].nodes[1]");
    assert_eq!(location("host.n2").unwrap(), "mesh.toml:2:52: nodes[1].name");
    assert_eq!(location("builder.n1").unwrap(), "mesh.toml:2:35: nodes[0].builder");
    assert_eq!(location("person.bob").unwrap(), "mesh.toml:5:14: people[1].name");
    assert_eq!(location("controller"), None);
}

/// Returns the text at a line and column.
fn text_at(text: &str, line: usize, column: usize) -> &str {
    let text = text.split_inclusive('\n').nth(line - 1).unwrap().trim_start_matches('\u{feff}');
    text.char_indices().nth(column - 1).map_or("", |(offset, _)| &text[offset..])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn grant_locations_point_at_their_declarations(generated in mesh()) {
        let manifests: Vec<_> = generated.manifests.iter()
            .map(|m| Source { file: m.value.file(), text: &m.text })
            .collect();
        let composed = compose(&generated.file.text, &manifests);
        prop_assert!(composed.rejected().is_empty());
        for user in composed.users() {
            for grant in user.grants() {
                let GrantSource::Field(location) = &grant.source else { continue };
                let text = match &*location.file {
                    "mesh.toml" => &generated.file.text,
                    file => &manifests.iter().find(|m| m.file == file).unwrap().text.to_owned(),
                };
                let at_location = text_at(text, location.line, location.column);
                prop_assert!(!at_location.is_empty(), "{location}");
                // The location of an event or tool points at its name.
                let subject = grant.rule.filter.as_str();
                if location.field.starts_with("emits[") {
                    let Principal::Module { module, .. } = user.principal() else { panic!() };
                    let event = subject.strip_prefix(&format!("mesh.events.{module}.")).unwrap();
                    prop_assert!(at_location[1..].starts_with(event), "{location}: {at_location}");
                }
                if location.field.starts_with("calls[") {
                    let tool = subject.strip_prefix("mesh.tools.").unwrap();
                    prop_assert!(at_location[1..].starts_with(tool), "{location}: {at_location}");
                }
            }
        }
    }

    #[test]
    fn user_permissions_match_their_principals(generated in mesh()) {
        let manifests: Vec<_> = generated.manifests.iter()
            .map(|m| Source { file: m.value.file(), text: &m.text })
            .collect();
        let composed = compose(&generated.file.text, &manifests);
        for user in composed.users() {
            let permissions = user.permissions();
            match user.name() {
                "controller" => prop_assert_eq!(permissions, Permissions::for_controller_bus()),
                "controller-edge" => prop_assert_eq!(permissions, Permissions::for_controller_edge()),
                _ => prop_assert_eq!(permissions, generated.mesh.permissions(user.principal()).unwrap()),
            }
        }
        prop_assert_eq!(composed.topology(), &generated.mesh.topology().unwrap());
        let instances = generated.mesh.instances().count();
        let nodes = generated.mesh.nodes().len();
        let people = generated.mesh.people().len();
        let builders = generated.mesh.builders().len();
        prop_assert_eq!(composed.users().len(), 2 + nodes + builders + instances + people);
    }
}
