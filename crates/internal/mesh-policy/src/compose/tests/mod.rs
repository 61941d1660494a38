//! Tests of composition, and the example mesh that they share.

mod grant_sources;
mod invalid_manifests;
mod order;
mod realms;
mod rendering;
mod reply_mode;

use std::collections::BTreeMap;

use crate::compose::{ComposeOptions, Composition, Source, Verifier};

/// A bcrypt hash of an unknown password.
const HASH: &str = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYxyGsi";

const MESH: &str = "
nodes = [{ name = 'n1', builder = true }, { name = 'n2' }]
people = [
    { name = 'ada', administrator = true },
    { name = 'bob', tools = ['mail.send'] },
]
assignments = [
    { module = 'mail', manifest = 'modules/mail.toml', nodes = ['n1', 'n2'] },
    { module = 'audit', manifest = 'modules/audit.toml', nodes = ['n2'] },
    { module = 'db', manifest = 'modules/db.toml', nodes = ['n1'] },
]
";
const MAIL: &str = "
name = 'mail'
version = '1'
emits = ['sent', 'letter.lost']
calls = ['audit.count']
requires = [{ provision = 'database' }]
[[tools]]
name = 'send'
description = 'Sends.'
timeout = '2m'
";
const AUDIT: &str = "
name = 'audit'
version = '1'
consumes = ['mail.*', 'mail.letter.lost']
tools = [{ name = 'count', description = 'Counts.' }]
";
const DB: &str = "
name = 'db'
version = '1'
provides = [{ name = 'database', credential = ['url'] }]
";

/// Returns the manifests of the shared mesh.
fn manifests() -> [Source<'static>; 3] {
    [("modules/mail.toml", MAIL), ("modules/audit.toml", AUDIT), ("modules/db.toml", DB)]
        .map(|(file, text)| Source { file, text })
}

fn compose(mesh: &str, manifests: &[Source<'_>]) -> Composition {
    compose_with(mesh, manifests, &ComposeOptions::default())
}

fn compose_with(mesh: &str, manifests: &[Source<'_>], options: &ComposeOptions) -> Composition {
    let mesh = Source { file: "mesh.toml", text: mesh };
    Composition::new(mesh, manifests, options).unwrap_or_else(|diagnostics| panic!("{diagnostics}"))
}

/// Returns the same verifier for every user.
fn hashes(composition: &Composition) -> BTreeMap<String, Verifier> {
    let users = composition.users().iter();
    users.map(|user| (user.name().to_owned(), Verifier::bcrypt(HASH).unwrap())).collect()
}
