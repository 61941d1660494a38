//! The complete property test in `docs/testing-your-mesh.md`.

use mesh_testkit::mesh::TestMesh;
use proptest::prelude::*;

/// The mesh file that `mesh init` creates. In your own crate, this is `"mesh.toml"`.
const MESH_FILE: &str = "../crates/mesh-cli/src/commands/init/mesh.toml";

async fn place_orders(articles: &[String]) -> Result<(), TestCaseError> {
    let mesh = TestMesh::from_file(MESH_FILE).await?;
    mesh.broker("stock").subscribe("shop.order.placed", |_| async { Ok(()) }).await?;
    for article in articles {
        let order = mesh.broker("shop").publish("order.placed", article).await?;
        mesh.settle().await.event(&order.id).assert_handled_by(&["stock"]);
    }
    Ok(())
}

proptest! {
    #[test]
    fn only_stock_handles_orders(articles in prop::collection::vec(".*", 1..4)) {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        runtime.block_on(place_orders(&articles))?;
    }
}
