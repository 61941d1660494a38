//! Static checks.

use crate::process::{cargo, cargo_tool, output, path_with, run};
use crate::{Result, scripts};

const CARGO_HACK: &str = "0.6.48";

/// The crates that each crate must not depend on, directly or indirectly, with its default
/// features. `crates/mesh-core/clippy.toml` also forbids `mesh-core` to use the standard library's
/// clock and I/O.
const FORBIDDEN_DEPENDENCIES: &[(&str, &[&str])] = &[
    (
        "mesh-core",
        &["tokio", "async-std", "smol", "mio", "rand", "getrandom", "fastrand", "quanta", "toml"],
    ),
    ("mesh-manifest", &["tokio", "rand"]),
    ("mesh-sdk", &["async-nats", "lapin", "rustls", "mesh-transport-mem", "mesh-admin"]),
    ("mesh-policy", &["tokio", "rand", "mesh-admin"]),
    // A service and its tests must not compile the secret store (age) or the supervisor (hyper).
    ("mesh-admin", &["async-nats", "lapin", "age", "hyper", "mesh-sdk"]),
    ("mesh-secrets", &["tokio", "hyper", "mesh-admin"]),
    ("mesh-server", &["async-nats", "lapin", "mesh-sdk"]),
    ("mesh-service", &["age", "rcgen", "clap", "mesh-policy", "mesh-transport-mem", "sqlx"]),
    ("mesh-postgres", &["age", "rcgen", "clap", "mesh-policy", "mesh-transport-mem", "rusqlite"]),
    ("mesh-runtime", &["age", "rcgen", "clap", "mesh-testkit"]),
    ("mesh-bridge", &["age", "rcgen", "clap", "mesh-testkit"]),
    ("mesh-cutover", &["async-nats", "lapin", "age", "hyper", "mesh-sdk"]),
    ("mesh-testkit", &["async-nats", "lapin", "age", "hyper", "rusqlite", "mesh-federation"]),
    ("mesh-deploy", &["clap", "anstream", "mesh-simulation"]),
    ("mesh-control", &["async-nats", "lapin", "mesh-transport-mem"]),
    ("mesh-federation", &["async-nats", "lapin", "mesh-manifest", "mesh-transport-mem"]),
    ("mesh-transport-mem", &["async-nats", "lapin"]),
    ("mesh-transport-nats", &["lapin", "mesh-manifest", "mesh-transport-mem"]),
    ("mesh-transport-amqp", &["async-nats", "mesh-manifest", "mesh-transport-mem"]),
    // The README's first command must compile quickly.
    ("mesh-demo", &["async-nats", "lapin", "rustls", "rusqlite", "clap", "proptest"]),
    ("mesh-cli", &["mesh-testkit", "mesh-tests"]),
];

/// Runs the checks, fastest first.
pub(crate) fn all() -> Result {
    run(&mut cargo("fmt --all --check"))?;
    scripts::python()?;
    scripts::javascript()?;
    dependencies()?;
    run(&mut cargo("clippy --workspace --all-targets --locked -- -D warnings"))?;
    // An example enables the features of development dependencies, so clippy's output is reused.
    let doc = "doc --workspace --lib --bins --example quickstart --no-deps --locked";
    run(cargo(doc).env("RUSTDOCFLAGS", "-D warnings"))
}

/// Runs clippy on each published crate with each of its features alone.
pub(crate) fn each_feature() -> Result {
    let clippy = "clippy --each-feature --ignore-private --workspace --locked -- -D warnings";
    run(&mut cargo_tool("hack", CARGO_HACK, clippy)?)
}

/// Compiles each published crate with the oldest versions of its direct dependencies that its
/// manifest allows. The manifests and the lock file are changed until the check ends.
pub(crate) fn minimum_versions() -> Result {
    // cargo-minimal-versions runs cargo-hack.
    run(&mut cargo_tool("hack", CARGO_HACK, "--version")?)?;
    let check = "check --direct --workspace --no-private --all-features";
    run(cargo_tool("minimal-versions", "0.1.38", check)?
        .env("PATH", path_with("target/tools/bin")?))
}

/// Runs the space-separated `checks` of cargo-deny, which `deny.toml` configures.
pub(crate) fn deny(checks: &str) -> Result {
    let arguments = format!("--locked check --hide-inclusion-graph {checks}");
    run(&mut cargo_tool("deny", "0.22.3", &arguments)?)
}

fn dependencies() -> Result {
    for (package, forbidden) in FORBIDDEN_DEPENDENCIES {
        let tree = output(cargo("tree --locked --edges normal --prefix none -p").arg(package))?;
        let mut names = tree.lines().filter_map(|line| line.split(' ').next());
        if let Some(name) = names.find(|name| forbidden.contains(name)) {
            return Err(format!("{package} must not depend on {name}").into());
        }
    }
    Ok(())
}
