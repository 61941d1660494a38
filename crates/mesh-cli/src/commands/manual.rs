//! `mesh completions` and `mesh man`.

use clap::{Args, Command};

use crate::shell::{Exit, Failure, Shell};

/// Print a shell completion script.
///
/// For the current bash session: `source <(mesh completions bash)`.
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// The target shell.
    #[arg(value_enum)]
    shell: clap_complete::Shell,
}

/// Print a manual page, to be read with `man -l -`.
#[derive(Debug, Args)]
pub(crate) struct Man {
    /// The command, such as `check`. Default: the page of `mesh` itself.
    #[arg(value_name = "COMMAND")]
    path: Vec<String>,
}

pub(crate) fn completions(
    args: &Completions,
    mut cli: Command,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut cli, "mesh", &mut script);
    shell.print_raw(&script)
}

pub(crate) fn man(args: &Man, mut cli: Command, shell: &mut Shell) -> Result<Exit, Failure> {
    cli.build();
    let command = args.path.iter().try_fold(&cli, |parent, name| {
        let unknown =
            || Failure::new(format!("unknown command {name:?}"), "--help lists the commands");
        parent.find_subcommand(name).ok_or_else(unknown)
    })?;
    let man =
        clap_mangen::Man::new(command.clone()).source(concat!("mesh ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page).map_err(Failure::from_write_error)?;
    shell.print_raw(&page)
}
