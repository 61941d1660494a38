//! `mesh consumer`.

use std::fmt;

use clap::{Args, Subcommand};
use mesh_admin::dead_letters::{self, Selection};
use mesh_admin::standalone::{Discard, consumer_of, remove_consumer, remove_pattern};
use mesh_core::event::EventPattern;
use mesh_core::name::{ModuleName, NameError};
use mesh_core::port::Capability;
use serde::Serialize;

use crate::client::Role;
use crate::runtime::until_interrupted;
use crate::select::{Options, Selected, UrlArgs};
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::changes::describe_dead_letters;

/// Remove what a service that runs with MESH_URL no longer consumes.
#[derive(Debug, Args)]
pub(crate) struct ConsumerArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Remove the consumer of a retired service, or one pattern that it no longer handles.
    Remove(Remove),
}

#[derive(Debug, Args)]
struct Remove {
    /// The name of the service.
    #[arg(value_parser = parse_module)]
    module: ModuleName,
    /// Remove only this pattern, such as shop.order.placed. NATS also skips its waiting events.
    #[arg(long)]
    pattern: Option<EventPattern>,
    /// A narrower pattern that replaces the removed wildcard. May be repeated.
    #[arg(long, value_name = "PATTERN", requires = "pattern")]
    keep: Vec<EventPattern>,
    /// Discard the backlog of a stopped service, or remove a wildcard without --keep.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    url: UrlArgs,
}

/// Also accepts the name of the consumer, as `mesh status` prints it.
fn parse_module(text: &str) -> Result<ModuleName, NameError> {
    text.strip_prefix("standalone.").unwrap_or(text).parse()
}

pub(crate) fn run(args: &ConsumerArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let Command::Remove(Remove { module, pattern, keep, force, url }) = &args.command;
    let options = Options { url: Some(url), ..Options::default() };
    let Selected::Url(bus) = options.select(Role::Person, shell)? else {
        let hint =
            "edit the manifests and run `mesh apply --prune`; for a standalone bus, pass --url";
        return Err(Failure::new("this mesh has a mesh file, which lists its consumers", hint));
    };
    let discard = if *force { Discard::Allow } else { Discard::Refuse };
    until_interrupted(bus.with_controller(async |controller| {
        match pattern {
            Some(pattern) => remove_pattern(controller, module, pattern, keep, discard).await?,
            None => remove_consumer(controller, module, discard).await?,
        }
        let consumer = Some(consumer_of(module).consumer);
        let stranded = Selection { consumer, event: pattern.clone(), ..Selection::default() };
        let mut count = 0;
        let listed = dead_letters::list(controller, &stranded, |_| count += 1).await;
        if let Some(note) = describe_dead_letters(module.as_str(), listed.ok().map(|()| count)) {
            shell.print_note(&note);
        }
        if pattern.is_some() && !controller.transport().capabilities().has(Capability::Reconcile) {
            shell.print_note("AMQP does not report whether the consumer had this pattern");
        }
        let pattern = pattern.as_ref().map(EventPattern::as_str);
        shell.print(&Removed { module, pattern }).map(|()| Exit::Success)
    }))
}

#[derive(Debug, Serialize)]
struct Removed<'a> {
    module: &'a ModuleName,
    pattern: Option<&'a str>,
}

impl CommandOutput for Removed<'_> {
    const SCHEMA: &'static str = "mesh.consumer.remove/1";
}

impl fmt::Display for Removed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pattern {
            Some(pattern) => writeln!(f, "removed {pattern} from the consumer of {}", self.module),
            None => writeln!(f, "removed the consumer of {}", self.module),
        }
    }
}
