//! The TypeScript and Python SDKs: their types, guides and own tests, and the conformance suite.
#![allow(clippy::panic, reason = "test helpers")]

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::LazyLock;
use std::{env, fs};

use mesh_tests::amqp::assert_contains;
use mesh_tests::servers::install::{find_node, find_python};
use mesh_tests::servers::nats::{NatsConfig, NatsServer, find_program};
use mesh_tests::servers::rabbit::{self, Account};
use mesh_tests::wait::wait_until;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use tempfile::TempDir;

use super::{program, text};

const MESH: &str = env!("CARGO_BIN_EXE_mesh");
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../sdks");
const INSTALLED: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/sdks");

/// A copy of the package, in which the sources, the tests and the guide have been type-checked.
static TYPESCRIPT: LazyLock<PathBuf> = LazyLock::new(|| {
    let dir = Sdk::TypeScript.copy();
    fs::write(dir.join("test/guide.ts"), Sdk::TypeScript.guide("ts").concat()).unwrap();
    run(npm("ci --no-audit --no-fund").current_dir(&dir));
    run(npm("run check").current_dir(&dir));
    dir
});

/// The same for Python, with a virtual environment into which the package is installed.
static PYTHON: LazyLock<PathBuf> = LazyLock::new(|| {
    let dir = Sdk::Python.copy();
    fs::write(dir.join("tests/guide.py"), Sdk::Python.guide("python").concat()).unwrap();
    run(Command::new(find_python().unwrap()).args(["-m", "venv", "venv"]).current_dir(&dir));
    for arguments in ["pip install --requirement tests/requirements.txt .", "mypy mesh_sdk tests"] {
        let mut python = Command::new(dir.join("venv/bin/python"));
        run(python.arg("-m").args(arguments.split(' ')).current_dir(&dir));
    }
    dir
});

#[derive(Debug, Clone, Copy)]
pub(crate) enum Sdk {
    TypeScript,
    Python,
}

impl Sdk {
    fn source(self) -> PathBuf {
        Path::new(SOURCES).join(format!("{self:?}").to_lowercase())
    }

    fn copy(self) -> PathBuf {
        let dir = Path::new(INSTALLED).join(format!("{self:?}"));
        drop(fs::remove_dir_all(&dir));
        fs::create_dir_all(INSTALLED).unwrap();
        run(Command::new("cp").arg("-R").arg(self.source()).arg(&dir));
        dir
    }

    /// Returns the guide's code blocks in one language.
    fn guide(self, language: &str) -> Vec<String> {
        let guide = match self {
            Self::TypeScript => include_str!("../../../../docs/guides/typescript.md"),
            Self::Python => include_str!("../../../../docs/guides/python.md"),
        };
        let blocks = guide.split("```").filter_map(|block| block.split_once('\n'));
        blocks.filter(|(tag, _)| *tag == language).map(|(_, code)| code.to_owned()).collect()
    }

    /// Returns the interpreter and the path of one of the SDK's test programs.
    pub(crate) fn program(self, name: &str) -> [OsString; 2] {
        let paths = match self {
            Self::TypeScript => [
                find_node().unwrap().join("node"),
                TYPESCRIPT.join(format!("build/test/{name}.js")),
            ],
            Self::Python => {
                [PYTHON.join("venv/bin/python"), PYTHON.join(format!("tests/{name}.py"))]
            }
        };
        paths.map(PathBuf::into_os_string)
    }
}

/// Returns `PATH` with `directory` first.
fn path_with(directory: &Path) -> OsString {
    let rest = env::var_os("PATH").unwrap_or_default();
    env::join_paths([directory.to_owned()].into_iter().chain(env::split_paths(&rest))).unwrap()
}

pub(crate) fn npm(arguments: &str) -> Command {
    let mut npm = Command::new("npm");
    npm.args(arguments.split(' ')).env("PATH", path_with(&find_node().unwrap()));
    npm
}

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let stdout = text(&output.stdout);
    assert!(output.status.success(), "{command:?}\n{stdout}{}", text(&output.stderr));
    stdout
}

/// A directory for modules that connect by URL.
struct Bus {
    dir: TempDir,
    url: String,
}

impl Bus {
    fn new(url: String) -> Self {
        Self { dir: tempfile::tempdir().unwrap(), url }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    fn command(&self, line: &[OsString]) -> Command {
        let mut command = Command::new(&line[0]);
        command.args(&line[1..]).current_dir(&self.dir).env_clear();
        command.env("PATH", path_with(Path::new(MESH).parent().unwrap()));
        command.env("MESH_URL", &self.url).env("MESH_STATE", "state").env("HOME", self.dir.path());
        command.env("SSL_CERT_FILE", "roots.pem");
        command
    }

    fn mesh(&self, arguments: &str) -> String {
        run(self.command(&[MESH.into()]).args(arguments.split(' ')))
    }

    /// Starts a module with its output in the files `stdout` and `stderr`, and waits until it is ready.
    async fn start(&self, line: &[OsString]) -> Module {
        let file = |name| fs::File::create(self.dir.path().join(name)).unwrap();
        let mut command = self.command(line);
        command.stdout(file("stdout")).stderr(file("stderr")).process_group(0);
        let module = Module(command.spawn().unwrap());
        self.expect("ready").await;
        module
    }

    async fn expect(&self, line: &str) {
        wait_until(async || self.read("stdout").lines().any(|printed| printed == line)).await;
    }
}

/// A module and its runtime, in their own process group. Both are killed on drop.
struct Module(Child);

impl Module {
    fn signal_group(&self, signal: Signal) -> bool {
        kill_process_group(Pid::from_child(&self.0), signal).is_ok()
    }

    /// Waits until both processes have exited, and returns the module's exit code.
    async fn wait(&mut self) -> Option<i32> {
        let group = self.0.id().to_string();
        // An orphan stays a zombie until something reaps it, so a signal would still find it.
        let is_running = || {
            let processes = run(Command::new("ps").args(["-A", "-o", "pgid=,stat="]));
            let mut states = processes.lines().filter_map(|line| line.trim().split_once(' '));
            states.any(|(id, state)| id == group && !state.trim().starts_with('Z'))
        };
        wait_until(async || !is_running()).await;
        self.0.wait().unwrap().code()
    }
}

impl Drop for Module {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            self.signal_group(Signal::KILL);
            drop(self.0.wait());
        }
    }
}

async fn follow_guide(sdk: Sdk) {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    let bus = Bus::new(server.url());
    bus.write("stock.toml", &sdk.guide("toml")[0]);
    let [interpreter, mut module] = sdk.program("guide");
    if matches!(sdk, Sdk::TypeScript) {
        run(npm("pack").arg(sdk.source()).current_dir(&bus.dir));
        run(npm("install --no-audit --prefix . ./mesh-sdk-0.1.0.tgz").current_dir(&bus.dir));
        bus.write("stock.mjs", &fs::read_to_string(module).unwrap());
        module = "stock.mjs".into();
    }
    let mut stock = bus.start(&[interpreter, module]).await;
    bus.mesh(r#"event publish shop.order.placed {"id":7,"article":"lamp"}"#);
    bus.expect("reserved order 7").await;
    assert_eq!(bus.mesh(r#"tool call stock.count {"article":"lamp"}"#), "1\n");

    // Like Ctrl-C, this also reaches the runtime.
    assert!(stock.signal_group(Signal::INT));
    assert_eq!(stock.wait().await, Some(0));
    assert_eq!(bus.read("stderr"), "");
}

async fn run_own_tests(sdk: Sdk, name: &str) {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    run(&mut Bus::new(server.url()).command(&sdk.program(name)));
}

async fn pass_conformance(sdk: Sdk) {
    let server = rabbit::shared().await.unwrap();
    let bus = Bus::new(String::new());
    bus.write("api.json", &json!({ "url": server.management().url() }).to_string());
    let amqp = format!("--amqp amqps://{} --management api.json", server.address());
    for options in [String::new(), format!("{amqp} --fingerprint {}", server.fingerprint())] {
        let mut suite = program();
        suite.args(["conformance", "run", "--timeout", "2m"]).args(options.split_whitespace());
        suite.env("MESH_NATS_SERVER", find_program().unwrap()).env("MESH_BIN", MESH);
        let report = run(suite.arg("--").args(sdk.program("driver")).current_dir(&bus.dir));
        assert_eq!(report.matches("passed (").count(), 3, "{report}");
    }
}

#[derive(PartialEq)]
enum Fault {
    KillModule,
    KillRuntime,
    Timeout,
}

/// Ends a module during a handler in each possible way. Its successor must see the interruption.
async fn interrupt_handlers(sdk: Sdk, bus: &Bus) {
    let manifest = |timeout| {
        let delivery = format!("delivery = {{ ordered = true, handler_timeout = '{timeout}' }}");
        format!("name = 'stock'\nversion = '1'\nconsumes = ['shop.placed']\n{delivery}")
    };
    for (data, fault) in [
        ("cancellable", Fault::KillModule),
        ("cancellable", Fault::KillRuntime),
        ("background", Fault::KillRuntime),
        ("hanging", Fault::Timeout),
        ("blocking", Fault::Timeout),
    ] {
        bus.write("stock.toml", &manifest(if fault == Fault::Timeout { "1s" } else { "1h" }));
        let mut first = bus.start(&sdk.program("stubborn")).await;
        bus.mesh(&format!("event publish shop.placed {data:?}"));
        bus.expect(&format!("{data}: attempt 1")).await;
        let reason = match fault {
            Fault::KillModule => {
                first.0.kill().unwrap();
                ""
            }
            Fault::KillRuntime => {
                run(Command::new("pkill").args(["-KILL", "-P", &first.0.id().to_string()]));
                "`mesh runtime` has exited"
            }
            Fault::Timeout => "still running 500ms after it was cancelled",
        };
        assert_ne!(first.wait().await, Some(0));
        assert_contains(&bus.read("stderr"), reason);
        assert_eq!(bus.read("stdout").matches("attempt").count(), 1);

        let mut second = bus.start(&sdk.program("stubborn")).await;
        bus.expect(&format!("{data}: attempt 1, interrupted")).await;
        assert!(second.signal_group(Signal::TERM));
        assert_eq!(second.wait().await, Some(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn typescript_guide_and_tests_pass() {
    follow_guide(Sdk::TypeScript).await;
    run_own_tests(Sdk::TypeScript, "client.test").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn python_guide_and_tests_pass() {
    follow_guide(Sdk::Python).await;
    run_own_tests(Sdk::Python, "test_client").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn typescript_conforms_on_both_brokers() {
    pass_conformance(Sdk::TypeScript).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn python_conforms_on_both_brokers() {
    pass_conformance(Sdk::Python).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_kills_and_hanging_handlers_count_as_interruptions() {
    for sdk in [Sdk::TypeScript, Sdk::Python] {
        let nats = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
        interrupt_handlers(sdk, &Bus::new(nats.url())).await;

        let rabbitmq = rabbit::shared().await.unwrap();
        let host = rabbitmq.virtual_host().await.unwrap();
        host.account(&Account::new("standalone", "secret").all_permissions()).await.unwrap();
        let bus = Bus::new(host.url_for("standalone", "secret"));
        bus.write("roots.pem", rabbitmq.certificate().cert_pem());
        interrupt_handlers(sdk, &bus).await;
    }
}
