//! Resolution of a mesh file and its manifests.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::manifest::{
    Bus, Mesh, MeshFile, ModuleManifest, Problem, ProblemKind, Problems, Severity,
};
use mesh_core::name::ModuleName;
use mesh_core::subject::{MAX_SUBJECT_BYTES, SubjectError, SubjectProblem};
use mesh_core::topology::Topology;

use super::model::{More, Refused, Source, User};
use super::nats::{self, ComposeError, Place};
use super::rabbit::{Definitions, Host, Member, PasswordHash, RabbitError};
use super::users::users;
use super::verifier::Verifiers;

/// The users, grants and topology that a mesh's files define.
#[derive(Clone, Debug)]
pub struct Composition {
    mesh: Mesh,
    bus: Bus,
    users: Vec<User>,
    topology: Topology,
    refused: Vec<Refused>,
    warnings: Vec<Problem>,
}

impl Composition {
    /// Composes a mesh file and its manifests, which may be in any order.
    ///
    /// Invalid, duplicate, unassigned and missing manifests, and those with a conflicting seat
    /// claim, are [`refused`](Self::refused). The other modules are composed without them.
    /// Inconsistencies between files, such as a call to an unknown tool, are
    /// [warnings](Self::warnings) and remove no grant.
    ///
    /// # Errors
    /// Returns every [`Problem`] of the mesh file itself, including references to unlisted nodes.
    pub fn of(
        mesh_file: Source<'_>,
        manifests: &[Source<'_>],
        more: &More,
    ) -> Result<Self, Problems> {
        let file = MeshFile::parse(mesh_file.file, mesh_file.text)?;
        let Manifests { mut valid, mut refused } = Manifests::of(&file, manifests);
        let (mut mesh, mut problems) = Mesh::resolve_as_far(&file, &valid);
        let duplicates = reject_duplicate_claims(&mut valid, &problems);
        if !duplicates.is_empty() {
            refused.extend(duplicates);
            (mesh, problems) = Mesh::resolve_as_far(&file, &valid);
        }
        let invalid = refused.iter().filter_map(|refused| refused.module.clone());
        let invalid: HashSet<String> = invalid.collect();
        let (mut errors, mut warnings) = (Vec::new(), Vec::new());
        for problem in problems {
            match &problem.kind {
                // A seat holder that is assigned twice is ambiguous.
                ProblemKind::UnknownNode { .. } | ProblemKind::SeatTaken { .. } => {
                    errors.push(problem);
                }
                // Its manifest has already been reported.
                ProblemKind::UnknownModule { module, .. } if invalid.contains(module.as_str()) => {}
                ProblemKind::UnknownModule { module, .. }
                | ProblemKind::UnassignedManifest(module) => {
                    refused.push(Refused::of(Some(module.to_string()), problem));
                }
                _ => warnings.extend(as_warning(problem, &invalid)),
            }
        }
        if let Some(errors) = errors.into_iter().map(Problems::from).reduce(Problems::and) {
            return Err(errors);
        }
        refused.sort_by(|a, b| (&a.file, &a.module).cmp(&(&b.file, &b.module)));
        let composed = Self::build(mesh, file.bus.clone(), more);
        let composed = composed.map_err(|error| too_long(&file, error))?;
        if let Some(duplicate) = composed.duplicate_users(&file) {
            return Err(duplicate);
        }
        Ok(Self { refused, warnings, ..composed })
    }

    /// Composes a validated mesh, with `bus` replacing the mesh file's `[bus]` table.
    ///
    /// # Errors
    /// Returns `TooLong` if a subject exceeds the limit, which parsed names cannot cause.
    pub fn of_mesh(mesh: &Mesh, bus: &Bus, more: &More) -> Result<Self, SubjectError> {
        Self::build(mesh.clone(), bus.clone(), more)
    }

    fn build(mesh: Mesh, bus: Bus, more: &More) -> Result<Self, SubjectError> {
        Ok(Self {
            users: users(&mesh, &bus, more)?,
            topology: mesh.topology()?.with_events(bus.events.max_bytes),
            refused: Vec::new(),
            warnings: mesh.warnings().to_vec(),
            mesh,
            bus,
        })
    }

    /// Reports realm users whose names collide with a module's.
    fn duplicate_users(&self, file: &MeshFile) -> Option<Problems> {
        let pairs = self.users.windows(2).filter(|pair| pair[0].name() == pair[1].name());
        let problems = pairs.filter_map(|pair| {
            let mut lines = [pair[0].line()?, pair[1].line()?];
            lines.sort_by_key(|line| (line.line, line.column));
            let (user, earlier) = (pair[0].name().to_owned(), lines[0].field.clone());
            let kind = ProblemKind::UserTwice { user, earlier };
            Some(Problems::from(file.problem(Severity::Error, &lines[1].field, kind)))
        });
        problems.reduce(Problems::and)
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

    /// Returns the users of a principal. With split accounts the controller has two, and the one in
    /// the streams' account comes first.
    pub fn users_of<'a>(&'a self, principal: &'a Principal) -> impl Iterator<Item = &'a User> {
        self.users.iter().filter(move |user| user.principal() == principal)
    }

    /// Returns the mesh without the refused modules.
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
    pub fn refused(&self) -> &[Refused] {
        &self.refused
    }

    /// Returns the problems that remove no grant. All have warning severity.
    #[must_use]
    pub fn warnings(&self) -> &[Problem] {
        &self.warnings
    }

    /// Renders the nats-server configuration, which contains verifiers but no secrets.
    ///
    /// The output is deterministic and independent of the order of the inputs.
    ///
    /// # Errors
    /// Returns a [`ComposeError`] that names the user or field.
    pub fn nats(&self, verifiers: &dyn Verifiers, place: &Place) -> Result<String, ComposeError> {
        nats::file(&self.bus, &self.users, verifiers, place)
    }

    /// Renders only the accounts, for inclusion in the `accounts` block of a shared server.
    ///
    /// The system account is omitted, and nothing is exported to or imported from other accounts.
    ///
    /// # Errors
    /// See [`nats`](Self::nats).
    pub fn nats_accounts(&self, verifiers: &dyn Verifiers) -> Result<String, ComposeError> {
        nats::accounts(&self.bus, &self.users, verifiers)?.within()
    }

    /// Returns the RabbitMQ users and durable queues for a virtual host (protocol §7).
    ///
    /// `hash` is called with NATS user names such as `mail.n1`. On AMQP, users log in as
    /// [`Principal::amqp_user`], and the controller as `substrate`.
    ///
    /// # Errors
    /// Returns a [`RabbitError`] that lists the users without a hash.
    pub fn rabbit(
        &self,
        vhost: &str,
        hash: &dyn Fn(&str) -> Option<PasswordHash>,
    ) -> Result<Definitions, RabbitError> {
        let mut host = Host::new(vhost)?;
        let mut missing = Vec::new();
        // Realms have their own virtual hosts, tokens are NATS-only, and the controller is one user.
        let here = self.users.iter().filter(|user| {
            let controllers = matches!(user.principal(), Principal::Controller { .. });
            let elsewhere = user.account().is_realms()
                || matches!(user.principal(), Principal::Enrolment { .. });
            !elsewhere && (!controllers || user.name() == "controller")
        });
        for user in here {
            let Some(hash) = hash(user.name()) else {
                missing.push(user.name().to_owned());
                continue;
            };
            let principal = user.principal().clone();
            host = host.member(match principal {
                Principal::Controller { .. } => Member::controller(principal, hash),
                _ => Member::new(principal, user.permissions(), hash),
            })?;
        }
        if !missing.is_empty() {
            return Err(RabbitError::NoHash(missing));
        }
        Ok(host.topology(&self.topology)?.definitions())
    }
}

/// Removes and reports the modules that claim a seat held by another module.
fn reject_duplicate_claims(valid: &mut Vec<ModuleManifest>, problems: &[Problem]) -> Vec<Refused> {
    let claims = problems.iter().filter(|p| matches!(p.kind, ProblemKind::SeatTaken { .. }));
    // Reversed, so that the first problem of each file wins.
    let claims: HashMap<&str, &Problem> = claims.rev().map(|p| (&*p.file, p)).collect();
    let mut refused = Vec::new();
    valid.retain(|manifest| {
        let Some(claim) = claims.get(manifest.file()) else { return true };
        refused.push(Refused::of(Some(manifest.name.to_string()), (*claim).clone()));
        false
    });
    refused
}

/// Downgrades a cross-file problem to a warning, or drops it if an invalid manifest may cause it.
fn as_warning(mut problem: Problem, invalid: &HashSet<String>) -> Option<Problem> {
    problem.severity = Severity::Warning;
    match &problem.kind {
        ProblemKind::UnknownTool { tool, .. } if invalid.contains(tool.module.as_str()) => {
            problem.kind = ProblemKind::RefusedModule(tool.clone());
        }
        ProblemKind::NobodyEmits(_)
        | ProblemKind::NobodyConsumes(_)
        | ProblemKind::NobodyProvides { .. }
            if !invalid.is_empty() =>
        {
            return None;
        }
        _ => {}
    }
    Some(problem)
}

fn too_long(file: &MeshFile, error: SubjectError) -> Problems {
    let found = match error.problem {
        SubjectProblem::TooLong { found } => found,
        _ => MAX_SUBJECT_BYTES,
    };
    file.problem(Severity::Error, "", ProblemKind::SubjectTooLong(found)).into()
}

/// The valid manifests, one per module, and the refused ones.
struct Manifests {
    valid: Vec<ModuleManifest>,
    refused: Vec<Refused>,
}

impl Manifests {
    fn of(file: &MeshFile, sources: &[Source<'_>]) -> Self {
        // Sorted, so that the result is independent of the input order.
        let mut sources: Vec<&Source<'_>> = sources.iter().collect();
        sources.sort_by_key(|source| (source.file, source.text));
        sources.dedup();
        let wanted = ManifestPaths::of(file);
        let mut refused = Vec::new();
        let mut by_name: BTreeMap<ModuleName, Vec<ModuleManifest>> = BTreeMap::new();
        for source in sources {
            match ModuleManifest::parse(source.file, source.text) {
                Ok(manifest) => by_name.entry(manifest.name.clone()).or_default().push(manifest),
                Err(problems) => refused.push(Refused {
                    module: wanted
                        .module(source.file)
                        .map(ToString::to_string)
                        .or_else(|| ModuleManifest::name_in(source.text)),
                    file: source.file.to_owned(),
                    problems: problems.into_iter().collect(),
                }),
            }
        }
        let mut valid = Vec::new();
        for (name, mut found) in by_name {
            if found.len() == 1 {
                valid.append(&mut found);
                continue;
            }
            // Among duplicates, prefer the path that the mesh file names.
            let assigned =
                |manifest: &ModuleManifest| wanted.module(manifest.file()) == Some(&name);
            let (mut assigned, others): (Vec<_>, Vec<_>) = found.into_iter().partition(assigned);
            if let [one] = assigned.as_slice() {
                let one: Arc<str> = one.file().into();
                refused.extend(others.iter().map(|other| duplicate(other, &one)));
                valid.append(&mut assigned);
                continue;
            }
            let wrong: Vec<ModuleManifest> = assigned.into_iter().chain(others).collect();
            // The choice is ambiguous, so each error names another duplicate.
            for (number, manifest) in wrong.iter().enumerate() {
                let other: Arc<str> = wrong[usize::from(number == 0)].file().into();
                refused.push(duplicate(manifest, &other));
            }
        }
        Self { valid, refused }
    }
}

/// Reports a manifest whose module is also defined by `other`.
fn duplicate(manifest: &ModuleManifest, other: &Arc<str>) -> Refused {
    let (module, earlier) = (manifest.name.clone(), Arc::clone(other));
    let kind = ProblemKind::ModuleTwice { module, earlier };
    let problem = manifest.problem(Severity::Error, "name", kind);
    Refused::of(Some(manifest.name.to_string()), problem)
}

/// Maps the manifest paths in the mesh file to their modules.
struct ManifestPaths<'f>(HashMap<&'f str, &'f ModuleName>);

impl<'f> ManifestPaths<'f> {
    fn of(file: &'f MeshFile) -> Self {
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

    /// Matches the whole path or a suffix, because paths are relative to the mesh file.
    fn module(&self, file: &str) -> Option<&'f ModuleName> {
        let slashes = file.match_indices('/').map(|(at, _)| at + 1);
        let mut ends = std::iter::once(0).chain(slashes);
        ends.find_map(|start| self.0.get(&file[start..]).copied())
    }
}
