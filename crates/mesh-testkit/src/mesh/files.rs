//! Loads and composes the mesh file and manifests of a test mesh.

use std::fmt;
use std::path::Path;

use mesh_core::name::ModuleName;
use mesh_core::port::TransportError;
use mesh_core::text::error_chain;
use mesh_core::tool::ToolRef;
use mesh_core::topology::Account;
use mesh_manifest::{Diagnostic, Diagnostics, MeshFile};
use mesh_policy::compose::{self, ComposeOptions, Composition, RejectedManifest, Source};
use mesh_transport_mem::User;

/// An error from creating a [`TestMesh`](super::TestMesh). Validation errors include the file, line
/// and column.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The mesh file is invalid, or the services contradict each other.
    #[error("{0}")]
    Mesh(Diagnostics),
    /// A service calls a tool that none of the services has.
    #[error("no service serves the tool {0}; add its service to the test, or a fake named `{module}`", module = .0.module)]
    MissingTool(ToolRef),
    /// The test runs on several threads, where the mesh cannot tell that no task is ready.
    #[error(
        "TestMesh needs tokio's current-thread runtime; use `#[tokio::test]` without a flavor, or \
         `#[tokio::main(flavor = \"current_thread\")]`"
    )]
    MultiThreadRuntime,
    /// A cutover starts on RabbitMQ, where `mesh apply` refuses the assignment of this module.
    #[error(
        "cannot rehearse a cutover: the assignment of {0} needs NATS; remove `consumer`, \
         `shared = true` and `start_from` until the cutover has finished"
    )]
    NeedsNats(ModuleName),
    /// Some manifests are invalid. In production, their modules would get no broker user.
    #[error("{}", join_lines(.0))]
    Manifests(Vec<Diagnostic>),
    /// The mesh file cannot be read.
    #[error("cannot read {file}: {error}")]
    Read {
        /// The path of the file.
        file: String,
        /// The I/O error.
        error: std::io::Error,
    },
    /// A service is invalid or cannot start.
    #[error(transparent)]
    Service(#[from] mesh_service::Error),
    /// The in-memory broker rejected the configuration.
    #[error(transparent)]
    Broker(#[from] TransportError),
}

/// Prints the message, because `unwrap` and a test that returns an error use `Debug`.
impl fmt::Debug for SetupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&error_chain(self))
    }
}

fn join_lines(diagnostics: &[Diagnostic]) -> String {
    let lines: Vec<String> = diagnostics.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

/// Composes the files, and fails if any manifest is invalid.
pub(super) fn compose(
    mesh: Source<'_>,
    manifests: &[Source<'_>],
) -> Result<Composition, SetupError> {
    let composed =
        Composition::new(mesh, manifests, &ComposeOptions::default()).map_err(SetupError::Mesh)?;
    let rejected = composed.rejected().iter();
    let diagnostics: Vec<Diagnostic> =
        rejected.flat_map(|manifest: &RejectedManifest| manifest.diagnostics.clone()).collect();
    if diagnostics.is_empty() { Ok(composed) } else { Err(SetupError::Manifests(diagnostics)) }
}

/// Reads and composes a mesh file and its manifests, whose paths are relative to the mesh file.
pub(super) fn read(path: &Path) -> Result<Composition, SetupError> {
    let name = path.display().to_string();
    let text = std::fs::read_to_string(path)
        .map_err(|error| SetupError::Read { file: name.clone(), error })?;
    let file = MeshFile::parse(&name, &text).map_err(SetupError::Mesh)?;
    let directory = path.parent().unwrap_or(Path::new(""));
    let mut manifests = Vec::new();
    let mut unreadable = Vec::new();
    for (index, assignment) in file.assignments.iter().enumerate() {
        let path = directory.join(&assignment.manifest);
        let display_path = path.display().to_string();
        match std::fs::read_to_string(&path) {
            Ok(text) => manifests.push((display_path, text)),
            Err(error) => {
                unreadable.push(file.unreadable_manifest(index, &display_path, &error.to_string()));
            }
        }
    }
    if !unreadable.is_empty() {
        return Err(SetupError::Manifests(unreadable));
    }
    let sources: Vec<Source<'_>> =
        manifests.iter().map(|(file, text)| Source { file, text }).collect();
    compose(Source { file: &name, text: &text }, &sources)
}

/// Converts a composed user for [`InMemoryMesh::reload`](mesh_transport_mem::InMemoryMesh::reload).
///
/// Returns `None` if the user's account does not exist in the in-memory broker.
#[must_use]
#[doc(hidden)]
pub fn in_memory_user(user: &compose::User) -> Option<User> {
    let account = match user.account() {
        compose::Account::Bus => Account::Bus,
        compose::Account::Edge => Account::Edge,
        // The in-memory broker has no backbone account, so backbone users also go into `Single`.
        compose::Account::Mesh | compose::Account::Backbone => Account::Single,
        _ => return None,
    };
    Some(User {
        name: user.name().to_owned(),
        account,
        principal: user.principal().clone(),
        permissions: user.permissions(),
    })
}
