use mesh_sdk::{Broker, Events, RequestOnly};

fn widen(broker: Broker<RequestOnly>) -> Broker<Events> {
    broker.narrow::<Events>()
}

fn main() {}
