//! Starts a NATS server with a configuration from `mesh bus export`.

use std::fs::{self};
use std::path::Path;

use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, ServerPaths};

use super::{TestDir, program, text};

/// Returns the mesh file's `[bus]` table for a test server's ports and paths.
fn bus_table(paths: &ServerPaths) -> String {
    let (certificate, key) = paths.certificate.clone().unwrap();
    let ServerPaths { client, monitoring, store, .. } = paths;
    format!(
        "[bus]\nname = \"realms\"\nlisten = \"{client}\"\nmonitor = \"{monitoring}\"\nstore_dir = {store:?}\n\
         tls = {{ cert = {certificate:?}, key = {key:?} }}\n"
    )
}

/// Composes a mesh in `dir`, writes the credentials to `credentials`, and returns the server
/// configuration.
pub(super) fn compose(dir: &Path, bus: &str, mesh: &str) -> String {
    fs::write(dir.join("mesh.toml"), format!("{mesh}\n{bus}")).unwrap();
    let run = program().current_dir(dir).args(["bus", "export", "server.conf"]).output().unwrap();
    assert_eq!(run.status.code(), Some(0), "{}", text(&run.stderr));
    fs::read_to_string(dir.join("server.conf")).unwrap()
}

/// Starts a server for `mesh`, which must not have a `[bus]` table. Also returns the generated
/// table.
pub(super) async fn launch(dir: &TestDir, mesh: &str) -> (NatsServer, String) {
    let root = dir.0.clone();
    let mesh = mesh.to_owned();
    let (sender, receiver) = std::sync::mpsc::channel();
    let compose = move |paths: &ServerPaths| {
        let bus = bus_table(paths);
        drop(sender.send(bus.clone()));
        // The launch is retried if a port was taken, so remove the files of an earlier attempt.
        for old in [".mesh", "credentials"] {
            drop(fs::remove_dir_all(root.join(old)));
        }
        compose(&root, &bus, &mesh)
    };
    let config = NatsConfig::composed(compose).tls(Certificate::local().unwrap());
    let server = NatsServer::launch(config).await.unwrap();
    (server, receiver.try_iter().last().unwrap())
}
