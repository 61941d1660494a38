//! Runs the fuzz targets with cargo-fuzz.

use crate::Result;
use crate::process::{cargo, cargo_tool, output, root, run};

const CARGO_FUZZ_VERSION: &str = "0.13.2";

/// Fuzzes each target in turn. `arguments` are an optional number of seconds and target names.
pub(crate) fn fuzz(arguments: &[&str]) -> Result {
    let (seconds, targets) = match arguments.first().map(|first| first.parse::<u32>()) {
        Some(Ok(0)) => return Err("the number of seconds must be at least 1".into()),
        Some(Ok(seconds)) => (seconds, &arguments[1..]),
        _ => (30, arguments),
    };
    let listed = output(&mut cargo_tool("fuzz", CARGO_FUZZ_VERSION, "list")?)?;
    let all: Vec<&str> = listed.lines().collect();
    if let Some(unknown) = targets.iter().find(|target| !all.contains(target)) {
        return Err(format!("unknown fuzz target {unknown}; targets: {}", all.join(", ")).into());
    }
    let mut write_seeds = cargo("test --workspace --locked --lib write_seed_corpus");
    run(write_seeds.env("MESH_FUZZ_CORPUS", root().join("fuzz/corpus")))?;
    for target in if targets.is_empty() { &all } else { targets } {
        // The workspace forbids unsafe code, and without a sanitizer stable Rust is sufficient.
        let arguments = format!(
            "run --sanitizer none --features libfuzzer {target} -- \
             -max_total_time={seconds} -timeout=30 -rss_limit_mb=1024"
        );
        run(&mut cargo_tool("fuzz", CARGO_FUZZ_VERSION, &arguments)?)?;
    }
    Ok(())
}
