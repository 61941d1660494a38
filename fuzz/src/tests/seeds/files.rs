//! Files: of a mesh, of a server, and of who looks after both.

use mesh_control::adoption::Claim;
use mesh_control::compose::rabbit::PasswordHash;
use mesh_control::compose::{Composition, More, Place, Verifier, Verifiers};
use mesh_control::folder::{Digest, Outcome, ReloadReport};
use mesh_core::manifest::SecretKind;
use mesh_core::time::Timestamp;
use mesh_testkit::strategies as any;

use super::{Seeds, kind, made};
use crate::targets::CUT;

const HASH: &str = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYyxGsi";
const KEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";

pub(super) fn files() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for mesh in made(16, any::mesh()) {
        let mut texts = vec![mesh.file.text.into_bytes()];
        texts.extend(mesh.manifests.into_iter().map(|manifest| manifest.text.into_bytes()));
        seeds.push(texts.join(&CUT));
    }
    seeds.extend(made(12, any::mesh_file()).into_iter().map(|file| file.text.into_bytes()));
    for manifest in made(12, any::module_manifest()) {
        seeds.push([b"nodes = ['n1']".to_vec(), manifest.text.into_bytes()].join(&CUT));
    }
    seeds
}

/// Nothing of ours writes one: the example, which has every key, and each part of it as toml writes it.
pub(super) fn gateways() -> Seeds {
    let example = include_str!("../../../../crates/mesh-cli/example/gateway.toml");
    let least = "realm = 'acme.example'\nbackbone = 'memory'\nlocal = 'memory'\n";
    let kept = format!("{least}state.nats.credential = 'state.json'");
    let mut seeds = vec![kind(1, example), kind(1, kept)];
    for (key, value) in example.parse::<toml::Table>()? {
        let mut file: toml::Table = least.parse()?;
        file.insert(key, value);
        seeds.push(kind(1, file.to_string()));
    }
    Ok(seeds)
}

struct Anybody(SecretKind);

impl Verifiers for Anybody {
    fn verifier(&self, _: &str) -> Option<Verifier> {
        match self.0 {
            SecretKind::NKey => Verifier::nkey(KEY).ok(),
            _ => Verifier::bcrypt(HASH).ok(),
        }
    }
}

fn compositions() -> Result<Vec<Composition>, Box<dyn std::error::Error>> {
    let compose = |mesh: any::MeshText| {
        let bus = mesh.mesh.bus().clone();
        Composition::of_mesh(&mesh.mesh, &bus, &More::default())
    };
    let composed: Result<Vec<_>, _> = made(6, any::mesh()).into_iter().map(compose).collect();
    Ok(composed?)
}

pub(super) fn conf() -> Seeds {
    let mut seeds = Vec::new();
    for composition in compositions()? {
        let verifiers = Anybody(composition.bus().secrets);
        seeds.push(composition.nats(&verifiers, &Place::default())?.into_bytes());
    }
    let small = [
        "listen: \"127.0.0.1:4222\", max_payload: 1MB\n",
        "a: 'x\"y' # told\n// more\nb = \"1\\t\\x41\\\\\"; c on, d { e : -2k\n f = [\n1\n 2.50, {} ] }\n",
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
    seeds.extend(small.map(|text| text.as_bytes().to_vec()));
    Ok(seeds)
}

pub(super) fn records() -> Seeds {
    let mut seeds = Vec::new();
    let recipient = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
    let rabbit = PasswordHash::of([1; PasswordHash::SALT], [2; 32]);
    for state in ["minted", "live", "revoked"] {
        for (of, verifier) in [("bcrypt", HASH), ("nkey", KEY), ("rabbit", rabbit.as_str())] {
            let record = serde_json::json!({
                "format": 1, "user": "mail.n1", "kind": of, "verifier": verifier,
                "made": "2026-11-30T12:00:00.000Z", "sealedTo": [recipient], "state": state,
            });
            seeds.push(kind(0, format!("{record}\n")));
        }
    }
    for outcome in [Outcome::Live, Outcome::Refused, Outcome::NeedsRestart] {
        let mut report = ReloadReport::new(Timestamp::UNIX_EPOCH, outcome, Some(Digest::of("a")));
        report.pid = Some(7);
        report.monitor = Some("127.0.0.1:8222".parse()?);
        report.error = Some("no".into());
        report.warnings = vec!["a".into()];
        seeds.push(kind(1, serde_json::to_string(&report)?));
    }
    for composition in compositions()? {
        if let Ok(definitions) = composition.rabbit("mesh", &|_| Some(rabbit.clone())) {
            seeds.push(kind(2, definitions.text()));
        }
    }
    let holder = made(1, any::module_name()).pop().zip(made(1, any::node_name()).pop());
    if let Some((module, node)) = holder {
        let holder = mesh_core::identity::Instance { node, module };
        seeds.push(kind(3, Claim::of_broker("main", &holder, Timestamp::UNIX_EPOCH).text()?));
    }
    let texts = ["nats-server: v2.15.1\n", "2.16.0-RC.1", HASH, KEY, rabbit.as_str()];
    seeds.extend(texts.map(|text| kind(4, text)));
    seeds.push(kind(4, Digest::of("a").to_string()));
    Ok(seeds)
}
