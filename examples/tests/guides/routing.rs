//! The complete property test in `docs/guides/property-testing.md`.

use mesh_testkit::mesh::{TestMesh, run_case};
use mesh_testkit::strategies::declared_event;
use proptest::prelude::*;

const MESH_FILE: &str = "mesh.toml";

proptest! {
    #[test]
    fn stock_receives_exactly_the_orders(event in declared_event(TestMesh::from_file(MESH_FILE))) {
        run_case(async {
            let history = TestMesh::from_file(MESH_FILE).await?.route(&[&event]).await;
            let reached_stock = history.single_event(&event).deliveries("stock") > 0;
            prop_assert_eq!(reached_stock, event.starts_with("shop.order."), "{}", history);
            Ok(())
        })?;
    }
}
