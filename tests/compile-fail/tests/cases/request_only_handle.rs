use mesh_core::tool::ToolFailure;
use mesh_sdk::{Broker, RequestOnly, ToolCall};

async fn handle(broker: Broker<RequestOnly>) {
    let _ = broker.handle("count", |_: ToolCall| async { Ok::<u32, ToolFailure>(1) }).await;
}

fn main() {}
