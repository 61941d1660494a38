//! Small test meshes and a deterministic runtime.

use mesh_testkit::mesh::{Source, TestMesh};

/// Runs a future to completion on a current-thread runtime.
pub fn run<F: Future>(future: F) -> F::Output {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(future)
}

/// Creates a mesh on the node `n1`. Each module is given as its name and the rest of its manifest.
pub async fn single_node_mesh(modules: &[(&str, &str)]) -> TestMesh {
    let assignments: Vec<String> = modules
        .iter()
        .map(|(name, _)| {
            format!("{{ module = '{name}', manifest = '{name}.toml', nodes = ['n1'] }}")
        })
        .collect();
    let file = format!("nodes = [{{ name = 'n1' }}]\nassignments = [{}]", assignments.join(", "));
    let manifests: Vec<(String, String)> = modules
        .iter()
        .map(|(name, body)| {
            (format!("{name}.toml"), format!("name = '{name}'\nversion = '1'\n{body}"))
        })
        .collect();
    let manifests: Vec<Source<'_>> =
        manifests.iter().map(|(file, text)| Source { file, text }).collect();
    TestMesh::from_sources(Source { file: "mesh.toml", text: &file }, &manifests).await.unwrap()
}
