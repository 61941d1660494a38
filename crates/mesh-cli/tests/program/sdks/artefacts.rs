//! Installs the files in `target/dist` as the guides say, and follows each guide as a user who is not
//! root and has no Rust. `cargo xtask test --stage artefacts` builds the files and runs these tests.

use std::os::unix::fs::{PermissionsExt as _, chown};

use mesh_tests::servers::Port;
use mesh_tests::servers::install::ensure_nats_server;
use rustix::process::geteuid;

use super::*;

const DIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/dist");
const INSTALL_GUIDE: &str = include_str!("../../../../../docs/guides/install.md");
/// Root runs the commands as `nobody`.
const NOBODY: u32 = 65_534;

static NATS_SERVER: LazyLock<PathBuf> = LazyLock::new(|| ensure_nats_server().unwrap());

/// A home directory with the release's files in `Downloads`, and an empty `project`.
struct User {
    home: TempDir,
    /// The addresses that replace the guides' default ports.
    ports: [Port; 2],
}

impl User {
    fn new() -> Self {
        let ports = [(); 2].map(|()| Port::reserve().unwrap());
        let user = Self { home: tempfile::tempdir().unwrap(), ports };
        run(Command::new("cp").arg("-R").arg(DIST).arg(user.path("Downloads")));
        fs::create_dir(user.path("bin")).unwrap();
        fs::copy(&*NATS_SERVER, user.path("bin/nats-server")).unwrap();
        // These hide the machine's programs, and fail a client that prefers `PATH` to its own binary.
        for program in ["bin/cargo", "bin/rustc", "bin/mesh"] {
            fs::write(user.path(program), "#!/bin/sh\necho \"ran $0\" >&2\nexit 1\n").unwrap();
            fs::set_permissions(user.path(program), fs::Permissions::from_mode(0o755)).unwrap();
        }
        if geteuid().is_root() {
            chown(&user.home, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        user.run("mkdir project");
        user
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Returns a command that runs `script` in a new terminal, in `project` once that exists.
    fn shell(&self, script: &str) -> Command {
        let [listen, monitor] = self.ports.each_ref().map(Port::address);
        let move_ports = format!("s/127.0.0.1:4222/{listen}/; s/127.0.0.1:8222/{monitor}/");
        let script = script
            .replace("mesh init\n", &format!("mesh init\nsed -i.old '{move_ports}' mesh.toml\n"))
            .replace("nats-server -c", &format!("nats-server -p {} -c", listen.port()))
            .replace("localhost:4222", &listen.to_string());

        let mut shell = Command::new("sh");
        let profile = "PATH=~/.local/bin:~/bin:$PATH; [ ! -d project ] || cd project";
        shell.arg("-ec").arg(format!("{profile}\n{script}")).current_dir(&self.home);
        // The other variables stay, because pip and npm may need them to reach their registries.
        for (name, _) in env::vars_os() {
            if ["MESH_", "XDG_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                shell.env_remove(name);
            }
        }
        shell.env("HOME", self.home.path()).env("PATH", path_with(&find_node().unwrap()));
        if geteuid().is_root() {
            shell.uid(NOBODY).gid(NOBODY);
        }
        shell
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        run(&mut self.shell(script))
    }

    /// Starts a script that keeps running, with its output in the file `log`.
    fn spawn(&self, script: &str) -> Module {
        let log = fs::File::create(self.path("log")).unwrap();
        let mut shell = self.shell(script);
        shell.stdout(log.try_clone().unwrap()).stderr(log).process_group(0);
        Module(shell.spawn().unwrap())
    }

    /// Repeats `script` until its output or the log contains `expected`.
    async fn repeat_until(&self, script: &str, expected: &str) {
        wait_until(async || {
            let output = self.shell(script).output().unwrap();
            let log = fs::read(self.path("log")).unwrap();
            let printed = text(&[output.stdout, output.stderr, log].concat());
            if printed.contains(expected) { Ok(()) } else { Err(printed) }
        })
        .await;
    }
}

/// Returns the first shell block of `guide` that contains `words`.
fn block<'a>(guide: &'a str, words: &str) -> &'a str {
    let mut blocks = guide.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.contains(words)).unwrap()
}

async fn interrupt(mut terminal: Module) {
    assert!(terminal.signal_group(Signal::INT));
    terminal.wait().await;
}

/// Runs the guide's `stock` on a stock broker, and then on a mesh. `activate` puts `mesh` in `PATH`.
async fn run_and_deploy(user: &User, guide: &str, activate: &str) {
    let script = |words| format!("{activate}\n{}", block(guide, words));
    user.run(&format!("{activate}\nmesh demo"));

    let terminal = user.spawn(&script("nats-server -c"));
    let publish = format!("export MESH_URL=nats://localhost:4222\n{}", script("mesh dlq list"));
    user.repeat_until(&publish, "reserved order 7").await;
    wait_until(async || user.run(&publish).contains("data.id: ")).await;
    interrupt(terminal).await;

    let terminal = user.spawn(&script("mesh up"));
    user.repeat_until(&script("--credential"), "reserved order 7").await;
    interrupt(terminal).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_archive_runs_the_demo_and_a_mesh() {
    let user = User::new();
    assert_contains(&user.run(block(INSTALL_GUIDE, "tar -xzf")), "lost 0, duplicated 0");
    let read = |name: &str| fs::read(user.path(".local").join(name)).unwrap();
    assert_contains(&text(&read("share/man/man1/mesh-cutover-switch.1")), "without");
    assert_contains(&text(&read("share/bash-completion/completions/mesh")), "cutover");
    assert_contains(&text(&read("share/doc/mesh/THIRD-PARTY-LICENSES.txt")), "async-nats");

    // The binary names each version of glibc whose symbols it needs.
    let binary = read("bin/mesh");
    let binary = String::from_utf8_lossy(&binary);
    let minor_version = |rest: &str| rest.split(['\0', '.']).next()?.parse::<u32>().ok();
    let newest = binary.split("GLIBC_2.").skip(1).filter_map(minor_version).max();
    assert_eq!(newest.map(|minor| minor <= 28), cfg!(target_os = "linux").then_some(true));

    let terminal = user.spawn(block(INSTALL_GUIDE, "mesh up"));
    user.repeat_until("mesh status", "n1.stock  0").await;
    interrupt(terminal).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_wheel_runs_the_python_guide() {
    let user = User::new();
    let guide = Sdk::Python.guide();
    user.run(block(guide, "pip install"));
    write_files(guide, &user.path("project"));

    // The virtual environment is not activated.
    user.run(".venv/bin/pip install pydantic pytest pytest-asyncio");
    assert_contains(&user.run(".venv/bin/python -m pytest"), "2 passed");
    // This is how functions are packaged for serverless platforms. The wheel has no dependencies.
    user.run(".venv/bin/pip install --no-index --target ~/site ~/Downloads/*.whl");
    assert_contains(&user.run("PYTHONPATH=~/site .venv/bin/python -m pytest"), "2 passed");

    run_and_deploy(&user, guide, ". .venv/bin/activate").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_npm_packages_run_the_typescript_guide() {
    let user = User::new();
    let guide = Sdk::TypeScript.guide();
    let install = block(guide, "npm install");
    user.run(install);
    write_files(guide, &user.path("project"));

    // `node_modules/.bin` is not in `PATH`.
    assert_contains(&user.run("node --test billing.test.mts"), "pass 2");
    run_and_deploy(&user, guide, install.lines().last().unwrap()).await;
}
