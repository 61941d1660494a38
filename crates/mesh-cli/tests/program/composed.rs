//! A server from what the program composes of a mesh's file.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, ServerPaths};

use super::{Folder, program, text};

/// The server's part of a mesh's file, for a place of its own.
fn bus(place: &ServerPaths) -> String {
    let (certificate, key) = place.certificate.clone().unwrap();
    let ServerPaths { client, monitoring, store, .. } = place;
    format!(
        "[bus]\nname = \"realms\"\nlisten = \"{client}\"\nmonitor = \"{monitoring}\"\nstore_dir = {store:?}\n\
         tls = {{ cert = {certificate:?}, key = {key:?} }}\n"
    )
}

/// Composes the file in the folder; everybody's credentials go below `credentials`. What the server's file says.
pub(super) fn compose(folder: &Path, bus: &str, mesh: &str) -> String {
    fs::write(folder.join("mesh.toml"), format!("{mesh}\n{bus}")).unwrap();
    let store = folder.join("store");
    if !store.exists() {
        DirBuilder::new().mode(0o700).create(&store).unwrap();
    }
    let run = program()
        .current_dir(folder)
        .args(["perm", "compose", "--store", "store", "--out", "server.conf"])
        .args(["--credentials", "credentials"])
        .output()
        .unwrap();
    assert_eq!(run.status.code(), Some(0), "{}", text(&run.stderr));
    fs::read_to_string(folder.join("server.conf")).unwrap()
}

/// The server, and its part of the file. The mesh's file is without one.
pub(super) async fn launch(folder: &Folder, mesh: &str) -> (NatsServer, String) {
    let (root, mesh) = (folder.0.clone(), mesh.to_owned());
    let (give, given) = std::sync::mpsc::channel();
    let compose = move |place: &ServerPaths| {
        let bus = bus(place);
        drop(give.send(bus.clone()));
        // Of a place that was taken meanwhile.
        for old in ["store", "credentials"] {
            drop(fs::remove_dir_all(root.join(old)));
        }
        compose(&root, &bus, &mesh)
    };
    let config = NatsConfig::composed(compose).tls(Certificate::local().unwrap());
    let server = NatsServer::launch(config).await.unwrap();
    (server, given.try_iter().last().unwrap())
}
