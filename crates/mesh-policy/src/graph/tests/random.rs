//! Random meshes of any size.

use proptest::prelude::*;

use super::Files;

/// A seeded random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, max: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(max.max(1)).unwrap()).unwrap()
    }

    fn one_in(&mut self, odds: usize) -> bool {
        self.below(odds) == 0
    }
}

/// Generates a mesh with names of varying length, some popular events, and some unresolved
/// references.
pub(super) fn mesh(modules: usize, nodes: usize, seed: u64) -> Files {
    let mut random = Rng(seed);
    let random_name = |random: &mut Rng, prefix: String, max: usize| {
        let length = if random.one_in(6) { random.below(max) } else { random.below(8) };
        let letters =
            (0..length).map(|_| char::from(b'a' + u8::try_from(random.below(26)).unwrap()));
        prefix + &letters.collect::<String>()
    };
    let names: Vec<String> =
        (0..modules).map(|number| random_name(&mut random, format!("m{number}"), 24)).collect();
    let hosts: Vec<String> =
        (0..nodes).map(|number| random_name(&mut random, format!("n{number}"), 20)).collect();
    let mut emitted: Vec<(usize, Vec<String>)> = Vec::new();
    let mut served: Vec<(usize, Vec<String>)> = Vec::new();
    for module in 0..modules {
        let events = random.below(4);
        let tools = random.below(3);
        let name = |random: &mut Rng, kind: &str, number: usize| {
            random_name(random, format!("{kind}{number}"), 30)
        };
        emitted.push((module, (0..events).map(|number| name(&mut random, "e", number)).collect()));
        served.push((module, (0..tools).map(|number| name(&mut random, "t", number)).collect()));
    }
    let mut manifests = Vec::new();
    for (module, name) in names.iter().enumerate() {
        let mut consumes = Vec::new();
        for _ in 0..random.below(4) {
            // A third of the subscriptions go to the first three modules.
            let target =
                if random.one_in(3) { random.below(modules.min(3)) } else { random.below(modules) };
            let (_, events) = &emitted[target];
            consumes.push(match events.get(random.below(5)) {
                Some(event) => format!("{}.{event}", names[target]),
                None if random.one_in(2) => format!("{}.>", names[target]),
                None => format!("{}.absent", names[target]),
            });
        }
        let mut calls = Vec::new();
        for _ in 0..random.below(4) {
            let target = random.below(modules);
            let (_, tools) = &served[target];
            if target != module {
                let tool = tools.get(random.below(3)).map_or("absent", String::as_str);
                calls.push(format!("{}.{tool}", names[target]));
            }
        }
        for list in [&mut consumes, &mut calls] {
            list.sort();
            list.dedup();
        }
        let tools: Vec<String> = served[module]
            .1
            .iter()
            .map(|tool| format!("{{ name = '{tool}', description = 'Does {tool}.' }}"))
            .collect();
        let provides = match random.one_in(8) {
            true => "provides = [{ name = 'rows', credential = ['url'] }]\n",
            false => "",
        };
        let text = format!(
            "name = '{name}'\nversion = '1'\nemits = {:?}\nconsumes = {consumes:?}\ncalls = {calls:?}\n\
             tools = [{}]\n{provides}",
            emitted[module].1,
            tools.join(", "),
        );
        manifests.push((format!("{module}.toml"), text));
    }
    let mut assignments = Vec::new();
    for (module, name) in names.iter().enumerate() {
        let count = if random.one_in(10) { random.below(4) } else { 1 };
        let mut assigned_nodes: Vec<&String> =
            (0..count).map(|_| &hosts[random.below(nodes)]).collect();
        assigned_nodes.sort();
        assigned_nodes.dedup();
        assignments.push(format!(
            "{{ module = '{name}', manifest = '{module}.toml', nodes = {assigned_nodes:?} }}"
        ));
    }
    let people: Vec<String> = (0..random.below(6))
        .map(|number| match number {
            0 => "{ name = 'root', administrator = true }".to_owned(),
            _ => {
                let target = random.below(modules);
                let tools: Vec<String> = served[target]
                    .1
                    .iter()
                    .map(|tool| format!("{}.{tool}", names[target]))
                    .collect();
                format!("{{ name = 'person-{number}', tools = {tools:?} }}")
            }
        })
        .collect();
    let hosts: Vec<String> = hosts.iter().map(|host| format!("{{ name = '{host}' }}")).collect();
    let mesh = format!(
        "nodes = [{}]\nassignments = [{}]\npeople = [{}]\n",
        hosts.join(", "),
        assignments.join(",\n"),
        people.join(", ")
    );
    Files { mesh, manifests }
}

pub(super) fn meshes() -> impl Strategy<Value = Files> {
    (1_usize..=300, 1_usize..=40, any::<u64>())
        .prop_map(|(modules, nodes, seed)| mesh(modules, nodes, seed))
}

#[test]
fn output_is_independent_of_input_order() {
    let files = mesh(60, 7, 3);
    let mut reversed = files.clone();
    reversed.manifests.reverse();
    let reverse_list = |text: &str, list: &str| {
        let (before, rest) = text.split_once(&format!("{list} = [")).unwrap();
        let (inside, after) = rest.split_once(']').unwrap();
        let mut items: Vec<&str> = inside.split(", ").collect();
        items.reverse();
        format!("{before}{list} = [{}]{after}", items.join(", "))
    };
    for (_, text) in &mut reversed.manifests {
        for list in ["emits", "consumes", "calls"] {
            *text = reverse_list(text, list);
        }
    }
    reversed.mesh = reverse_list(&reversed.mesh, "nodes");
    let one = files.graph();
    let other = reversed.graph();
    assert_ne!(files.mesh, reversed.mesh);
    assert_eq!(one.to_svg(), other.to_svg());
    assert_eq!(one.to_mermaid(), other.to_mermaid());
    assert_eq!(one.to_dot(), other.to_dot());
}
