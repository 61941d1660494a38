use mesh_core::identity::Principal;
use mesh_core::manifest::Mesh;

/// Returns all principals of a mesh except the controller: a host per node, each builder, each
/// module instance, and each person.
pub(super) fn principals(mesh: &Mesh) -> Vec<Principal> {
    let hosts = mesh.nodes().iter().cloned().map(|node| Principal::Host { node });
    let builders = mesh.builders().iter().cloned().map(|node| Principal::Builder { node });
    let modules = mesh
        .instances()
        .map(|instance| Principal::Module { node: instance.node, module: instance.module });
    let people = mesh.people().map(|(name, _)| Principal::Person { name: name.clone() });
    hosts.chain(builders).chain(modules).chain(people).collect()
}
