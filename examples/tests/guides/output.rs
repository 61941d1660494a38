//! Runs each example and compares its output with `expected/<name>.txt`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

/// This example starts a private RabbitMQ node.
const SLOW_EXAMPLE: &str = "on_amqp";

fn file_stems(directory: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(Path::new(PACKAGE).join(directory)).unwrap();
    entries.map(|entry| entry.unwrap().path().file_stem().unwrap().display().to_string()).collect()
}

/// Returns the binary that `cargo test` built for an example.
fn binary(name: &str) -> PathBuf {
    let test = env::current_exe().unwrap();
    let profile = test.ancestors().nth(2).unwrap();
    // With a separate build directory, Cargo links the examples into the target directory.
    let target = env::var_os("CARGO_TARGET_DIR")
        .map(|target| Path::new(&target).join(profile.file_name().unwrap()));
    let file = format!("examples/{name}{}", env::consts::EXE_SUFFIX);
    let mut candidates =
        target.into_iter().chain([profile.to_owned()]).map(|directory| directory.join(&file));
    candidates
        .find(|path| path.exists())
        .expect("the examples are not built: run `cargo test -p mesh-examples` without `--test`")
}

fn assert_output(name: &str) {
    let run = Command::new(binary(name)).stdin(Stdio::null()).output().unwrap();
    assert!(run.status.success(), "{name}: {}", String::from_utf8_lossy(&run.stderr));
    let expected = fs::read_to_string(format!("{PACKAGE}/expected/{name}.txt")).unwrap();
    assert_eq!(String::from_utf8_lossy(&run.stdout), expected, "{name}");
}

#[test]
fn examples_print_the_expected_output() {
    let examples = file_stems("examples");
    assert_eq!(examples, file_stems("expected"));
    examples.iter().filter(|name| *name != SLOW_EXAMPLE).for_each(|name| assert_output(name));
}

#[test]
fn full_tier_amqp_example_prints_the_expected_output() {
    assert_output(SLOW_EXAMPLE);
}
