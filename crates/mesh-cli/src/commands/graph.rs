//! `mesh graph`: renders a mesh as SVG, Mermaid, Graphviz DOT or AsyncAPI.

use std::fs;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use mesh_deploy::MeshFiles;
use mesh_policy::graph::{Graph, to_asyncapi};

use crate::args::MeshArgs;
use crate::shell::{Exit, Failure, Shell, input};

const AFTER_HELP: &str = "\
Exit codes:
  0  success
  1  the graph omits modules whose manifests are invalid; stderr lists them
  2  the files cannot be read, or the output cannot be written";

/// Draw the event flows and tool permissions of a mesh.
///
/// In the SVG format, rows are modules and people, grouped by node. Vertical lines are events,
/// tools and the resources that manifests list under `provides`. Each line has a filled marker at
/// the module that offers it and an open marker at each user. A line is red if nothing offers it or
/// nothing uses it.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct GraphArgs {
    #[command(flatten)]
    mesh: MeshArgs,
    /// The output format.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = Format::Svg)]
    format: Format,
    /// The output file. An existing file is replaced. Default: stdout.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// The title of the graph. Default: the name of the mesh file.
    #[arg(long, value_name = "TEXT")]
    title: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    /// An SVG image
    Svg,
    /// A Mermaid flowchart
    Mermaid,
    /// A Graphviz graph
    Dot,
    /// An AsyncAPI 3 document in JSON, with the schemas of the manifests
    Asyncapi,
}

pub(crate) fn run(args: &GraphArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let path = args.mesh.path()?;
    let loaded = MeshFiles::read(&path)?;
    let title = args.title.clone().unwrap_or_else(|| input::display_name(&path));
    let graph = Graph::new(loaded.composition()).with_title(&title);
    let text = match args.format {
        Format::Svg => graph.to_svg(),
        Format::Mermaid => graph.to_mermaid(),
        Format::Dot => graph.to_dot(),
        Format::Asyncapi => to_asyncapi(loaded.composition(), &title),
    };
    match &args.out {
        None => drop(shell.print_raw(text.as_bytes())?),
        Some(file) => fs::write(file, text).map_err(|error| {
            let hint = "check that the directory exists and is writable";
            Failure::new(format!("cannot write: {error}"), hint).with_location(file.display())
        })?,
    }
    let errors = loaded.manifest_errors();
    for error in &errors {
        let hint = "run `mesh check` for details";
        shell.print_error(&Failure::new(
            format!("skipped a module with an invalid manifest: {error}"),
            hint,
        ));
    }
    Ok(if errors.is_empty() { Exit::Success } else { Exit::Failed })
}
