//! Seeds for configuration and state files.

use mesh_core::identity::Instance;
use mesh_core::time::Timestamp;
use mesh_policy::compose::rabbit::PasswordHash;
use mesh_policy::compose::{ComposeOptions, Composition};
use mesh_secrets::digest::Digest;
use mesh_server::adoption::Claim;
use mesh_server::dir::{Outcome, ReloadReport};
use mesh_testkit::strategies as any;
use serde_json::json;

use super::{Seeds, sample, tagged};
use crate::targets::SEPARATOR;
use crate::targets::files::{BCRYPT, compose_nats};

pub(super) fn files() -> Seeds {
    let mut seeds = Vec::new();
    for mesh in sample(16, any::mesh()) {
        let texts = [mesh.file.text].into_iter().chain(mesh.manifests.into_iter().map(|m| m.text));
        seeds.push(texts.map(String::into_bytes).collect::<Vec<_>>().join(&SEPARATOR));
    }
    for (file, manifest) in sample(12, (any::mesh_file(), any::module_manifest())) {
        seeds.push([file.text.into_bytes(), manifest.text.into_bytes()].join(&SEPARATOR));
    }

    // The example has every key. Each of its sections is also a seed.
    let example = include_str!("../../../../crates/mesh-cli/example/gateway.toml");
    let minimal = "realm = 'acme.example'\nbackbone = 'memory'\nlocal = 'memory'
        policy.default_access = 'deny'\n";
    seeds.extend([tagged(1, example), tagged(1, format!("{minimal}state.nats.credential = 'a'"))]);
    for (key, value) in example.parse::<toml::Table>()? {
        let mut file: toml::Table = minimal.parse()?;
        file.insert(key, value);
        seeds.push(tagged(1, file.to_string()));
    }

    for plan in sample(10, any::fault_plan(4)) {
        let texts = [plan.to_string(), serde_json::to_string(&plan)?];
        seeds.extend(texts.map(|text| tagged(2, text)));
    }
    Ok(seeds)
}

fn compositions() -> impl Iterator<Item = Composition> {
    sample(6, any::mesh()).into_iter().map(|any::GeneratedMesh { mesh, .. }| {
        Composition::from_mesh(&mesh, mesh.bus(), &ComposeOptions::default()).expect("a valid mesh")
    })
}

pub(super) fn conf() -> Seeds {
    let handwritten = [
        "listen: \"127.0.0.1:4222\", max_payload: 1MB\n",
        "a: 'x\"y' # comment\n// more\nb = \"1\\t\\x41\\\\\"; c on, d { e : -2k\n f = [\n1\n 2.50, {} ] }\n",
        "g 127.0.0.1:4222\n",
        "accounts { A { users: [ { user: a, password: \"b\" } ], jetstream: enabled } }",
        "a { b { c { d [ [ [ 1 ] ] ] } } }",
        "include \"other\"",
        "a: $b",
        "x = 9223372036854775807; y = -9223372036854775808",
        "m 1k, n 1KB, o 1gb, p 0.5, q 12.0",
        "'a\"b' = 'c'",
        "a: [a, b c\nd]",
        "a: \"\\x",
        "t: TRUE, f: Off, y: yes",
        "a.b-c_d: e/f",
    ];
    let mut seeds = Vec::from(handwritten.map(Vec::from));
    for composition in compositions() {
        seeds.push(compose_nats(&composition)?.into_bytes());
    }
    Ok(seeds)
}

pub(super) fn records() -> Seeds {
    let mut seeds = Vec::new();
    let recipient = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
    let rabbit = PasswordHash::from_parts([1; PasswordHash::SALT_LEN], [2; 32]);
    for (kind, verifier) in [("bcrypt", BCRYPT), ("rabbit", rabbit.as_str())] {
        for state in ["minted", "live", "revoked"] {
            let record = json!({
                "format": 1, "user": "mail.n1", "kind": kind, "verifier": verifier,
                "created": "2026-11-30T12:00:00.000Z", "recipients": [recipient], "state": state,
            });
            seeds.push(tagged(0, format!("{record}\n")));
        }
        seeds.push(tagged(4, verifier));
    }
    let digest = Digest::compute("a");
    for outcome in [Outcome::Live, Outcome::Refused, Outcome::NeedsRestart] {
        let mut report = ReloadReport::new(Timestamp::UNIX_EPOCH, outcome, Some(digest));
        (report.pid, report.monitor) = (Some(7), Some("127.0.0.1:8222".parse()?));
        (report.error, report.warnings) = (Some("error".into()), vec!["warning".into()]);
        seeds.push(tagged(1, serde_json::to_string(&report)?));
    }
    let definitions =
        compositions().flat_map(|mesh| mesh.rabbit_definitions("mesh", &|_| Some(rabbit.clone())));
    seeds.extend(definitions.map(|definitions| tagged(2, definitions.render())));
    let holder = Instance { node: "n1".parse()?, module: "broker".parse()? };
    seeds.push(tagged(3, serde_json::to_vec(&Claim::new("main", &holder, Timestamp::UNIX_EPOCH))?));
    let texts = ["nats-server: v2.15.1\n", "2.16.0-RC.1", &digest.to_string()];
    seeds.extend(texts.map(|text| tagged(4, text)));
    Ok(seeds)
}
