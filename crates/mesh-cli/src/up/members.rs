//! The steps of `mesh up` on a cluster, where it runs no server.

use std::convert::Infallible;
use std::path::PathBuf;
use std::{fmt, fs};

use mesh_bus::cluster::Cluster;
use mesh_bus::dir::BusDir;
use mesh_bus::secrets::SecretStore;
use mesh_core::name::InstanceName;
use mesh_core::text::Printable;
use serde::Serialize;
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::bus::cluster::{SYNC_INTERVAL, sync_and_log};
use crate::credential::local;
use crate::perm::files::LoadedMesh;
use crate::project::Project;
use crate::shell::signals::Signals;
use crate::shell::style::{HINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

/// On a cluster, waits for the members that genesis needs. The store is unlocked in the meantime,
/// so that users can still be revoked. `is_new` says that the members have changed.
pub(super) async fn wait(
    project: &Project,
    loaded: &LoadedMesh,
    store: SecretStore,
    is_new: bool,
    shell: &mut Shell,
) -> Result<SecretStore, Failure> {
    let Some(cluster) = Cluster::open(&BusDir::new(project.bus_dir()))? else { return Ok(store) };
    let applied = || fs::read(project.applied_file()).ok();
    let before = applied();
    drop(store);
    // A new cluster cannot create its streams until every member has joined.
    let needed = if is_new || before.is_none() { 3 } else { 2 };
    wait_for_confirmations(&cluster, needed, shell).await;
    let mut store = block_in_place(|| local::lock_store(project, "mesh up", shell))?;
    if applied() != before {
        return Err(Failure::new("`mesh apply` has run in the meantime", "run `mesh up` again"));
    }
    // Another command may have composed the previously applied files.
    local::compose(project, &loaded.files, &mut store)?;
    Ok(store)
}

/// Waits until `needed` members run with the current configuration. If they do not at once, prints
/// how to start them.
async fn wait_for_confirmations(cluster: &Cluster, needed: usize, shell: &mut Shell) {
    let (mut members, mut instructions) = (Vec::new(), Some(Waiting::new(cluster, needed)));
    loop {
        sync_and_log(cluster, &mut members).await;
        if members.iter().filter(|member| member.is_confirmed()).count() >= needed {
            return;
        }
        // A broken stdout must not stop the startup.
        drop(instructions.take().map(|output| shell.print(&output)));
        sleep(SYNC_INTERVAL).await;
    }
}

/// Runs `task` until it fails or a signal arrives, and then `cleanup` until a second signal.
pub(super) async fn run_until_signal(
    task: impl Future<Output = Result<Infallible, Failure>>,
    cleanup: impl Future<Output = ()>,
) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let result = tokio::select! {
        Err(failure) = task => Err(failure),
        exit = signals.shutdown() => Ok(exit),
    };
    tokio::select! {
        () = cleanup => {}
        _ = signals.shutdown() => {}
    }
    result
}

#[derive(Debug, Serialize)]
struct Waiting {
    needed: usize,
    members: Vec<MemberDir>,
}

#[derive(Debug, Serialize)]
struct MemberDir {
    name: InstanceName,
    host: String,
    dir: PathBuf,
}

impl Waiting {
    fn new(cluster: &Cluster, needed: usize) -> Self {
        let members = cluster.members().iter().map(|member| MemberDir {
            name: member.name.clone(),
            host: member.route.host.to_string(),
            dir: cluster.member_dir(member).path().to_owned(),
        });
        Self { needed, members: members.collect() }
    }
}

impl CommandOutput for Waiting {
    const SCHEMA: &'static str = "mesh.up.waiting/1";
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HINT}waiting{HINT:#}: {} members must be running\n", self.needed)?;
        writeln!(f, "Before a member's first start, copy its directory, which contains secrets:")?;
        for MemberDir { name, host, dir } in &self.members {
            let (dir, command) = (dir.to_string_lossy(), format!("mesh bus run --dir {name}"));
            writeln!(
                f,
                "  {} to {host}, and there run {STRONG}{command}{STRONG:#}",
                Printable(&dir)
            )?;
        }
        writeln!(f)
    }
}
