//! Follows "Connect a module" in docs/guides/federation.md, with the example `realm_bridge`.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;
use std::{env, fs, iter};

use mesh_core::json::RawJson;
use mesh_core::mx::ErrorBody;
use mesh_core::port::Connection;
use mesh_federation::{Call, ComponentHost, HostOptions, Registration};
use mesh_service::sdk::RequestError;
use mesh_service::{Context, Error, Event, Failure, Handle, Result, Service, Tool};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::Port;
use mesh_tests::servers::nats::find_program;
use mesh_tests::wait::{block_until, poll_every};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::fixture::Process;
use super::guide::{section, shell_blocks};
use crate::{TestDir, program, text};

const COUNT: &str = "federation call matrix://shop.example/stock.accepts.count";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Serialize, Deserialize)]
struct Count {}

impl Tool for Count {
    const NAME: &str = "stock.count";
    type Output = u64;
}

#[derive(Serialize)]
struct OrderPlaced(Value);

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Serialize)]
struct Quote(Value);

impl Tool for Quote {
    const NAME: &str = "partner.quote";
    type Output = u64;
}

#[derive(Deserialize)]
struct Shipped(Value);

impl Event for Shipped {
    const NAME: &str = "partner.shipped";
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn bridge_carries_tools_and_events_in_both_directions() {
    let mut setup = Setup::new("federation-bridge").await;
    let _gateways = setup.gateways();
    let mut bridge = setup.bridge();

    let stock = setup.stock(|| Ok(7)).await;
    block_until(|| run(&setup.dir, &guide_command("mesh federation call")).stdout == b"7\n");
    assert_eq!(setup.refusal("1")["code"], "MX.EDGE.BAD_REQUEST");
    stock.shutdown().await;
    let stock = setup.stock(|| Err(Failure::with_code("CLOSED", "try tomorrow").into())).await;
    assert_eq!(setup.refusal("{}")["code"], "CLOSED");
    stock.shutdown().await;
    let _stock = setup.stock(|| Err("a private detail".into())).await;
    assert_eq!(setup.refusal("{}")["message"], "stock.accepts.count failed");

    setup.assert_order_is_forwarded().await;

    assert_eq!(setup.quote("lamp").await, Ok(25));
    assert_eq!(setup.quote("moon").await.unwrap_err(), "UNKNOWN_ARTICLE: we do not sell that");

    setup.wait_for_shipment("lamp").await;
    setup.ship(&json!("not a shipment")).await;
    setup.wait_for_shipment("desk").await;

    assert_eq!(bridge.stop(), Some(0));
    assert!(setup.log("bridge").contains("dropped an event"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_bridge_recovers_from_outages() {
    schedule::declare(Weight::Light);
    let mut setup = Setup::new("federation-bridge-outages").await;
    let _stock = setup.stock(|| Ok(7)).await;

    // The bridge starts before the gateways.
    let _bridge = setup.bridge();
    let error = setup.quote("lamp").await.unwrap_err();
    assert!(error.starts_with("GATEWAY_FAILED: cannot call the gateway of shop"), "{error}");
    let shop = Process::serve(&setup.dir, "shop.toml").0;
    let error = setup.quote("lamp").await.unwrap_err();
    assert!(error.starts_with("REALM_FAILED") && error.contains("unreachable"), "{error}");
    let mut gateways = [Process::serve(&setup.dir, "acme.toml").0, shop];
    setup.wait_for_shipment("first").await;

    for signal in [Signal::TERM, Signal::KILL] {
        for (gateway, file) in gateways.iter_mut().zip(["acme.toml", "shop.toml"]) {
            gateway.signal(signal).exit_code();
            *gateway = Process::serve(&setup.dir, file).0;
            setup.wait_for_shipment(&format!("{file} {signal:?}")).await;
            assert_eq!(setup.quote("lamp").await, Ok(25));
        }
    }

    setup.up.stop();
    setup.up = up(&setup.dir);
    setup.wait_for_shipment("last").await;
    poll_every(POLL_INTERVAL, async || setup.quote("lamp").await).await;
    block_until(|| run(&setup.dir, &guide_command("mesh federation call")).stdout == b"7\n");
    setup.assert_order_is_forwarded().await;
    let log = setup.log("bridge");
    assert!(log.contains("cannot watch") && log.contains("may have missed"), "{log}");
}

/// The mesh from `mesh init` with the guide's additions. The test plays the modules `shop` and
/// `stock`, and the other realm's component `supply`.
struct Setup {
    shop: Handle,
    shipments: mpsc::UnboundedReceiver<Value>,
    supply: ComponentHost,
    _quote: Registration,
    up: Terminal,
    dir: TestDir,
    _ports: [Port; 2],
}

impl Setup {
    async fn new(name: &str) -> Self {
        let dir = TestDir::new(name);
        let edit_mesh_file = |from: &str, to: &str| {
            let file = fs::read_to_string(dir.0.join("mesh.toml")).unwrap();
            dir.write("mesh.toml", file.replace(from, to));
        };
        assert_eq!(dir.run("init").0, 0);
        let ports = ["127.0.0.1:4222", "127.0.0.1:8222"].map(|default| {
            let port = Port::reserve().unwrap();
            edit_mesh_file(default, &port.address().to_string());
            port
        });
        let (sender, shipments) = mpsc::unbounded_channel();
        let record = async |context: Context<mpsc::UnboundedSender<Value>>, Shipped(body)| {
            context.state().send(body)
        };
        let shop = Service::new("shop").emits::<OrderPlaced>().calls::<Quote>().on(record);
        let up = up(&dir);

        let guide = section("Connect a module");
        let assignment = guide.split('`').find(|code| code.starts_with("{ module")).unwrap();
        edit_mesh_file("assignments = [", &format!("assignments = [{assignment},"));
        dir.write("modules/shop.toml", shop.manifest_toml().unwrap());
        let realms = guide.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
        dir.write("realms.toml", realms);
        let script: String = shell_blocks(guide).collect();
        let output = run(&dir, script.split_once("mesh federation serve").unwrap().0);
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));

        let shop = shop.with_state(sender).start_on(connect(&dir, "n1.shop").await).await.unwrap();
        let bus = connect(&dir, "supply-local.n1").await;
        let supply =
            ComponentHost::new("acme.example".parse().unwrap(), bus, HostOptions::default());
        let quote = async |call: Call| match call.params.as_str() {
            r#"{"article":"lamp"}"# => Ok(RawJson::new("25").unwrap()),
            _ => Err(ErrorBody::new("UNKNOWN_ARTICLE", "we do not sell that")),
        };
        let quote = supply.accept("supply.accepts.quote".parse().unwrap(), quote).await.unwrap();
        Self { shop, shipments, supply, _quote: quote, up, dir, _ports: ports }
    }

    fn gateways(&self) -> [Process; 2] {
        ["acme.toml", "shop.toml"].map(|file| Process::serve(&self.dir, file).0)
    }

    fn bridge(&self) -> Terminal {
        let command = shell(&self.dir, &format!("exec env {}", guide_command("MESH_CREDENTIAL=")));
        Terminal::start(command, &self.dir, "bridge", "started")
    }

    async fn stock(&self, count: fn() -> Result<u64>) -> Handle {
        let stock = Service::new("stock").serve(move |_: Context, _: Count| async move { count() });
        stock.start_on(connect(&self.dir, "n1.stock").await).await.unwrap()
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir.0.join(name)).unwrap()
    }

    /// Calls `stock.count` from the other realm, and returns the refusal.
    fn refusal(&self, body: &str) -> Value {
        let (_, stdout, stderr) =
            self.dir.run(&format!("--json {COUNT} {body} --config acme.toml"));
        serde_json::from_str::<Value>(&(stdout + &stderr)).unwrap()["refused"].take()
    }

    async fn assert_order_is_forwarded(&self) {
        let command = "federation watch matrix://shop.example/orders.emits.placed";
        let mut watch = Process::start(&self.dir, &format!("{command} --config acme.toml"));
        watch.wait_for("watching");
        let order = OrderPlaced(json!({ "article": "lamp", "customer": "private" }));
        self.shop.client().publish(&order).await.unwrap();
        assert_eq!(watch.wait_for("event")["body"], json!({ "article": "lamp" }));
    }

    async fn quote(&self, article: &str) -> Result<u64, String> {
        let reply = self.shop.client().call(&Quote(json!({ "article": article }))).await;
        reply.map_err(|error| match error {
            Error::Call(RequestError::Tool(it)) => format!("{}: {}", it.code, it.message),
            error => error.to_string(),
        })
    }

    /// Emits an event in the other realm. It is lost if the bus is down or nobody is watching.
    async fn ship(&self, body: &Value) {
        let path = "supply.emits.shipped".parse().unwrap();
        drop(self.supply.emit(&path, &RawJson::from_serialize(body).unwrap()).await);
    }

    /// Repeats an event of the other realm until the module `shop` receives it.
    async fn wait_for_shipment(&mut self, article: &str) {
        let body = json!({ "article": article });
        poll_every(POLL_INTERVAL, async || {
            self.ship(&body).await;
            iter::from_fn(|| self.shipments.try_recv().ok()).any(|received| received == body)
        })
        .await;
    }
}

async fn connect(dir: &TestDir, user: &str) -> Connection {
    let path = dir.0.join(format!(".mesh/credentials/{user}.json"));
    mesh_sdk::connect_without_store(path).await.unwrap()
}

fn up(dir: &TestDir) -> Terminal {
    let mut command = program();
    command.current_dir(&dir.0).args(["up", "--json"]);
    command.env("MESH_NATS_SERVER", find_program().unwrap());
    Terminal::start(command, dir, "up", "mesh.up/1")
}

fn guide_command(prefix: &str) -> String {
    let guide = section("Connect a module").replace("\\\n", "");
    guide.lines().map(str::trim).find(|line| line.starts_with(prefix)).unwrap().to_owned()
}

/// Returns a shell that finds `mesh` and the example.
fn shell(dir: &TestDir, script: &str) -> Command {
    let programs = Path::new(env!("CARGO_BIN_EXE_mesh")).parent().unwrap();
    let examples = programs.join("examples");
    assert!(examples.join("realm_bridge").exists(), "run `cargo xtask test` to build the examples");
    let path =
        format!("{}:{}:{}", programs.display(), examples.display(), env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(&dir.0).stdin(Stdio::null());
    shell.env_clear().env("PATH", path).env("HOME", &dir.0);
    shell
}

fn run(dir: &TestDir, script: &str) -> Output {
    shell(dir, script).output().unwrap()
}

/// A process that is stopped with SIGTERM when dropped, so that it can stop its children.
struct Terminal(Child);

impl Terminal {
    /// Sends the command's output to the file `log`, and waits until that contains `ready`.
    fn start(mut command: Command, dir: &TestDir, log: &str, ready: &str) -> Self {
        let path = dir.0.join(log);
        let file = fs::File::create(&path).unwrap();
        let child = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
        let mut terminal = Self(child);
        block_until(|| {
            let exit = terminal.0.try_wait().unwrap();
            let log = fs::read_to_string(&path).unwrap();
            assert_eq!(exit, None, "{log}");
            if log.contains(ready) { Ok(()) } else { Err(log) }
        });
        terminal
    }

    fn stop(&mut self) -> Option<i32> {
        if self.0.try_wait().unwrap().is_none() {
            kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
        }
        self.0.wait().unwrap().code()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.stop();
    }
}
