use mesh_core::credential::Bootstrap;
use mesh_core::identity::Principal;

fn principal(bootstrap: &Bootstrap) -> Principal {
    bootstrap.principal().clone()
}

fn main() {}
