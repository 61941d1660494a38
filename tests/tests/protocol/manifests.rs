//! Manifests and mesh files, compared with a plain TOML parse.

use std::time::Duration;

use mesh_manifest::{Access, MeshFile, ModuleManifest};
use mesh_testkit::strategies::*;
use proptest::prelude::*;
use toml::{Table, Value};

use crate::protocol::cases;

fn strings(table: &Table, key: &str) -> Vec<String> {
    let items = table.get(key).and_then(Value::as_array);
    let items = items.into_iter().flatten().map(|item| item.as_str().unwrap());
    items.map(str::to_owned).collect()
}

fn tables<'t>(table: &'t Table, key: &str) -> Vec<&'t Table> {
    let items = table.get(key).and_then(Value::as_array);
    items.into_iter().flatten().map(|item| item.as_table().unwrap()).collect()
}

fn to_strings<T: ToString>(items: &[T]) -> Vec<String> {
    items.iter().map(T::to_string).collect()
}

proptest! {
    #![proptest_config(cases(400))]

    #[test]
    fn manifests_match_their_source(generated in module_manifest()) {
        let table: Table = generated.text.parse().unwrap();
        let manifest = generated.value;
        prop_assert_eq!(&ModuleManifest::parse(manifest.file(), &generated.text).unwrap(), &manifest);
        prop_assert_eq!(table["name"].as_str(), Some(manifest.name.as_str()));
        prop_assert_eq!(table["version"].as_str(), Some(&*manifest.version));
        prop_assert_eq!(strings(&table, "emits"), to_strings(&manifest.emits));
        prop_assert_eq!(strings(&table, "consumes"), to_strings(&manifest.consumes));
        prop_assert_eq!(strings(&table, "calls"), to_strings(&manifest.calls));
        let tools = tables(&table, "tools");
        prop_assert_eq!(tools.len(), manifest.tools.len());
        for (entry, tool) in tools.into_iter().zip(&manifest.tools) {
            prop_assert_eq!(entry["name"].as_str(), Some(tool.name.as_str()));
            prop_assert_eq!(entry["description"].as_str(), Some(&*tool.description));
            let repeatable = entry.get("repeatable").and_then(Value::as_bool);
            prop_assert_eq!(repeatable.unwrap_or(false), tool.repeatable);
            prop_assert_eq!(entry.contains_key("output"), tool.output.is_some());
            prop_assert!(tool.timeout >= Duration::from_millis(1));
            prop_assert_eq!(manifest.tool(&tool.name), Some(tool));
        }
        let provides = tables(&table, "provides");
        prop_assert_eq!(provides.len(), manifest.provides.len());
        for (entry, provision) in provides.into_iter().zip(&manifest.provides) {
            prop_assert_eq!(entry["name"].as_str(), Some(provision.name.as_str()));
            prop_assert_eq!(&strings(entry, "credential"), &provision.credential);
        }
        let requires = tables(&table, "requires");
        prop_assert_eq!(requires.len(), manifest.requires.len());
        for (entry, requirement) in requires.into_iter().zip(&manifest.requires) {
            let from = entry.get("from").and_then(Value::as_str);
            prop_assert_eq!(from, requirement.from.as_ref().map(|name| name.as_str()));
            let contribution: serde_json::Value = requirement.contributes.decode().unwrap();
            let entry = entry.get("contributes").cloned().unwrap_or(Value::Table(Table::new()));
            prop_assert_eq!(serde_json::to_value(entry).unwrap(), contribution);
        }
    }

    #[test]
    fn mesh_files_match_their_source(generated in mesh_file()) {
        let table: Table = generated.text.parse().unwrap();
        let file = generated.value;
        prop_assert_eq!(&MeshFile::parse(file.file(), &generated.text).unwrap(), &file);
        let names = |key| tables(&table, key).iter().map(|t| t["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>();
        prop_assert_eq!(names("nodes"), to_strings(&file.nodes));
        let assignments = tables(&table, "assignments");
        prop_assert_eq!(assignments.len(), file.assignments.len());
        for (entry, assignment) in assignments.into_iter().zip(&file.assignments) {
            prop_assert_eq!(entry["module"].as_str(), Some(assignment.module.as_str()));
            prop_assert_eq!(strings(entry, "nodes"), to_strings(&assignment.nodes));
        }
        let people = tables(&table, "people");
        prop_assert_eq!(people.len(), file.people.len());
        for (entry, person) in people.into_iter().zip(&file.people) {
            prop_assert_eq!(entry["name"].as_str(), Some(person.name.as_str()));
            match &person.access {
                Access::Administrator => prop_assert!(entry.contains_key("administrator")),
                Access::Tools(tools) => prop_assert_eq!(strings(entry, "tools"), to_strings(tools)),
            }
        }
    }

}
