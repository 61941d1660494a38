//! `mesh perm diff`.

use std::path::PathBuf;

use clap::Args;
use mesh_deploy::MeshFiles;

use crate::shell::{Exit, Failure, Shell};
use crate::view::permissions::compare;

const AFTER_HELP: &str = "\
Exit codes:
  0  no permission is widened
  1  a permission is widened
  2  a file is invalid or cannot be read";

/// Show the permissions that a change of the mesh files grants and removes.
///
/// Permissions are compared by the subjects they cover, not by their spelling. A permission is
/// widened if it allows something new. New users, higher limits, weaker account isolation, a module's
/// first `[run]`, a new source of a secret and a new place for the credentials also count as
/// widening. Changed commands are listed, but the code that they run is not checked.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct DiffArgs {
    /// The old mesh file or its directory.
    #[arg(value_name = "OLD")]
    old: PathBuf,
    /// The new mesh file or its directory.
    #[arg(value_name = "NEW")]
    new: PathBuf,
}

pub(super) fn run(args: &DiffArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let old = MeshFiles::read(&args.old)?;
    let new = MeshFiles::read(&args.new)?;
    // An invalid manifest grants nothing, so it would hide what it is meant to grant.
    old.require_valid().and_then(|()| new.require_valid())?;
    let output = compare(&old, &new);
    shell.print(&output)?;
    if new.mesh().modules().any(|module| module.manifest.run.is_some()) {
        shell.print_note(
            "this does not vet the modules' code, which can read every secret in .mesh if `mesh up` \
             runs it; see docs/guides/team.md",
        );
    }
    Ok(Exit::success_if(!output.widens))
}
