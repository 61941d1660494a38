//! The mesh under test. A service would load its own files with `TestMesh::from_file("mesh.toml")`.

use mesh_testkit::mesh::{SetupError, Source, TestMesh};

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
pub(crate) async fn mesh(added_pattern: Option<&str>) -> Result<TestMesh, SetupError> {
    let consumes = added_pattern.map_or_else(String::new, |pattern| format!("'{pattern}'"));
    let added = format!("name = 'added'\nversion = '1'\nconsumes = [{consumes}]");
    let manifests = [
        Source { file: "shop.toml", text: SHOP },
        Source { file: "mail.toml", text: MAIL },
        Source { file: "audit.toml", text: AUDIT },
        Source { file: "added.toml", text: &added },
    ];
    TestMesh::from_sources(Source { file: "mesh.toml", text: MESH }, &manifests).await
}
