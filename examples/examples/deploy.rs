//! Deploys a mesh on RabbitMQ and moves it to NATS while it runs, without the `mesh` binary.
//!
//! The example starts private brokers, which `cargo xtask test` installs. Run it with
//! `cargo run -p mesh-examples --example deploy`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::fs;
use std::time::Duration;

use mesh_deploy::{Approval, Project, UpOptions};
use mesh_manifest::ModuleManifest;
use mesh_sdk::Broker;
use mesh_tests::servers::Port;
use mesh_tests::servers::nats::find_program;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};

type BoxError = Box<dyn std::error::Error>;

const SHOP: &str = "name = 'shop'\nversion = '1'\nemits = ['placed']\nconsumes = ['shop.placed']";

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // Replace these test helpers with your own RabbitMQ and addresses.
    let rabbitmq = RabbitServer::launch(RabbitConfig::new()).await?;
    let listen = Port::reserve()?;
    let monitor = Port::reserve()?;

    // An operator writes the mesh file, the manifests and the login of RabbitMQ's administrator.
    let dir = tempfile::tempdir()?;
    let mesh_file = format!(
        "nodes = [{{ name = 'n1' }}]
         assignments = [{{ module = 'shop', manifest = 'shop.toml', nodes = ['n1'] }}]

         [bus]
         amqp = {{ url = 'amqps://{}/mesh', fingerprint = '{}' }}
         listen = '{}'
         monitor = '{}'",
        rabbitmq.address(),
        rabbitmq.fingerprint(),
        listen.address(),
        monitor.address(),
    );
    fs::write(dir.path().join("mesh.toml"), mesh_file)?;
    fs::write(dir.path().join("shop.toml"), SHOP)?;
    let project = Project::open(dir.path())?;
    project.create_state_dir()?;
    let login = serde_json::json!({ "url": rabbitmq.management().url() });
    fs::write(project.management_file(), login.to_string())?;

    // `apply` creates the users and queues on RabbitMQ.
    let plan = project.plan().await?;
    println!("plan: {} changes", plan.changes().len());
    let outcome = project.apply(&plan, &[Approval::Install]).await?.outcome;
    if !outcome.is_success() {
        return Err(format!("not applied: {outcome:?}").into());
    }

    // A module connects with its credential file, and from then on follows the cutover by itself.
    // A real one uses `mesh_sdk::connect`, which also keeps a deduplication store on disk.
    let connection = mesh_sdk::connect_without_store(project.credential_file("shop")?).await?;
    let shop =
        Broker::builder(connection).manifest(&ModuleManifest::parse("shop", SHOP)?).build()?;
    let (handled, mut orders) = tokio::sync::mpsc::channel(1);
    shop.subscribe("shop.placed", move |event| {
        let handled = handled.clone();
        async move {
            let _ = handled.send(event.decode::<String>()?).await;
            Ok(())
        }
    })
    .await?;

    // `up` starts the NATS server, the controller and a host.
    let mut mesh =
        project.up(UpOptions { nats_server: Some(find_program()?), ..UpOptions::default() });
    mesh.ready().await?;

    let cutover = project.cutover();
    println!("cutover: {}", cutover.arm().await?.phase);
    shop.publish("placed", &"a lamp").await?;
    println!("handled {}", orders.recv().await.unwrap_or_default());
    // A step that is still waiting at the timeout is repeated. One that is blocked returns an error.
    while !cutover.switch(&[]).await?.complete {}
    while !cutover.finish(&[]).await?.complete {}
    println!("cutover: {}", project.cutover_phase()?);
    shop.publish("placed", &"a sofa").await?;
    println!("handled {}", orders.recv().await.unwrap_or_default());
    println!("broker: {}", project.connect().await?.system());

    shop.close(Duration::from_secs(5)).await;
    mesh.stop().await?;
    Ok(())
}
