use mesh_core::message::Headers;
use mesh_core::port::Delivery;

async fn reply(delivery: Delivery) {
    let _ = delivery.reply(Headers::default(), "{}".into()).await;
}

fn main() {}
