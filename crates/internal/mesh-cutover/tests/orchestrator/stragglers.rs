//! What a command does about a file, a process, a call or a broker that is late.

use futures_util::FutureExt as _;
use futures_util::future::join;
use mesh_cutover::{Journal, Progress};
use mesh_sdk::CutoverConnection;
use mesh_simulation::faults::{Fault, InjectionPoint, Rule};

use super::*;

/// The steps that a command has reported, each with the time since the log was created.
#[derive(Clone)]
struct Log(Arc<Mutex<Vec<(Duration, Progress)>>>);

impl Log {
    fn attach(cutover: Cutover, clock: &ManualClock) -> (Cutover, Self) {
        let log = Self(Arc::default());
        let (steps, clock, start) = (Arc::clone(&log.0), clock.clone(), clock.monotonic());
        let record = move |step: &Progress| {
            steps.lock().push((clock.monotonic().saturating_sub(start), step.clone()));
        };
        (cutover.with_progress(record), log)
    }

    /// Returns after how many seconds a step was first reported for `user`.
    fn seconds_until(&self, step: &str, user: Option<&str>) -> Option<u64> {
        let steps = self.0.lock();
        let found = steps.iter().find(|(_, it)| it.step == step && it.user.as_deref() == user);
        found.map(|(time, _)| time.as_secs())
    }
}

impl Context {
    /// Returns an armed process that does not follow its files. `target` can replace its connection.
    fn process(&self, name: &str, target: impl Fn(Connection) -> Connection) -> CutoverConnection {
        let source = self.rehearsal.source().connect_live(user(name)).unwrap();
        let process = CutoverConnection::new(source);
        process.arm(target(self.rehearsal.target().connect_live(user(name)).unwrap())).unwrap();
        process
    }
}

fn delaying(point: InjectionPoint, by: Duration) -> Faults {
    let rule = Rule::new(Fault::Delay { by, jitter: Duration::ZERO }).on([point]);
    Faults::new(Plan::default().with(rule).unwrap())
}

#[test]
fn switch_ends_only_when_every_replica_has_read_the_new_phase() {
    scenario(async |context, cutover| {
        let _current = context.mail().await;
        context.arm().await;
        // The replica with the late file is the last to answer, and does not return to the source.
        let source = context.rehearsal.source().connect_live(user("n1.mail")).unwrap();
        let target = context.rehearsal.target().connect_live(user("n1.mail")).unwrap();
        let late = CutoverConnection::new(source.clone());
        late.arm(delaying(InjectionPoint::Publish, SECOND / 2).wrap(target)).unwrap();
        let _late = context.subscribe(late.connection(), context.mailed.clone()).await;
        let cutover = cutover.with_progress(move |step| {
            if step.step == "handed-over" {
                source.transport().close(Duration::ZERO).now_or_never();
            }
        });

        let status = assert_waits(cutover.switch(NOBODY).await, &[Arming]);
        assert_eq!(status.phase, Phase::Switched);
        assert!(status.waiting_for[0].message.ends_with("the current n1.mail.json.move"));
        assert_eq!(assert_waits(cutover.finish(NOBODY).await, &[Arming]).phase, Phase::Switched);
        late.set_phase(Some(UserPhase::Switched));
        assert_complete(cutover.switch(NOBODY).await, Phase::Switched);
    });
}

#[test]
fn frozen_replica_is_awaited_after_the_source_has_dropped_it() {
    scenario(async |context, cutover| {
        let _current = context.mail().await;
        context.arm().await;
        let frozen = context.rehearsal.target().connect_live(user("n1.mail")).unwrap();
        assert_eq!(assert_waits(cutover.switch(NOBODY).await, &[Arming]).phase, Phase::Switched);
        frozen.transport().close(SECOND).await;
        assert_complete(cutover.switch(NOBODY).await, Phase::Switched);
    });
}

#[test]
fn neither_an_excused_module_nor_a_rollback_waits_for_the_phase() {
    scenario(async |context, cutover| {
        context.arm().await;
        let late = context.process("n1.mail", |target| target);
        let _late = context.subscribe(late.connection(), context.mailed.clone()).await;
        assert_complete(cutover.switch(&only("n1.mail")).await, Phase::Switched);
        let (cutover, log) = Log::attach(cutover, &context.clock);
        assert_complete(cutover.rollback().await, Phase::Idle);
        assert_eq!(log.seconds_until("unconfirmed", Some("n1.mail")), Some(0));
    });
}

/// A journal that cuts `shop` off from the target when the switch begins.
#[derive(Debug)]
struct Partitioning {
    inner: Arc<dyn Journal>,
    link: Faults,
    duration: Mutex<Option<Duration>>,
}

#[async_trait::async_trait]
impl Journal for Partitioning {
    async fn load(&self) -> Result<Option<String>, StorageError> {
        self.inner.load().await
    }

    async fn save(&self, document: String) -> Result<(), StorageError> {
        if let Some(duration) = self.duration.lock().take_if(|_| document.contains("switching")) {
            self.link.partition(&Filter::new("shop.*").unwrap(), duration);
        }
        self.inner.save(document).await
    }
}

#[test]
fn target_stays_closed_for_a_silent_publisher_unless_it_is_excused() {
    for (outage, without, opens_within) in
        [(30, "n1.mail", Some(30..35)), (90, "n1.shop", Some(0..10)), (90, "n1.mail", None)]
    {
        scenario(async |context, _| {
            context.arm().await;
            let link = Faults::new(Plan::default());
            let worker = broker(context.process("n1.shop", |it| link.wrap(it)).connection());
            let ports = context.rehearsal.ports();
            let duration = Mutex::new(Some(SECOND * outage));
            let journal = Arc::new(Partitioning { inner: ports.journal.clone(), link, duration });
            let cutover =
                Cutover::new(mesh(""), Ports { journal, ..ports }).with_timeout(SECOND * 60);
            let (cutover, log) = Log::attach(cutover, &context.clock);
            let without = BTreeSet::from(["n1.mail", without].map(user));
            let publish = async {
                context.clock.sleep(SECOND * 20).await;
                context.publish(1).await;
                worker.publish("sold", &2).await
            };
            let (status, _) = join(cutover.switch(&without), publish).await;

            let opened = log.seconds_until("opened", None);
            assert_eq!(opened.is_some(), opens_within.is_some(), "opened after {opened:?} s");
            assert!(opened.zip(opens_within.clone()).is_none_or(|(at, range)| range.contains(&at)));
            let is_named = log.seconds_until("unconfirmed", Some("n1.shop")).is_some();
            assert_eq!(is_named, without.len() == 2);
            if is_named {
                return;
            }
            if opened.is_none() {
                let status = status.unwrap();
                assert_eq!((status.phase, status.complete), (Phase::Armed, false));
                let target = context.rehearsal.target().controller().administration().unwrap();
                assert!(
                    target.inspect_consumer(&mesh_core::cutover::marker()).await.unwrap().is_none()
                );
                assert_ne!(cutover.switch(&without).await.unwrap().phase, Phase::Armed);
            }
            let _mail = context.mail().await;
            context.assert_mailed(&[1, 2]).await;
        });
    }
}

#[test]
fn switch_does_not_start_while_a_tool_is_missing_on_the_target() {
    scenario(async |context, cutover| {
        context.arm().await;
        let process = context.process("n1.mail", |target| {
            let (principal, clock) = (target.principal().clone(), target.clock().clone());
            Connection::new(principal, clock, target.transport().clone())
                .with_streams(target.streams().unwrap().clone())
        });
        let mail = context.subscribe(process.connection(), context.mailed.clone()).await;
        mail.handle("send", |_| async { Ok(()) }).await.unwrap();
        let status = assert_waits(cutover.switch(NOBODY).await, &[Arming]);
        assert_eq!(status.phase, Phase::Armed);
        assert!(status.waiting_for[0].message.contains("cannot serve its tools"));
    });
}

#[test]
fn tool_is_not_disconnected_while_a_call_is_on_its_way() {
    scenario(async |context, cutover| {
        let mail = context.mail().await;
        mail.handle("send", |_| async { Ok(()) }).await.unwrap();
        context.arm().await;
        let slow = delaying(InjectionPoint::Request, SECOND * 5);
        let rehearsal = context.rehearsal.clone().with_faults(slow);
        let caller = broker(rehearsal.connect(user("n1.audit")).unwrap());

        let (cutover, log) = Log::attach(cutover, &context.clock);
        let (reply, status) = join(caller.request("mail.send", &()), cutover.switch(NOBODY)).await;
        let (): () = reply.unwrap();
        assert_complete(status, Phase::Switched);
        assert!(log.seconds_until("fenced", Some("n1.mail")).unwrap() >= 5);
    });
}

#[test]
fn silent_process_is_reported_with_its_file_and_the_address() {
    scenario(async |context, _| {
        let _mail = context.mail().await;
        context.arm().await;
        let _unarmed = context.rehearsal.source().connect_live(user("n1.shop")).unwrap();
        let cutover = context.impatient().with_target_address("tls://bus:4222".into());
        let status = assert_waits(cutover.switch(NOBODY).await, &[Arming]);
        let advice = "it needs n1.shop.json.move, and must be able to reach tls://bus:4222";
        assert!(status.waiting_for[0].message.ends_with(advice), "{status:#?}");
    });
}

#[test]
fn module_whose_files_never_change_can_move_with_a_restart() {
    scenario(async |context, cutover| {
        let source = context.rehearsal.source().connect_live(user("n1.mail")).unwrap();
        let mail = context.subscribe(source, context.mailed.clone()).await;
        let cutover = cutover.with_restart_only(&only("n1.mail"));
        cutover.arm().await.unwrap();
        assert_waits(cutover.switch(NOBODY).await, &[Stop]);
        mail.close(SECOND).await;
        context.publish(1).await;

        // A late file prolongs the command, but the stopped module need not wait for that.
        let _late = context.process("n1.shop", |target| target);
        let (cutover, log) = Log::attach(cutover, &context.clock);
        assert_waits(cutover.switch(NOBODY).await, &[Start, Arming]);
        assert!(log.seconds_until("promoted", Some("n1.mail")).unwrap() < 5);
        let _mail = context.restart_only_mail().await;
        assert_complete(cutover.switch(&only("n1.shop")).await, Phase::Switched);
        context.assert_mailed(&[1]).await;
    });
}

#[test]
fn frozen_broker_is_reported_after_two_seconds_and_given_up_at_the_timeout() {
    scenario(async |context, working| {
        let _mail = context.mail().await;
        context.arm().await;
        let ports = context.rehearsal.ports();
        let frozen = delaying(InjectionPoint::Publish, SECOND * 60);
        let requests = ports.requests.clone().map(|connection| frozen.wrap(connection));
        let cutover = Cutover::new(mesh(""), Ports { requests, ..ports }).with_timeout(SECOND * 5);
        let (cutover, log) = Log::attach(cutover, &context.clock);

        let start = context.clock.monotonic();
        assert_fails(
            cutover.switch(NOBODY).await,
            "target broker had no answer within the timeout",
        );
        assert_eq!(context.clock.monotonic(), start + SECOND * 5);
        assert_eq!(log.seconds_until("waiting", None), Some(2));
        assert_eq!(codes(&cutover.status().await.unwrap().errors), ["target-unreachable"]);
        assert_complete(working.switch(NOBODY).await, Phase::Switched);
    });
}

#[test]
fn id_that_was_handled_on_the_source_conflicts_on_the_target() {
    scenario(async |context, _| {
        let publish = async |number: u32| {
            let event = mesh_sdk::OutgoingEvent::try_from("sold").unwrap().id("7".parse().unwrap());
            context.shop.publish(event, &number).await.unwrap();
        };
        let _mail = context.mail().await;
        publish(1).await;
        context.switch().await;
        publish(1).await;
        publish(2).await;
        context.assert_mailed(&[1]).await;
        let mut reasons = Vec::new();
        let target = context.rehearsal.target().controller();
        dead_letters::list(target, &<_>::default(), |it| reasons.push(it.reason())).await.unwrap();
        assert_eq!(reasons, ["conflict"; 2], "one for each module");
    });
}
