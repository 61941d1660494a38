//! The output is independent of the input order.

use proptest::prelude::*;
use proptest::sample::subsequence;

use super::*;
use crate::compose::ServerOverrides;

/// A module's declarations and nodes.
#[derive(Clone, Debug)]
struct Module {
    name: String,
    emits: Vec<String>,
    consumes: Vec<String>,
    calls: Vec<String>,
    tools: Vec<String>,
    nodes: Vec<String>,
}

#[derive(Clone, Debug)]
struct Files {
    nodes: Vec<String>,
    modules: Vec<Module>,
    people: Vec<(String, Vec<String>)>,
}

fn list(items: &[String]) -> String {
    format!("[{}]", items.iter().map(|item| format!("'{item}'")).collect::<Vec<_>>().join(", "))
}

impl Files {
    fn mesh(&self) -> String {
        let nodes = self.nodes.iter().map(|name| format!("{{ name = '{name}' }}"));
        let modules = self.modules.iter().map(|module| {
            let Module { name, nodes, .. } = module;
            format!("{{ module = '{name}', manifest = '{name}.toml', nodes = {} }}", list(nodes))
        });
        let people = self
            .people
            .iter()
            .map(|(name, tools)| format!("{{ name = '{name}', tools = {} }}", list(tools)));
        let joined = |items: Vec<String>| items.join(", ");
        format!(
            "nodes = [{}]\nassignments = [{}]\npeople = [{}]",
            joined(nodes.collect()),
            joined(modules.collect()),
            joined(people.collect())
        )
    }

    fn manifests(&self) -> Vec<(String, String)> {
        let modules = self.modules.iter().map(|module| {
            let tools: Vec<String> = module
                .tools
                .iter()
                .map(|name| format!("{{ name = '{name}', description = 'x' }}"))
                .collect();
            let text = format!(
                "name = '{}'\nversion = '1'\nemits = {}\nconsumes = {}\ncalls = {}\ntools = [{}]",
                module.name,
                list(&module.emits),
                list(&module.consumes),
                list(&module.calls),
                tools.join(", ")
            );
            (format!("{}.toml", module.name), text)
        });
        modules.collect()
    }

    fn text(&self) -> String {
        let files = self.manifests();
        let sources: Vec<_> = files.iter().map(|(file, text)| Source { file, text }).collect();
        let composed = compose(&self.mesh(), &sources);
        assert!(composed.rejected().is_empty(), "{:?}", composed.rejected());
        composed.render_nats(&hashes(&composed), &ServerOverrides::default()).unwrap()
    }
}

fn shuffled_subset(items: &'static [&'static str]) -> impl Strategy<Value = Vec<String>> {
    let subsets = subsequence(items, 0..=items.len());
    subsets.prop_map(|subset| subset.into_iter().map(str::to_owned).collect()).prop_shuffle()
}

fn module(name: &'static str) -> impl Strategy<Value = Module> {
    const CALLS: &[&str] = &["m1.t", "m2.t", "m3.u", "m9.x"];
    let calls = shuffled_subset(CALLS).prop_map(move |mut calls| {
        calls.retain(|call| !call.starts_with(name));
        calls
    });
    let lists = (
        shuffled_subset(&["a", "b.c", "d"]),
        shuffled_subset(&["m1.a", "*.b.c", "m2.>"]),
        calls,
        shuffled_subset(&["t", "u", "V"]),
    );
    (lists, shuffled_subset(&["n1", "n2", "n3"])).prop_map(
        move |((emits, consumes, calls, tools), nodes)| Module {
            name: name.to_owned(),
            emits,
            consumes,
            calls,
            tools,
            nodes,
        },
    )
}

/// Generates files in which every list has a random order.
fn files() -> impl Strategy<Value = Files> {
    let nodes = Just(["n1", "n2", "n3"].map(str::to_owned).to_vec()).prop_shuffle();
    let modules = vec![module("m1"), module("m2"), module("m3")].prop_shuffle();
    let people = shuffled_subset(&["m1.t", "m2.u"])
        .prop_map(|tools| vec![("ada".to_owned(), tools), ("bob".to_owned(), Vec::new())]);
    (nodes, modules, people.prop_shuffle()).prop_map(|(nodes, modules, people)| Files {
        nodes,
        modules,
        people,
    })
}

fn sorted(mut files: Files) -> Files {
    for Module { emits, consumes, calls, tools, nodes, .. } in &mut files.modules {
        for list in [emits, consumes, calls, tools, nodes] {
            list.sort();
        }
    }
    files.modules.sort_by_key(|module| module.name.clone());
    files.nodes.sort();
    files.people.sort();
    files
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn output_is_independent_of_input_order(files in files()) {
        let text = files.text();
        prop_assert_eq!(text, sorted(files).text());
    }
}
