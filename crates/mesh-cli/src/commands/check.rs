//! `mesh check`: validates mesh files and manifests, and the references between them.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use clap::Args;
use mesh_core::json::JsonText;
use mesh_core::name::{ModuleName, NodeName};
use mesh_manifest::{
    Diagnostic, DiagnosticKind, Diagnostics, FileKind, MAX_FILE_BYTES, Mesh, MeshFile,
    ModuleManifest, SchemaError, Severity,
};
use mesh_policy::compose::{ComposeOptions, Composition};
use serde::Serialize;

use crate::shell::snippet::{Annotation, render};
use crate::shell::style::{ERROR, FAINT, GOOD};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};

/// The maximum number of TOML files in a directory tree.
const MAX_FILES: usize = 10_000;

const AFTER_HELP: &str = "\
Exit codes:
  0  no errors (and no warnings, with --deny-warnings)
  1  errors were found
  2  a path is unreadable; the other paths were checked";

/// Validate mesh files and manifests.
///
/// A mesh file is checked together with its manifests. Several manifests without a mesh file are
/// checked as one mesh.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Check {
    /// Mesh files, manifests, directories, or `-` for stdin.
    ///
    /// Directories are searched recursively for `.toml` files that look like a mesh file or a
    /// manifest. Hidden entries and symlinks to directories are skipped. Default: the nearest
    /// mesh.toml in the current directory or above.
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Exit with 1 on warnings too.
    #[arg(long)]
    deny_warnings: bool,
}

pub(crate) fn run(args: &Check, shell: &mut Shell) -> Result<Exit, Failure> {
    let mut checker = Checker::default();
    if args.paths.is_empty() {
        checker.load(&[mesh_deploy::find_mesh_file(None)?]);
    } else {
        checker.load(&args.paths);
    }
    if checker.files.is_empty() && checker.unreadable.is_empty() {
        let paths: Vec<_> = args.paths.iter().map(|path| path.display().to_string()).collect();
        let failure = Failure::new("no mesh file or manifest found", "name the file explicitly");
        return Err(failure.with_location(paths.join(", ")));
    }
    let notes = checker.resolve();
    for file in &checker.files {
        if let Ok(Parsed::Module(manifest)) = &file.parsed {
            checker.diagnostics.extend(invalid_schemas(manifest));
        }
    }
    checker.unreadable.iter().for_each(|failure| shell.print_error(failure));
    let report = Report::new(&checker, notes, args.deny_warnings);
    shell.print(&report)?;
    Ok(match report.ok {
        _ if !checker.unreadable.is_empty() => Exit::Error,
        true => Exit::Success,
        false => Exit::Failed,
    })
}

/// Compiles each JSON Schema of a manifest. A reference to another file or a URL is an error.
fn invalid_schemas(manifest: &ModuleManifest) -> Vec<Diagnostic> {
    let mut diagnostics = Vec::new();
    let mut check = |path: String, schema: &JsonText| {
        if let Err(error) = jsonschema::validator_for(&schema.decode().unwrap_or_default()) {
            let error = SchemaError::Invalid(format!("{error} (at #{})", error.instance_path()));
            diagnostics.push(manifest.diagnostic(Severity::Error, &path, error.into()));
        }
    };
    for (event, schema) in &manifest.schemas {
        check(format!("schemas.{event}"), schema);
    }
    for (index, tool) in manifest.tools.iter().enumerate() {
        check(format!("tools[{index}].input"), &tool.input);
        if let Some(output) = &tool.output {
            check(format!("tools[{index}].output"), output);
        }
    }
    diagnostics
}

struct File {
    name: String,
    /// The directory against which a mesh file's manifest paths are resolved.
    directory: PathBuf,
    kind: FileKind,
    text: String,
    parsed: Result<Parsed, Diagnostics>,
}

enum Parsed {
    Mesh(Box<MeshFile>),
    Module(Box<ModuleManifest>),
}

impl File {
    fn parse(path: &Path, bytes: &[u8]) -> Self {
        let name = input::display_name(path);
        // `bytes` is truncated if the file is too large.
        let size = fs::metadata(path).ok().and_then(|file| usize::try_from(file.len()).ok());
        let text = String::from_utf8_lossy(bytes).into_owned();
        let kind = FileKind::detect(&text).unwrap_or(FileKind::Module);
        let parsed =
            match (Diagnostic::check_bytes(&name, bytes, bytes.len().max(size.unwrap_or(0))), kind)
            {
                (Some(diagnostic), _) => Err(diagnostic.into()),
                (None, FileKind::Mesh) => {
                    MeshFile::parse(&name, &text).map(|file| Parsed::Mesh(file.into()))
                }
                (None, FileKind::Module) => {
                    ModuleManifest::parse(&name, &text).map(|file| Parsed::Module(file.into()))
                }
            };
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        Self { name, directory, kind, text, parsed }
    }

    fn mesh(&self) -> Option<&MeshFile> {
        if let Ok(Parsed::Mesh(mesh)) = &self.parsed { Some(mesh) } else { None }
    }
}

#[derive(Default)]
struct Checker {
    files: Vec<File>,
    /// The index of each file by canonical path, so that it is checked once.
    indices: HashMap<PathBuf, usize>,
    /// TOML files in directories that are neither a mesh file nor a manifest.
    skipped: Vec<String>,
    unreadable: Vec<Failure>,
    /// The diagnostics about references between files. Each file holds its own parse errors.
    diagnostics: Vec<Diagnostic>,
}

impl Checker {
    fn load(&mut self, paths: &[PathBuf]) {
        let (directories, files): (Vec<_>, Vec<_>) = paths.iter().partition(|path| path.is_dir());
        for path in files {
            if let Err(error) = self.add(path, true) {
                self.unreadable.push(input::read_error(&input::display_name(path), &error));
            }
        }
        for directory in directories {
            for path in self.find_toml_files(directory) {
                let added = fs::metadata(&path).and_then(|file| {
                    if file.is_file() { self.add(&path, false) } else { Ok(None) }
                });
                if let Err(error) = added {
                    self.unreadable.push(input::read_error(&input::display_name(&path), &error));
                }
            }
        }
    }

    /// Reads a file and returns its index. Skips unrelated TOML unless the file is `explicit`.
    fn add(&mut self, path: &Path, explicit: bool) -> io::Result<Option<usize>> {
        // Stdin and pipes have no canonical path.
        let canonical = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        if let Some(index) = self.indices.get(&canonical) {
            return Ok(Some(*index));
        }
        let bytes = if path.as_os_str() == input::STDIN {
            mesh_deploy::read::at_most(io::stdin().lock(), MAX_FILE_BYTES)?
        } else {
            input::read_truncated(path, MAX_FILE_BYTES)?
        };
        let file = File::parse(path, &bytes);
        self.skipped.retain(|name| *name != file.name);
        if !explicit && FileKind::detect(&file.text).is_none() {
            self.skipped.push(file.name);
            return Ok(None);
        }
        self.indices.insert(canonical, self.files.len());
        self.files.push(file);
        Ok(Some(self.files.len() - 1))
    }

    fn find_toml_files(&mut self, root: &Path) -> Vec<PathBuf> {
        let mut pending = vec![root.to_owned()];
        let mut found = Vec::new();
        while let Some(directory) = pending.pop() {
            let entries =
                fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            let entries = entries.unwrap_or_else(|error| {
                self.unreadable.push(input::read_error(&input::display_name(&directory), &error));
                Vec::new()
            });
            for entry in entries
                .iter()
                .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
            {
                let path = entry.path();
                // `mesh check .` reports `mesh.toml`, not `./mesh.toml`.
                let path = path.strip_prefix(".").map(Path::to_owned).unwrap_or(path);
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    pending.push(path);
                } else if path.extension().is_some_and(|extension| extension == "toml") {
                    found.push(path);
                }
            }
            if found.len() > MAX_FILES {
                let hint = "name the mesh file or a smaller directory";
                let failure = Failure::new(format!("more than {MAX_FILES} TOML files"), hint);
                self.unreadable.push(failure.with_location(root.display()));
                return Vec::new();
            }
        }
        found.sort();
        found
    }

    /// Loads the manifests of a mesh file. Returns their indices, with `None` for unreadable ones.
    fn load_manifests(&mut self, mesh: usize) -> Vec<Option<usize>> {
        let file = &self.files[mesh];
        let names = match file.mesh() {
            Some(mesh) => {
                mesh.assignments.iter().map(|assignment| assignment.manifest.clone()).collect()
            }
            None => MeshFile::manifest_paths(&file.text),
        };
        let paths: Vec<_> = names.iter().map(|name| file.directory.join(name)).collect();
        let load = |(assignment, path): (usize, &PathBuf)| {
            let added = match fs::metadata(path) {
                // Reading a pipe or a device could block forever.
                Ok(file) if !file.is_file() => Err(io::Error::other("not a regular file")),
                metadata => metadata.and_then(|_| self.add(path, true)),
            };
            let cause = match added {
                Ok(Some(index)) if self.files[index].kind == FileKind::Module => {
                    return Some(index);
                }
                Ok(_) => "expected a manifest, found a mesh file".to_owned(),
                Err(error) => error.to_string(),
            };
            let mesh = self.files[mesh].mesh()?;
            self.diagnostics.push(mesh.unreadable_manifest(
                assignment,
                &input::display_name(path),
                &cause,
            ));
            None
        };
        paths.iter().enumerate().map(load).collect()
    }

    /// Checks the references between files, and returns notes about any checks that were skipped.
    fn resolve(&mut self) -> Vec<&'static str> {
        let of_kind = |files: &[File], kind| -> Vec<_> {
            (0..files.len()).filter(|index| files[*index].kind == kind).collect()
        };
        let meshes = of_kind(&self.files, FileKind::Mesh).into_iter();
        let meshes: Vec<_> = meshes.map(|mesh| (mesh, self.load_manifests(mesh))).collect();
        let files = &self.files;
        let modules = of_kind(&self.files, FileKind::Module);
        let is_invalid = |index: &usize| files[*index].parsed.is_err();
        // Returns the valid manifests among the modules that `include` selects.
        let manifests = |include: &dyn Fn(usize) -> bool| -> Vec<_> {
            let selected = modules.iter().filter(|index| include(**index));
            let valid = selected.filter_map(|index| match &files[*index].parsed {
                Ok(Parsed::Module(manifest)) => Some((**manifest).clone()),
                _ => None,
            });
            valid.collect()
        };
        for (index, named) in &meshes {
            let Some(mesh) = files[*index].mesh() else { continue };
            // If there is only one mesh file, the manifests that it does not reference are checked
            // with it too, so that they are reported as unassigned.
            let is_member = |index| meshes.len() == 1 || named.contains(&Some(index));
            let assignments = mesh.assignments.iter().zip(named);
            let invalid = assignments.filter(|(_, index)| index.as_ref().is_none_or(is_invalid));
            let unknown = UnknownModules {
                named: invalid.map(|(assignment, _)| &assignment.module).collect(),
                unnamed: modules.iter().any(|index| {
                    is_member(*index) && is_invalid(index) && !named.contains(&Some(*index))
                }),
            };
            let resolved = Mesh::resolve(mesh, &manifests(&is_member));
            self.diagnostics.extend(resolved.iter().filter_map(duplicate_users).flatten());
            self.diagnostics.extend(unknown.filter_diagnostics(resolved));
        }
        if meshes.is_empty()
            && modules.len() > 1
            && let Ok(node) = NodeName::new("n1")
        {
            let unknown =
                UnknownModules { named: HashSet::new(), unnamed: modules.iter().any(is_invalid) };
            self.diagnostics
                .extend(unknown.filter_diagnostics(Mesh::on_one_node(&node, manifests(&|_| true))));
            // Only a mesh file declares SDKs.
            self.diagnostics.retain(|it| !matches!(it.kind, DiagnosticKind::UnknownSdk { .. }));
        }
        let is_missing = meshes.iter().flat_map(|(_, named)| named).any(Option::is_none);
        let mut notes = if meshes.is_empty() && modules.len() == 1 {
            vec!["references to other modules were not checked; pass the mesh file to check them"]
        } else if is_missing || files.len() > 1 && files.iter().any(|file| file.parsed.is_err()) {
            vec!["references to invalid or unreadable files were not checked"]
        } else {
            Vec::new()
        };
        if meshes.is_empty() && manifests(&|_| true).iter().any(|it| it.sdk.is_some()) {
            notes.push("`sdk` was not checked; pass the mesh file to check it");
        }
        notes
    }
}

fn duplicate_users(mesh: &Mesh) -> Option<Diagnostics> {
    Composition::from_mesh(mesh, mesh.bus(), &ComposeOptions::default()).ok()?.duplicate_users()
}

/// The modules whose manifests are invalid or unreadable.
struct UnknownModules<'a> {
    named: HashSet<&'a ModuleName>,
    /// Whether there are invalid manifests whose module name is unknown.
    unnamed: bool,
}

impl UnknownModules<'_> {
    /// Returns only the diagnostics that would apply whatever the invalid or unreadable manifests
    /// contain.
    fn filter_diagnostics(&self, resolved: Result<Mesh, Diagnostics>) -> Vec<Diagnostic> {
        let is_known = |module: &ModuleName| !self.unnamed && !self.named.contains(module);
        let mut diagnostics = resolved
            .map_or_else(|diagnostics| diagnostics.to_vec(), |mesh| mesh.warnings().to_vec());
        diagnostics.retain(|diagnostic| match &diagnostic.kind {
            DiagnosticKind::UnknownModule { module, .. } => is_known(module),
            DiagnosticKind::UnknownTool { tool, .. } => is_known(&tool.module),
            DiagnosticKind::UnreceivedEvent { successor, .. } => is_known(successor),
            DiagnosticKind::MissingProvider { from: Some(from), .. } => is_known(from),
            DiagnosticKind::MissingProvider { from: None, .. }
            | DiagnosticKind::UnmatchedPattern(_)
            | DiagnosticKind::UnconsumedEvent(_) => !self.unnamed && self.named.is_empty(),
            _ => true,
        });
        diagnostics
    }
}

#[derive(Serialize)]
struct Report<'a> {
    ok: bool,
    errors: usize,
    warnings: usize,
    files: Vec<CheckedFile<'a>>,
    diagnostics: Vec<ReportedDiagnostic<'a>>,
    unreadable: &'a [Failure],
    skipped: &'a [String],
    notes: Vec<&'static str>,
}

#[derive(Serialize)]
struct CheckedFile<'a> {
    file: &'a str,
    kind: &'static str,
}

#[derive(Serialize)]
struct ReportedDiagnostic<'a> {
    code: &'static str,
    severity: &'static str,
    file: &'a str,
    line: usize,
    column: usize,
    end_line: usize,
    /// The column after the last character.
    end_column: usize,
    field: &'a str,
    message: String,
    hint: String,
    #[serde(skip)]
    source: (&'a str, &'a Diagnostic),
}

impl<'a> ReportedDiagnostic<'a> {
    fn new(diagnostic: &'a Diagnostic, text: &'a str) -> Self {
        let marked = text.get(diagnostic.span.clone()).unwrap_or_default();
        let end_column = match marked.rsplit_once('\n') {
            None => diagnostic.column + marked.chars().count(),
            Some((_, last_line)) => 1 + last_line.chars().count(),
        };
        Self {
            code: diagnostic.kind.code(),
            severity: if diagnostic.severity == Severity::Error { "error" } else { "warning" },
            file: &diagnostic.file,
            line: diagnostic.line,
            column: diagnostic.column,
            end_line: diagnostic.line + marked.matches('\n').count(),
            end_column,
            field: &diagnostic.field,
            message: diagnostic.kind.to_string(),
            hint: diagnostic.kind.hint().into_owned(),
            source: (text, diagnostic),
        }
    }
}

impl<'a> Report<'a> {
    fn new(checker: &'a Checker, notes: Vec<&'static str>, deny_warnings: bool) -> Self {
        let files = checker.files.iter().enumerate();
        let files: HashMap<_, _> =
            files.map(|(index, file)| (file.name.as_str(), (index, file.text.as_str()))).collect();
        let file_of = |diagnostic: &Diagnostic| {
            files.get(&*diagnostic.file).copied().unwrap_or((usize::MAX, ""))
        };
        let parse_errors = checker.files.iter().filter_map(|file| file.parsed.as_ref().err());
        let mut diagnostics: Vec<_> =
            parse_errors.flat_map(|errors| errors.iter()).chain(&checker.diagnostics).collect();
        diagnostics
            .sort_by_key(|diagnostic| (file_of(diagnostic).0, diagnostic.line, diagnostic.column));
        // A manifest that belongs to two meshes can have the same diagnostic in both.
        diagnostics.dedup();
        let errors =
            diagnostics.iter().filter(|diagnostic| diagnostic.severity == Severity::Error).count();
        let warnings = diagnostics.len() - errors;
        let checked = |file: &'a File| CheckedFile {
            file: &file.name,
            kind: if file.kind == FileKind::Mesh { "mesh" } else { "module" },
        };
        Self {
            ok: errors == 0 && checker.unreadable.is_empty() && (warnings == 0 || !deny_warnings),
            errors,
            warnings,
            files: checker.files.iter().map(checked).collect(),
            diagnostics: diagnostics
                .into_iter()
                .map(|diagnostic| ReportedDiagnostic::new(diagnostic, file_of(diagnostic).1))
                .collect(),
            unreadable: &checker.unreadable,
            skipped: &checker.skipped,
            notes,
        }
    }
}

impl CommandOutput for Report<'_> {
    const SCHEMA: &'static str = "mesh.check/1";
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |count: usize, noun: &str| {
            format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
        };
        for reported in &self.diagnostics {
            let (text, diagnostic) = reported.source;
            let annotation = Annotation {
                is_error: diagnostic.severity == Severity::Error,
                code: reported.code,
                message: &reported.message,
                file: reported.file,
                line: diagnostic.line,
                column: diagnostic.column,
                text: Some(text),
                span: diagnostic.span.clone(),
                label: reported.field,
                hint: &reported.hint,
            };
            writeln!(f, "{}\n", render(&annotation))?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "{FAINT}note{FAINT:#}: {note}"))?;
        if !self.skipped.is_empty() {
            writeln!(
                f,
                "{FAINT}note{FAINT:#}: skipped {}",
                count(self.skipped.len(), "unrelated TOML file")
            )?;
        }
        let (style, result) = if self.ok { (GOOD, "ok") } else { (ERROR, "failed") };
        let errors = count(self.errors, "error");
        let warnings = count(self.warnings, "warning");
        write!(
            f,
            "{style}{result}{style:#}: {errors}, {warnings} in {}",
            count(self.files.len(), "file")
        )?;
        if !self.unreadable.is_empty() {
            write!(f, ", {} unreadable", self.unreadable.len())?;
        }
        writeln!(f)
    }
}
