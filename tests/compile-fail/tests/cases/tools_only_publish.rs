use mesh_sdk::{Broker, Tools};

async fn publish(broker: Broker<Tools>) {
    let _ = broker.publish("sent", "bob").await;
}

fn main() {}
