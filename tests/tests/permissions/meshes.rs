//! Generates and composes random meshes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use mesh_core::mx::MailboxKind;
use mesh_core::port::QueueGroup;
use mesh_policy::compose::{ComposeOptions, Composition, Gateway, Source};
use mesh_testkit::strategies::{GeneratedMesh, mesh};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// An isolation and reply mode, as the `[bus]` section of a mesh file.
#[derive(Clone, Copy, Debug)]
pub struct Mode {
    pub name: &'static str,
    pub bus: &'static str,
}

pub const SPLIT_SCOPED: Mode = Mode { name: "split, scoped", bus: "[bus]\n" };
pub const SPLIT_RESPONSES: Mode = Mode {
    name: "split, allow_responses",
    bus: "[bus]\nreply_mode = 'allow_responses'\nresponses = { max = 2, expires = '60s' }\n",
};
pub const ONE_ACCOUNT_SCOPED: Mode = Mode {
    name: "one account, scoped",
    bus: "[bus]\nisolation = 'one-account'\naccept_one_account = 'any user who may acknowledge a message can \
          delete every stream of this mesh'\n",
};
pub const ONE_ACCOUNT_RESPONSES: Mode = Mode {
    name: "one account, allow_responses",
    bus: "[bus]\nisolation = 'one-account'\naccept_one_account = 'any user who may acknowledge a message can \
          delete every stream of this mesh'\nreply_mode = 'allow_responses'\n\
          responses = { max = 2, expires = '60s' }\n",
};

/// All combinations of isolation and reply mode.
pub const MODES: [Mode; 4] =
    [SPLIT_SCOPED, SPLIT_RESPONSES, ONE_ACCOUNT_SCOPED, ONE_ACCOUNT_RESPONSES];

/// A composed mesh under test.
#[derive(Debug)]
pub struct MeshCase {
    pub composition: Composition,
    /// The name of a revoked user, if there is one.
    pub revoked: Option<String>,
    /// The source files, for failure messages.
    pub files: String,
}

/// Generates a sequence of meshes that is deterministic for a seed and mode.
pub struct MeshGenerator {
    mode: Mode,
    runner: TestRunner,
    rng: StdRng,
}

/// Returns the random seed for generating meshes and the operations to check on them.
pub fn seed() -> u64 {
    env_number("MESH_PERMISSION_SEED").unwrap_or(7)
}

/// Returns the number of checks per layout.
pub fn checks() -> usize {
    env_number("MESH_PERMISSION_CHECKS")
        .map_or(mesh_tests::by_tier(2_000, 5_000), |checks| usize::try_from(checks).unwrap())
}

fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{variable} is {text:?}: {error}")))
}

impl MeshGenerator {
    pub fn new(mode: Mode) -> Self {
        let mut rng = StdRng::seed_from_u64(seed());
        let bytes: [u8; 32] = rng.random();
        let proptest_rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        Self { mode, runner: TestRunner::new_with_rng(Config::default(), proptest_rng), rng }
    }

    pub fn rng(&mut self) -> &mut StdRng {
        &mut self.rng
    }

    pub fn generate(&mut self) -> MeshCase {
        let GeneratedMesh { file, manifests, .. } =
            mesh().new_tree(&mut self.runner).unwrap().current();
        let text = format!("{}\n{}", file.text, self.mode.bus);
        let manifests = manifests.iter().map(|manifest| manifest.text.as_str());
        let named: Vec<(String, &str)> =
            manifests.enumerate().map(|(index, text)| (format!("m{index}.toml"), text)).collect();
        let sources: Vec<Source<'_>> =
            named.iter().map(|(file, text)| Source { file, text }).collect();
        let compose = |options: &ComposeOptions| {
            let mesh = Source { file: "mesh.toml", text: &text };
            Composition::new(mesh, &sources, options)
                .unwrap_or_else(|diagnostics| panic!("{diagnostics}\n{text}"))
        };
        let mut options = self.random_options();
        let mut composition = compose(&options);
        let mut revoked = None;
        if self.rng.random_bool(0.5) {
            // Revoke any user except the controller.
            let users = composition.users().iter().map(|user| user.name().to_owned());
            let users: Vec<String> = users.filter(|name| name.contains('.')).collect();
            if !users.is_empty() {
                let name = users[self.rng.random_range(0..users.len())].clone();
                options.revoked.insert(name.clone());
                composition = compose(&options);
                revoked = Some(name);
            }
        }
        let texts = named.iter().map(|(file, text)| format!("--- {file}\n{text}"));
        let files = format!("--- mesh.toml\n{text}\n{}\n{options:?}", texts.collect::<String>());
        MeshCase { composition, revoked, files }
    }

    /// Picks random enrolment tokens and gateways.
    fn random_options(&mut self) -> ComposeOptions {
        let tokens = ["t1", "0123456789abcdef0123456789abcdef"];
        let enrolments: BTreeSet<_> = tokens
            .into_iter()
            .filter(|_| self.rng.random_bool(0.5))
            .map(|token| token.parse().unwrap())
            .collect();
        let mut gateways = Vec::new();
        if self.rng.random_bool(0.5) {
            let realm = |name: &str| name.parse().unwrap();
            gateways.push(Gateway {
                name: "g1".parse().unwrap(),
                realm: realm("acme.com"),
                kinds: vec![MailboxKind::Legacy],
                peers: vec![(realm("other.org"), MailboxKind::Legacy)],
                group: self.rng.random_bool(0.5).then(|| QueueGroup::new("gates").unwrap()),
            });
        }
        ComposeOptions { enrolments, gateways, ..ComposeOptions::default() }
    }
}

/// Loads the CLI's example mesh and adds one unused enrolment token.
pub fn example(mode: Mode) -> MeshCase {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/mesh-cli/example");
    let read = |file: &Path| {
        fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
    };
    let text = format!("{}\n{}", read(&directory.join("mesh.toml")), mode.bus);
    let mut manifests = Vec::new();
    for entry in fs::read_dir(directory.join("modules")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        manifests.push((format!("modules/{name}"), read(&path)));
    }
    let sources: Vec<Source<'_>> =
        manifests.iter().map(|(file, text)| Source { file, text }).collect();
    let options =
        ComposeOptions { enrolments: ["t1".parse().unwrap()].into(), ..ComposeOptions::default() };
    let mesh = Source { file: "mesh.toml", text: &text };
    let composition = Composition::new(mesh, &sources, &options).unwrap();
    assert!(composition.rejected().is_empty(), "{:?}", composition.rejected());
    MeshCase { composition, revoked: None, files: text }
}
