//! What the mesh's own [`server`] and [`cluster`] share: the bus directory, with its configuration
//! and its certificate.

pub(crate) mod cluster;
pub(crate) mod server;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_admin::genesis::{Alarm, AlarmKind};
use mesh_core::credential::{Fingerprint, ServerAddress};
use mesh_core::name::UserName;
use mesh_core::port;
use mesh_manifest::{Bus, Isolation};
use mesh_policy::compose::ServerOverrides;
use mesh_secrets::digest::Digest;
use mesh_secrets::{Overwrite, SecretStore, read_credential};
use mesh_server::adoption::{ManagedAccounts, check_idle};
use mesh_server::cluster::Cluster;
use mesh_server::monitor::{Clients, Monitor, Varz};
use mesh_transport_nats::{Endpoint, NatsProbe, Tls, Trust};
use tokio::time::timeout;

use super::activation::Activation;
use super::config::{self, Config};
use super::context::{Context, Role};
use super::health::ConnectionLimit;
use super::interface::{Loaded, Review};
use super::{issued, tls};
use crate::connect::local_address;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{BrokerKind, Project, remove};

/// An address that is silent for this long has no server. It may be one that drops packets until
/// this directory's server has started.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reload may take without an alarm. The controller reloads after each enrolment.
const RELOAD_GRACE: Duration = Duration::from_secs(2);

/// Returns the address of the server, or of the cluster's members, and the certificates' pins.
fn endpoint(context: &Context) -> Result<mesh_secrets::Endpoint> {
    let bus = context.bus();
    let address = advertised_address(bus).or_else(|| local_address(bus.listen));
    let url = address.and_then(|address| format!("tls://{address}").parse().ok());
    let url = url.ok_or_else(|| {
        Error::invalid("the bus has no valid address", "check `listen` under `[bus]`")
    })?;
    let pins = tls::pins(&context.project.bus_dir(), &bus.tls)?;
    let servers = member_addresses(bus).collect();
    Ok(mesh_secrets::Endpoint { servers, ..context.endpoint(url, pins.into()) })
}

fn advertised_address(bus: &Bus) -> Option<ServerAddress> {
    bus.advertise.clone().map(|host| ServerAddress { host, port: bus.listen.port() })
}

fn member_addresses(bus: &Bus) -> impl Iterator<Item = ServerAddress> {
    bus.servers.iter().map(|member| member.client.clone())
}

/// Returns the addresses at which the servers of `bus` would answer, here or on their own machines.
fn addresses(bus: &Bus) -> Vec<ServerAddress> {
    if bus.servers.is_empty() {
        advertised_address(bus).into_iter().chain(local_address(bus.listen)).collect()
    } else {
        member_addresses(bus).collect()
    }
}

fn pending_certificate_step(context: &Context) -> Option<&'static str> {
    tls::pending_step(&context.project.bus_dir(), &context.bus().tls)
}

fn plan(context: &Context) -> Review {
    let notes = pending_certificate_step(context).map(str::to_owned).into_iter().collect();
    Review { changes: Vec::new(), notes }
}

/// Creates the certificate if there is none, and checks that a configuration can be written.
fn prepare_dir(context: &Context) -> Result<()> {
    let dir = context.project.bus_dir();
    let certificate = &context.bus().tls;
    tls::generate(&dir, certificate, Overwrite::Never)?;

    // Until the bus has been used, its credentials simply follow the certificate.
    let controller = read_credential(&context.controller_credential());
    if let Ok(controller) = controller
        && context.has_streams()
        && !issued::overlap(controller.trust(), &tls::pins(&dir, certificate)?.into())
    {
        return Err(tls::not_pinned().at(dir.path()));
    }
    Ok(dir.check_writable()?)
}

/// Returns the server's configuration. An exported one can be started in any directory.
fn render(context: &Context, store: &SecretStore, staged: &[UserName]) -> Result<String> {
    let mut overrides = ServerOverrides::default();
    if is_exported(context) {
        let dir = context.project.bus_dir().path().to_owned();
        let dir = std::path::absolute(&dir).map_err(Error::io(&dir))?;
        let resolve = |file: &str| dir.join(file).to_string_lossy().into_owned();
        let tls = &context.bus().tls;
        overrides.tls = Some((resolve(tls.cert.as_str()), resolve(tls.key.as_str())));
    }
    Config::new(context, store, staged)?.nats_server(&overrides)
}

/// Returns the accounts in the configuration that was last written.
fn composed_accounts(context: &Context) -> Result<Loaded> {
    let composed = context.project.bus_dir().read()?.unwrap_or_default();
    Ok(config::accounts_in(&String::from_utf8_lossy(&composed)))
}

/// Keeps a server from starting with the secrets in a backup's configuration, if they differ from
/// those in `store`. Unlike [`write()`], it leaves the directories of a cluster's members alone.
pub(crate) fn replace_restored_config(context: &Context, store: &SecretStore) -> Result<()> {
    let dir = context.project.bus_dir();
    if dir.composed_file().exists() && dir.write(&render(context, store, &[])?)? {
        remove(&dir.running_file())?;
    }
    Ok(())
}

/// Writes the configuration, and returns its digest. The users in `changed` have a new secret, or one
/// that a rotation has staged.
fn write(context: &Context, store: &SecretStore, changed: &[UserName]) -> Result<Digest> {
    let dir = context.project.bus_dir();
    let text = render(context, store, changed)?;
    if dir.read().ok().flatten().as_deref() != Some(text.as_bytes()) {
        cluster::record_change(&context.project)?;
    }
    dir.write(&text)?;
    // A supervisor starts with the fallback if the new file is invalid. It must have no old secret.
    dir.remove_from_fallback(&store.inactive().chain(changed).cloned().collect())?;
    if let Some(cluster) = Cluster::create(context.bus(), &dir)? {
        cluster.set_topology(context.files.composition().topology())?;
    }
    Ok(Digest::compute(text))
}

/// Disregards a stopped target until the first `arm`, because nobody has its credentials yet.
fn unless_unused(context: &Context, activation: Activation) -> Activation {
    let is_harmless = activation == Activation::NoServer && context.is_unused();
    if is_harmless { Activation::Live } else { activation }
}

/// Removes users from the configuration, and waits until the server has closed their connections.
/// It needs neither the mesh files nor the secret store, so damage to those cannot block it.
pub(crate) async fn remove_users(
    project: &Project,
    users: &BTreeSet<UserName>,
) -> Result<Activation> {
    let dir = project.bus_dir();
    if !dir.path().is_dir() {
        let hint = "restore it; servers may still be running";
        return Err(Error::new(ErrorKind::Storage, "no such directory", hint).at(dir.path()));
    }
    cluster::record_change(project)?;
    let removal = dir.remove_users(users)?;
    if removal.reverted {
        project.note("the server had not loaded the composed file, so it was reverted");
    }
    if let Some(cluster) = cluster::recorded(project)? {
        return cluster::sync(&cluster, project.timeout).await;
    }
    check_no_other_server(project).await?;
    match removal.file {
        Some(file) => server::wait_for_reload(project, file).await,
        None => Ok(Activation::NoServer),
    }
}

/// Fails if a server that does not run here answers at the mesh's address, because it may still admit
/// users who have been removed here.
async fn check_no_other_server(project: &Project) -> Result<()> {
    let controller = read_credential(&project.controller_credential(BrokerKind::Nats)).ok();
    let issued = controller.and_then(|it| it.url().server().map(ServerAddress::from));
    let applied = project.applied().ok().flatten();
    let addresses = applied.iter().flat_map(|files| addresses(&files.file().bus)).chain(issued);
    let Some(server) = find_unsupervised(project, addresses.collect()).await?.pop() else {
        return Ok(());
    };
    let message = format!("the revocation is recorded here, but is not confirmed: {server}");
    let hint = "repeat this command in the directory of `mesh up`";
    Err(Error::unavailable(message, hint))
}

/// Returns whether the operator may run the server from `mesh bus export`. Only a mesh without nodes
/// allows that, because it has just the accounts of realms, and needs no streams.
fn may_be_exported(context: &Context) -> bool {
    context.files.file().nodes.is_empty()
}

/// Returns whether the single server is taken to run from an export, because `mesh up` never has.
fn is_exported(context: &Context) -> bool {
    let is_single = context.role == Role::Sole && context.bus().servers.is_empty();
    is_single && may_be_exported(context) && !context.has_streams()
}

fn check_export(context: &Context) -> Result<()> {
    let message = "this mesh runs its own server, which needs no export";
    let hint = "start it with `mesh up`; to use a server that you run yourself, adopt it as \
        docs/guides/adoption.md describes";
    if may_be_exported(context) { Ok(()) } else { Err(Error::refused(message, hint)) }
}

/// Fails if a server answers at the mesh's address, and neither runs here nor `is_expected`.
async fn refuse_other_server(
    context: &Context,
    is_expected: impl Fn(&Unsupervised) -> bool + Send,
) -> Result<()> {
    let servers = find_unsupervised(&context.project, addresses(context.bus())).await?;
    let Some(server) = servers.iter().find(|server| !is_expected(server)) else { return Ok(()) };
    let hint = "for a separate mesh, change the addresses under `[bus]`";
    Err(Error::refused(format!("{server}, so changes here would not reach it"), hint)
        .doubt_directory())
}

/// A server that answers although none runs in this state directory.
struct Unsupervised {
    address: ServerAddress,
    /// Whether this directory's credentials accept its certificate.
    is_pinned: bool,
}

impl fmt::Display for Unsupervised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = if self.is_pinned { "" } else { "belongs to another mesh, or " };
        write!(f, "the server at {} {owner}runs from another copy of .mesh", self.address)
    }
}

/// Greets each address, unless a server runs in this state directory.
async fn find_unsupervised(
    project: &Project,
    addresses: Vec<ServerAddress>,
) -> Result<Vec<Unsupervised>> {
    let dir = project.bus_dir();
    if dir.is_supervised()? || dir.has_server()? {
        return Ok(Vec::new());
    }
    // A directory without credentials pins nothing, which a fingerprint of zeros expresses.
    let trust = match read_credential(&project.controller_credential(BrokerKind::Nats)) {
        Ok(controller) => controller.trust().into(),
        Err(_) => Trust::Pinned(Fingerprint::from_bytes([0; 32]).into()),
    };
    let tls = &Tls::new(trust);
    let greet = |address: ServerAddress| async move {
        let endpoint = format!("tls://{address}").parse::<Endpoint>().ok()?.with_tls(tls.clone());
        match timeout(GREETING_TIMEOUT, NatsProbe::greet(&endpoint)).await.ok()? {
            Err(error) if error.kind() != port::ErrorKind::Denied => None,
            greeting => Some(Unsupervised { address, is_pinned: greeting.is_ok() }),
        }
    };
    let servers = join_all(addresses.into_iter().map(greet)).await;
    // This directory's own server may have started meanwhile.
    Ok(if dir.is_supervised()? { Vec::new() } else { servers.into_iter().flatten().collect() })
}

/// Returns the limit that clients reach first: the server's, or that of the modules' account.
fn connection_limit(bus: &Bus, varz: &Varz) -> ConnectionLimit {
    let edge = u64::from(bus.limits.edge_connections);
    if bus.isolation == Isolation::Split && edge < varz.max_connections {
        ConnectionLimit(edge, "`edge_connections` under `[bus.limits]`")
    } else {
        ConnectionLimit(varz.max_connections, "`connections` under `[bus.limits]`")
    }
}

pub(super) fn clients(context: &Context, monitors: Vec<Monitor>) -> Clients {
    let users = context.files.composition().users().iter();
    let users = users.filter(|user| !user.account().is_federation());
    let logins = users.map(|user| (user.name().to_owned(), user.principal().clone()));
    Clients::new(monitors, logins.collect())
}

/// Reports the clients and the messages on servers that should be idle.
pub(super) async fn early_use(context: &Context, monitors: Vec<Monitor>) -> Result<Vec<Alarm>> {
    let accounts = ManagedAccounts::new(context.bus(), &[]);
    let mut alarms = Vec::new();
    for monitor in monitors {
        for finding in check_idle(&monitor.snapshot().await?, &accounts) {
            let message = format!("on the cutover's target, {}", finding.message);
            let alarm = Alarm::new(AlarmKind::Cutover, message, finding.hint);
            // Each member has its own clients, but reports the same streams.
            if !alarms.contains(&alarm) {
                alarms.push(alarm);
            }
        }
    }
    Ok(alarms)
}
