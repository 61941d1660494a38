//! Delivery continues during a cutover, and after the loss of the source.

use mesh_cutover::Command;
use mesh_sdk::OutgoingEvent;

use super::*;

impl Context {
    /// Checks that a new event is handled within 100 ms.
    async fn assert_delivers(&self, number: u32) {
        self.publish(number).await;
        self.clock.sleep(SECOND / 10).await;
        assert_eq!(self.mailed.lock().last(), Some(&number));
    }

    fn lose_source(&self) -> Cutover {
        for name in ["n1.shop", "n1.mail", "n1.audit"] {
            self.rehearsal.source().broker().disconnect(&user(name));
        }
        Cutover::new(mesh(""), Ports { source: down(), ..self.rehearsal.ports() })
    }
}

#[test]
fn slow_or_retrying_event_delays_only_its_key_in_both_directions() {
    for held in [SLOW, RETRYING] {
        scenario(async |context, cutover| {
            let active = context.remote_mail().await;
            context.publish(held).await;
            context.arm().await;
            let standby = context.remote_mail().await;

            let status = assert_waits(context.impatient().switch(NOBODY).await, &[Backlog; 2]);
            assert_eq!(status.consumers[1].source_unacknowledged, Some(1));
            assert!(standby.health().standby && standby.health().is_healthy());
            context.publish(1).await;
            context.assert_delivers(OTHER_KEY).await;
            assert_complete(cutover.switch(NOBODY).await, Phase::Switched);

            context.publish(held).await;
            assert_waits(context.impatient().rollback().await, &[Backlog; 2]);
            assert!(active.health().standby != standby.health().standby);
            context.publish(2).await;
            context.assert_delivers(OTHER_KEY + 1).await;
            assert_complete(cutover.rollback().await, Phase::Idle);
            context.assert_mailed(&[OTHER_KEY, held, 1, OTHER_KEY + 1, held, 2]).await;
        });
    }
}

#[test]
fn event_that_is_corrected_after_a_switch_is_handled() {
    scenario(async |context, _| {
        let _mail = context.mail().await;
        let event = || OutgoingEvent::try_from("sold").unwrap().id("e1".parse().unwrap());
        context.shop.publish(event(), &REJECTED).await.unwrap();
        context.switch().await;
        context.shop.publish(event(), &1).await.unwrap();
        context.assert_mailed(&[1]).await;
    });
}

#[test]
fn closing_process_is_not_disconnected_under_its_handler() {
    scenario(async |context, cutover| {
        let active = context.remote_mail().await;
        context.publish(SLOW).await;
        context.arm().await;
        let _standby = context.remote_mail().await;
        let switch = async {
            assert_waits(context.impatient().switch(NOBODY).await, &[Backlog; 2]);
            assert_complete(cutover.switch(NOBODY).await, Phase::Switched);
        };
        futures_util::future::join(active.close(SECOND * 30), switch).await;
        context.assert_mailed(&[SLOW]).await;
    });
}

#[test]
fn rollback_changes_nothing_until_a_restart_only_publisher_has_stopped() {
    scenario(async |context, cutover| {
        let _mail = context.mail().await;
        context.shop.close(SECOND).await;
        let cutover = cutover.with_restart_only(&only("n1.shop"));
        cutover.arm().await.unwrap();
        cutover.switch(NOBODY).await.unwrap();
        let start = || broker(context.rehearsal.connect_restart_only(user("n1.shop")).unwrap());

        let shop = start();
        assert_fails(cutover.rollback().await, "n1.shop cannot change brokers while it runs");
        assert_complete(cutover.status().await, Phase::Switched);
        shop.publish("sold", &1).await.unwrap();
        shop.close(SECOND).await;
        assert_eq!(cutover.rollback().await.unwrap().phase, Phase::Idle);
        start().publish("sold", &2).await.unwrap();
        context.assert_mailed(&[1, 2]).await;
    });
}

#[test]
fn restart_only_module_returns_to_the_source_without_the_target() {
    scenario(async |context, cutover| {
        let cutover = cutover.with_restart_only(&only("n1.mail"));
        cutover.arm().await.unwrap();
        cutover.switch(NOBODY).await.unwrap();
        context.with_target(down()).rollback_unordered().await.unwrap();
        context.rehearsal.target().broker().disconnect(&user("n1.shop"));
        let _mail = context.restart_only_mail().await;
        context.assert_delivers(1).await;
    });
}

#[test]
fn switch_reports_unacknowledged_events_while_it_waits() {
    scenario(async |context, cutover| {
        let _mail = context.mail().await;
        context.arm().await;
        context.publish(SLOW).await;
        let (sender, steps) = std::sync::mpsc::channel();
        let cutover = cutover.with_progress(move |step| sender.send(step.clone()).unwrap());
        cutover.switch(NOBODY).await.unwrap();
        let step = steps.try_iter().find(|step| step.step == "draining").unwrap();
        let expected = "has 0 ready and 1 unacknowledged events on the source; if that lasts, they \
            may be failing, so check its log";
        assert_eq!(step.message, expected);
    });
}

#[test]
fn publisher_that_ignores_the_cutover_is_closed_before_the_proof() {
    scenario(async |context, cutover| {
        let _mail = context.mail().await;
        context.arm().await;
        let source = context.rehearsal.source().clone();
        let late = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&late);
        // It connects after the check that every process is armed, and before the fence.
        let racing = context.impatient().with_progress(move |step| {
            if step.step == "opened" {
                *slot.lock() = Some(broker(source.connect_live(user("n1.shop")).unwrap()));
            }
        });
        assert_waits(racing.switch(NOBODY).await, &[Proof, Proof, Disconnection]);
        let late = late.lock().take().unwrap();
        late.publish("sold", &1).await.unwrap();
        assert_eq!(assert_waits(cutover.switch(NOBODY).await, &[Arming]).phase, Phase::Switched);
        late.publish("sold", &2).await.unwrap_err();
        context.assert_mailed(&[1]).await;
    });
}

#[test]
fn switched_mesh_runs_and_finishes_without_the_source() {
    scenario(async |context, cutover| {
        let mail = context.mail().await;
        context.switch().await;
        assert_fails(cutover.finish_without_source(NOBODY).await, "the source is reachable");
        let cutover = context.lose_source();
        context.assert_delivers(1).await;
        assert!(mail.health().is_healthy() && context.shop.health().is_healthy());

        cutover.rollback().await.unwrap_err();
        cutover.finish(NOBODY).await.unwrap_err();
        let status = cutover.status().await.unwrap();
        assert_eq!((status.phase, status.next), (Phase::Switched, Some(Command::Status)));
        let status = assert_complete(cutover.finish_without_source(NOBODY).await, Phase::Finished);
        assert_eq!(codes(&status.warnings), ["source-lost"]);
        context.assert_delivers(2).await;
    });
}

#[test]
fn unproven_consumer_must_be_abandoned_with_the_source() {
    scenario(async |context, cutover| {
        context.publish(1).await;
        context.arm().await;
        cutover.switch(&only("n1.mail")).await.unwrap();
        let cutover = context.lose_source();
        assert_fails(cutover.finish_without_source(NOBODY).await, "`--abandon n1.mail`");
        assert_complete(cutover.finish_without_source(&only("n1.mail")).await, Phase::Finished);
    });
}

#[test]
fn switched_consumer_is_unhealthy_without_the_target() {
    scenario(async |context, _| {
        let mail = context.mail().await;
        context.switch().await;
        context.rehearsal.target().broker().disconnect(&user("n1.mail"));
        assert!(!mail.health().is_healthy());
        let status = context.with_target(down()).status().await.unwrap();
        assert_eq!(status.next, Some(Command::Status));
    });
}
