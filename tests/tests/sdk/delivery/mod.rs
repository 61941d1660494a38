//! Delivery under restarts, crashes, slow handlers and broker failures, with the module in separate
//! processes on real brokers.

mod fixture;
mod module;

use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::event::Event;
use mesh_core::topology::StreamName;
use mesh_sdk::Broker;
use mesh_tests::amqp::assert_contains;
use mesh_tests::servers::PostgresServer;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use serde_json::json;

use self::fixture::{Fixture, Setup};
use self::module::{Job, Options, Record, Work};
use crate::sdk::backend::{Kind, Server};

const QUICK_RETRIES: &str = "max_attempts = 3\ninitial_delay = '10ms'";

/// Like `on_backends!`, but for NATS and RabbitMQ only, on a multi-threaded runtime.
macro_rules! on_servers {
    ($test:ident) => {
        mod $test {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn nats() {
                super::$test(super::Kind::Nats).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn amqp() {
                super::$test(super::Kind::Amqp).await;
            }
        }
    };
}

// Declared after the macro, which it uses.
mod flow;

fn slowed_by(delay: Duration) -> Options {
    Options { delay, ..Options::default() }
}

fn crash_first(number: u64) -> Work {
    if number == 0 { Work::Crash } else { Work::Take(5) }
}

on_servers!(full_tier_clean_restarts_use_no_attempts);
async fn full_tier_clean_restarts_use_no_attempts(kind: Kind) {
    // With a single attempt, any restart that used one would produce a dead letter.
    let setup = Setup { delivery: "max_attempts = 1", ..Setup::default() };
    let mut fixture = Fixture::start(kind, setup).await;
    fixture.publish(500, 0, |_| Work::Take(0)).await;
    for _ in 0..6 {
        let process = fixture.spawn(slowed_by(Duration::from_millis(500)));
        let runs = Broker::DEFAULT_CONCURRENCY + 1;
        fixture.run_until(|journal| journal.started_by.get(&process) >= Some(&runs)).await;
        fixture.stop().await;
    }
    fixture.spawn(Options::default());
    fixture.finish(500, &[]).await;
    assert_eq!(fixture.journal.runs(), 500);
}

on_servers!(only_the_crashing_event_is_dead_lettered);
async fn only_the_crashing_event_is_dead_lettered(kind: Kind) {
    let mut fixture = Fixture::start(kind, Setup::default()).await;
    fixture.publish(501, 0, crash_first).await;
    fixture.spawn(Options::default());
    let letters = fixture.finish(501, &[0]).await;
    assert_eq!((fixture.killed.len(), fixture.unexpected_repeats()), (3, vec![]));
    // RabbitMQ records only that the subscriber rejected the event.
    let reason =
        if kind == Kind::Nats { DeadLetterReason::Crashed } else { DeadLetterReason::Rejected };
    assert_eq!(letters[0].reason, reason);
}

on_servers!(full_tier_postgres_isolates_a_crashing_event_without_a_volume);
async fn full_tier_postgres_isolates_a_crashing_event_without_a_volume(kind: Kind) {
    let database = PostgresServer::launch().await.unwrap();
    let mut fixture = Fixture::start(kind, Setup::default()).await;
    fixture.publish(501, 0, crash_first).await;
    let postgres = Some(database.address());
    fixture.spawn(Options { own_store: true, postgres, ..Options::default() });
    fixture.finish(501, &[0]).await;
    assert_eq!((fixture.killed.len(), fixture.unexpected_repeats()), (3, vec![]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_rabbitmq_isolates_a_crashing_event_without_a_store() {
    let mut fixture = Fixture::start(Kind::Amqp, Setup::default()).await;
    fixture.publish(201, 0, crash_first).await;
    fixture.spawn(Options { memory_store: true, ..Options::default() });
    assert_eq!(fixture.finish(201, &[0]).await[0].reason, DeadLetterReason::MaxDeliver);
}

on_servers!(only_interrupted_runs_are_repeated_after_a_kill);
async fn only_interrupted_runs_are_repeated_after_a_kill(kind: Kind) {
    // The memory store shows that the check can fail.
    for memory_store in [false, true] {
        let mut fixture = Fixture::start(kind, Setup::default()).await;
        fixture.publish(100, 0, |_| Work::Take(0)).await;
        let process =
            fixture.spawn(Options { memory_store, ..slowed_by(Duration::from_secs(600)) });
        fixture.run_until_started(process).await;
        fixture.kill();
        fixture.spawn(Options { memory_store, ..Options::default() });
        fixture.finish(100, &[]).await;
        assert_eq!(fixture.unexpected_repeats().is_empty(), !memory_store);
    }
}

on_servers!(full_tier_lost_connections_use_no_attempts_and_repeat_no_handler);
async fn full_tier_lost_connections_use_no_attempts_and_repeat_no_handler(kind: Kind) {
    let setup = Setup { delivery: "max_attempts = 1", ..Setup::default() };
    let mut fixture = Fixture::start(kind, setup).await;
    fixture.publish(500, 0, |_| Work::Take(100)).await;
    fixture.spawn(Options::default());
    for reset in 1..=6 {
        fixture.run_until(|journal| journal.finished.len() >= reset * 50).await;
        match &fixture.backend.server {
            Server::Nats(server) => server.server().restart().await.unwrap(),
            _ => fixture.cut().await,
        }
    }
    fixture.finish(500, &[]).await;
    assert_eq!(fixture.journal.runs(), 500);
}

on_servers!(full_tier_hung_handlers_time_out_and_another_replica_takes_over);
async fn full_tier_hung_handlers_time_out_and_another_replica_takes_over(kind: Kind) {
    let delivery = "max_attempts = 50\ninitial_delay = '10ms'\nmax_delay = '10ms'";
    let mut fixture = Fixture::start(kind, Setup { delivery, ..Setup::default() }).await;
    fixture.publish(1000, 0, |_| Work::Take(0)).await;
    let handler_timeout = Some(Duration::from_millis(200));
    let hung = fixture.spawn(Options { handler_timeout, ..slowed_by(Duration::from_secs(600)) });
    fixture.run_until_started(hung).await;
    fixture.spawn(Options::default());
    fixture.run_until(|journal| journal.finished.len() == 1000).await;
    let report = fixture.stop().await;
    assert!(matches!(report, Some(Record::Closed { timed_out_handlers: 1.. })), "{report:?}");
    fixture.finish(1000, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_hung_replica_returns_what_it_read_ahead_before_the_handler_timeout() {
    let mut fixture = Fixture::start(Kind::Nats, Setup::default()).await;
    fixture.publish(3000, 0, |_| Work::Take(0)).await;
    let hung = fixture.spawn(slowed_by(Duration::from_secs(600)));
    fixture.run_until_started(hung).await;
    fixture.spawn(Options::default());
    fixture.run_until(|journal| journal.finished.len() == 3000 - 16).await;
    fixture.kill();
    fixture.finish(3000, &[]).await;
}

on_servers!(full_tier_fast_replica_takes_the_backlog_from_a_slow_one);
async fn full_tier_fast_replica_takes_the_backlog_from_a_slow_one(kind: Kind) {
    let mut fixture = Fixture::start(kind, Setup::default()).await;
    fixture.publish(600, 0, |_| Work::Take(0)).await;
    let slow = fixture.spawn(slowed_by(Duration::from_secs(3)));
    fixture.run_until_started(slow).await;
    fixture.spawn(Options::default());
    // The slow replica holds at most its prefetch on RabbitMQ.
    fixture.run_until(|journal| journal.finished.len() >= 600 - 80).await;
    assert!(fixture.journal.started_by[&slow] < 128, "{:?}", fixture.journal.started_by);
    fixture.stop().await;
    fixture.finish(600, &[]).await;
    assert_eq!(fixture.journal.runs(), 600);
}

on_servers!(failing_events_are_dead_lettered_after_max_attempts);
async fn failing_events_are_dead_lettered_after_max_attempts(kind: Kind) {
    let setup = Setup { delivery: QUICK_RETRIES, ..Setup::default() };
    let mut fixture = Fixture::start(kind, setup).await;
    if kind == Kind::Amqp {
        // A classic queue does not count deliveries.
        fixture.replace_queue(json!({ "x-queue-type": "classic" })).await;
    }
    fixture.publish(101, 0, |_| Work::Fail).await;
    fixture.spawn(Options::default());
    let letters = fixture.finish(101, &Vec::from_iter(0..101)).await;
    assert_eq!(fixture.journal.runs(), 3 * 101);
    if kind == Kind::Nats {
        let error = letters[0].error.as_ref().unwrap();
        assert_eq!((error.as_str(), error.attempts()), ("max-attempts: injected", Some(3)));
    }
}

on_servers!(largest_event_is_delivered_and_dead_lettered_whole);
async fn largest_event_is_delivered_and_dead_lettered_whole(kind: Kind) {
    let setup = Setup { delivery: "max_attempts = 1", ..Setup::default() };
    let mut fixture = Fixture::start(kind, setup).await;
    let empty = Job { number: 0, work: Work::Fail, padding: String::new() };
    let padding = Event::MAX_DATA_BYTES - serde_json::to_vec(&empty).unwrap().len();
    let too_large = Job { padding: "x".repeat(padding + 1), ..empty };
    let error = fixture.mail.publish("sent", &too_large).await.unwrap_err();
    assert_contains(&error, "921601 bytes, the limit is 921600");
    fixture.publish(1, padding, |_| Work::Fail).await;
    fixture.spawn(Options::default());
    fixture.finish(1, &[0]).await;
}

on_servers!(full_tier_no_event_is_lost_in_restarts_crashes_and_broker_kills);
async fn full_tier_no_event_is_lost_in_restarts_crashes_and_broker_kills(kind: Kind) {
    const EVENTS: u64 = 100_000;
    const STREAM_BYTES: u64 = 5 << 20;
    fn work(number: u64) -> Work {
        match number {
            _ if number % 20_000 == 10_001 => Work::Crash,
            _ if number % 1000 == 2 => Work::Fail,
            _ if number % 100 == 3 => Work::FailOnce,
            _ if number % 1000 == 4 => Work::Take(1000),
            _ => Work::Take(0),
        }
    }
    let rabbit = match kind {
        Kind::Amqp => Some(RabbitServer::launch(RabbitConfig::new()).await.unwrap()),
        _ => None,
    };
    let setup = Setup {
        delivery: QUICK_RETRIES,
        stream_bytes: Some(STREAM_BYTES),
        rabbit: rabbit.as_ref(),
    };
    let mut fixture = Fixture::start(kind, setup).await;
    fixture.spawn(Options::default());
    fixture.spawn(Options::default());
    let publisher = tokio::spawn(fixture.publish(EVENTS, 300, work));
    // Twenty clean restarts, and a broker kill after every fourth.
    for restart in 1..=20 {
        fixture.run_until(|journal| journal.finished.len() >= restart * 4500).await;
        while fixture.stop().await.is_none() {
            fixture.spawn(Options::default());
        }
        let process = fixture.spawn(Options::default());
        if restart % 4 == 0 {
            fixture.run_until_started(process).await;
            if let Some(rabbit) = &rabbit {
                rabbit.kill().unwrap();
                rabbit.start().await.unwrap();
            } else if let Server::Nats(server) = &fixture.backend.server {
                server.server().kill().unwrap();
                server.server().start().await.unwrap();
            }
        }
    }
    let bad = (0..EVENTS).filter(|number| matches!(work(*number), Work::Crash | Work::Fail));
    let bad = Vec::from_iter(bad);
    fixture.run_until(|_| publisher.is_finished()).await;
    publisher.await.unwrap();
    if kind == Kind::Amqp {
        fixture.finish(EVENTS, &bad).await;
        assert_eq!((fixture.killed.len(), fixture.unexpected_repeats()), (15, vec![]));
    } else {
        // This stream fills within seconds, so the events of a killed process can be evicted.
        let letters = fixture.drain(bad.len()).await;
        for number in 0..EVENTS {
            let is_accounted_for = match letters.get(&number) {
                Some(letter) => letter.reason == DeadLetterReason::Evicted || bad.contains(&number),
                None => fixture.journal.finished.contains(&number),
            };
            assert!(is_accounted_for, "{number}: {:?}", letters.get(&number));
        }
        assert!(letters.len() < 1000 && fixture.killed.len() <= 15);
        assert_eq!(fixture.unexpected_repeats(), [0_u64; 0]);
        let admin = fixture.controller.administration().unwrap();
        let events = admin.inspect(StreamName::Events).await.unwrap().unwrap();
        assert!(events.bytes.unwrap() / events.messages * EVENTS >= 10 * STREAM_BYTES);
    }
}
