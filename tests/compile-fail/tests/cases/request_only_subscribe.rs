use mesh_sdk::{Broker, ReceivedEvent, RequestOnly};

async fn subscribe(broker: Broker<RequestOnly>) {
    let _ = broker.subscribe("mail.sent", |_: ReceivedEvent| async { Ok(()) }).await;
}

fn main() {}
