//! `mesh console`.

use std::net::Ipv4Addr;
use std::time::Duration;

use clap::Args;
use mesh_admin::{dead_letters, standalone};
use mesh_core::port::Connection;
use mesh_deploy::inspection::{Overview, Query};
use mesh_manifest::Inspect;
use mesh_policy::graph::Flows;
use serde_json::{Value, json};

use crate::console::{Console, Snapshot};
use crate::remote::{Source, SourceArgs};
use crate::runtime::until_interrupted;
use crate::shell::{Exit, Failure, Shell};
use crate::standalone::{Bus, Standalone};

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
    /// Listen on every address, so that a container can publish the port. The console has no TLS, so
    /// publish it only on the machine's 127.0.0.1.
    #[arg(long, requires = "port")]
    in_container: bool,
    #[command(flatten)]
    source: SourceArgs,
}

pub(crate) fn run(args: &ConsoleArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let source = match args.source.select(shell)? {
        Source::Direct(Bus::Managed(project)) => {
            // A mistake in the path or the files belongs in the terminal.
            project.files()?;
            // During an outage, every refresh would print the same notes.
            Source::Direct(Bus::Managed(project.with_observer(drop)))
        }
        other => other,
    };
    let options = match &source {
        Source::Direct(bus) => args.source.to_shell_words(bus),
        Source::Remote(_) => String::new(),
    };
    let snapshot = async || Snapshot { options: options.clone(), ..read(&source).await };
    let ip = if args.in_container { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST };
    until_interrupted(async {
        let console = Console::listen(ip, args.port.unwrap_or(0), shell).await?;
        console.serve(snapshot, async || preview(&source).await).await
    })
}

async fn read(source: &Source) -> Snapshot {
    let Overview { name, time, status, flows, phase, cutover, has_contents } = match source {
        Source::Direct(Bus::Standalone(bus)) => return read_standalone(bus).await,
        Source::Direct(Bus::Managed(project)) => Overview::read(project, Inspect::Contents).await,
        Source::Remote(remote) => match remote.read(Query::Overview).await {
            Ok(overview) => overview,
            Err(failure) => {
                return Snapshot::new("remote", Err::<(), _>(failure), Flows::default());
            }
        },
    };
    Snapshot {
        time: time.as_millis(),
        phase,
        cutover: cutover.map(|status| status.map_err(Failure::from)),
        has_contents,
        ..Snapshot::new(&name, status.map_err(Failure::from), flows)
    }
}

async fn read_standalone(bus: &Standalone) -> Snapshot {
    let mut flows = Flows::default();
    let status = bus.with_controller(async |controller| {
        let topology = standalone::topology(controller).await?;
        flows = Flows::observed(&topology);
        // AMQP cannot list bindings, so the topology has only a placeholder for them.
        if controller.log().is_none() {
            flows.events.clear();
        }
        standalone::status_of(controller, &topology, None).await
    });
    let status = status.await;
    Snapshot::new("standalone bus", status, flows)
}

async fn preview(source: &Source) -> Result<Value, Failure> {
    let read = async |controller: &Connection| {
        Ok(json!(dead_letters::preview(controller, Inspect::Contents).await?))
    };
    match source {
        Source::Remote(remote) => remote.read(Query::Preview).await,
        Source::Direct(Bus::Standalone(bus)) => bus.with_controller(read).await,
        Source::Direct(Bus::Managed(project)) => {
            project.check_listing().await?;
            let controller = project.connect().await?;
            let preview = read(&controller).await;
            controller.transport().close(CLOSE_TIMEOUT).await;
            preview
        }
    }
}
