//! `mesh graph`: renders a mesh as Mermaid, Graphviz DOT, AsyncAPI or an image.

use std::fs;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use mesh_deploy::MeshFiles;
use mesh_policy::graph::{Graph, to_asyncapi};

use crate::args::MeshArgs;
use crate::shell::{Exit, Failure, Shell, input};

const AFTER_HELP: &str = "\
Exit codes:
  0  success
  1  the graph omits modules whose manifests are invalid; stderr lists them
  2  the files cannot be read, Graphviz is missing or fails, or the output cannot be written";

/// The extensions of images, which are also Graphviz's names for their formats.
const IMAGE_TYPES: [&str; 7] = ["svg", "png", "pdf", "jpg", "jpeg", "gif", "webp"];

/// Draw the event flows and tool permissions of a mesh.
///
/// Boxes are modules and people, grouped by node. The shapes between them are events, tools and the
/// resources that manifests list under `provides`. A shape is red if nothing offers it or nothing
/// uses it.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct GraphArgs {
    #[command(flatten)]
    mesh: MeshArgs,
    /// The text format. Default: dot for a .dot or .gv file, and otherwise mermaid.
    #[arg(long, value_name = "FORMAT", value_enum)]
    format: Option<Format>,
    /// The file to write or replace. Graphviz draws .svg, .png, .pdf, .jpg, .gif and .webp files.
    /// Default: stdout.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// The title, which Mermaid gives only to screen readers. Default: the name of the mesh file.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    title: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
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
    let extension = args.out.as_deref().and_then(Path::extension).unwrap_or_default();
    let has_extension = |name: &&str| extension.eq_ignore_ascii_case(name);
    let format = args.format.or(["dot", "gv"].iter().any(has_extension).then_some(Format::Dot));
    let bytes = match (IMAGE_TYPES.into_iter().find(has_extension), format) {
        (None, None | Some(Format::Mermaid)) => graph.to_mermaid().into_bytes(),
        (None, Some(Format::Dot)) => graph.to_dot().into_bytes(),
        (None, Some(Format::Asyncapi)) => to_asyncapi(loaded.composition(), &title).into_bytes(),
        (Some(image_type), None | Some(Format::Dot)) => draw(&graph, image_type)?,
        (Some(image_type), Some(_)) => {
            let message = format!("cannot write this --format to a .{image_type} image");
            return Err(Failure::new(message, "omit --format, or give --out another extension"));
        }
    };
    match &args.out {
        None => drop(shell.print_raw(&bytes)?),
        Some(file) => fs::write(file, bytes).map_err(|error| {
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

/// Returns the image. Graphviz does not write the output file, because a failure would damage it.
fn draw(graph: &Graph, image_type: &str) -> Result<Vec<u8>, Failure> {
    // With a pipe, `dot` could block on its warnings while this process is still writing.
    let source = temporary_file(&graph.to_dot()).map_err(|error| {
        Failure::new(format!("cannot write a temporary file: {error}"), "check TMPDIR")
    })?;
    let output = Command::new("dot").arg(format!("-T{image_type}")).stdin(source).output();
    let output = output.map_err(|error| {
        let hint = "install Graphviz with `apt install graphviz`, `brew install graphviz` or from \
            https://graphviz.org/download/, or omit --out to print Mermaid";
        Failure::new(format!("cannot run Graphviz's `dot` to draw the image: {error}"), hint)
    })?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        let message = format!("Graphviz's `dot` failed ({}): {}", output.status, cause.trim());
        return Err(Failure::new(message, "run `mesh graph --format dot` to see its input"));
    }
    Ok(output.stdout)
}

fn temporary_file(text: &str) -> io::Result<fs::File> {
    let mut file = tempfile::tempfile()?;
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}
