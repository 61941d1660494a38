//! The top-level arguments and the layout of `--help`.

use clap::{CommandFactory as _, FromArgMatches as _, Parser};

use crate::commands::Command;
use crate::shell::{EXIT_CODES, OutputOptions};

/// The headings of `mesh --help`, with their commands.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Getting started", &["demo", "init", "check"]),
    (
        "Running a mesh",
        &[
            "up",
            "apply",
            "status",
            "console",
            "logs",
            "dlq",
            "consumer",
            "credential",
            "node",
            "bridge",
            "cutover",
        ],
    ),
    ("Using a mesh", &["tool", "event", "mcp", "context"]),
    ("Inspecting files and messages", &["perm", "graph", "explain"]),
    ("Administration", &["operator", "build", "bus", "controller", "federation"]),
    ("Other", &["runtime", "conformance", "completions", "man"]),
];

/// Each example appears in the help of its command and of its subcommand.
const EXAMPLES: &[&str] = &[
    "demo --console",
    "init shop",
    "check",
    "check modules/shop.toml",
    "up",
    "up --join --token-file n2.token",
    "apply --dry-run",
    "apply --yes --prune",
    "status --watch",
    "status --url nats://localhost:4222",
    "console",
    "console --url nats://localhost:4222",
    "consumer remove stock --pattern shop.order.placed --url nats://localhost:4222",
    "dlq list --since 2h",
    "dlq replay --consumer stock",
    "credential rotate n1.shop",
    "credential revoke person.ada",
    "logs shop --node n2",
    "node token n2",
    "node list",
    "bridge shop.toml --check",
    "bridge shop.toml --http 127.0.0.1:9464",
    "cutover plan",
    "cutover switch --without n1.mail",
    "tool list",
    r#"tool call stock.count '{"article":"nut"}'"#,
    "event tail shop.order.placed",
    r#"event publish order.placed '{"id":7}' --credential .mesh/credentials/n1.shop.json"#,
    r#"event publish shop.order.placed '{"id":7}' --url nats://localhost:4222"#,
    "mcp --context work",
    "context add work --credential person.ada.json.age --identity ada.key",
    "perm can-i shop publish shop.order.placed",
    "perm who stock.count",
    "graph --out mesh.svg",
    "explain topic mesh.events.shop.order.placed",
    "operator issue ada --plain",
    "bus export definitions.json",
];

/// Validate, inspect and operate a mesh: modules that exchange messages over NATS or
/// RabbitMQ.
#[derive(Debug, Parser)]
#[command(name = "mesh", version, propagate_version = true, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) output: OutputOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses the arguments of this process.
    pub(crate) fn read() -> Result<Self, clap::Error> {
        Self::from_arg_matches(&definition().try_get_matches()?)
    }
}

/// Returns the commands with their complete help.
pub(crate) fn definition() -> clap::Command {
    let cli = Cli::command().mut_subcommands(|command| with_examples(command, ""));
    let header = *cli.get_styles().get_header();
    let literal = *cli.get_styles().get_literal();
    // clap lists subcommands under a single heading, so the list is part of the template.
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| cli.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            template += &format!("  {literal}{:12}{literal:#} {about}\n", command.get_name());
        }
    }
    cli.help_template(format!("{template}\n{header}Options:{header:#}\n{{options}}{{after-help}}"))
}

fn with_examples(command: clap::Command, parents: &str) -> clap::Command {
    let path = format!("{parents}{} ", command.get_name());
    let examples = EXAMPLES.iter().filter(|example| format!("{example} ").starts_with(&path));
    let examples: Vec<_> = examples.map(|example| format!("  mesh {example}")).collect();
    if examples.is_empty() {
        return command;
    }
    let rest = command.get_after_help().map(|text| format!("\n\n{text}")).unwrap_or_default();
    let command = command.after_help(format!("Examples:\n{}{rest}", examples.join("\n")));
    command.mut_subcommands(|subcommand| with_examples(subcommand, &path))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_command_has_a_heading_and_every_example_parses() {
        let cli = Cli::command();
        let listed =
            BTreeSet::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        assert_eq!(listed, cli.get_subcommands().map(clap::Command::get_name).collect());
        for example in EXAMPLES {
            Cli::try_parse_from(format!("mesh {example}").split(' ')).expect(example);
        }
    }
}
