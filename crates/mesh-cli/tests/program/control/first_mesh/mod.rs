//! Runs `docs/first-mesh.md` in an empty directory and compares the output with the guide.
#![allow(clippy::print_stdout, reason = "the guide shows the modules' output")]

mod shop;
mod stock;

use std::env;
use std::os::unix::process::CommandExt as _;

use rustix::process::kill_process_group;

use super::*;

const GUIDE: &str = include_str!("../../../../../../docs/first-mesh.md");
const MODULE_SOURCES: [&str; 2] = [include_str!("stock.rs"), include_str!("shop.rs")];
/// Makes the test binary run one of the guide's modules instead of the guide.
const MODULE_VARIABLE: &str = "FIRST_MESH_MODULE";
/// Separates the output of the guide's shell blocks.
const SEPARATOR: &str = "==== block\n";

#[test]
#[ignore = "requires a broker"]
fn guide_works_as_written() {
    if let Ok(module) = env::var(MODULE_VARIABLE) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        return runtime
            .block_on(async {
                if module == "stock" { stock::stock().await } else { shop::shop().await }
            })
            .unwrap();
    }
    let project = Project::new("");
    let [listen, monitor] = project.ports.each_ref().map(|port| port.address().to_string());
    let guide = GUIDE.replace("127.0.0.1:4222", &listen).replace("127.0.0.1:8222", &monitor);

    let mut script = "exec 2>&1\nset -eu\nmkdir guide\ncd guide\n".to_owned();
    let mut expected = Vec::new();
    for block in guide.split("```").skip(1).step_by(2) {
        let (kind, body) = block.split_once('\n').unwrap();
        match (kind, kind.strip_prefix("toml ")) {
            ("sh", _) => {
                script += &format!("printf '{SEPARATOR}'\n");
                // `command || test $? = 1` would also accept exit code 0.
                script.extend(body.lines().map(|line| match line.split_once(" || test $? = ") {
                    Some((command, code)) => {
                        format!("if {command}; then exit 1; else test $? = {code}; fi\n")
                    }
                    None => format!("{line}\n"),
                }));
            }
            ("text", _) => expected.push((script.matches(SEPARATOR).count(), body)),
            ("rust", _) => {
                assert!(MODULE_SOURCES.iter().any(|source| source.contains(body)), "{body}");
            }
            (_, Some(name)) => {
                script += &format!("cat > '{name}' <<'END_OF_FILE'\n{body}END_OF_FILE\n");
            }
            _ => panic!("unknown block: {kind}"),
        }
    }
    assert!(expected.len() > 5);

    let output = run_script(&project, &script);
    let blocks: Vec<&str> = output.split(SEPARATOR).collect();
    for (index, pattern) in expected {
        assert!(matches(blocks[index], pattern), "expected:\n{pattern}\nfound:\n{}", blocks[index]);
    }
}

/// Runs a script in its own process group, with the guide's programs in `PATH`.
fn run_script(project: &Project, script: &str) -> String {
    let (_, test) = module_path!().split_once("::").unwrap();
    let module = format!(
        "{:?} --ignored --quiet --nocapture --exact {test}::guide_works_as_written",
        env::current_exe().unwrap()
    );
    let drop_harness_output = r"grep -vE '^(running 1 test|\.|test result.*)?$'";
    for (name, body) in [
        ("mesh", format!("exec {:?} \"$@\"", env!("CARGO_BIN_EXE_mesh"))),
        ("stock", format!("{MODULE_VARIABLE}=stock exec {module} >/dev/null")),
        (
            "shop",
            format!(
                "out=$({MODULE_VARIABLE}=shop {module}) && echo \"$out\" | {drop_harness_output}"
            ),
        ),
    ] {
        project.write(&format!("bin/{name}"), format!("#!/bin/sh\n{body}\n"));
        project.chmod(&format!("bin/{name}"), 0o755);
    }
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(&project.dir).process_group(0).stdin(Stdio::null());
    shell.env("PATH", format!("{}:{}", project.path("bin").display(), env::var("PATH").unwrap()));
    shell.env("MESH_NATS_SERVER", find_program().unwrap());
    for name in ["CI", "MESH_LOG", "CLICOLOR_FORCE", "MESH_CREDENTIAL"] {
        shell.env_remove(name);
    }
    // A pipe would stay open for as long as a background process lives.
    let mut child = shell.stdout(File::create(project.path("output")).unwrap()).spawn().unwrap();
    let status = child.wait().unwrap();
    let left_running = kill_process_group(Pid::from_child(&child), Signal::TERM).is_ok();
    let output = project.read("output");
    assert!(status.success() && !left_running, "{status}:\n{output}");
    output
}

/// Returns whether `output` contains the text of `pattern` in order, where `…` matches anything.
fn matches(mut output: &str, pattern: &str) -> bool {
    pattern.split('…').all(|part| {
        let part = part.strip_suffix('\n').unwrap_or(part);
        output.split_once(part).map(|(_, rest)| output = rest).is_some()
    })
}
