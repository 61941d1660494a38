//! Files that users write: mesh files, manifests, gateway configurations and fault plans.

use std::collections::BTreeMap;

use mesh_core::guard::HashSecret;
use mesh_core::tool::ToolRef;
use mesh_federation::service::GatewayConfig;
use mesh_manifest::{Diagnostic, FileKind, Mesh, MeshFile, ModuleManifest};
use mesh_policy::compose::rabbit::{Definitions, PasswordHash};
use mesh_policy::compose::{
    ComposeError, ComposeOptions, Composition, ServerOverrides, Source, Verifier,
};
use mesh_server::conf::Conf;
use mesh_simulation::faults::Plan;

use super::check::{assert_printable, assert_round_trip, parsed, texts};

pub(crate) const BCRYPT: &str = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYyxGsi";

/// A first byte of 1 or 2 selects a gateway configuration or a fault plan. Any
/// other input is a mesh file followed by its manifests.
pub(super) fn files(input: &[u8]) {
    match input {
        [1, rest @ ..] => texts(rest).for_each(gateway_config),
        [2, rest @ ..] => texts(rest).for_each(fault_plan),
        _ => {
            let texts: Vec<&str> = texts(input).take(6).collect();
            let Some((mesh, manifests)) = texts.split_first() else { return };
            let valid: Vec<_> = manifests.iter().filter_map(|text| manifest(text)).collect();
            if let Some(file) = mesh_file(mesh) {
                resolve(&file, &valid, mesh);
                compose(mesh, manifests);
            }
        }
    }
}

/// Every diagnostic is printable and points into the file.
fn check_diagnostics(diagnostics: &[Diagnostic], text: &str) {
    assert!(!diagnostics.is_empty());
    for diagnostic in diagnostics {
        assert_printable(diagnostic, text.as_bytes());
        let line = text.split('\n').nth(diagnostic.line.wrapping_sub(1));
        let line = line.unwrap_or_else(|| panic!("{diagnostic}: no such line"));
        let column = diagnostic.column;
        assert!((1..=line.chars().count() + 1).contains(&column), "{diagnostic}: no such column");
        assert!(text.get(diagnostic.span.clone()).is_some(), "{diagnostic}: {:?}", diagnostic.span);
        assert!(!diagnostic.kind.code().is_empty());
    }
}

fn mesh_file(text: &str) -> Option<MeshFile> {
    let manifest_paths = MeshFile::manifest_paths(text);
    let result = MeshFile::parse("mesh.toml", text);
    let file = result.inspect_err(|diagnostics| check_diagnostics(diagnostics, text)).ok()?;
    assert!(text.parse::<toml::Table>().is_ok());
    assert!(file.assignments.iter().map(|assignment| &assignment.manifest).eq(&manifest_paths));
    assert_eq!(FileKind::detect(text), Some(FileKind::Mesh));
    Some(file)
}

fn manifest(text: &str) -> Option<ModuleManifest> {
    let name = ModuleManifest::peek_name(text);
    let result = ModuleManifest::parse("module.toml", text);
    let manifest = result.inspect_err(|diagnostics| check_diagnostics(diagnostics, text)).ok()?;
    assert!(text.parse::<toml::Table>().is_ok());
    assert_eq!(name.as_deref(), Some(manifest.name.as_str()));
    assert_eq!(FileKind::detect(text), Some(FileKind::Module));
    for tool in &manifest.calls {
        assert_round_trip(tool, &tool.to_string(), str::parse::<ToolRef>);
    }
    assert!(manifest.tools.iter().all(|tool| manifest.tool(&tool.name) == Some(tool)));
    Some(manifest)
}

/// Partial and full resolution agree, and permissions are deterministic.
fn resolve(file: &MeshFile, manifests: &[ModuleManifest], text: &str) {
    let (partial, diagnostics) = Mesh::resolve_partial(file, manifests);
    diagnostics.iter().for_each(|diagnostic| assert_printable(diagnostic, text.as_bytes()));
    let Ok(mesh) = Mesh::resolve(file, manifests) else { return };
    assert_eq!(mesh.nodes(), partial.nodes());
    let _ = mesh.topology();
    for principal in mesh.instances().map(Into::into) {
        assert_eq!(mesh.permissions(&principal), mesh.permissions(&principal));
    }
}

/// Composes a nats-server configuration in which every user has the same password hash.
pub(crate) fn compose_nats(composition: &Composition) -> Result<String, ComposeError> {
    let verifier = Verifier::bcrypt(BCRYPT).expect("a valid verifier");
    let users = composition.users().iter().map(|user| (user.name().to_owned(), verifier.clone()));
    composition.render_nats(&users.collect::<BTreeMap<_, _>>(), &ServerOverrides::default())
}

/// Composed broker configurations are deterministic, can be parsed and contain every user.
fn compose(mesh: &str, manifests: &[&str]) {
    let names = MeshFile::manifest_paths(mesh);
    let sources: Vec<Source<'_>> =
        names.iter().zip(manifests).map(|(file, text)| Source { file, text }).collect();
    let source = Source { file: "mesh.toml", text: mesh };
    let Ok(composition) = Composition::new(source, &sources, &ComposeOptions::default()) else {
        return;
    };
    if let Some(text) = parsed(compose_nats(&composition), mesh) {
        let conf = Conf::parse(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        let accounts = conf.root().get("accounts").and_then(|node| node.value.as_map());
        let accounts = accounts.expect("a map of accounts").iter();
        let lists =
            accounts.filter_map(|(_, node)| node.value.as_map()?.get("users")?.value.as_list());
        assert!(lists.flatten().count() >= composition.users().len(), "missing users:\n{text}");
        assert_eq!(compose_nats(&composition).ok(), Some(text));
    }
    let hash = PasswordHash::from_parts([0; PasswordHash::SALT_LEN], [0; 32]);
    if let Some(definitions) =
        parsed(composition.rabbit_definitions("mesh", &|_| Some(hash.clone())), mesh)
    {
        let text = definitions.render();
        assert_eq!(Definitions::parse(&text).expect("valid definitions").render(), text);
    }
}

/// Errors point into the file, and reformatting a valid file does not change its meaning.
fn gateway_config(text: &str) {
    let summary = |config: GatewayConfig| {
        let guards = config.guards(HashSecret::new([0; 16]));
        let storage = (config.backbone().clone(), config.local().clone(), config.state().clone());
        let keys: Vec<_> = config.private_keys().collect();
        (config.realm().clone(), storage, keys, guards.leeway, guards.rate, guards.shadow)
    };
    match GatewayConfig::parse(text, "").map(summary) {
        // Skip files that `toml::Table` cannot parse: a valid limit can be too large for its
        // integers.
        Ok(config) => text.parse::<toml::Table>().iter().for_each(|table| {
            assert_eq!(
                GatewayConfig::parse(&table.to_string(), "").map(summary),
                Ok(config.clone())
            );
        }),
        Err(errors) => {
            assert!(!errors.is_empty());
            for error in errors {
                assert!(error.span.start <= text.len() && !error.hint.is_empty(), "{error:?}");
            }
        }
    }
}

/// A plan round-trips as TOML and as JSON.
fn fault_plan(text: &str) {
    for plan in [Plan::from_toml(text), Plan::from_json(text)].into_iter().flatten() {
        let toml = plan.to_string();
        assert_round_trip(&plan, &toml, Plan::from_toml);
        assert_round_trip(
            &plan,
            &serde_json::to_string(&plan).expect("valid JSON"),
            Plan::from_json,
        );
    }
}
