//! An ordered module waits for a broker that may hold older events, until the operator decides.

use mesh_sdk::CutoverConnection;

use super::*;

#[derive(Debug, Clone, Copy)]
enum Side {
    Source,
    Target,
}

impl Context {
    /// Ends the current connections of a user to one broker, permanently.
    fn cut(&self, name: &str, side: Side) {
        let mesh = match side {
            Side::Source => self.rehearsal.source(),
            Side::Target => self.rehearsal.target(),
        };
        mesh.broker().disconnect(&user(name));
    }

    /// Starts a process of `mail` that has never had an answer from one broker.
    async fn mail_without(&self, side: Side) -> Broker {
        let connection = self.rehearsal.connect(user("n1.mail")).unwrap();
        self.cut("n1.mail", side);
        let mail = self.subscribe(connection, self.mailed.clone()).await;
        self.clock.sleep(SECOND * 60).await;
        mail
    }

    /// Reaches `phase` while `mail` is stopped. In a phase with a backlog on each broker, event 1 is
    /// on the one that is being drained, and event 2 on the other.
    async fn publish_two_events_in(&self, phase: Phase) {
        let cutover = self.rehearsal.cutover();
        self.arm().await;
        if matches!(phase, Phase::Switched | Phase::RollingBack) {
            cutover.switch(&only("n1.mail")).await.unwrap();
        }
        self.publish(1).await;
        let status = match phase {
            Phase::Switching => cutover.switch(&only("n1.mail")).await,
            Phase::RollingBack => cutover.rollback().await,
            _ => cutover.status().await,
        };
        assert_eq!(status.unwrap().phase, phase);
        self.publish(2).await;
    }
}

#[track_caller]
fn assert_health_names(module: &Broker, text: &str) {
    let health = module.health();
    let error = health.subscriptions.values().find_map(|state| state.error());
    assert!(error.is_some_and(|error| error.to_string().contains(text)), "{health:#?}");
}

#[test]
fn module_restarts_in_each_phase_with_each_broker_down() {
    for (phase, down, expected) in [
        (Phase::Armed, Side::Source, &[][..]),
        (Phase::Armed, Side::Target, &[1, 2]),
        (Phase::Switching, Side::Source, &[]),
        (Phase::Switching, Side::Target, &[1]),
        (Phase::Switched, Side::Source, &[1, 2]),
        (Phase::Switched, Side::Target, &[]),
        (Phase::RollingBack, Side::Source, &[1]),
        (Phase::RollingBack, Side::Target, &[]),
    ] {
        scenario(async |context, _| {
            context.publish_two_events_in(phase).await;
            let mail = context.mail_without(down).await;
            assert_eq!(*context.mailed.lock(), expected, "{phase}, {down:?}");
            assert_eq!(mail.health().is_healthy(), expected == [1, 2], "{phase}, {down:?}");
            mail.close(SECOND).await;
            let _mail = context.mail().await;
            context.assert_mailed(&[1, 2]).await;
        });
    }
}

#[test]
fn unordered_rollback_ends_the_wait_for_the_target_and_survives_a_restart() {
    scenario(async |context, _| {
        context.publish_two_events_in(Phase::RollingBack).await;
        let mail = context.mail_without(Side::Target).await;
        assert_health_names(&mail, "rollback --unordered");

        let status = context.with_target(down()).rollback_unordered().await.unwrap();
        assert_eq!(codes(&status.warnings), ["order-given-up", "outage"]);
        context.assert_mailed(&[2]).await;
        mail.close(SECOND).await;
        context.publish(3).await;
        assert!(context.mail_without(Side::Target).await.health().is_healthy());
        context.assert_mailed(&[2, 3]).await;
    });
}

#[test]
fn finishing_without_the_source_ends_the_wait_for_it() {
    scenario(async |context, _| {
        context.publish_two_events_in(Phase::Switching).await;
        let mail = context.mail_without(Side::Source).await;
        assert_health_names(&mail, "finish --source-lost");

        let cutover = Cutover::new(mesh(""), Ports { source: down(), ..context.rehearsal.ports() });
        let status = cutover.finish_without_source(&only("n1.mail")).await.unwrap();
        assert_eq!(codes(&status.warnings), ["order-given-up", "source-lost"]);
        context.assert_mailed(&[2]).await;
    });
}

#[test]
fn commands_outlast_a_short_outage_of_the_source() {
    scenario(async |context, _| {
        let _mail = context.mail().await;
        let link = Faults::new(Plan::default());
        let ports = context.rehearsal.ports();
        let source = ports.source.clone().map(|source| link.wrap(source));
        let cutover = Cutover::new(mesh(""), Ports { source, ..ports });
        for phase in [Phase::Switched, Phase::Idle, Phase::Switched, Phase::Finished] {
            if phase == Phase::Switched {
                context.arm().await;
            }
            link.partition(&Filter::new(">").unwrap(), SECOND * 7);
            let status = match phase {
                Phase::Switched => cutover.switch(NOBODY).await,
                Phase::Idle => cutover.rollback().await,
                _ => cutover.finish(NOBODY).await,
            };
            assert_complete(status, phase);
        }
    });
}

#[test]
fn publisher_returns_to_the_source_only_by_a_rollback() {
    scenario(async |context, _| {
        context.publish_two_events_in(Phase::Switched).await;
        // The source accepts events early in a switch, and early in a rollback.
        let source = context.rehearsal.source();
        source.restrict(&user("n1.shop"), Restrictions::default()).await.unwrap();
        let restarted = broker(context.rehearsal.connect(user("n1.shop")).unwrap());
        context.cut("n1.shop", Side::Target);
        let publish =
            async || [context.shop.publish("sold", &3).await, restarted.publish("sold", &4).await];
        assert!(publish().await.iter().all(Result::is_err));
        context.with_target(down()).rollback_unordered().await.unwrap();
        assert!(publish().await.iter().all(Result::is_ok));
    });
}

#[test]
fn lost_connection_also_revokes_the_newer_events_from_the_other_broker() {
    for older in [Side::Source, Side::Target] {
        scenario(async |context, cutover| {
            // The rehearsal's own connections never report a revocation.
            let mail = user("n1.mail");
            let (source, target) = (context.rehearsal.source(), context.rehearsal.target());
            let process = CutoverConnection::new(source.connect_live(mail.clone()).unwrap());
            let _mail = context.subscribe(process.connection(), context.mailed.clone()).await;
            context.arm().await;
            process.arm(target.connect_live(mail.clone()).unwrap()).unwrap();
            if let Side::Target = older {
                cutover.switch(NOBODY).await.unwrap();
            }

            context.publish(SLOW).await;
            context.publish(1).await;
            let (status, interrupted) = match older {
                Side::Source => (context.impatient().switch(NOBODY).await, source),
                Side::Target => (context.impatient().rollback().await, target),
            };
            assert_waits(status, &[Backlog; 2]);
            context.publish(2).await;
            context.clock.sleep(SECOND).await;
            interrupted.disconnect(&mail).await.unwrap();
            context.clock.sleep(SECOND * 15).await;
            context.assert_mailed(&[SLOW, 1, 2]).await;
        });
    }
}

#[test]
fn events_of_a_silent_process_are_not_overtaken_by_its_standby() {
    scenario(async |context, cutover| {
        let _active = context.mail().await;
        context.arm().await;
        context.publish(RETRYING).await;
        context.impatient().switch(NOBODY).await.unwrap();
        context.cut("n1.mail", Side::Target);
        let _standby = context.mail().await;
        context.publish(1).await;
        cutover.switch(NOBODY).await.unwrap();
        context.assert_mailed(&[RETRYING, 1]).await;
    });
}
