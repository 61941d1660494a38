//! Services that run on RabbitMQ with only a URL move to NATS, as in `docs/guides/from-url.md`.

use std::env;
use std::io::Write as _;
use std::path::Path;

use mesh_service::{Context, Event, Service, Tool};
use mesh_tests::servers::Proxy;
use mesh_tests::servers::rabbit::{self, Account, VirtualHost};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::*;

const MODULE_VARIABLE: &str = "FROM_URL_MODULE";
const BACKLOG: usize = 100;

#[derive(Serialize, Deserialize)]
struct Placed(usize);

impl Event for Placed {
    const NAME: &str = "shop.placed";
}

#[derive(Serialize, Deserialize)]
struct Ping;

impl Tool for Ping {
    const NAME: &str = "stock.ping";
    type Output = bool;
}

fn log(file: &str, number: usize) -> mesh_service::Result {
    Ok(File::options().append(true).open(file)?.write_all(format!("{number}\n").as_bytes())?)
}

/// Builds up a backlog while the file `slow` exists.
async fn reserve(_: Context, Placed(number): Placed) -> mesh_service::Result {
    if Path::new("slow").exists() {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    log("handled", number)
}

async fn ping(_: Context, _: Ping) -> mesh_service::Result<bool> {
    Ok(true)
}

fn service(name: &str) -> Service {
    match name {
        "shop" => Service::new(name).emits::<Placed>().calls::<Ping>(),
        _ => Service::new(name).on_ordered(reserve, |_| 0).serve(ping),
    }
}

/// A service's process. In a normal test run, it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn process() -> mesh_service::Result {
    let Ok(name) = env::var(MODULE_VARIABLE) else { return Ok(()) };
    if name != "shop" {
        return Ok(service(&name).run().await?);
    }
    let running = service(&name).start().await?;
    let context = running.client();
    let mut number = fs::read_to_string("published")?.lines().count();
    while Path::new("traffic").exists() {
        context.publish(&Placed(number)).await?;
        log("published", number)?;
        if fs::remove_file("call").is_ok() {
            context.call(&Ping).await?;
        }
        number += 1;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// `shop` publishes numbers and calls `stock`, which handles them in order.
struct Services {
    stock: Option<Supervisor>,
    shop: Option<Supervisor>,
    project: Project,
    host: VirtualHost,
    /// Gives the URL another port than the credentials, as a listener without TLS has.
    _proxy: Proxy,
}

impl Services {
    /// Starts both with the URL of an ordinary `user`, and writes a mesh file for NATS.
    async fn start(user: &str) -> Self {
        let server = rabbit::shared().await.unwrap();
        let host = server.virtual_host().await.unwrap();
        host.account(&Account::new(user, "secret").all_permissions()).await.unwrap();
        let proxy = Proxy::start(server.address()).await.unwrap();
        let url = format!("amqps://{user}:secret@{}/{}", proxy.address(), host.name());
        let project = Project::empty();
        project.write("url", &url);
        project.write("ca.pem", server.certificate().cert_pem());
        let [listen, monitor] = project.ports.each_ref().map(Port::address);
        let mut mesh = format!(
            "nodes = [{{ name = 'n1' }}]\n[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'\n"
        );
        for name in ["shop", "stock"] {
            project.write(&format!("{name}.toml"), service(name).manifest_toml().unwrap());
            mesh += &format!("[[assignments]]\nmodule = '{name}'\nmanifest = '{name}.toml'\n");
            mesh += "nodes = ['n1']\n";
        }
        project.write("mesh.toml", mesh);
        for file in ["published", "handled", "slow"] {
            project.write(file, "");
        }

        let mut services = Self { stock: None, shop: None, project, host, _proxy: proxy };
        services.restart_stock("MESH_URL", &url);
        services.restart_shop("MESH_URL", &url);
        block_until(|| services.count("published") > services.count("handled") + BACKLOG);
        services
    }

    fn spawn(&self, name: &str, variable: &str, value: &str) -> Supervisor {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "deployment::from_url::process"]).current_dir(&self.project.dir);
        command.env_clear().env(MODULE_VARIABLE, name).env(variable, value);
        command.envs([
            ("MESH_STATE", "state"),
            ("SSL_CERT_FILE", "ca.pem"),
            ("MESH_READY_FILE", name),
        ]);
        command.env("MESH_MANIFEST", format!("{name}.toml"));
        Supervisor::spawn(command)
    }

    fn restart_stock(&mut self, variable: &str, value: &str) {
        self.stock = None;
        self.stock = Some(self.spawn("stock", variable, value));
        block_until(|| fs::remove_file(self.project.path("stock")).is_ok());
    }

    fn restart_shop(&mut self, variable: &str, value: &str) {
        self.stop_shop();
        self.project.write("traffic", "");
        self.shop = Some(self.spawn("shop", variable, value));
        self.expect_traffic();
    }

    fn stop_shop(&mut self) {
        let Some(shop) = self.shop.take() else { return };
        fs::remove_file(self.project.path("traffic")).unwrap();
        let (code, output) = shop.wait();
        assert_eq!(code, Some(0), "{output}");
    }

    fn count(&self, file: &str) -> usize {
        self.project.read(file).lines().count()
    }

    /// Waits for a call, and for further events on both sides.
    fn expect_traffic(&self) {
        self.project.write("call", "");
        for file in ["published", "handled"] {
            let before = self.count(file);
            block_until(|| self.count(file) > before + 2);
        }
    }

    fn assert_each_event_is_handled_once_in_order(&mut self) {
        self.stop_shop();
        drop(fs::remove_file(self.project.path("slow")));
        block_until(|| self.count("handled") >= self.count("published"));
        self.stock = None;
        assert_eq!(self.project.read("handled"), self.project.read("published"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_services_get_a_mesh_file_and_move_to_nats_under_traffic() {
    let mut services = Services::start("by-url").await;
    let project = &services.project;
    let address = rabbit::shared().await.unwrap().address();
    let url = format!("amqps://{address}/{}", services.host.name());
    let amqp = format!("controller = 'url'\namqp = {{ url = '{url}', ca = 'ca.pem' }}");
    project.edit("mesh.toml", "[bus]", &format!("[bus]\n{amqp}"));
    let login = json!({ "url": services.host.management().url() });
    project.write(".mesh/management.json", login.to_string());
    assert_contains!(project.fails(&[INSTALL]), "n1.stock.events", "name its node `standalone`");
    project.edit("mesh.toml", "'n1'", "'standalone'");
    project.ok(&[INSTALL]);

    services.restart_stock("MESH_CREDENTIAL", ".mesh/credentials/standalone.stock.json");
    services.expect_traffic();
    services.restart_shop("MESH_CREDENTIAL", ".mesh/credentials/standalone.shop.json");
    let project = &services.project;
    assert_eq!(fs::read_dir(project.path("state")).unwrap().count(), 1, "the stores are kept");

    let permissions = ["permissions", services.host.name(), "by-url"];
    services.host.management().delete(&permissions).await.unwrap();
    let _up = project.up_without_host();
    project.ok(&["cutover arm"]);
    assert!(services.count("published") > services.count("handled") + BACKLOG);
    fs::remove_file(project.path("slow")).unwrap();
    for step in ["switch", "finish"] {
        project.ok(&["cutover", step]);
        services.expect_traffic();
    }
    // Other tests use the broker, so `retire` need not succeed. Its counts lag by some seconds.
    let own_queues = format!("\"{}/", services.host.name());
    block_until(|| {
        let retire = project.command(&["cutover retire --quiet 1s --timeout 0s --json"]).output();
        let output = text(&retire.unwrap().stdout);
        output.contains("proven") && !output.contains(&own_queues)
    });
    services.assert_each_event_is_handled_once_in_order();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn full_tier_services_without_an_administrator_move_once_their_queues_are_drained() {
    let mut services = Services::start("hosted").await;
    let _up = services.project.up_without_host();
    services.assert_each_event_is_handled_once_in_order();
    let mut status = services.project.command(&["status --url", &services.project.read("url")]);
    let status = status.env("SSL_CERT_FILE", "ca.pem").output().unwrap();
    assert_contains!(text(&status.stdout), "standalone.stock  0", "dead letters: 0");

    services.restart_stock("MESH_CREDENTIAL", ".mesh/credentials/n1.stock.json");
    services.restart_shop("MESH_CREDENTIAL", ".mesh/credentials/n1.shop.json");
    services.assert_each_event_is_handled_once_in_order();
}
