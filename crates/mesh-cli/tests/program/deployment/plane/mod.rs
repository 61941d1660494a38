//! The control plane end to end, with real brokers, hosts and modules.

mod both_brokers;
mod cluster;
mod cutover;
mod enrolment;
mod fixture;
mod isolation;
mod modules;
mod probe;
mod rollout;

use mesh_control::controller::NodeState;
use mesh_core::port::ConsumerState;
use mesh_core::topology::{ConsumerRef, StreamName};
use rustix::process::test_kill_process;

use super::*;
use fixture::{Plane, WEB};

const NODES: &[&str] = &["n1", "n2"];

/// Starts a mesh on NATS with version 1 of `web` on both nodes.
fn web_on_both_nodes() -> Plane {
    let mut plane = Plane::on_nats();
    plane.assign("web", "1", NODES, WEB);
    plane.start();
    plane.expect("n1.web", "handled n2");
    plane
}

fn is_running(pid: u32) -> bool {
    // An orphan remains a zombie if the container's first process does not reap it.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    test_kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap()).is_ok()
        && !stat.contains(") Z ")
}

impl Plane {
    /// Waits until a module has started exactly these versions, in this order.
    #[track_caller]
    fn expect_starts(&self, module: &str, versions: &[&str]) {
        block_until(|| self.starts(module).len() >= versions.len());
        assert_eq!(self.starts(module), versions, "{module}");
    }

    /// Runs `mesh apply` in the background, as the process `apply`.
    fn spawn_apply(&mut self) {
        self.spawn("apply", self.project.command(&["apply --yes"]));
    }

    /// Makes the controller's store unavailable until the result is dropped.
    fn stop_store(&self) -> rusqlite::Connection {
        let store = rusqlite::Connection::open(self.project.path(".mesh/controller/state.db"));
        let store = store.unwrap();
        store.execute_batch("BEGIN IMMEDIATE").unwrap();
        store
    }

    /// Kills the controller, and waits until `mesh up` has started another.
    fn kill_controller(&self) {
        let pid = || self.project.read(".mesh/controller/lock").trim().parse::<u32>().ok();
        let killed = pid().unwrap();
        signal(killed, Signal::KILL);
        block_until(|| pid().is_some_and(|pid| pid != killed));
    }

    async fn connect_as_controller(&self) -> Connection {
        self.project.connect(".mesh/credentials/controller.json").await.unwrap()
    }

    /// Waits until the controller's consumer of reports and enrolments meets a condition.
    async fn wait_for_control_queue(&self, condition: impl Fn(ConsumerState) -> bool) {
        let connection = self.connect_as_controller().await;
        let administration = connection.administration().unwrap();
        let consumer = ConsumerRef::new(StreamName::Control, "controller".parse().unwrap());
        let state = async || administration.inspect_consumer(&consumer).await.unwrap().unwrap();
        poll_every(Duration::from_millis(50), async || condition(state().await)).await;
    }

    async fn wait_for_redelivery(&self) {
        self.wait_for_control_queue(|queue| queue.redelivered == Some(1)).await;
    }
}

#[test]
#[ignore = "requires a broker"]
fn guide_works_as_written() {
    let project = Project::empty();
    first_mesh::follow(&project, include_str!("../../../../../../docs/guides/control-plane.md"));
}
