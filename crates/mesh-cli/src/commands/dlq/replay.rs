//! The flags with which `mesh dlq replay` accepts a risk.

use std::collections::BTreeSet;

use clap::Args;
use mesh_admin::dead_letters::{Entry, Risk};

use super::{ChangeArgs, SelectArgs};
use crate::remote::shell_quote;

#[derive(Debug, Args)]
pub(super) struct ReplayArgs {
    #[command(flatten)]
    pub(super) change: ChangeArgs,
    /// Also replay to ordered modules, where an old event can undo the effect of a later one.
    #[arg(long)]
    out_of_order: bool,
    /// Also replay dead letters that are over 30 days old, for which handlers that have succeeded may
    /// run again.
    #[arg(long)]
    may_repeat: bool,
}

impl ReplayArgs {
    pub(super) fn accepted(&self) -> Vec<Risk> {
        let risks = [
            self.out_of_order.then_some(Risk::OutOfOrder),
            self.may_repeat.then_some(Risk::Repeat),
        ];
        risks.into_iter().flatten().collect()
    }
}

/// The dead letters that were kept only because of a risk.
#[derive(Default)]
pub(super) struct Withheld {
    ids: Vec<String>,
    risks: BTreeSet<Risk>,
}

impl Withheld {
    pub(super) fn add(&mut self, entry: &Entry, risks: &[Risk]) {
        self.ids.push(entry.id.clone());
        self.risks.extend(risks);
    }

    /// Returns a note with the command that replays them, if there are any.
    pub(super) fn advice(mut self, args: &ReplayArgs, source_words: &str) -> Option<String> {
        let count = Some(self.ids.len()).filter(|count| *count > 0)?;
        let ChangeArgs { select, all } = &args.change;
        let mut words = match all {
            true => vec!["--all".to_owned()],
            false if select.ids.is_empty() => filter_words(select),
            false => self.ids,
        };
        self.risks.extend(args.accepted());
        words.extend(self.risks.into_iter().map(|risk| match risk {
            Risk::OutOfOrder => "--out-of-order".to_owned(),
            Risk::Repeat => "--may-repeat".to_owned(),
        }));
        Some(format!(
            "{count} kept; if the handlers can cope with that, run: mesh dlq replay {} {source_words}",
            words.join(" ")
        ))
    }
}

fn filter_words(select: &SelectArgs) -> Vec<String> {
    let SelectArgs { consumer, group, event, error, reason, since, before, ids: _, source: _ } =
        select;
    let filters = [
        ("consumer", consumer.as_ref().map(|name| name.display_name())),
        ("group", group.clone()),
        ("event", event.as_ref().map(ToString::to_string)),
        ("error", error.clone()),
        ("reason", reason.map(|reason| reason.to_string())),
        ("since", since.map(|time| time.to_string())),
        ("before", before.map(|time| time.to_string())),
    ];
    let word =
        |(name, value): (_, Option<String>)| Some(format!("--{name}={}", shell_quote(&value?)));
    filters.into_iter().filter_map(word).collect()
}
