//! `cargo xtask fuzz [TARGET…] [--seconds N]`: builds the fuzz targets, gives each its seeds, and runs each for a
//! while, two at a time.

mod report;
mod run;
mod tools;

use std::fs;

use crate::run::{Failure, Workspace};

/// How long each target runs unless told.
const SECONDS: u32 = 30;

/// How many run at once: as many cores as CI has.
const AT_ONCE: usize = 2;

/// What is asked for.
#[derive(Debug, PartialEq, Eq)]
struct Wanted {
    targets: Vec<String>,
    seconds: u32,
}

pub(crate) fn run(workspace: &Workspace, arguments: &[String]) -> Result<(), Failure> {
    let manifest = fs::read_to_string(workspace.root().join("fuzz/Cargo.toml"))
        .map_err(|error| Failure::new(format!("fuzz/Cargo.toml: {error}")))?;
    let wanted = wanted(arguments, &targets_in(&manifest))?;
    let toolchain = tools::toolchain()?;
    let cargo_fuzz = tools::bring(workspace)?;
    let seeds = workspace.root().join("fuzz/corpus");
    let seeds = seeds.to_str().ok_or_else(|| Failure::new("the folder's name is no text"))?;
    let tests = ["test", "--locked", "--workspace", "--test", "fuzz_targets", "--", "seeds_"];
    workspace.cargo_with(&tests, &[("MESH_FUZZ_SEEDS", seeds)])?;
    tools::build(workspace, &cargo_fuzz, &toolchain)?;
    run::all(workspace, &toolchain, &wanted.targets, wanted.seconds)
}

/// The names of the targets, which stand once, in the manifest.
fn targets_in(manifest: &str) -> Vec<String> {
    let paths = manifest.lines().filter_map(|line| line.strip_prefix("path = \"fuzz_targets/"));
    paths.filter_map(|rest| rest.strip_suffix(".rs\"")).map(str::to_owned).collect()
}

fn wanted(arguments: &[String], targets: &[String]) -> Result<Wanted, Failure> {
    let mut wanted = Wanted { targets: Vec::new(), seconds: SECONDS };
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        if argument == "--seconds" {
            let seconds = arguments.next().and_then(|text| text.parse().ok());
            let seconds = seconds.filter(|seconds| *seconds > 0);
            wanted.seconds =
                seconds.ok_or_else(|| Failure::new("--seconds takes a number of seconds"))?;
        } else if targets.contains(argument) {
            wanted.targets.push(argument.clone());
        } else {
            return Err(Failure::list(&format!("no target {argument:?}; there are"), targets));
        }
    }
    if wanted.targets.is_empty() {
        wanted.targets = targets.to_vec();
    }
    Ok(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(text: &str) -> Result<Wanted, Failure> {
        let arguments: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        wanted(&arguments, &["a".to_owned(), "b".to_owned()])
    }

    #[test]
    fn each_target_is_run_unless_some_are_named() {
        let all = asked("--seconds 600").unwrap();
        assert_eq!(all, Wanted { targets: vec!["a".to_owned(), "b".to_owned()], seconds: 600 });
        let one = asked("b").unwrap();
        assert_eq!(one, Wanted { targets: vec!["b".to_owned()], seconds: SECONDS });
    }

    #[test]
    fn what_is_no_target_is_refused_with_those_that_are() {
        assert!(asked("c").unwrap_err().to_string().ends_with("\n  a\n  b"));
        for text in ["--seconds", "--seconds x", "--seconds 0"] {
            assert!(asked(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_targets_are_the_manifests() {
        let targets = targets_in(include_str!("../../../fuzz/Cargo.toml"));
        assert!(targets.len() > 10 && targets.contains(&"inbound".to_owned()), "{targets:?}");
    }
}
