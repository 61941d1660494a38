//! Builds and runs applications outside the workspace, with widely used libraries beside
//! `mesh-service`. They have default features and no lock file, so this needs the registry.

use std::fs;
use std::path::Path;
use std::process::Command;

use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::{Certificate, rabbit};

/// Each application has dependencies, and code that uses them before the quickstart's services run.
const APPLICATIONS: [(&str, &str); 3] = [
    (
        "sqlx = { version = '0.8', features = ['runtime-tokio', 'postgres', 'sqlite'] }
         rusqlite = '0.32'",
        r#"sqlx::SqlitePool::connect("sqlite::memory:").await?;"#,
    ),
    (
        "sqlx = { version = '>=0.9', features = ['runtime-tokio', 'postgres', 'sqlite'] }
         axum = '*'
         reqwest = '*'",
        // reqwest enables a second rustls provider, so both transports connect with TLS.
        r#"sqlx::SqlitePool::connect("sqlite::memory:").await?;
           let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
           let address = listener.local_addr()?;
           tokio::spawn(axum::serve(listener, axum::Router::new()).into_future());
           assert_eq!(reqwest::get(format!("http://{address}")).await?.status(), 404);
           mesh_service::sdk::connect_endpoint(&*std::env::var("AMQP_URL")?).await?;"#,
    ),
    ("rusqlite = '0.43'", "rusqlite::Connection::open_in_memory()?;"),
];

#[tokio::test]
async fn full_tier_services_run_beside_common_libraries() {
    schedule::declare(Weight::Exclusive);
    let certificate = Certificate::local().unwrap();
    let nats =
        NatsServer::launch(NatsConfig::new().jetstream().tls(certificate.clone())).await.unwrap();
    let nats_url = format!("tls://{}", nats.address());
    let rabbitmq = rabbit::shared().await.unwrap();
    let host = rabbitmq.virtual_host().await.unwrap();
    let account = rabbit::Account::new("outside", "secret");
    host.account(&account.all_permissions()).await.unwrap();
    let roots = [certificate.cert_pem(), rabbitmq.certificate().cert_pem()].concat();
    let service = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/mesh-service");

    for (dependencies, code) in APPLICATIONS {
        let dir = tempfile::tempdir().unwrap();
        let manifest = format!(
            "package = {{ name = 'outside', edition = '2024' }}
             bin = [{{ name = 'outside', path = 'main.rs' }}]
             profile.dev.debug = false
             [dependencies]
             mesh-service.path = {service:?}
             serde = {{ version = '1', features = ['derive'] }}
             tokio = {{ version = '1', features = ['full'] }}
             {dependencies}"
        );
        let quickstart = include_str!("../../examples/quickstart.rs");
        let (before, after) = quickstart.split_once("mesh_service::init_logging();").unwrap();
        fs::write(dir.path().join("Cargo.toml"), manifest).unwrap();
        fs::write(dir.path().join("main.rs"), [before, code, after].concat()).unwrap();
        fs::write(dir.path().join("roots.pem"), &roots).unwrap();

        let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("outside");
        let mut build = Command::new(env!("CARGO"));
        build.arg("build").env("CARGO_TARGET_DIR", &target).env("CARGO_BUILD_BUILD_DIR", &target);
        let mut run = Command::new(target.join("debug/outside"));
        run.env_clear().env("MESH_STATE", "state").env("SSL_CERT_FILE", "roots.pem");
        run.env("MESH_URL", &nats_url).env("AMQP_URL", host.url_for("outside", "secret"));
        for mut command in [build, run] {
            let output = command.current_dir(&dir).output().unwrap();
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{dependencies}\n{errors}");
        }
        assert!(dir.path().join("state").exists(), "the SQLite store was not used");
    }
}
