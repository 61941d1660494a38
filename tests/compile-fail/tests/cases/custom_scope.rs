use mesh_sdk::Broker;

struct CustomScope;

fn broker(_: Broker<CustomScope>) {}

fn main() {}
