//! Recordings, fault plans and scenarios.

use mesh_simulation::Rates;
use mesh_simulation::replay::{Recording, Scenario};
use mesh_testkit::strategies as any;
use serde_json::json;

use super::{Seeds, kind, made};

pub(super) fn replays() -> Seeds {
    let mut seeds = Vec::new();
    for (module, event, node) in made(8, (any::module_name(), any::event_name(), any::node_name()))
    {
        let first = json!({ "time": "2026-11-30T12:00:00Z", "source": module, "event": event });
        let second =
            json!({ "at_ms": 1.5, "module": module, "event": event, "node": node, "body": [1] });
        let by_hand = format!("{first}\n\n{second}\n");
        let lines = Recording::new(by_hand.as_bytes()).map(|read| read.map(|one| one.to_string()));
        seeds.push(kind(2, lines.collect::<Result<Vec<_>, _>>()?.join("\n")));
        seeds.push(kind(2, by_hand));
    }
    for (plan, module) in made(10, (any::fault_plan(4), any::module_name())) {
        seeds.extend([kind(3, plan.to_string()), kind(3, serde_json::to_string(&plan)?)]);
        let mut scenario = Scenario::of(plan);
        let takes = [1, 20].map(std::time::Duration::from_millis).into();
        scenario.modules.push((module, Rates { takes, fails: 0.25, ..Rates::default() }));
        seeds.push(kind(3, scenario.to_string()));
    }
    Ok(seeds)
}
