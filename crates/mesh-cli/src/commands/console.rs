//! `mesh console`.

use std::time::{Duration, Instant};

use clap::Args;
use mesh_bus::dead_letters::{self, Preview};
use mesh_bus::standalone;
use mesh_core::port::Capability;
use mesh_deploy::Project;
use mesh_policy::graph::Flows;

use crate::console::{Console, Snapshot};
use crate::runtime::until_interrupted;
use crate::shell::{Exit, Failure, Shell};
use crate::standalone::{Bus, BusArgs, Standalone};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Show the event graph, backlogs, nodes, dead letters and a cutover in a browser.
///
/// The console is read-only. It listens on 127.0.0.1, and the URL that it prints contains the token
/// that gives access to it.
#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    /// The port to listen on. Default: a free one.
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    bus: BusArgs,
}

pub(crate) fn run(args: &ConsoleArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let bus = match args.bus.select(shell)? {
        Bus::Managed(project) => {
            // A mistake in the path or the files belongs in the terminal.
            project.files()?;
            // During an outage, every refresh would print the same notes.
            Bus::Managed(project.with_observer(drop))
        }
        standalone => standalone,
    };
    let options = args.bus.to_shell_words(&bus);
    let start = Instant::now();
    let snapshot = async || {
        let reading = match &bus {
            Bus::Managed(project) => read_project(project).await,
            Bus::Standalone(bus) => read_standalone(bus).await,
        };
        Snapshot { time: start.elapsed().as_millis(), options: options.clone(), ..reading }
    };
    until_interrupted(async {
        let console = Console::listen(args.port.unwrap_or(0), shell).await?;
        console.serve(snapshot, async || preview(&bus).await).await
    })
}

async fn read_project(project: &Project) -> Snapshot {
    // If the journal or the files are unreadable, `status` fails and says why.
    let phase = project.cutover_phase().unwrap_or_default();
    // This can wait for processes to answer. It goes first, so that all counters are read just
    // before the snapshot's time is taken.
    let mut cutover = None;
    if phase.is_active() {
        cutover = Some(project.cutover().status().await.map_err(Failure::from));
    }
    let status = project.live_status().await;
    let path = project.mesh_file().canonicalize().unwrap_or_default();
    let directory = path.parent().and_then(|parent| parent.file_name()).unwrap_or_default();
    let flows = project.files().map(|files| Flows::declared(files.mesh())).unwrap_or_default();
    let reading = Snapshot::new(&directory.to_string_lossy(), status.map_err(Failure::from), flows);
    Snapshot { phase, cutover, ..reading }
}

async fn read_standalone(bus: &Standalone) -> Snapshot {
    let mut flows = Flows::default();
    let status = bus.with_controller(async |controller| {
        let topology = standalone::topology(controller).await?;
        flows = Flows::observed(&topology);
        // AMQP cannot list bindings, so the topology has only a placeholder for them.
        if !controller.transport().capabilities().has(Capability::Sequences) {
            flows.events.clear();
        }
        standalone::status_of(controller, &topology, None).await
    });
    let status = status.await;
    Snapshot::new("standalone bus", status, flows)
}

async fn preview(bus: &Bus) -> Result<Preview, Failure> {
    match bus {
        Bus::Standalone(bus) => {
            bus.with_controller(async |it| dead_letters::preview(it).await).await
        }
        Bus::Managed(project) => {
            let controller = project.connect().await?;
            let preview = dead_letters::preview(&controller).await;
            controller.transport().close(CLOSE_TIMEOUT).await;
            Ok(preview?)
        }
    }
}
