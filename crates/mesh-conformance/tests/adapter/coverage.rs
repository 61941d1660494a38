//! Checks that the suite matches the port documentation: each documented guarantee has a case with
//! the same name and capability, and each case is documented.

use std::collections::BTreeMap;

use mesh_conformance::adapter::suite::{self, Case};

const LOG: &str = include_str!("../../../mesh-core/src/port/log.rs");
const PORTS: [&str; 5] = [
    include_str!("../../../mesh-core/src/port/transport.rs"),
    include_str!("../../../mesh-core/src/port/streams.rs"),
    include_str!("../../../mesh-core/src/port/requests.rs"),
    include_str!("../../../mesh-core/src/port/administration.rs"),
    LOG,
];

/// Returns the text of each guarantee in the documentation of `ports`, by case name.
pub(super) fn guarantees(ports: &[&str]) -> BTreeMap<String, String> {
    let mut guarantees: BTreeMap<String, String> = BTreeMap::new();
    let mut last: Option<String> = None;
    for line in ports.iter().flat_map(|port| port.lines()) {
        let Some(doc) = line.trim().strip_prefix("///") else {
            last = None;
            continue;
        };
        if let Some(item) = doc.trim().strip_prefix("- `") {
            let (name, text) = item.split_once('`').unwrap();
            let previous = guarantees.insert(name.to_owned(), text.to_owned());
            assert!(previous.is_none(), "{name} is documented twice");
            last = Some(name.to_owned());
        } else if let Some(name) = &last {
            // A list item continues on indented lines.
            match doc.strip_prefix("   ") {
                Some(continuation) => {
                    *guarantees.get_mut(name).unwrap() += &format!(" {continuation}");
                }
                None => last = None,
            }
        }
    }
    guarantees
}

/// Parses the bracketed note in a guarantee's text. Returns the capability that it names, and
/// whether it documents a fallback.
fn documented_capability(text: &str) -> Option<(String, bool)> {
    let (_, rest) = text.split_once("\\[`")?;
    let (inside, _) = rest.split_once(']')?;
    let (capability, rest) = inside.split_once('`')?;
    Some((capability.to_owned(), rest.contains("else")))
}

#[test]
fn cases_match_documented_guarantees() {
    let guarantees: Vec<_> = guarantees(&PORTS).into_keys().collect();
    let mut cases: Vec<_> = suite::cases().map(|case| case.name().to_owned()).collect();
    cases.sort_unstable();
    assert_eq!(cases, guarantees);
}

#[test]
fn case_capabilities_match_documentation() {
    let of_log = guarantees(&[LOG]);
    let guarantees = guarantees(&PORTS);
    for case in suite::cases() {
        let implied = of_log.get(case.name()).map(|_| ("Sequences".to_owned(), false));
        let documented = documented_capability(&guarantees[case.name()]).or(implied);
        // If a case has a fallback for a transport that lacks the whole port, its guarantee names
        // the capability that the port depends on.
        let capability =
            case.required_capability().or(case.port().filter(|_| Case::has_fallback(&case)));
        let required =
            capability.map(|capability| (format!("{capability:?}"), case.has_fallback()));
        assert_eq!(documented, required, "{}", case.name());
        let documents_hook = guarantees[case.name()].contains("where the harness can change");
        assert_eq!(documents_hook, case.hook().is_some(), "{}", case.name());
    }
}
