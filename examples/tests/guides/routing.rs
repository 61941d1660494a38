//! The complete tests in `docs/guides/property-testing.md`.

use mesh_testkit::mesh::TestMesh;

#[tokio::test]
async fn stock_receives_exactly_the_orders() {
    let mesh = TestMesh::from_file("mesh.toml").await.unwrap();
    let events = mesh.declared_events();
    let history = mesh.route(&events).await;
    for event in &events {
        let trace = history.single_event(event);
        assert_eq!(trace.deliveries("stock") > 0, event.starts_with("shop.order."), "{trace}");
    }
}

use mesh_testkit::mesh::{Source, run_case};
use proptest::prelude::*;

proptest! {
    #[test]
    fn stock_would_receive_no_payment(name in r"payment(\.(order|placed|[a-z]{1,8})){1,3}") {
        let shop = format!("name = 'shop'\nversion = '1'\nemits = ['order.placed', '{name}']");
        let file = Source { file: "mesh.toml", text: &std::fs::read_to_string("mesh.toml")? };
        let stock = std::fs::read_to_string("modules/stock.toml")?;
        let manifests = [
            Source { file: "modules/shop.toml", text: &shop },
            Source { file: "modules/stock.toml", text: &stock },
        ];
        run_case(async {
            let event = format!("shop.{name}");
            let history = TestMesh::from_sources(file, &manifests).await?.route(&[&event]).await;
            prop_assert_eq!(history.single_event(&event).deliveries("stock"), 0, "{}", history);
            Ok(())
        })?;
    }
}

use mesh_testkit::strategies::declared_event;

proptest! {
    #[test]
    fn stock_receives_each_order_once(
        events in prop::collection::vec(declared_event(TestMesh::from_file("mesh.toml")), 1..12),
    ) {
        run_case(async {
            let history = TestMesh::from_file("mesh.toml").await?.route(&events).await;
            let orders = events.iter().filter(|event| event.starts_with("shop.order."));
            for trace in orders.flat_map(|order| history.events(order)) {
                prop_assert_eq!(trace.deliveries("stock"), 1, "{}", trace);
            }
            Ok(())
        })?;
    }
}
