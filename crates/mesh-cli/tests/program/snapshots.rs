//! Transcripts of commands, in snapshots and in the manual.

use super::{MANUAL, TestDir};

/// Runs commands and returns their output and exit codes, with escape characters made visible.
pub(crate) fn transcript(dir: &TestDir, commands: &[impl AsRef<str>]) -> String {
    let run = |command: &str| {
        let (code, stdout, stderr) = dir.run(command);
        let streams = [("stdout", stdout), ("stderr", stderr)].into_iter();
        let streams = streams.filter(|(_, text)| !text.is_empty());
        let output: String = streams.map(|(name, text)| format!("--- {name}\n{text}")).collect();
        format!("$ mesh {command}\n{output}--- exit {code}\n")
    };
    let runs: Vec<_> = commands.iter().map(|command| run(command.as_ref())).collect();
    runs.join("\n").replace(env!("CARGO_PKG_VERSION"), "[version]").replace('\u{1b}', "␛")
}

/// Returns the transcript of a command as plain text, with colours, and as JSON.
pub(crate) fn in_each_form(dir: &TestDir, command: &str) -> String {
    transcript(dir, &["", " --color always", " --json"].map(|form| format!("{command}{form}")))
}

#[test]
fn readme_transcripts_match_the_output() {
    let dir = TestDir::with_readme_files("readme");
    let blocks: Vec<_> = MANUAL.split("```console\n$ mesh ").skip(1).collect();
    assert!(blocks.len() >= 5);
    for block in blocks {
        let (command, expected) = block.split("```").next().unwrap().split_once('\n').unwrap();
        let (_, stdout, stderr) = dir.run(command);
        assert_eq!(stdout + &stderr, expected, "mesh {command}");
    }
}

#[test]
fn usage() {
    let commands = ["--version", "chekc", "chekc --json", "check", "man demos"];
    insta::assert_snapshot!(transcript(&TestDir::new("usage"), &commands));
}

#[test]
fn demo_as_json() {
    insta::assert_snapshot!(transcript(&TestDir::new("demo"), &["demo --json"]));
}

#[test]
fn check_output() {
    let dir = TestDir::new("check-output");
    dir.write("a.toml", "name = 'a'\nversion = '1'\nemits = [\"zażółć\\u001b\"]\n");
    dir.write("b.toml", "name = 'b'\nversion = '1'\ncalls = ['b.x']\n");
    insta::assert_snapshot!(in_each_form(&dir, "check missing.toml ."));
}
