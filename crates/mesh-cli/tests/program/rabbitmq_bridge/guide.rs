//! Follows `docs/guides/from-rabbitmq.md` under traffic, with the files that it shows.

use std::collections::BTreeSet;

use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::Port;
use mesh_tests::servers::nats::find_program;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_tests::wait::block_until;
use serde_json::json;

use super::fixture::{Fixture, Mesh, Process};
use crate::text;

const GUIDE: &str = include_str!("../../../../../docs/guides/from-rabbitmq.md");

/// Like the old `shop`, with the customer `new`.
const SHOP: &str = r#"
import itertools, legacy, time
from meshbus import MeshError, Service

shop = Service("shop", emits=["order.placed", "order.cancelled"])
legacy.stop_on_sigterm()
for sent in itertools.takewhile(lambda _: not legacy.stopping, itertools.count()):
    name = "order.cancelled" if sent % 2 else "order.placed"
    while True:
        try:
            shop.blocking.publish(name, {"customer": "new", "id": sent}, id=f"e{sent}")
            break
        except MeshError:
            time.sleep(0.1)
    print(name, "new", sent)
    legacy.pause_after("new", sent)
"#;

const PRICES: &str = r#"
import os
from meshbus import Service

prices = Service("prices", endpoints=os.environ["HTTP"])

@prices.serve("quote")
def quote(request: dict) -> dict:
    return {"server": "new", **request}

prices.run()
"#;

fn block(name: &str) -> &'static str {
    block_of(GUIDE, name)
}

/// Returns the code block that starts with the comment `name`.
pub(super) fn block_of(guide: &'static str, name: &str) -> &'static str {
    guide.split_once(&format!("\n# {name}\n")).unwrap().1.split_once("```").unwrap().0
}

fn consumer_source(name: &str) -> String {
    let source = block("stock.py").replace("stock", name);
    "import os\n".to_owned() + &source.replace("\"127.0.0.1:9465\"", "os.environ['HTTP']")
}

#[derive(Debug, Clone, Copy)]
enum Kill {
    Nats,
    Bridge,
    RabbitMq,
}

/// The ported consumer's repeats of messages without an ID, and the old consumer's repeats of the old
/// and of the new producer's.
type Repeats = [usize; 3];

impl Kill {
    /// Returns the limits in the guide's table.
    fn max_repeats(self, mesh: Mesh) -> Repeats {
        match (self, mesh) {
            (Self::Nats, _) => [0, 0, 0],
            (Self::Bridge, Mesh::Nats) => [16, 0, 1],
            (Self::Bridge, Mesh::RabbitMq) => [16, 0, usize::MAX],
            (Self::RabbitMq, _) => [usize::MAX; 3],
        }
    }
}

/// The processes of the guide. Each producer and consumer prints a line for each message.
struct System {
    fixture: Fixture,
    rabbitmq: RabbitServer,
}

impl System {
    /// Returns the complete lines that a process has printed for a producer's messages.
    fn lines(&self, process: &str, producer: &str) -> Vec<String> {
        let output = self.fixture.read(process);
        let complete = output.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        complete.filter(|line| line.contains(producer)).map(str::to_owned).collect()
    }

    /// Returns the numbers of those messages without repeats, and asserts their order.
    fn numbers(&self, process: &str, producer: &str) -> Vec<usize> {
        let number = |line: &String| line.trim().rsplit(' ').next().unwrap().parse().unwrap();
        let mut numbers = Vec::from_iter(self.lines(process, producer).iter().map(number));
        let mut seen = BTreeSet::new();
        numbers.retain(|it| seen.insert(*it));
        let disorder = numbers.windows(2).find(|pair| pair[0] > pair[1]);
        assert_eq!(disorder, None, "{process} reordered the {producer} shop's messages");
        numbers
    }

    /// Waits until each consumer has a message that the producer sends after this call.
    #[track_caller]
    fn wait_for_traffic(&self, producer: &str, consumers: &[&str]) {
        let later = self.numbers(&format!("{producer}-shop"), producer).len() + 10;
        for consumer in consumers {
            block_until(|| self.numbers(consumer, producer).last() > Some(&later));
        }
    }

    fn repeats(&self) -> Repeats {
        let count = |process, text| {
            let lines = self.lines(process, text);
            lines.len() - BTreeSet::from_iter(&lines).len()
        };
        assert_eq!(count("stock", "placed old") + count("stock", "new"), 0, "these have IDs");
        [count("stock", "cancelled old"), count("ledger", "old"), count("ledger", "new")]
    }

    fn unbind(&self, queue: &str) {
        let status = self.fixture.python_command(&format!("unbind.py {queue}")).status();
        assert!(status.unwrap().success());
    }

    fn wait_until_empty(&mut self, queue: &str) {
        self.fixture.pika(&json!(["reconnect"]));
        block_until(|| self.fixture.pika(&json!(["depth", queue])) == 0);
    }

    async fn kill(&self, kill: Kill, bridge: Process) -> Process {
        match kill {
            Kill::Nats => {
                self.fixture.nats.kill().unwrap();
                self.fixture.nats.start().await.unwrap();
            }
            Kill::RabbitMq => {
                self.rabbitmq.kill().unwrap();
                self.rabbitmq.start().await.unwrap();
            }
            Kill::Bridge => {
                drop(bridge);
                return self.fixture.start_bridge();
            }
        }
        bridge
    }

    async fn move_events(&mut self, mesh: Mesh, kills: &[Kill]) {
        let old = |name, queue| self.fixture.python(name, &format!("legacy.py consumer {queue}"));
        let (old_stock, old_mail) = (old("old-stock", "q.stock"), old("old-mail", "q.mail"));
        let _ledger = old("ledger", "q.ledger");
        let old_shop = self.fixture.python("old-shop", "legacy.py shop old");
        self.wait_for_traffic("old", &["old-stock", "old-mail", "ledger"]);

        // Step 1.
        let incoming = &format!("{}unique_message_id = true\n", block("bridge.toml"));
        let outgoing = block("bridge.toml, continued");
        self.fixture.write("bridge.toml", incoming);
        let bridge = self.fixture.start_bridge();
        old_stock.stop();
        let stock = self.fixture.module("stock", &consumer_source("stock"));
        let bridge = bridge.ready();

        // Step 2.
        let mail = self.fixture.module("mail", &consumer_source("mail"));
        self.unbind("q.mail");
        self.wait_until_empty("q.mail");
        old_mail.stop();

        // Step 3. While both producers run, every path carries messages, including the echoes.
        self.fixture.write("bridge.toml", &format!("{incoming}\n{outgoing}"));
        bridge.stop();
        let mut bridge = self.fixture.start_bridge().ready();
        let new_shop = self.fixture.python("new-shop", "shop.py");
        self.wait_for_traffic("new", &["stock", "ledger"]);
        assert_eq!(self.repeats(), [0; 3]);
        for &kill in kills {
            let before = self.repeats();
            bridge = self.kill(kill, bridge).await;
            // An echo takes the same path as the old producer's messages, so those come last.
            self.wait_for_traffic("new", &["stock", "ledger"]);
            self.wait_for_traffic("old", &["stock", "ledger"]);
            let added: Repeats = std::array::from_fn(|it| self.repeats()[it] - before[it]);
            eprintln!("killing {kill:?} repeated {added:?}");
            let is_within = added.iter().zip(kill.max_repeats(mesh)).all(|(it, max)| *it <= max);
            assert!(is_within, "killing {kill:?} repeated {added:?}");
        }
        let after_kills = self.repeats();
        old_shop.stop();
        self.unbind("q.stock");
        self.wait_until_empty("q.stock");
        // Unlike the guide's `list_queues`, pika does not count what the bridge is still holding.
        let last = self.numbers("old-shop", "old").pop();
        block_until(|| self.numbers("stock", "old").pop() >= last);
        self.fixture.write("bridge.toml", &format!("module = 'shop'\n{outgoing}"));
        bridge.stop();
        let bridge = self.fixture.start_bridge();
        self.wait_for_traffic("new", &["stock", "ledger"]);

        // The way back. The old consumers print to other files this time.
        self.fixture.pika(&json!(["queue_bind", "q.stock", "orders", "order.*"]));
        new_shop.stop();
        let last_shop = self.fixture.python("last-shop", "legacy.py shop last");
        self.retire("shop-to-rabbitmq", bridge, || self.fixture.start_bridge().ready());
        self.fixture.write("bridge.toml", incoming);
        let bridge = self.fixture.start_bridge();
        self.wait_for_traffic("last", &["stock"]);

        self.fixture.pika(&json!(["queue_bind", "q.mail", "orders", "order.*"]));
        let _mail = self.fixture.python("last-mail", "legacy.py consumer q.mail");
        self.wait_until_empty("q.stock");
        bridge.stop();
        self.retire("mail", mail, || self.fixture.module("mail", &consumer_source("mail")));
        let bridge = self.fixture.start_bridge();
        self.wait_for_traffic("last", &["stock"]);

        bridge.stop();
        self.fixture.mesh("bridge bridge.toml --requeue");
        self.retire("stock", stock, || self.fixture.module("stock", &consumer_source("stock")));
        let _stock = self.fixture.python("last-stock", "legacy.py consumer q.stock");
        self.wait_for_traffic("last", &["last-stock", "last-mail"]);
        last_shop.stop();

        self.assert_nothing_lost();
        assert_eq!(self.repeats(), after_kills, "nothing loops");
    }

    fn retire(&self, module: &str, mut process: Process, restart: impl Fn() -> Process) {
        let run = |arguments: &str| self.fixture.command(arguments).output().unwrap();
        let is_empty =
            |line: &str| line.split_whitespace().take(2).eq([&format!("standalone.{module}"), "0"]);
        loop {
            block_until(|| text(&run("status").stdout).lines().any(is_empty));
            process.stop();
            if run(&format!("consumer remove {module}")).status.success() {
                return;
            }
            process = restart();
        }
    }

    fn assert_nothing_lost(&self) {
        for producer in ["old", "new", "last"] {
            let sent = self.numbers(&format!("{producer}-shop"), producer);
            for consumer in ["stock", "mail", "ledger"] {
                let versions = ["old-", "", "last-"].map(|version| format!("{version}{consumer}"));
                let handled = || versions.iter().flat_map(|it| self.numbers(it, producer));
                block_until(|| handled().max().as_ref() >= sent.last());
                let handled = BTreeSet::from_iter(handled());
                let lost = Vec::from_iter(sent.iter().filter(|it| !handled.contains(it)));
                assert!(lost.is_empty(), "{consumer} lacks the {producer} shop's {lost:?}");
            }
        }
    }

    fn move_call(&self) {
        let fixture = &self.fixture;
        let replies = |server: &str| fixture.read("checkout").matches(server).count();
        let old_prices = fixture.python("old-prices", "legacy.py prices");
        let _checkout = fixture.python("checkout", "legacy.py checkout");
        let mut print = fixture.python_command("prices_shell.py");
        let manifest = print.env("MESH_PRINT_MANIFEST", "1").output().unwrap().stdout;
        assert!(text(&manifest).contains("prices.quote"));
        let adapter = fixture.python("adapter", "prices_adapter.py");
        let call = || fixture.command(r#"tool call prices.quote {"id":7}"#).output().unwrap();
        block_until(|| text(&call().stdout).contains("old") && replies("old") > 0);

        let prices = fixture.module("prices", PRICES);
        adapter.stop();
        let _shell = fixture.python("shell", "prices_shell.py");
        old_prices.stop();
        block_until(|| replies("new") > 0);
        prices.stop();
        let _prices = fixture.module("prices", PRICES);
        let before = replies("new");
        block_until(|| replies("new") > before + 1);
        assert_eq!(replies("wrong"), 0);
    }
}

async fn follow(mesh: Mesh, queue_type: &str, kills: &[Kill]) {
    schedule::declare(Weight::Heavy);
    let rabbitmq = RabbitServer::launch(RabbitConfig::new()).await.unwrap();
    let mut fixture = Fixture::new(&rabbitmq, mesh).await;
    let arguments = json!({ "x-queue-type": queue_type });
    for queue in ["q.stock", "q.mail", "q.ledger"] {
        fixture.pika(&json!(["declare", queue, arguments, "orders", "order.*"]));
    }
    fixture.pika(&json!(["declare", "q.prices", arguments]));
    for name in ["unbind.py", "prices_shell.py", "prices_adapter.py"] {
        fixture.write(name, block(name));
    }
    fixture.write("shop.py", SHOP);
    let mut system = System { fixture, rabbitmq };
    system.move_events(mesh, kills).await;
    system.move_call();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_system_moves_while_the_bridge_and_each_broker_are_killed() {
    follow(Mesh::Nats, "quorum", &[Kill::Bridge, Kill::Nats, Kill::RabbitMq]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_system_moves_from_each_type_of_queue_to_each_broker() {
    use Kill::{Bridge, Nats, RabbitMq};
    for queue_type in ["classic", "quorum"] {
        let kills = [Bridge, Bridge, RabbitMq, Bridge, Bridge, Nats, Bridge];
        follow(Mesh::Nats, queue_type, &kills).await;
        follow(Mesh::RabbitMq, queue_type, &kills[..5]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_bridge_shares_the_credential_of_its_producer() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q.stock", {}, "orders", "order.*"]));
    fixture.pika(&json!(["declare", "q.ledger", {}, "orders", "order.*"]));
    fixture.env.retain(|(name, _)| *name != "MESH_URL");
    let (incoming, outgoing) = (block("bridge.toml"), block("bridge.toml, continued"));
    fixture.write("incoming.toml", incoming);
    fixture.write("outgoing.toml", &format!("module = 'shop'\n{outgoing}"));
    fixture.write("both.toml", &format!("{incoming}\n{outgoing}"));
    fixture.write("stock.py", &block("stock.py").replace("9465", "0"));

    fixture.mesh("init");
    for (module, mut command) in [
        ("stock", fixture.python_command("stock.py")),
        ("shop", fixture.command("bridge incoming.toml")),
        ("shop-to-rabbitmq", fixture.command("bridge outgoing.toml")),
    ] {
        let manifest = command.env("MESH_PRINT_MANIFEST", "1").output().unwrap().stdout;
        fixture.write(&format!("modules/{module}.toml"), &text(&manifest));
    }
    let ports = [(); 2].map(|()| Port::reserve().unwrap());
    let assignment = GUIDE.lines().find(|line| line.starts_with("{ module")).unwrap();
    let mesh_file = (fixture.read("mesh.toml"))
        .replace("assignments = [", &format!("assignments = [{assignment}"))
        .replace("127.0.0.1:4222", &ports[0].address().to_string())
        .replace("127.0.0.1:8222", &ports[1].address().to_string());
    fixture.write("mesh.toml", &mesh_file);
    let line = GUIDE.lines().find(|line| line.starts_with("for = {")).unwrap();
    let check = |fixture: &Fixture| text(&fixture.command("check").output().unwrap().stdout);
    assert!(check(&fixture).contains(&format!("give it `{line}`")), "{}", check(&fixture));
    let with_line = |line: &str| {
        let manifest = "manifest = \"modules/shop.toml\"";
        mesh_file.replace(manifest, &format!("{manifest}, {line}"))
    };
    fixture.write("mesh.toml", &with_line(line));
    fixture.mesh("check --deny-warnings");
    let up =
        fixture.spawn("up", fixture.command("up").env("MESH_NATS_SERVER", find_program().unwrap()));
    block_until(|| fixture.command("status").output().unwrap().status.success());

    let as_module = |module: &str, mut command: std::process::Command| {
        command.env("MESH_CREDENTIAL", format!(".mesh/credentials/n1.{module}.json"));
        command
    };
    let both = as_module("shop", fixture.command("bridge both.toml")).output().unwrap();
    assert!(text(&both.stderr).contains("each direction is a module"), "{both:?}");
    let processes = [
        ("stock", fixture.python_command("stock.py")),
        ("shop", fixture.command("bridge incoming.toml")),
        ("shop-to-rabbitmq", fixture.command("bridge outgoing.toml")),
    ]
    .map(|(module, command)| fixture.spawn(module, &mut as_module(module, command)));
    let [old, new] = ["old", "new"].map(|it| json!({ "customer": it, "id": 1 }).to_string());
    fixture.pika(&json!(["publish", "orders", "order.placed", old]));
    block_until(|| fixture.read("stock") == "order.placed old 1\n");
    let mut emit = as_module("shop", fixture.command(&format!("event publish order.placed {new}")));
    assert!(emit.output().unwrap().status.success());
    fixture.expect("q.ledger", &[&old, &new]);

    // Step 3. The producer's manifest has no `for`, and the mesh is still checked.
    let manifest =
        "name = 'shop'\nversion = '1'\nemits = ['order.placed', 'order.cancelled', 'other']";
    fixture.write("modules/shop.toml", manifest);
    fixture.mesh("apply --yes");
    let stock = fixture.read("modules/stock.toml");
    fixture.write("modules/stock.toml", &stock.replace("order.*", "order.placed"));
    let refused = fixture.command("apply --yes --prune").output().unwrap();
    assert!(text(&refused.stderr).contains("does not consume shop.order.cancelled"), "{refused:?}");
    fixture.write("modules/stock.toml", &stock);

    // A route that nobody has checked takes nothing, although the credential may emit its event.
    fixture.pika(&json!(["declare", "q", {}]));
    fixture.pika(&json!(["publish", "", "q", "1"]));
    fixture.write(
        "other.toml",
        "module = 'shop'\n[[to_mesh]]\ntake = 'q'\nfor = 'stock'\nevent = 'other'",
    );
    let other =
        fixture.spawn("other", &mut as_module("shop", fixture.command("bridge other.toml")));
    block_until(|| other.log().contains("the credential does not say"));
    assert_eq!(fixture.pika(&json!(["depth", "q"])), 1);

    // The way back. A bridge that was left running stops taking messages, and keeps its account.
    let without_stock = mesh_file.lines().filter(|line| !line.contains("module = \"stock\""));
    fixture.write("mesh.toml", &Vec::from_iter(without_stock).join("\n"));
    fixture.mesh("apply --yes --prune");
    block_until(|| fixture.read("shop.log").contains("the credential does not say"));
    drop(processes);
    fixture.pika(&json!(["publish", "orders", "order.placed", "2"]));
    fixture.mesh("bridge incoming.toml --requeue");
    block_until(|| fixture.receive("q.stock", "ack")["body"] == "2");
    up.stop();
}
