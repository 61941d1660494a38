//! The mesh under test. A service would load its own files with `TestMesh::read("mesh.toml")`.

use mesh_core::manifest::{EventPattern, ModuleManifest};
use mesh_testkit::mesh::{Source, TestMesh};

/// The events that `shop` emits.
pub(crate) const EVENTS: &[&str] = &["order.placed", "order.placed.express", "stock.low"];

const MESH: &str = "
nodes = [{ name = 'n1' }, { name = 'n2' }]
assignments = [
    { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
    { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
    { module = 'audit', manifest = 'audit.toml', nodes = ['n1', 'n2'] },
    { module = 'added', manifest = 'added.toml', nodes = ['n2'] },
]";

const SHOP: &str = "
name = 'shop'
version = '1'
emits = ['order.placed', 'order.placed.express', 'stock.low']";

const MAIL: &str = "
name = 'mail'
version = '1'
consumes = ['shop.order.>']";

// `*` matches one token, so `audit` does not receive `order.placed.express`.
const AUDIT: &str = "
name = 'audit'
version = '1'
consumes = ['shop.order.*', 'shop.stock.*']";

/// Starts the mesh. The module `added` consumes `added_pattern`, or nothing if that is `None`.
pub(crate) async fn mesh(added_pattern: Option<&str>) -> TestMesh {
    let consumes = added_pattern.map_or_else(String::new, |pattern| format!("'{pattern}'"));
    let added = format!("name = 'added'\nversion = '1'\nconsumes = [{consumes}]");
    let manifests = [
        Source { file: "shop.toml", text: SHOP },
        Source { file: "mail.toml", text: MAIL },
        Source { file: "audit.toml", text: AUDIT },
        Source { file: "added.toml", text: &added },
    ];
    let result = TestMesh::from_sources(Source { file: "mesh.toml", text: MESH }, &manifests).await;
    result.unwrap_or_else(|error| panic!("{error}"))
}

/// Returns the modules whose manifests consume this event of `shop`.
pub(crate) fn consumers_of(event: &str) -> Vec<&'static str> {
    let consumes = |text: &str| {
        let manifest = ModuleManifest::parse("m.toml", text).ok()?;
        let event = event.parse().ok()?;
        let shop = "shop".parse().ok()?;
        let matches = |pattern: &EventPattern| pattern.matches(&shop, &event);
        manifest.consumes.iter().any(matches).then_some(())
    };
    let modules = [("mail", MAIL), ("audit", AUDIT)];
    modules.into_iter().filter(|(_, text)| consumes(text).is_some()).map(|(name, _)| name).collect()
}
