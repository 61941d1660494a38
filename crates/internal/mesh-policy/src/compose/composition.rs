//! Resolution of a mesh file and its manifests.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::name::ModuleName;
use mesh_core::subject::{MAX_SUBJECT_BYTES, SubjectError, SubjectErrorKind};
use mesh_core::topology::Topology;
use mesh_manifest::{
    Bus, Diagnostic, DiagnosticKind, Diagnostics, Mesh, MeshFile, ModuleManifest, Severity,
};

use super::model::{ComposeOptions, RejectedManifest, Source, User};
use super::nats::{self, ComposeError, ServerOverrides};
use super::rabbit::{Definitions, PasswordHash, RabbitError, VhostBuilder, VhostUser};
use super::users::compose_users;
use super::verifier::Verifiers;

/// The users, grants and topology that a mesh's files define.
#[derive(Clone, Debug)]
pub struct Composition {
    mesh: Mesh,
    bus: Bus,
    users: Vec<User>,
    topology: Topology,
    rejected: Vec<RejectedManifest>,
    warnings: Vec<Diagnostic>,
}

impl Composition {
    /// Composes a mesh file and its manifests, which may be in any order.
    ///
    /// Invalid, duplicate, unassigned and missing manifests are [`rejected`](Self::rejected). The
    /// other modules are composed without them. Inconsistencies between files, such as a call to an
    /// unknown tool or two claims of one seat, are [warnings](Self::warnings) and remove no grant.
    ///
    /// # Errors
    /// Returns all errors in the mesh file itself, including references to unlisted nodes.
    pub fn new(
        mesh_file: Source<'_>,
        manifests: &[Source<'_>],
        options: &ComposeOptions,
    ) -> Result<Self, Diagnostics> {
        let file = MeshFile::parse(mesh_file.file, mesh_file.text)?;
        let Manifests { valid, mut rejected } = Manifests::parse(&file, manifests);
        let (mesh, diagnostics) = Mesh::resolve_partial(&file, &valid);
        let invalid = rejected.iter().filter_map(|rejected| rejected.module.clone());
        let invalid: HashSet<String> = invalid.collect();
        let mut errors = Vec::new();
        let mut warnings = Vec::new();
        for diagnostic in diagnostics {
            match &diagnostic.kind {
                DiagnosticKind::UnknownNode { .. } => errors.push(diagnostic),
                // The module's invalid manifest has already been reported.
                DiagnosticKind::UnknownModule { module, .. }
                    if invalid.contains(module.as_str()) => {}
                DiagnosticKind::UnknownModule { module, .. }
                | DiagnosticKind::UnassignedManifest(module) => {
                    rejected.push(RejectedManifest::new(Some(module.to_string()), diagnostic));
                }
                _ => warnings.extend(as_warning(diagnostic, &invalid)),
            }
        }
        if let Some(errors) = errors.into_iter().map(Diagnostics::from).reduce(Diagnostics::merge) {
            return Err(errors);
        }
        rejected.sort_by(|a, b| (&a.file, &a.module).cmp(&(&b.file, &b.module)));
        let composed = Self::build(mesh, file.bus.clone(), options);
        let composed = composed.map_err(|error| too_long(&file, error))?;
        if let Some(duplicate) = composed.duplicate_users() {
            return Err(duplicate);
        }
        Ok(Self { rejected, warnings, ..composed })
    }

    /// Composes a validated mesh, with `bus` replacing the mesh file's `[bus]` table.
    ///
    /// # Errors
    /// Returns `TooLong` if a subject exceeds the length limit. This cannot happen with names that
    /// were parsed from the mesh files.
    pub fn from_mesh(
        mesh: &Mesh,
        bus: &Bus,
        options: &ComposeOptions,
    ) -> Result<Self, SubjectError> {
        Self::build(mesh.clone(), bus.clone(), options)
    }

    fn build(mesh: Mesh, bus: Bus, options: &ComposeOptions) -> Result<Self, SubjectError> {
        Ok(Self {
            users: compose_users(&mesh, &bus, options)?,
            topology: mesh.topology()?.with_event_limits(bus.events),
            rejected: Vec::new(),
            warnings: mesh.warnings().to_vec(),
            mesh,
            bus,
        })
    }

    /// Returns an error for each user that has the name of another. [`new`](Self::new) refuses them.
    #[must_use]
    pub fn duplicate_users(&self) -> Option<Diagnostics> {
        let file = self.mesh.file();
        // A login name identifies a user on the server, and a display name its credential file.
        let mut logins = HashMap::new();
        let mut display_names = HashMap::new();
        let diagnostics = self.users.iter().filter_map(|current| {
            let same_login = logins.insert(current.name(), current);
            let same_display_name = display_names.insert(current.display_name(), current);
            let (other, user) = match same_login {
                Some(other) => (other, current.name().to_owned()),
                None => (same_display_name?, current.display_name()),
            };
            let mut locations = [other.location()?, current.location()?];
            locations.sort_by_key(|location| (location.line, location.column));
            let earlier = locations[0].field.clone();
            let kind = DiagnosticKind::DuplicateUser { user, earlier };
            Some(Diagnostics::from(file.diagnostic(Severity::Error, &locations[1].field, kind)))
        });
        diagnostics.reduce(Diagnostics::merge)
    }

    /// Returns the users, sorted by name.
    #[must_use]
    pub fn users(&self) -> &[User] {
        &self.users
    }

    /// Returns the user with this name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        let found = self.users.binary_search_by(|user| user.name().cmp(name));
        found.ok().map(|index| &self.users[index])
    }

    /// Returns the mesh without the rejected modules.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Returns the streams and consumers.
    #[must_use]
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the server and account settings.
    #[must_use]
    pub fn bus(&self) -> &Bus {
        &self.bus
    }

    /// Returns the modules that have no account because of an invalid manifest, sorted by file.
    #[must_use]
    pub fn rejected(&self) -> &[RejectedManifest] {
        &self.rejected
    }

    /// Returns the warnings. They do not affect any grant.
    #[must_use]
    pub fn warnings(&self) -> &[Diagnostic] {
        &self.warnings
    }

    /// Renders the nats-server configuration, which contains verifiers but no secrets. For a
    /// cluster, it renders the settings that all members share.
    ///
    /// The output is deterministic and independent of the order of the inputs.
    ///
    /// # Errors
    /// Returns a [`ComposeError`] that names the user or field.
    pub fn render_nats(
        &self,
        verifiers: &dyn Verifiers,
        overrides: &ServerOverrides,
    ) -> Result<String, ComposeError> {
        nats::render_config(&self.bus, &self.users, verifiers, overrides)
    }

    /// Renders only the accounts, for inclusion in the `accounts` block of a shared server.
    ///
    /// The system account is omitted, and nothing is exported to or imported from other accounts.
    ///
    /// # Errors
    /// The errors of [`render_nats`](Self::render_nats).
    pub fn render_nats_accounts(&self, verifiers: &dyn Verifiers) -> Result<String, ComposeError> {
        nats::build_accounts(&self.bus, &self.users, verifiers)?.render_entries()
    }

    /// Returns a user's login name on AMQP, or `None` if the user exists only on NATS.
    #[must_use]
    pub fn amqp_login(&self, user: &User) -> Option<String> {
        match user.principal() {
            // Realms have their own virtual hosts.
            _ if user.account().is_federation() => None,
            Principal::Enrolment { .. } => None,
            // The controller needs only one user.
            Principal::Controller { .. } => {
                (user.name() == self.bus.controller_user()).then(|| self.bus.controller_amqp_user())
            }
            principal => Some(principal.amqp_user()),
        }
    }

    /// Returns the RabbitMQ users and durable queues for a virtual host (protocol §7).
    ///
    /// `hash` is called with NATS user names such as `mail.n1`. On AMQP, users log in with
    /// their [`amqp_login`](Self::amqp_login).
    ///
    /// # Errors
    /// Returns a [`RabbitError`] that lists the users without a hash.
    pub fn rabbit_definitions(
        &self,
        vhost: &str,
        hash: &dyn Fn(&str) -> Option<PasswordHash>,
    ) -> Result<Definitions, RabbitError> {
        let legacy = self.mesh.file().legacy_modules();
        let mut builder = VhostBuilder::new(vhost)?.describe(&legacy);
        let mut missing = Vec::new();
        for user in &self.users {
            let Some(login) = self.amqp_login(user) else { continue };
            let Some(hash) = hash(user.name()) else {
                missing.push(user.name().to_owned());
                continue;
            };
            let principal = user.principal().clone();
            builder = builder.user(match principal {
                Principal::Controller { .. } => VhostUser::controller(principal, hash).named(login),
                _ => VhostUser::new(principal, user.permissions(), hash)
                    .with_grants(&self.mesh, &legacy),
            })?;
        }
        if !missing.is_empty() {
            return Err(RabbitError::MissingHashes(missing));
        }
        Ok(builder.topology(&self.topology)?.definitions())
    }
}

/// Downgrades a cross-file error to a warning, or drops it if an invalid manifest may be its cause.
fn as_warning(mut diagnostic: Diagnostic, invalid: &HashSet<String>) -> Option<Diagnostic> {
    diagnostic.severity = Severity::Warning;
    match &diagnostic.kind {
        DiagnosticKind::UnknownTool { tool, .. } if invalid.contains(tool.module.as_str()) => {
            diagnostic.kind = DiagnosticKind::InvalidModule(tool.clone());
        }
        DiagnosticKind::UnmatchedPattern(_)
        | DiagnosticKind::UnconsumedEvent(_)
        | DiagnosticKind::MissingProvider { .. }
            if !invalid.is_empty() =>
        {
            return None;
        }
        _ => {}
    }
    Some(diagnostic)
}

fn too_long(file: &MeshFile, error: SubjectError) -> Diagnostics {
    let found = match error.kind {
        SubjectErrorKind::TooLong { found } => found,
        _ => MAX_SUBJECT_BYTES,
    };
    file.diagnostic(Severity::Error, "", DiagnosticKind::SubjectTooLong(found)).into()
}

/// The valid manifests, one per module, and the rejected ones.
struct Manifests {
    valid: Vec<ModuleManifest>,
    rejected: Vec<RejectedManifest>,
}

impl Manifests {
    fn parse(file: &MeshFile, sources: &[Source<'_>]) -> Self {
        // Sorted, so that the result is independent of the input order.
        let mut sources: Vec<&Source<'_>> = sources.iter().collect();
        sources.sort_by_key(|source| (source.file, source.text));
        let mut seen = HashSet::new();
        sources.retain(|source| {
            seen.insert((Path::new(source.file.trim_start_matches("./")), source.text))
        });
        let paths = ManifestPaths::new(file);
        let mut rejected = Vec::new();
        let mut by_name: BTreeMap<ModuleName, Vec<ModuleManifest>> = BTreeMap::new();
        for source in sources {
            match ModuleManifest::parse(source.file, source.text) {
                Ok(manifest) => by_name.entry(manifest.name.clone()).or_default().push(manifest),
                Err(diagnostics) => rejected.push(RejectedManifest {
                    module: paths
                        .module(source.file)
                        .map(ToString::to_string)
                        .or_else(|| ModuleManifest::peek_name(source.text)),
                    file: source.file.to_owned(),
                    diagnostics: diagnostics.into_iter().collect(),
                }),
            }
        }
        let defined: HashSet<ModuleName> = by_name.keys().cloned().collect();
        let mut valid = Vec::new();
        for (name, mut candidates) in by_name {
            // A manifest that takes another module's name never defines that module, even if the
            // module's own manifest is invalid or missing.
            candidates.retain(|manifest| {
                let owner = paths.module(manifest.file()).filter(|&it| !defined.contains(it));
                let assigned = owner.and_then(|owner| {
                    let assignment = file.assignments.iter().find(|entry| entry.module == name)?;
                    Some(&*assignment.manifest).filter(|path| paths.module(path) != Some(owner))
                });
                rejected.extend(assigned.map(|path| duplicate(manifest, &path.into())));
                assigned.is_none()
            });
            if candidates.len() == 1 {
                valid.append(&mut candidates);
                continue;
            }
            // Among duplicates, prefer the path that the mesh file names.
            let assigned = |manifest: &ModuleManifest| paths.module(manifest.file()) == Some(&name);
            let (mut assigned, others): (Vec<_>, Vec<_>) =
                candidates.into_iter().partition(assigned);
            if let [preferred] = assigned.as_slice() {
                let preferred: Arc<str> = preferred.file().into();
                rejected.extend(others.iter().map(|other| duplicate(other, &preferred)));
                valid.append(&mut assigned);
                continue;
            }
            let ambiguous: Vec<ModuleManifest> = assigned.into_iter().chain(others).collect();
            // No manifest can be preferred, so all are rejected. Each error names one of the
            // others.
            for (index, manifest) in ambiguous.iter().enumerate() {
                let other: Arc<str> = ambiguous[usize::from(index == 0)].file().into();
                rejected.push(duplicate(manifest, &other));
            }
        }
        Self { valid, rejected }
    }
}

/// Reports a manifest whose module is also defined by `other`.
fn duplicate(manifest: &ModuleManifest, other: &Arc<str>) -> RejectedManifest {
    let module = manifest.name.clone();
    let earlier = Arc::clone(other);
    let kind = DiagnosticKind::DuplicateModule { module, earlier };
    let diagnostic = manifest.diagnostic(Severity::Error, "name", kind);
    RejectedManifest::new(Some(manifest.name.to_string()), diagnostic)
}

/// Maps the manifest paths in the mesh file to their modules.
struct ManifestPaths<'f>(HashMap<&'f str, &'f ModuleName>);

impl<'f> ManifestPaths<'f> {
    fn new(file: &'f MeshFile) -> Self {
        let assignments = file.assignments.iter();
        Self(
            assignments
                .map(|assignment| {
                    let path = assignment.manifest.trim_start_matches("./");
                    (path, &assignment.module)
                })
                .collect(),
        )
    }

    /// Returns the module whose manifest is `file`. A suffix of `file` also matches, because the
    /// stored paths are relative to the mesh file.
    fn module(&self, file: &str) -> Option<&'f ModuleName> {
        let slashes = file.match_indices('/').map(|(at, _)| at + 1);
        let mut suffix_starts = std::iter::once(0).chain(slashes);
        suffix_starts.find_map(|start| self.0.get(&file[start..]).copied())
    }
}
