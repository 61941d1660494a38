//! Runs `docs/tutorial/first-mesh.md` in an empty directory and compares the output with the guide.
//!
//! A `sh NAME` block keeps running, as if in its own terminal, and `text NAME` is its output. A
//! plain `text` block is the output of the preceding `sh` block.
#![allow(clippy::print_stdout, reason = "the guide shows the modules' output")]

use std::collections::HashMap;
use std::env;

use super::*;

type Main = fn() -> mesh_service::Result;

#[expect(unreachable_pub, reason = "it is a library in the guide")]
mod library {
    include!("lib.rs");
}

mod shop {
    use super::library as first_mesh;
    include!("shop.rs");
    pub(super) const MAIN: super::Main = main;
}

mod stock {
    use super::library as first_mesh;
    include!("stock.rs");
    pub(super) const MAIN: super::Main = main;
}

const GUIDE: &str = include_str!("../../../../../../docs/tutorial/first-mesh.md");
const SOURCES: [&str; 3] =
    [include_str!("lib.rs"), include_str!("stock.rs"), include_str!("shop.rs")];
/// Makes the test binary run one of the guide's programs instead of the guide.
const MODULE_VARIABLE: &str = "FIRST_MESH_MODULE";

/// A process that is stopped when dropped.
pub(super) struct Terminal(pub(super) Child);

impl Drop for Terminal {
    fn drop(&mut self) {
        terminate(&mut self.0);
    }
}

#[test]
#[ignore = "requires a broker"]
fn guide_works_as_written() {
    if let Ok(module) = env::var(MODULE_VARIABLE) {
        return if module == "stock" { stock::MAIN() } else { shop::MAIN() }.unwrap();
    }
    assert!(SOURCES.iter().all(|source| GUIDE.contains(&format!("\n{source}```"))));
    let project = Project::empty();
    let mut terminals = follow(&project, GUIDE);
    for (name, code) in [("stock", 0), ("up", 130)] {
        let child = &mut terminals.get_mut(name).unwrap().0;
        signal(child.id(), Signal::INT);
        assert_eq!(child.wait().unwrap().code(), Some(code), "{}", project.read(name));
    }
    let log = project.read("up");
    assert!(!log.contains(" [INF]") && log.lines().count() < 30, "{log}");
}

/// Runs the blocks of a guide, and returns the terminals that are still open.
pub(super) fn follow(project: &Project, guide: &str) -> HashMap<String, Terminal> {
    install_programs(project);
    let [listen, monitor] = project.ports.each_ref().map(|port| port.address().to_string());
    let guide = guide.replace("127.0.0.1:4222", &listen).replace("127.0.0.1:8222", &monitor);
    // The blocks of a numbered list are indented.
    let guide = if guide.contains("\n   ```sh") { guide.replace("\n   ", "\n") } else { guide };

    let mut terminals = HashMap::new();
    let mut last_script = "";
    for block in guide.split("```").skip(1).step_by(2) {
        let (info, body) = block.split_once('\n').unwrap();
        match info.split_once(' ').unwrap_or((info, "")) {
            ("toml" | "rust" | "bash", file) => project.write(&format!("guide/{file}"), body),
            ("sh", "") => {
                last_script = body;
                let status = shell(project, body, "output").status().unwrap();
                let may_fail = body.starts_with("mesh status");
                assert!(status.success() || may_fail, "{body}{}", project.read("output"));
            }
            ("sh", name) => {
                let child = shell(project, &format!("exec env {body}"), name).spawn().unwrap();
                terminals.insert(name.to_owned(), Terminal(child));
            }
            ("text", name) => {
                let file = if name.is_empty() { "output" } else { name };
                let deadline = Instant::now() + TIMEOUT;
                while !matches(&project.read(file), body) {
                    // A dead letter takes a moment to appear.
                    let repeats = name.is_empty() && last_script.starts_with("mesh status");
                    let waits = (repeats || !name.is_empty()) && Instant::now() < deadline;
                    assert!(waits, "expected:\n{body}\nfound:\n{}", project.read(file));
                    std::thread::sleep(Duration::from_millis(100));
                    if repeats {
                        shell(project, last_script, file).status().unwrap();
                    }
                }
            }
            ("ini" | "console", "") => {}
            _ => panic!("unknown block: {info}"),
        }
    }
    terminals
}

/// Writes `mesh`, which moves a new mesh to free ports, and a `cargo` that installs the modules.
fn install_programs(project: &Project) {
    let (_, test) = module_path!().split_once("::").unwrap();
    let mesh = env!("CARGO_BIN_EXE_mesh");
    let this = env::current_exe().unwrap();
    let module = format!("{this:?} --ignored --nocapture --exact {test}::guide_works_as_written");
    let [listen, monitor] = project.ports.each_ref().map(Port::address);
    let ports = format!("s/127.0.0.1:4222/{listen}/; s/127.0.0.1:8222/{monitor}/");
    let init = format!("{mesh:?} $* && sed -i.old '{ports}' mesh.toml");
    for (name, body) in [
        ("mesh", format!("case $* in *init) {init};; *) exec {mesh:?} \"$@\";; esac")),
        ("cargo", "mkdir -p target/debug && cp ../bin/stock ../bin/shop target/debug".to_owned()),
        ("stock", format!("{MODULE_VARIABLE}=stock exec {module}")),
        ("shop", format!("{MODULE_VARIABLE}=shop exec {module}")),
    ] {
        project.write(&format!("bin/{name}"), format!("#!/bin/sh\n{body}\n"));
        project.chmod(&format!("bin/{name}"), 0o755);
    }
    fs::create_dir_all(project.path("guide")).unwrap();
}

/// Returns a command that runs a script in the guide's directory, with its output in a file.
fn shell(project: &Project, script: &str, output: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(project.path("guide")).stdin(Stdio::null());
    shell.env("PATH", format!("{}:{}", project.path("bin").display(), env::var("PATH").unwrap()));
    shell.env("MESH_NATS_SERVER", find_program().unwrap()).env("MESH_STATE", project.path("state"));
    shell.env("XDG_CONFIG_HOME", project.path("config"));
    for name in ["CI", "MESH_LOG", "CLICOLOR_FORCE", "MESH_CREDENTIAL", "MESH_CONTEXT"] {
        shell.env_remove(name);
    }
    let output = File::create(project.path(output)).unwrap();
    shell.stdout(output.try_clone().unwrap()).stderr(output);
    shell
}

/// Returns whether `output` contains the text of `pattern` in order, where `…` matches anything.
fn matches(mut output: &str, pattern: &str) -> bool {
    pattern.split('…').all(|part| {
        let part = part.strip_suffix('\n').unwrap_or(part);
        output.split_once(part).map(|(_, rest)| output = rest).is_some()
    })
}
