use mesh_sdk::{Broker, Events, Has, Tools};

fn requires_events<S: Has<Events>>(_: &Broker<S>) {}

fn pass_tools_broker(broker: Broker<Tools>) {
    requires_events(&broker);
}

fn main() {}
