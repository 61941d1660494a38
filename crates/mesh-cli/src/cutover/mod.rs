//! `mesh cutover`: the arguments, and the ports of the orchestrator.

mod hosts;
mod output;

use std::collections::BTreeMap;
use std::fs;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_bus::dir::BusDir;
use mesh_bus::monitor::{Clients, Monitor};
use mesh_bus::secrets::{Overwrite, write_private};
use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::time::parse_duration;
use mesh_cutover::{Cutover, CutoverError, FileCredentials, FileJournal, Phase, Ports, Retirement};
use mesh_policy::compose::Composition;
use mesh_sdk::CredentialProvider;
use mesh_transport_amqp::management::ManagementApi;
use mesh_transport_util::SystemClock;

use self::output::Output;
use crate::bus::cluster;
use crate::controller::admin::Client;
use crate::perm::files::LoadedMesh;
use crate::project::{Project, is_same_file};
use crate::rabbitmq::{self, Settings};
use crate::runtime::{self, error_chain};
use crate::shell::{Exit, Failure, Shell, secret_file};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const PATHS_FILE: &str = "paths.json";
const AFTER_HELP: &str = "\
Exit codes:
  0    done; `status` has nothing to wait for; `retire` saw no clients
  1    blocked or still waiting; `retire` saw clients
  2    the command failed; `retire` could not observe the whole period
  130  interrupted by Ctrl-C; running the command again resumes it";

/// Move a running mesh from RabbitMQ (the source) to NATS (the target).
///
/// Start `mesh up`, then run plan, arm, switch and finish. `arm` remembers --from, --to and
/// --management for the later commands; after `mesh up --amqp`, they are not needed. The runbook is docs/cutover.md.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP, mut_subcommands = |verb| verb.after_help(AFTER_HELP))]
pub(crate) struct CutoverArgs {
    #[command(subcommand)]
    verb: Verb,
    /// The mesh file, or a directory that contains one. Default: the nearest mesh.toml.
    #[arg(long, global = true, value_name = "FILE")]
    mesh: Option<PathBuf>,
    /// The RabbitMQ credentials, including the controller's substrate.json.
    #[arg(long, global = true, value_name = "DIR")]
    from: Option<PathBuf>,
    /// The NATS credentials. Default: .mesh/credentials.
    #[arg(long, global = true, value_name = "DIR")]
    to: Option<PathBuf>,
    /// The address and administrator of RabbitMQ's management API, as JSON.
    #[arg(long, global = true, value_name = "FILE")]
    management: Option<PathBuf>,
    /// How long arm, switch, finish, rollback and retire wait before they exit with 1.
    #[arg(long, global = true, value_name = "DURATION", default_value = "60s", value_parser = parse_duration)]
    timeout: Duration,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the blockers, backlogs and changes in behaviour. Changes nothing.
    Plan,
    /// Pause the NATS consumers, and write a NATS credential beside each RabbitMQ credential.
    Arm,
    /// Show the phase, what the cutover is waiting for, and the next command.
    Status,
    /// Move the publishers to NATS, then each consumer once its RabbitMQ queue is empty.
    Switch {
        /// Do not wait for these offline or restart-only users to arm, for example n1.mail.
        #[arg(long, value_name = "USER", num_args = 1.., value_parser = parse_user)]
        without: Vec<Principal>,
    },
    /// Move the dead letters and delete the mesh's RabbitMQ users. This cannot be rolled back.
    Finish {
        /// Turn the RabbitMQ backlog of these modules into dead letters instead of waiting.
        /// For host.NODE, do not wait for that node.
        #[arg(long, value_name = "USER", num_args = 1.., value_parser = parse_user)]
        abandon: Vec<Principal>,
    },
    /// Return to RabbitMQ.
    Rollback {
        /// Return at once, also during a switch or with NATS down. Events can be reordered.
        #[arg(long)]
        unordered: bool,
    },
    /// Check that RabbitMQ has no clients at all. Stops nothing.
    Retire {
        /// How long RabbitMQ must have no clients. The period must start within --timeout.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        quiet: Duration,
    },
}

fn parse_user(text: &str) -> Result<Principal, &'static str> {
    Principal::from_amqp_user(text).ok_or("expected NODE.MODULE, such as n1.mail")
}

/// Returns the --from, --to and --management that `arm` has saved.
fn saved_paths(project: &Project) -> [Option<PathBuf>; 3] {
    let saved = fs::read(project.cutover_dir().join(PATHS_FILE)).unwrap_or_default();
    serde_json::from_slice(&saved).unwrap_or_default()
}

/// Returns the controller's credential for NATS, if `credential` is its credential for either
/// broker of the project's last cutover.
pub(crate) fn target_credential(project: &Project, credential: &Path) -> Option<PathBuf> {
    let [from, to, _] = saved_paths(project);
    let (source, target) = (from?.join("substrate.json"), to?.join("controller.json"));
    (is_same_file(credential, &source) || is_same_file(credential, &target)).then_some(target)
}

/// Returns --from, --to and --management as absolute paths. They default to the saved ones.
fn paths(args: &CutoverArgs, project: &Project) -> Result<[PathBuf; 3], Failure> {
    let [from, to, management] = saved_paths(project);
    for (flag, new, old) in [("--from", &args.from, &from), ("--to", &args.to, &to)] {
        if new.as_ref().zip(old.as_ref()).is_some_and(|(new, old)| !is_same_file(new, old)) {
            project.refuse_during_cutover(&format!("change {flag}"))?;
        }
    }
    let settings = Settings::read(project)?;
    let from = from.or(settings.as_ref().map(|_| project.rabbitmq_credentials_dir()));
    let management = settings.map(|settings| settings.management).or(management);
    let select = |flag: &str, given: &Option<PathBuf>, default: Option<PathBuf>| {
        let path = given.clone().or(default).and_then(|path| path::absolute(path).ok());
        let hint = "pass --from DIR and --management FILE; `arm` remembers them";
        path.ok_or_else(|| Failure::new(format!("missing {flag}"), hint))
    };
    let from = select("--from", &args.from, from)?;
    let to = select("--to", &args.to, to.or(Some(project.credentials_dir())))?;
    if is_same_file(&from, &to) {
        let hint = "pass the RabbitMQ credentials to --from, and the NATS credentials to --to";
        return Err(Failure::new("--from and --to are the same directory", hint));
    }
    Ok([from, to, select("--management", &args.management, management)?])
}

pub(crate) fn run(args: &CutoverArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = Project::locate(args.mesh.as_deref())?;
    let saved = project.cutover_dir().join(PATHS_FILE);
    let paths @ [from, to, management] = &paths(args, &project)?;
    let mut credentials = FileCredentials::new(from, to, &project.cutover_dir());
    if is_same_file(to, &project.credentials_dir()) {
        credentials = credentials.with_store(project.store_dir());
    }
    let credentials = Arc::new(credentials);
    let (source, target) = (from.join("substrate.json"), to.join("controller.json"));
    let vhost = rabbitmq::vhost(&source, "pass the directory of RabbitMQ credentials to --from")?;
    secret_file::warn_if_exposed(management);
    let hint = r#"--management needs a file such as {"url": "https://USER:PASSWORD@HOST:15671"}"#;
    let accounts = ManagementApi::from_file(management, &vhost)
        .map_err(|error| Failure::new(error_chain(&error), hint))?;
    if let Verb::Retire { quiet } = args.verb {
        return runtime::until_interrupted(retire(&accounts, quiet, args.timeout, shell));
    }

    if !target.exists() {
        let failure = Failure::new("no NATS credential", "start `mesh up` first, or check --to");
        return Err(failure.with_location(target.display()));
    }
    let mesh = LoadedMesh::new(project.read_applied(shell)?)?.require_valid()?.mesh;
    let monitors = match cluster::open(&BusDir::new(project.bus_dir()))? {
        Some(cluster) => cluster.monitors(),
        None if mesh.bus().servers.is_empty() => {
            vec![Monitor::new(mesh.bus().monitor)]
        }
        None => return Err(cluster::not_set_up(&project.bus_dir())),
    };
    let clients = Clients::new(monitors, logins(&mesh));
    let journal = match args.verb {
        Verb::Plan | Verb::Status => FileJournal::read_only(&project.cutover_dir()),
        _ => FileJournal::lock(&project.cutover_dir()).map_err(|error| {
            Failure::new(error_chain(&*error), "`mesh cutover status` shows the progress")
        })?,
    };
    if matches!(args.verb, Verb::Arm) && !project.cutover_phase()?.is_active() {
        let json = serde_json::json!(paths.each_ref().map(|path| path.to_str()));
        write_private(&saved, &Secret::new(json.to_string()), Overwrite::Replace)?;
    }
    runtime::new()?.block_on(async {
        let (source, target) = tokio::join!(
            mesh_transport_amqp::connect(CredentialProvider::from_file(source), Default::default()),
            mesh_transport_nats::connect(CredentialProvider::from_file(target), Default::default()),
        );
        let ports = Ports {
            source: source.clone(),
            accounts: Arc::new(accounts),
            target: target.clone(),
            clients: Arc::new(clients),
            credentials: credentials.clone(),
            journal: Arc::new(journal),
            clock: Arc::new(SystemClock::new()),
        };
        let format = shell.options();
        let hosts = project.is_on_rabbitmq().then(|| Arc::new(Client::new(&project)) as _);
        let cutover = Cutover::new(mesh.mesh().clone(), ports)
            .with_hosts(hosts)
            .with_timeout(args.timeout)
            // A broken stdout must not interrupt a step.
            .with_progress(move |step| drop(Shell::new(format).print(&Output(step))));
        let result = tokio::select! {
            result = execute(&args.verb, &cutover, &credentials, paths, shell) => result,
            Ok(()) = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
        };
        if project.cutover_phase() == Ok(Phase::Finished) {
            // Otherwise, deleting the journal would send the mesh back to RabbitMQ.
            drop(fs::remove_file(project.rabbitmq_settings_file()));
        }
        if matches!(result, Ok(Exit::Interrupted))
            && !matches!(args.verb, Verb::Plan | Verb::Status)
        {
            shell.print_note("interrupted; consumers may stay paused until you repeat the command");
        }
        for connection in [source, target].into_iter().flatten() {
            connection.transport().close(CLOSE_TIMEOUT).await;
        }
        result
    })
}

async fn execute(
    verb: &Verb,
    cutover: &Cutover,
    credentials: &FileCredentials,
    [from, to, _]: &[PathBuf; 3],
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let set = |users: &[Principal]| users.iter().cloned().collect();
    let exit = |done| if done { Exit::Success } else { Exit::Failed };
    let result = match verb {
        Verb::Plan => {
            let plan = cutover.plan().await?;
            return shell.print(&Output(&plan)).map(|()| exit(plan.blockers.is_empty()));
        }
        Verb::Arm => cutover.arm().await,
        Verb::Switch { without } => cutover.switch(&set(without)).await,
        Verb::Finish { abandon } => cutover.finish(&set(abandon)).await,
        Verb::Rollback { unordered } => cutover.rollback(*unordered).await,
        Verb::Status | Verb::Retire { .. } => cutover.status().await,
    };
    if let Err(error @ CutoverError::Blocked(_)) = result {
        shell.print_error(&Failure::from(error));
        return Ok(Exit::Failed);
    }
    let status = result?;
    if matches!(verb, Verb::Finish { .. }) && status.phase == Phase::Finished {
        credentials.remove_backups()?;
        shell.print_note(&format!(
            "the credentials in {} are now copies of those in {}, and rotation does not update \
             them; point MESH_CREDENTIAL to the originals, or copy them after each rotation",
            from.display(),
            to.display()
        ));
    }
    // `arm` does not wait for the processes to connect.
    let done = if let Verb::Arm = verb { status.phase == Phase::Armed } else { status.complete };
    shell.print(&Output(&status)).map(|()| exit(done))
}

async fn retire(
    accounts: &ManagementApi,
    quiet: Duration,
    timeout: Duration,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    shell.print_note(&format!("waiting until RabbitMQ has had no clients for {quiet:?}"));
    let result = mesh_cutover::retire(accounts, &SystemClock::new(), quiet, timeout).await?;
    shell.print(&Output(&result)).map(|()| match result {
        Retirement::Proven => Exit::Success,
        Retirement::Disproven { .. } => Exit::Failed,
        _ => Exit::Error,
    })
}

/// Maps the user names that nats-server reports to their principals.
fn logins(mesh: &Composition) -> BTreeMap<String, Principal> {
    let users = mesh.users().iter().filter(|user| !user.account().is_federation());
    users.map(|user| (user.name().to_owned(), user.principal().clone())).collect()
}
