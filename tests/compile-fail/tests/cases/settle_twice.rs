use mesh_core::port::Delivery;

async fn ack_twice(delivery: Delivery) {
    let _ = delivery.ack().await;
    let _ = delivery.ack().await;
}

fn main() {}
