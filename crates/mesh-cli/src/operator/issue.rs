//! `mesh operator issue`.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use mesh_control::secrets::{Method, Overwrite, SecretStore, StoreError};
use mesh_core::identity::Principal;
use mesh_core::name::PersonName;
use mesh_core::port::Clock as _;
use mesh_core::text::Printable;
use mesh_transport_util::SystemClock;
use serde::Serialize;

use super::arguments::Places;
use super::bus::{Reached, Recomposed, may_recompose, recompose};
use super::endpoint::At;
use super::failure::store_failure;
use super::handing::{Handing, Ready};
use super::people::{self, recipients};
use crate::shell::{Answer, Exit, Failure, Shell};

/// Give a person of the mesh file a credential.
///
/// The server knows the person before the credential is handed out, where a bus runs. It is sealed to the person's
/// key (`mesh operator keygen` makes one, `mesh credential open` opens what was sealed to it), and printed or
/// written to a file; plain only where that is asked for, and never printed.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("form").required(true).args(["recipient", "plain"]))]
pub(super) struct Issue {
    /// Who, as the mesh file calls them.
    #[arg(value_name = "PERSON", value_parser = people::named)]
    person: PersonName,
    #[command(flatten)]
    places: Places,
    #[command(flatten)]
    at: At,
    /// The key that it is sealed to (`age1…`); several for a person with several.
    // Read here, not by clap, which repeats what it can't read: a secret key, by mistake.
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,
    /// Don't seal it: a file of mode 600, for a person on this machine.
    #[arg(long, requires = "out")]
    plain: bool,
    /// The file that it goes into. A file that is there is left alone.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Replace the file that is there.
    #[arg(long, requires = "out")]
    replace: bool,
    /// Make another secret for who has one; that one counts no more.
    #[arg(long)]
    rotate: bool,
}

pub(super) fn run(asked: &Issue, shell: &mut Shell) -> Result<Exit, Failure> {
    let recipients = recipients(&asked.recipient)?;
    asked.places.kept.bus_is_there()?;
    let files = asked.places.at.read()?;
    people::find(&files.file, &asked.person)?;
    let bus = &files.file.bus;
    let home = asked.places.kept.bus().unwrap_or(Path::new(""));
    let endpoint = asked.at.endpoint(bus, home)?;
    let principal = Principal::Person { name: asked.person.clone() };
    let user = people::user(&asked.person)?;
    let (file, recipients, endpoint) = (asked.out.as_deref(), &*recipients, &endpoint);
    let handing = Handing { user: &user, principal: &principal, file, recipients, endpoint };
    let what = format!("mesh operator issue {}", asked.person);
    let mut store = asked.places.kept.open(&what)?;
    let (method, now) = (Method::of(bus), SystemClock::new().now());
    let begun = handing.begun(&store, method);
    // Before anything changes: a secret that can't be handed over counts, and takes the place of another. What is there
    // may be the very credential that this goes on with.
    let is_there = begun.as_ref().is_some_and(Ready::is_there);
    let overwrite = if asked.replace || is_there { Overwrite::Replace } else { Overwrite::Never };
    handing.may_write(overwrite)?;
    may_recompose(&files, &store, &asked.places, &[])?;
    let mut ready = match begun {
        Some(ready) => ready,
        None => {
            let minted = match asked.rotate {
                true => store.prepare(&user, method, now),
                false => store.mint(&user, method, now),
            };
            let minted = minted.map_err(|error| unminted(&error, &store, &asked.person))?;
            handing.write(&mut store, &minted)?
        }
    };
    let Recomposed { reached, gone } =
        recompose(&files, &mut store, &asked.places, std::slice::from_ref(&user))?;
    // Another's place it takes before it is handed out: whoever composes from here on composes it.
    let takes_place = store.record(user.as_str()).is_some_and(|record| record.next.is_some());
    if asked.out.is_some() || takes_place {
        handing.note(&mut store, &mut ready)?;
    }
    let before = handing.swap(&mut ready, overwrite, reached)?;
    let told = shell.answer(&Issued {
        user: user.to_string(),
        recipients: recipients.iter().map(ToString::to_string).collect(),
        file: asked.out.as_ref().map(|out| out.display().to_string()),
        // Without a file it is sealed: the arguments see to that.
        sealed: asked.out.is_none().then(|| ready.document.expose().to_owned()),
        before: before.map(|before| before.display().to_string()),
        reached,
        gone,
    });
    told?;
    handing.note(&mut store, &mut ready)?;
    handing.told(&mut store, &ready)?;
    Ok(Exit::Good)
}

fn unminted(error: &StoreError, store: &SecretStore, person: &PersonName) -> Failure {
    let rotate = "--rotate makes another, and the one before counts no more";
    match error {
        StoreError::Exists { user } => {
            let since = store.record(user.as_str()).map(|record| record.made.to_string());
            let since = since.unwrap_or_default();
            Failure::new(format!("{person} has a credential, made {since}"), rotate)
        }
        StoreError::Revoked { .. } => Failure::new(
            format!("{person} is revoked"),
            "--rotate lets them in again, with another secret",
        ),
        error => store_failure(error),
    }
}

#[derive(Debug, Serialize)]
struct Issued {
    user: String,
    /// Whom it was sealed to; nobody, where it is plain.
    recipients: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    /// The sealed credential, where it went into no file.
    #[serde(skip_serializing_if = "Option::is_none")]
    sealed: Option<String>,
    /// Where the one before stays, which may still be what the broker takes.
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<String>,
    reached: Reached,
    /// Users whom the mesh's files no longer name: what they had counts no more.
    gone: Vec<String>,
}

impl Answer for Issued {
    const SCHEMA: &'static str = "mesh.operator.issued/1";
}

/// The sealed text alone where there is no file, so that it can be handed on as it is.
impl fmt::Display for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(sealed) = &self.sealed {
            return f.write_str(sealed);
        }
        let file = self.file.as_deref().unwrap_or_default();
        let form = if self.recipients.is_empty() { "plain" } else { "sealed" };
        writeln!(f, "{}: the credential of {}, {form}", Printable(file), self.user)?;
        if let Some(before) = &self.before {
            writeln!(f, "{}: the one before, which may count until then", Printable(before))?;
        }
        writeln!(f, "{}", people::told(self.reached))?;
        people::told_gone(f, &self.gone)
    }
}
