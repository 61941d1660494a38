//! What fuzzing needs: a compiler, a nightly one where there is one, and cargo-fuzz, which tells it what to count.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::run::{Failure, Workspace};

/// The compiler that the targets were last run with. It is not in a `rust-toolchain.toml`: that would have it
/// fetched by whoever only looks into the folder, and another one does too.
const NIGHTLY: &str = "nightly-2026-05-20";
/// The date that it says of itself.
const DATE: &str = "2026-05-19";

/// Names another toolchain.
const VARIABLE: &str = "MESH_FUZZ_TOOLCHAIN";

const CARGO_FUZZ: &str = "0.13.1";

/// The toolchain that is named, the pinned nightly, another nightly with a word about its date, or the one at hand.
pub(super) fn toolchain() -> Result<String, Failure> {
    if let Ok(named) = env::var(VARIABLE) {
        println!("{VARIABLE} names {named}");
        return Ok(named);
    }
    let listed = said(Command::new("rustup").args(["toolchain", "list"])).unwrap_or_default();
    let has = |name: &str| {
        listed.lines().any(|line| {
            line.strip_prefix(name).is_some_and(|rest| {
                let date = rest.strip_prefix('-').unwrap_or_default();
                !date.starts_with(|c: char| c.is_ascii_digit())
            })
        })
    };
    if has(NIGHTLY) {
        return Ok(NIGHTLY.to_owned());
    }
    if !has("nightly") {
        return at_hand(&listed);
    }
    let version = said(Command::new("rustc").args(["+nightly", "--version"])).unwrap_or_default();
    let version = version.trim();
    if version.contains(DATE) {
        println!("{version} is {NIGHTLY}");
    } else {
        println!("!! fuzz: {version} is not {NIGHTLY}, with which the targets were last run");
    }
    Ok("nightly".to_owned())
}

/// The compiler that builds everything else. Without a sanitizer the targets ask for nothing that it lacks; but how
/// far an input reaches is counted by another compiler than their figures are of.
fn at_hand(listed: &str) -> Result<String, Failure> {
    let active = said(Command::new("rustup").args(["show", "active-toolchain"]));
    let first = active.or_else(|| Some(listed.to_owned()));
    let first = first.as_deref().and_then(|said| said.split_whitespace().next());
    let Some(toolchain) = first else {
        return Err(Failure::new(format!(
            "fuzzing needs rustup and a compiler of it: `rustup toolchain install {NIGHTLY}`, or name one in {VARIABLE}"
        )));
    };
    println!(
        "!! fuzz: no nightly compiler is here, {toolchain} builds the targets; `rustup toolchain install {NIGHTLY}`"
    );
    Ok(toolchain.to_owned())
}

/// Installs cargo-fuzz where it is not there.
pub(super) fn bring(workspace: &Workspace) -> Result<PathBuf, Failure> {
    let root = workspace.root().join("target/tools/cargo-fuzz");
    let program = root.join("bin/cargo-fuzz");
    let version = || said(Command::new(&program).arg("--version"));
    let is_it = |said: String| said.trim() == format!("cargo-fuzz {CARGO_FUZZ}");
    if version().is_some_and(is_it) {
        println!("cargo-fuzz {CARGO_FUZZ} is there");
        return Ok(program);
    }
    let root = root.to_str().ok_or_else(|| Failure::new("the target folder's name is no text"))?;
    let version = ["--version", CARGO_FUZZ, "--root", root, "--force"];
    // Unoptimised: all it does is to call cargo.
    let what = ["install", "--debug", "--locked", "cargo-fuzz"];
    workspace.cargo(&[&what[..], &version].concat())?;
    Ok(program)
}

/// Builds every target, optimised, with overflow checks and without a sanitizer: none of our code is `unsafe`, and
/// what a sanitizer costs is better spent on executions.
pub(super) fn build(workspace: &Workspace, program: &Path, toolchain: &str) -> Result<(), Failure> {
    // It knows no `--locked`: what the lock file does not say is an error here.
    workspace.cargo(&["fetch", "--locked", "--manifest-path", "fuzz/Cargo.toml"])?;
    println!("$ cargo-fuzz build --sanitizer none  ({toolchain})");
    let mut command = Command::new(program);
    command
        .args(["build", "--sanitizer", "none"])
        .current_dir(workspace.root().join("fuzz"))
        .env("RUSTUP_TOOLCHAIN", toolchain)
        // That cargo is this workspace's.
        .env_remove("CARGO")
        // Where it is built to is where it is looked for.
        .env_remove("CARGO_TARGET_DIR");
    let status = command.status().map_err(|error| Failure::new(format!("cargo-fuzz: {error}")))?;
    if status.success() { Ok(()) } else { Err(Failure::new(format!("cargo-fuzz build: {status}"))) }
}

/// Where a toolchain puts what it builds.
pub(super) fn built(workspace: &Workspace, toolchain: &str) -> Result<PathBuf, Failure> {
    let about = said(Command::new("rustc").arg(format!("+{toolchain}")).arg("-vV"));
    let about = about.unwrap_or_default();
    let host = about.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.ok_or_else(|| Failure::new(format!("{toolchain} does not say its host")))?;
    Ok(workspace.root().join("fuzz/target").join(host).join("release"))
}

fn said(command: &mut Command) -> Option<String> {
    let output = command.output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
