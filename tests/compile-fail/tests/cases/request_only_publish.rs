use mesh_sdk::{Broker, RequestOnly};

async fn publish(broker: Broker<RequestOnly>) {
    let _ = broker.publish("sent", "bob").await;
}

fn main() {}
