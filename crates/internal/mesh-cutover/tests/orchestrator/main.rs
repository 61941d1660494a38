//! Scenarios for the orchestrator's special cases.
#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers")]

mod availability;
mod disconnecting;
mod late_count;
mod outages;
mod shortcuts;
mod stragglers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_admin::dead_letters::{self, Selection};
use mesh_core::cutover::UserPhase;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::port::{
    BrokerAccounts, Clock, Connection, ErrorKind, Operation, Restrictions, TransportError,
};
use mesh_core::subject::Filter;
use mesh_cutover::WaitingKind::{
    self, Arming, Backlog, Broker as Down, Disconnection, Fence, Proof, Start, Stop,
};
use mesh_cutover::{
    Credentials, Cutover, CutoverError, Finding, Phase, Ports, Retirement, Status, StorageError,
    retire,
};
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};
use mesh_sdk::{Broker, HandlerError, MemoryDedupStore, ReceivedEvent, SubscribeOptions};
use mesh_simulation::Executor;
use mesh_simulation::clock::ManualClock;
use mesh_simulation::cutover::{Rehearsal, Traffic};
use mesh_simulation::faults::{Faults, Plan};
use parking_lot::Mutex;

const NOBODY: &BTreeSet<Principal> = &BTreeSet::new();
const SECOND: Duration = Duration::from_secs(1);
/// The event that `mail` takes 15 s to handle.
const SLOW: u32 = 99;
/// The event that fails five times, over about half a minute.
const RETRYING: u32 = 98;
const REJECTED: u32 = 97;
/// The first event with another ordering key.
const OTHER_KEY: u32 = 100;

fn user(name: &str) -> Principal {
    Principal::from_amqp_user(name).unwrap()
}

fn only(name: &str) -> BTreeSet<Principal> {
    BTreeSet::from([user(name)])
}

/// Returns a mesh in which `mail` and `audit` consume the events of `shop`, and `audit` calls `mail`.
fn mesh(bus: &str) -> Mesh {
    let mut file = format!("nodes = [{{ name = 'n1' }}]\nbus = {{ {bus} }}\n");
    let consumes = "consumes = ['shop.sold']\ndelivery = { ordered = true, max_in_flight = 16 }";
    let mail = format!("{consumes}\ntools = [{{ name = 'send', description = 'Sends' }}]");
    let audit = format!("{consumes}\ncalls = ['mail.send']");
    let modules = [("shop", "emits = ['sold']"), ("mail", &mail), ("audit", &audit)];
    let manifests = modules.map(|(name, rest)| {
        file +=
            &format!("[[assignments]]\nmodule = '{name}'\nmanifest = '{name}'\nnodes = ['n1']\n");
        ModuleManifest::parse(name, &format!("name = '{name}'\nversion = '1'\n{rest}")).unwrap()
    });
    Mesh::resolve(&MeshFile::parse("mesh.toml", &file).unwrap(), &manifests).unwrap()
}

fn broker(connection: Connection) -> Broker {
    let mesh = mesh("");
    let name = connection.principal().inbox_tokens().0.parse().unwrap();
    Broker::builder(connection).manifest(&mesh.module(&name).unwrap().manifest).build().unwrap()
}

/// A rehearsal in which `shop` and `audit` are running.
struct Context {
    rehearsal: Rehearsal,
    clock: ManualClock,
    shop: Broker,
    /// The events that `mail` has handled.
    mailed: Arc<Mutex<Vec<u32>>>,
}

fn scenario(test: impl AsyncFnOnce(&Context, Cutover)) {
    let clock = ManualClock::new();
    Executor::new(clock.clone()).unwrap().run(async {
        let rehearsal = Rehearsal::start(mesh(""), Arc::new(clock.clone())).await.unwrap();
        let shop = broker(rehearsal.connect(user("n1.shop")).unwrap());
        let context = Context { rehearsal, clock, shop, mailed: Arc::default() };
        let audit = context.rehearsal.connect(user("n1.audit")).unwrap();
        let _audit = context.subscribe(audit, Arc::default()).await;
        test(&context, context.rehearsal.cutover()).await;
    });
}

impl Context {
    async fn subscribe(&self, connection: Connection, log: Arc<Mutex<Vec<u32>>>) -> Broker {
        let broker = broker(connection);
        let clock = self.clock.clone();
        let options = SubscribeOptions::new(Filter::new("shop.sold").unwrap());
        let handler = move |event: ReceivedEvent| {
            let clock = clock.clone();
            let log = Arc::clone(&log);
            async move {
                let number = event.decode()?;
                if number == REJECTED {
                    return Err(HandlerError::reject("invalid"));
                }
                if number == RETRYING && event.attempt <= 5 {
                    return Err(HandlerError::retry("not yet"));
                }
                clock.sleep(SECOND * if number == SLOW { 15 } else { 0 }).await;
                log.lock().push(number);
                Ok(())
            }
        };
        let options = options.ordered_by(|event| event.decode::<u32>().unwrap() / OTHER_KEY);
        broker.subscribe(options, handler).await.unwrap();
        broker
    }

    async fn mail(&self) -> Broker {
        self.subscribe(self.rehearsal.connect(user("n1.mail")).unwrap(), self.mailed.clone()).await
    }

    /// Starts a process of `mail` that shares no deduplication store.
    async fn remote_mail(&self) -> Broker {
        let store = Arc::new(MemoryDedupStore::new(Arc::new(self.clock.clone())));
        let connection = self.rehearsal.connect(user("n1.mail")).unwrap();
        self.subscribe(connection.with_dedup_store(store), self.mailed.clone()).await
    }

    /// Returns an orchestrator that waits for only 3 s.
    fn impatient(&self) -> Cutover {
        self.rehearsal.cutover().with_timeout(SECOND * 3)
    }

    async fn arm(&self) {
        self.rehearsal.cutover().arm().await.unwrap();
        self.clock.sleep(SECOND * 2).await;
    }

    async fn restart_only_mail(&self) -> Broker {
        let connection = self.rehearsal.connect_restart_only(user("n1.mail")).unwrap();
        self.subscribe(connection, self.mailed.clone()).await
    }

    async fn publish(&self, number: u32) {
        self.shop.publish("sold", &number).await.unwrap();
    }

    async fn assert_mailed(&self, expected: &[u32]) {
        self.clock.sleep(SECOND * 10).await;
        assert_eq!(*self.mailed.lock(), expected);
    }

    fn with_target(&self, target: Result<Connection, TransportError>) -> Cutover {
        Cutover::new(mesh(""), Ports { target, ..self.rehearsal.ports() })
    }

    async fn switch(&self) {
        self.rehearsal.cutover().arm().await.unwrap();
        assert_complete(self.rehearsal.cutover().switch(NOBODY).await, Phase::Switched);
    }
}

/// Credentials whose files have been deleted.
#[derive(Debug)]
struct Deleted;

#[async_trait::async_trait]
impl Credentials for Deleted {
    async fn check(&self, _: &Principal) -> Option<String> {
        Some("deleted".into())
    }

    async fn stage(&self, _: &Principal) -> Result<(), StorageError> {
        Err("deleted".into())
    }

    async fn set_phase(&self, _: &Principal, _: UserPhase) -> Result<(), StorageError> {
        Ok(())
    }

    async fn promote(&self, user: &Principal) -> Result<(), StorageError> {
        self.stage(user).await
    }

    async fn restore(&self, user: &Principal) -> Result<(), StorageError> {
        self.stage(user).await
    }
}

fn down() -> Result<Connection, TransportError> {
    Err(TransportError::new(ErrorKind::Disconnected, Operation::Connect))
}

#[track_caller]
fn assert_complete(result: Result<Status, CutoverError>, phase: Phase) -> Status {
    let status = result.unwrap();
    assert!(status.complete && status.phase == phase, "{status:#?}");
    status
}

#[track_caller]
fn assert_waits(result: Result<Status, CutoverError>, kinds: &[WaitingKind]) -> Status {
    let status = result.unwrap();
    let actual: Vec<_> = status.waiting_for.iter().map(|waiting| waiting.kind).collect();
    assert!(!status.complete && actual == kinds, "{status:#?}");
    status
}

#[track_caller]
fn assert_fails(result: Result<Status, CutoverError>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

fn codes(findings: &[Finding]) -> Vec<&str> {
    findings.iter().map(|finding| finding.code).collect()
}

#[test]
fn status_reports_a_process_that_is_not_armed_after_the_switch() {
    scenario(async |context, cutover| {
        let _mail = context.mail().await;
        context.switch().await;
        context.rehearsal.ports().credentials.restore(&user("n1.shop")).await.unwrap();
        context.clock.sleep(SECOND * 10).await;
        assert_waits(cutover.status().await, &[Arming]);
    });
}

#[test]
fn commands_can_be_repeated_but_not_reordered() {
    scenario(async |context, cutover| {
        let _mail = context.mail().await;
        assert_fails(cutover.switch(NOBODY).await, "while the cutover is idle: run `arm`");
        assert_complete(cutover.arm().await, Phase::Armed);
        assert_fails(cutover.finish(NOBODY).await, "run `switch`");
        for _ in 0..2 {
            assert_complete(cutover.rollback().await, Phase::Idle);
        }
        assert_complete(cutover.arm().await, Phase::Armed);
        context.switch().await;
        assert_complete(cutover.switch(NOBODY).await, Phase::Switched);
        assert_fails(cutover.arm().await, "run `finish`");
        let other = Cutover::new(Traffic::mesh().unwrap(), context.rehearsal.ports());
        assert_fails(other.finish(NOBODY).await, "changed since `arm`");
        for _ in 0..2 {
            assert_complete(cutover.finish(NOBODY).await, Phase::Finished);
        }
        assert_fails(cutover.rollback_unordered().await, "replaces the source credentials");
    });
}

#[test]
fn connection_left_by_a_rollback_does_not_count_as_armed() {
    scenario(async |context, cutover| {
        let _mail = context.mail().await;
        context.switch().await;
        assert_complete(cutover.rollback().await, Phase::Idle);
        // By now, the processes have stopped using the target, but are still connected to it.
        context.clock.sleep(SECOND * 3 / 2).await;
        assert_complete(cutover.arm().await, Phase::Armed);
        assert_waits(cutover.status().await, &[Arming; 3]);
    });
}

#[test]
fn arm_changes_nothing_while_a_process_keeps_its_target_credential() {
    scenario(async |context, cutover| {
        context.rehearsal.ports().credentials.stage(&user("n1.shop")).await.unwrap();
        context.clock.sleep(SECOND * 2).await;
        assert_eq!(assert_waits(cutover.arm().await, &[Disconnection]).phase, Phase::Idle);
    });
}

#[test]
fn offline_module_delays_only_its_own_handover() {
    scenario(async |context, cutover| {
        context.publish(1).await;
        cutover.arm().await.unwrap();
        assert_waits(cutover.switch(NOBODY).await, &[Arming]);
        // A short-lived publisher may happen to be running.
        assert_waits(cutover.switch(&only("n1.shop")).await, &[Arming]);
        assert_fails(cutover.switch(&only("n1.mial")).await, "has no user n1.mial");
        assert_waits(cutover.switch(&only("n1.mail")).await, &[Start]);
        context.publish(2).await;
        let status = assert_waits(cutover.finish(NOBODY).await, &[Start]);
        assert_eq!(codes(&status.warnings), ["unread-backlog"]);
        assert_fails(cutover.rollback().await, "--unordered");
        let _mail = context.mail().await;
        assert_complete(cutover.switch(NOBODY).await, Phase::Switched);
        context.assert_mailed(&[1, 2]).await;
    });
}

#[test]
fn abandoned_backlog_is_imported_once_and_can_be_replayed() {
    scenario(async |context, cutover| {
        let source = context.rehearsal.source();
        let target = context.rehearsal.target();
        let unreadable = Message::new("mesh.events.dead".parse().unwrap(), "?");
        source
            .controller()
            .streams()
            .unwrap()
            .append(unreadable, Default::default())
            .await
            .unwrap();
        context.publish(1).await;
        cutover.arm().await.unwrap();
        cutover.switch(&only("n1.mail")).await.unwrap();
        assert_fails(cutover.finish(&only("n1.audit")).await, "is connected");

        let plan = "seed = 0\nrule = [{ fault = 'unconfirmed', on = ['append'], rate = 1.0 }]";
        let faulty = Faults::new(Plan::from_toml(plan).unwrap()).wrap(target.controller().clone());
        assert_fails(context.with_target(Ok(faulty)).finish(&only("n1.mail")).await, "moving");
        let status = assert_complete(cutover.finish(&only("n1.mail")).await, Phase::Finished);
        assert_eq!(codes(&status.warnings), ["order-given-up", "left-behind"]);

        let topology = mesh("").topology().unwrap();
        let all = Selection::default();
        let mut results = vec![];
        let visit = |_, result| results.push(result);
        dead_letters::replay(
            target.controller(),
            &topology,
            &all,
            &[dead_letters::Risk::OutOfOrder],
            visit,
        )
        .await
        .unwrap();
        assert_eq!(results, [Ok(())]);
        let _mail = context.mail().await;
        context.assert_mailed(&[1]).await;
    });
}

#[test]
fn missing_credential_blocks_arm_and_keeps_finish_reversible() {
    scenario(async |context, cutover| {
        let ports = Ports { credentials: Arc::new(Deleted), ..context.rehearsal.ports() };
        let _mail = context.mail().await;
        let broken = Cutover::new(mesh(""), ports);
        assert_fails(broken.arm().await, "n1.shop: deleted");
        context.switch().await;
        broken.finish(NOBODY).await.unwrap_err();
        assert_complete(cutover.rollback().await, Phase::Idle);
    });
}

#[test]
fn arm_forgets_an_interrupted_rollback() {
    scenario(async |context, cutover| {
        let _mail = context.restart_only_mail().await;
        assert_fails(cutover.arm().await, "may speak only AMQP");
        let cutover = cutover.with_restart_only(&only("n1.mail"));
        cutover.arm().await.unwrap();
        let credentials = Arc::new(Deleted);
        let ports = context.rehearsal.ports();
        let broken = Cutover::new(mesh(""), Ports { credentials, target: down(), ..ports });
        assert_fails(broken.rollback_unordered().await, "restoring");
        cutover.arm().await.unwrap();
        assert_waits(cutover.switch(&only("n1.mail")).await, &[Stop]);
    });
}

#[test]
fn finish_explains_that_the_dead_letters_do_not_fit() {
    scenario(async |context, cutover| {
        let streams = context.rehearsal.target().controller().streams().unwrap();
        for size in [1 << 19, 1 << 12, 1] {
            let filler = Message::new("mesh.events.dead".parse().unwrap(), vec![0; size]);
            while streams.append(filler.clone(), Default::default()).await.is_ok() {}
        }
        context.publish(1).await;
        cutover.arm().await.unwrap();
        cutover.switch(&only("n1.mail")).await.unwrap();
        assert_fails(cutover.finish(&only("n1.mail")).await, "EVENTS_DEAD is full");
        let _mail = context.mail().await;
        context.assert_mailed(&[1]).await;
    });
}

#[test]
fn restart_only_module_is_restarted_in_both_directions() {
    scenario(async |context, cutover| {
        let mail = context.restart_only_mail().await;
        assert_fails(cutover.arm().await, "may speak only AMQP");
        let cutover = cutover.with_restart_only(&only("n1.mail"));
        cutover.arm().await.unwrap();
        assert_waits(cutover.switch(&only("n1.mail")).await, &[Stop]);
        mail.close(SECOND).await;
        context.publish(1).await;
        assert_waits(cutover.switch(NOBODY).await, &[Start]);
        let mail = context.restart_only_mail().await;
        assert_complete(cutover.switch(NOBODY).await, Phase::Switched);
        context.assert_mailed(&[1]).await;

        mail.close(SECOND).await;
        context.publish(2).await;
        assert_waits(cutover.rollback().await, &[Start]);
        context.publish(3).await;
        let mail = context.restart_only_mail().await;
        assert_waits(cutover.rollback().await, &[Stop]);
        mail.close(SECOND).await;
        assert_waits(cutover.rollback().await, &[Disconnection, Start, Disconnection]);
        let _mail = context.restart_only_mail().await;
        assert_complete(cutover.rollback().await, Phase::Idle);
        context.assert_mailed(&[1, 2, 3]).await;
    });
}

#[test]
fn vanished_fence_is_reported_and_repeated() {
    scenario(async |context, cutover| {
        let mail = context.mail().await;
        let source = context.rehearsal.source();
        context.switch().await;
        mail.close(SECOND).await;
        source.restrict(&user("n1.shop"), Restrictions::default()).await.unwrap();
        let unarmed = broker(source.connect(user("n1.shop")).unwrap());
        unarmed.publish("sold", &1).await.unwrap();
        unarmed.close(SECOND).await;
        assert_waits(cutover.status().await, &[Backlog, Start, Fence]);
        assert_waits(cutover.finish(NOBODY).await, &[Start]);
        context.publish(2).await;
        let _mail = context.mail().await;
        assert_complete(cutover.finish(NOBODY).await, Phase::Finished);
        context.assert_mailed(&[1, 2]).await;
    });
}

#[test]
fn unordered_rollback_restores_the_source_while_the_target_is_down() {
    scenario(async |context, cutover| {
        let mail = context.mail().await;
        context.switch().await;
        mail.close(SECOND).await;
        context.publish(1).await;
        assert_fails(context.with_target(down()).rollback().await, "--unordered");
        assert_waits(context.with_target(down()).rollback_unordered().await, &[Down]);
        context.rehearsal.target().broker().disconnect(&user("n1.shop"));
        context.publish(2).await;
        let status = assert_waits(cutover.rollback().await, &[Start]);
        assert_eq!(status.consumers[1].target_backlog, Some(1));
        let _mail = context.mail().await;
        assert_complete(cutover.rollback().await, Phase::Idle);
        context.mailed.lock().sort_unstable();
        context.assert_mailed(&[1, 2]).await;
    });
}

#[test]
fn plan_names_blockers_and_arm_refuses_them() {
    scenario(async |context, cutover| {
        assert!(cutover.plan().await.unwrap().blockers.is_empty());
        let plan = context.with_target(down()).plan().await.unwrap();
        assert_eq!(codes(&plan.blockers), ["target-not-ready"]);

        let early = context.rehearsal.target().connect(user("n1.shop")).unwrap();
        broker(early).publish("sold", &1).await.unwrap();
        context.rehearsal.source().revoke(&user("n1.mail"));
        let cutover = Cutover::new(mesh("legacy = true"), context.rehearsal.ports());
        let plan = cutover.plan().await.unwrap();
        assert_eq!(codes(&plan.blockers), ["legacy-module", "no-account", "target-backlog"]);
        let retention = "n1.audit, n1.mail: the maximum age changes from none to 2160 h";
        assert!(plan.changes.iter().any(|change| change.message == retention), "{plan:#?}");
        assert_fails(cutover.arm().await, "n1.audit, n1.mail, n1.shop: speaks only AMQP");
        assert_eq!(cutover.status().await.unwrap().phase, Phase::Idle);
    });
}

#[test]
fn plan_blocks_a_module_whose_sdk_has_not_passed_on_nats() {
    scenario(async |context, _| {
        let with_sdk = |sdk: &str, brokers: &str| {
            let entry = format!("sdks = [{{ name = 'own', passed = ['connection'], {brokers} }}]");
            let assignment = "{ module = 'mail', manifest = 'mail', nodes = ['n1'] }";
            let file =
                format!("nodes = [{{ name = 'n1' }}]\nassignments = [{assignment}]\n{entry}");
            let file = MeshFile::parse("mesh.toml", &file).unwrap();
            let manifest = format!("name = 'mail'\nversion = '1'\nsdk = '{sdk}'");
            let manifest = ModuleManifest::parse("mail", &manifest).unwrap();
            Cutover::new(Mesh::resolve(&file, &[manifest]).unwrap(), context.rehearsal.ports())
        };
        for (sdk, brokers, is_blocked, is_warned) in [
            ("own", "brokers = ['amqp']", true, false),
            ("own", "brokers = ['nats', 'amqp']", false, false),
            ("own", "", false, true),
            ("mesh-python", "", false, false),
        ] {
            let plan = with_sdk(sdk, brokers).plan().await.unwrap();
            assert_eq!(codes(&plan.blockers).contains(&"sdk-not-passed"), is_blocked);
            assert_eq!(codes(&plan.warnings).contains(&"sdk-brokers-unknown"), is_warned);
        }
        let cutover = with_sdk("own", "brokers = ['amqp']").with_restart_only(&only("n1.mail"));
        assert_fails(cutover.arm().await, "n1.mail: its SDK own has not passed on NATS");
    });
}

#[test]
fn retire_notices_a_connection_between_two_readings() {
    scenario(async |context, _| {
        let broker = context.rehearsal.target();
        let clock = &context.clock;
        let disposable = BTreeSet::new();
        let observe = || retire(broker, clock, &disposable, SECOND * 5, Duration::ZERO);
        assert_eq!(observe().await.unwrap(), Retirement::Proven);
        let visit = async {
            clock.sleep(Duration::from_millis(7500)).await;
            broker.connect(user("n1.mail")).unwrap().transport().close(SECOND).await;
        };
        let (result, ()) = tokio::join!(observe(), visit);
        assert!(matches!(result, Ok(Retirement::Disproven { connections_created: 1, .. })));
    });
}

#[test]
fn retire_lists_messages_outside_disposable_queues() {
    scenario(async |context, _| {
        let accounts = context.rehearsal.target();
        let shop = broker(accounts.connect(user("n1.shop")).unwrap());
        shop.publish("sold", &1).await.unwrap();
        shop.close(SECOND).await;
        let disposable = BTreeSet::from(["EVENTS/n1_audit".to_owned()]);
        let result = retire(accounts, &context.clock, &disposable, SECOND, Duration::ZERO).await;
        let Ok(Retirement::Disproven { messages, .. }) = result else { panic!("{result:?}") };
        assert_eq!(messages, [("EVENTS/n1_mail".to_owned(), Some(1))].into());
    });
}
