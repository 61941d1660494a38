use mesh_sdk::provision::{ProvideError, Provider, Provisioner};
use mesh_sdk::{Broker, Events};

async fn serve(broker: Broker<Events>, provisioner: impl Provisioner) -> Result<(), ProvideError> {
    Provider::new(provisioner).serve(&broker).await
}

fn main() {}
