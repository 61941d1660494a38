//! Each scenario runs twice. The checker must accept the protocol, and reject a shortcut through it.

use mesh_admin::genesis::set_events_fenced;
use mesh_core::port::{
    self, AppendAck, AppendOptions, ConsumeOptions, Deliveries, Streams, SubscriberState,
};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_sdk::CutoverConnection;
use mesh_simulation::cutover::{Checker, Totals};

use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Path {
    Protocol,
    Shortcut,
}

/// `expected` has the events that `mail` must have handled when `test` returns, in order.
fn assert_detected(
    violations: fn(Totals) -> u64,
    expected: &[u32],
    test: impl AsyncFn(&Context, Path) + Copy,
) {
    for path in [Path::Protocol, Path::Shortcut] {
        scenario(async |context, _| {
            test(context, path).await;
            let position = |event| expected.iter().position(|it| *it == event).unwrap() as u64;
            let mut checker = Checker::default();
            for event in expected {
                checker.published("shop", position(*event), ["mail"]);
            }
            for event in context.mailed.lock().iter() {
                checker.handled("mail", "shop", position(*event), false);
            }
            let totals = checker.totals();
            match path {
                Path::Protocol => {
                    assert_eq!(totals.lost + totals.duplicated + totals.reordered, 0, "{totals:?}");
                }
                Path::Shortcut => assert_ne!(violations(totals), 0, "{totals:?}"),
            }
        });
    }
}

#[test]
fn disarming_with_an_unacknowledged_event_strands_it() {
    assert_detected(
        |totals| totals.lost,
        &[SLOW],
        async |context, path| {
            let mail = context.mail().await;
            context.switch().await;
            context.publish(SLOW).await;
            context.impatient().rollback().await.unwrap();
            if path == Path::Shortcut {
                context.rehearsal.ports().credentials.restore(&user("n1.mail")).await.unwrap();
            }
            mail.close(Duration::ZERO).await;
            let _mail = context.mail().await;
            context.clock.sleep(SECOND * 120).await;
        },
    );
}

#[test]
fn denying_a_busy_reader_reorders_after_its_crash() {
    assert_detected(
        |totals| totals.reordered,
        &[SLOW, 1],
        async |context, path| {
            let mail = context.mail().await;
            context.arm().await;
            context.publish(SLOW).await;
            context.impatient().switch(NOBODY).await.unwrap();
            context.publish(1).await;
            if path == Path::Shortcut {
                let denied = Restrictions { deny_append: true, deny_consume: true };
                context.rehearsal.source().restrict(&user("n1.mail"), denied).await.unwrap();
            }
            mail.close(Duration::ZERO).await;
            let _mail = context.mail().await;
            context.clock.sleep(SECOND).await;
            assert_complete(context.rehearsal.cutover().switch(NOBODY).await, Phase::Switched);
        },
    );
}

#[test]
fn leaving_the_target_open_while_armed_reorders() {
    assert_detected(
        |totals| totals.reordered,
        &[1, 2],
        async |context, path| {
            context.arm().await;
            if path == Path::Shortcut {
                let admin = context.rehearsal.target().controller().require_log().unwrap();
                set_events_fenced(&**admin, &mesh("").topology().unwrap(), false).await.unwrap();
            }
            context.publish(1).await;
            context.rehearsal.source().disconnect(&user("n1.shop")).await.unwrap();
            context.publish(2).await;
            let _mail = context.mail().await;
            context.clock.sleep(SECOND).await;
        },
    );
}

/// A source that always claims to have delivered everything, so that the gate does not wait for it.
#[derive(Debug)]
struct AlwaysCaughtUp(Arc<dyn Streams>);

#[async_trait::async_trait]
impl Streams for AlwaysCaughtUp {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        self.0.append(message, options).await
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        self.0.consume(consumer, options).await
    }

    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<SubscriberState> {
        self.0.subscriber_state(consumer)
    }

    async fn backlog(
        &self,
        consumer: &ConsumerRef,
        timeout: Duration,
    ) -> Result<port::Backlog, TransportError> {
        Ok(port::Backlog { caught_up: true, ..self.0.backlog(consumer, timeout).await? })
    }
}

#[test]
fn skipping_the_wait_for_the_source_reorders() {
    // The slow event fills the window of 16, which leaves events in the queue.
    let events = Vec::from_iter([SLOW].into_iter().chain(1..20));
    let (last, earlier) = events.split_last().unwrap();
    assert_detected(
        |totals| totals.reordered,
        &events,
        async |context, path| {
            let mut source = context.rehearsal.source().connect_live(user("n1.mail")).unwrap();
            if path == Path::Shortcut {
                let streams = AlwaysCaughtUp(Arc::clone(source.streams().unwrap()));
                source = source.with_streams(Arc::new(streams));
            }
            let process = CutoverConnection::new(source);
            let _mail = context.subscribe(process.connection(), context.mailed.clone()).await;
            context.arm().await;
            process.arm(context.rehearsal.target().connect_live(user("n1.mail")).unwrap()).unwrap();
            for event in earlier {
                context.publish(*event).await;
            }
            context.impatient().switch(NOBODY).await.unwrap();
            context.publish(*last).await;
            context.clock.sleep(SECOND * 60).await;
        },
    );
}

#[test]
fn closing_under_a_handler_repeats_its_event() {
    assert_detected(
        |totals| totals.duplicated,
        &[SLOW],
        async |context, path| {
            let _first = context.remote_mail().await;
            context.arm().await;
            context.publish(SLOW).await;
            context.impatient().switch(NOBODY).await.unwrap();
            if path == Path::Shortcut {
                context.rehearsal.source().disconnect(&user("n1.mail")).await.unwrap();
            }
            let _second = context.remote_mail().await;
            assert_complete(context.rehearsal.cutover().switch(NOBODY).await, Phase::Switched);
        },
    );
}

#[test]
fn pausing_the_target_until_the_handlers_end_stalls_other_keys() {
    // An event that is still waiting counts as lost.
    assert_detected(
        |totals| totals.lost,
        &[OTHER_KEY],
        async |context, path| {
            let _mail = context.mail().await;
            context.arm().await;
            context.publish(RETRYING).await;
            context.impatient().switch(NOBODY).await.unwrap();
            if path == Path::Shortcut {
                let admin = context.rehearsal.target().controller().require_log().unwrap();
                let consumer = ConsumerRef::new(StreamName::Events, "n1_mail".parse().unwrap());
                admin.set_paused(&consumer, true).await.unwrap();
            }
            context.publish(OTHER_KEY).await;
            context.clock.sleep(SECOND / 2).await;
        },
    );
}
