//! The TypeScript and Python SDKs: their types, guides and own tests, and the conformance suite.
#![allow(clippy::panic, reason = "test helpers")]

mod artefacts;
mod frameworks;
mod pacing;
mod postgres;
mod round_trip;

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

/// A copy of the package, in which the tests and the guide's code have been compiled.
static TYPESCRIPT: LazyLock<PathBuf> = LazyLock::new(|| {
    let dir = Sdk::TypeScript.copy();
    write_files(Sdk::TypeScript.guide(), &dir.join("test"));
    run(npm("ci --no-audit --no-fund").current_dir(&dir));
    run(npm("run check -- --noCheck").current_dir(&dir));
    dir
});

/// The same for Python, with a virtual environment into which the package is installed.
static PYTHON: LazyLock<PathBuf> = LazyLock::new(|| {
    let dir = Sdk::Python.copy();
    write_files(Sdk::Python.guide(), &dir.join("tests"));
    run(Command::new(find_python().unwrap()).args(["-m", "venv", "venv"]).current_dir(&dir));
    let install = "-m pip install --no-compile --requirement tests/requirements.txt .";
    run(Command::new(dir.join("venv/bin/python")).args(install.split(' ')).current_dir(&dir));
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

    fn guide(self) -> &'static str {
        match self {
            Self::TypeScript => include_str!("../../../../../docs/guides/typescript.md"),
            Self::Python => include_str!("../../../../../docs/guides/python.md"),
        }
    }

    /// Returns the interpreter and the path of one of the SDK's test programs.
    pub(crate) fn program(self, name: &str) -> [OsString; 2] {
        let paths = match self {
            Self::TypeScript => [
                find_node().unwrap().join("node"),
                TYPESCRIPT.join(format!("build/test/{name}.mjs")),
            ],
            Self::Python => {
                [PYTHON.join("venv/bin/python"), PYTHON.join(format!("tests/{name}.py"))]
            }
        };
        paths.map(PathBuf::into_os_string)
    }
}

/// Writes a guide's code blocks to `dir`. Each starts with a comment that names its file. Returns
/// those names.
fn write_files<'a>(guide: &'a str, dir: &Path) -> Vec<&'a str> {
    let mut names = Vec::new();
    let blocks = guide.split("\n```").filter_map(|block| block.split_once('\n'));
    for (_, code) in blocks.filter(|(language, _)| ["python", "ts"].contains(language)) {
        let name = code.split_whitespace().nth(1).unwrap();
        fs::write(dir.join(name), format!("{code}\n")).unwrap();
        names.push(name);
    }
    names
}

/// Returns `PATH` with `directory` first.
fn path_with(directory: &Path) -> OsString {
    let rest = env::var_os("PATH").unwrap_or_default();
    env::join_paths([directory.to_owned()].into_iter().chain(env::split_paths(&rest))).unwrap()
}

fn command_line(program: impl Into<OsString>, arguments: &str) -> Vec<OsString> {
    [program.into()].into_iter().chain(arguments.split(' ').map(OsString::from)).collect()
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

    /// Installs the TypeScript SDK as its guide says, together with `others`.
    fn install_package(&self, others: &str) {
        run(npm("pack").arg(Sdk::TypeScript.source()).current_dir(&self.dir));
        let mut install = npm("install --no-audit --prefix . ./meshbus-0.1.0.tgz zod@4.7.3");
        run(install.args(others.split_whitespace()).current_dir(&self.dir));
    }

    /// Starts a module with its output in the files `stdout` and `stderr`.
    fn spawn(&self, line: &[OsString]) -> Module {
        let file = |name| fs::File::create(self.dir.path().join(name)).unwrap();
        let mut command = self.command(line);
        command.stdout(file("stdout")).stderr(file("stderr")).process_group(0);
        Module(command.spawn().unwrap())
    }

    /// Starts a module, and waits until it says that it is ready.
    async fn start(&self, line: &[OsString]) -> Module {
        let module = self.spawn(line);
        self.expect("ready").await;
        module
    }

    /// Starts a guide's `stock`, and waits until it handles an event.
    async fn start_until_subscribed(&self, line: &[OsString]) -> Module {
        let module = self.spawn(line);
        let mut publish = self.command(&[MESH.into()]);
        publish.args(["event", "publish", "shop.order.placed", r#"{"id":1000}"#]);
        // Events are stored only once the module has created its consumer.
        wait_until(async || {
            publish.output().unwrap();
            let is_handled = self.read("stdout").contains("reserved order 1000");
            if is_handled { Ok(()) } else { Err(self.read("stderr")) }
        })
        .await;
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

/// Runs the guide's first module without the SDK's optional dependencies, and the guide's tests.
async fn follow_guide(sdk: Sdk) {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    let bus = Bus::new(server.url());
    let [interpreter, _] = sdk.program("stock");
    let (module, tests, passed) = match sdk {
        Sdk::TypeScript => {
            bus.install_package("");
            for file in ["stock.mjs", "billing.mjs", "billing.test.mjs", "tenant.mjs"] {
                let compiled = TYPESCRIPT.join("build/test").join(file);
                fs::copy(compiled, bus.dir.path().join(file)).unwrap();
            }
            ("stock.mjs", "--test billing.test.mjs", "pass 2")
        }
        Sdk::Python => {
            write_files(sdk.guide(), bus.dir.path());
            run(Command::new("cp").arg("-R").arg(PYTHON.join("meshbus")).arg(bus.dir.path()));
            // `-S` hides the installed packages.
            ("-S stock.py", "-m pytest", "2 passed")
        }
    };
    let [module, tests] = [module, tests].map(|arguments| command_line(&interpreter, arguments));
    assert_contains(&run(bus.command(&tests).env_remove("MESH_URL")), passed);
    let manifest = run(bus.command(&module).env("MESH_PRINT_MANIFEST", "1"));
    assert_contains(&manifest, "emits = [\"reserved\"]\nconsumes = [\"shop.order.placed\"]");

    let tenant =
        module.iter().map(|word| word.to_string_lossy().replace("stock.", "tenant.").into());
    let mut tenant = bus.spawn(&Vec::from_iter(tenant));
    bus.expect("sending mail for Acme Ltd").await;
    assert_eq!(tenant.wait().await, Some(0));

    let mut stock = bus.start_until_subscribed(&module).await;
    bus.mesh(r#"event publish shop.order.placed {"id":"seven"}"#);
    wait_until(async || bus.mesh("dlq list --reason undecodable").contains("data.id: ")).await;

    // Like Ctrl-C, this also reaches the runtime.
    assert!(stock.signal_group(Signal::INT));
    assert_eq!(stock.wait().await, Some(0));
    let log = bus.read("stderr");
    assert!(log.lines().all(|line| line.contains("undecodable")), "{log}");
}

async fn run_own_tests(sdk: Sdk, names: [&str; 2]) {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    for name in names {
        run(&mut Bus::new(server.url()).command(&sdk.program(name)));
    }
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

/// A module would wait 8 s for its handler, and then fail.
async fn interrupt_twice(sdk: Sdk) {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    let bus = Bus::new(server.url());
    bus.write("stock.toml", "name = 'stock'\nversion = '1'\nconsumes = ['shop.placed']");
    let mut module = bus.start(&sdk.program("stubborn")).await;
    bus.mesh(r#"event publish shop.placed "hanging""#);
    bus.expect("hanging: attempt 1").await;
    wait_until(async || {
        module.signal_group(Signal::INT);
        module.0.try_wait().unwrap().is_some()
    })
    .await;
    assert_eq!(module.wait().await, Some(130));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn typescript_guide_and_tests_pass() {
    follow_guide(Sdk::TypeScript).await;
    run_own_tests(Sdk::TypeScript, ["client.test", "service.test"]).await;
    interrupt_twice(Sdk::TypeScript).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn python_guide_and_tests_pass() {
    follow_guide(Sdk::Python).await;
    run_own_tests(Sdk::Python, ["test_client", "test_service"]).await;
    interrupt_twice(Sdk::Python).await;
}

/// `cargo xtask lint` checks the clients' source. This checks the types that their users see.
#[test]
#[ignore = "full tier"]
fn full_tier_guides_pass_the_type_checkers() {
    run(npm("run check -- --noEmit").current_dir(&*TYPESCRIPT));
    let dir = tempfile::tempdir().unwrap();
    let files = write_files(Sdk::Python.guide(), dir.path());
    let mut mypy = Command::new(PYTHON.join("venv/bin/python"));
    run(mypy.args(["-m", "mypy", "--strict"]).args(files).current_dir(&dir));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_typescript_conforms_on_both_brokers() {
    pass_conformance(Sdk::TypeScript).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_python_conforms_on_both_brokers() {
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
