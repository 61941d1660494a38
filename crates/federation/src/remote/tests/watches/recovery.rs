//! Recovery of a watch from random sequences of lease failures.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::SeededRandom;

/// Shorter than the call timeout, so that the peer can reply in time.
const TICK: Duration = Duration::from_secs(7);

/// An action of the peer. The first three wait for its next lease request.
#[derive(Debug, Clone, Copy)]
enum Step {
    Grant,
    Refuse(&'static str),
    Ignore,
    Event,
    Notice(&'static str),
    Wait,
}

const STEPS: &[Step] = &[
    Step::Grant,
    Step::Refuse("MX.SUB.NOT_FOUND"),
    Step::Refuse("MX.SUB.UNAVAILABLE"),
    Step::Ignore,
    Step::Event,
    Step::Notice(r#"{"kind":"ended","reason":"evicted"}"#),
    Step::Notice(r#"{"kind":"missed","atLeast":1}"#),
    Step::Wait,
];

#[tokio::main(flavor = "current_thread")]
async fn check_recovery(seed: u64, steps: &[Step]) {
    let resubscribe_timeout = 1_000_000 * SECOND;
    let random = Arc::new(SeededRandom::new(seed));
    let options = RealmOptions { resubscribe_timeout, random, ..Default::default() };
    let mut test = WatchFixture::new(options).await;
    let mut sent = 0;
    for step in steps {
        match *step {
            Step::Event => {
                test.event(&sent.to_string()).await;
                sent += 1;
            }
            Step::Notice(body) => test.notice(body).await,
            Step::Wait => test.network.clock.advance(TICK).await,
            Step::Grant | Step::Refuse(_) | Step::Ignore => {
                let deadline = test.network.clock.monotonic() + 60 * SECOND;
                let request = loop {
                    if let Some(request) = test.peer.try_next().await {
                        break request;
                    }
                    assert!(test.network.clock.monotonic() < deadline, "no lease request in 60 s");
                    test.network.clock.advance(TICK).await;
                };
                match *step {
                    Step::Grant => grant(&test.network, &test.peer, &request, 60_000).await,
                    Step::Refuse(code) => test.peer.reply(&request, Err(code)).await,
                    _ => {}
                }
            }
        }
    }

    // The peer grants every request for two minutes.
    let mut lease_end = Duration::ZERO;
    for _ in 0..18 {
        test.network.clock.advance(TICK).await;
        while let Some(request) = test.peer.try_next().await {
            assert_ne!(decode_envelope(&request).to.path.message_name(), "unsubscribe");
            grant(&test.network, &test.peer, &request, 60_000).await;
            lease_end = test.network.clock.monotonic() + 60 * SECOND;
        }
    }
    assert!(test.watch.is_active() && lease_end > test.network.clock.monotonic());

    test.event(&sent.to_string()).await;
    let mut received = Vec::new();
    while let Some(item) = poll_now(test.watch.next()).await {
        match item {
            WatchEvent::Event(body) => received.push(body.decode::<u32>().unwrap()),
            WatchEvent::Missed { .. } => {}
            WatchEvent::Ended(end) => panic!("the watch ended: {end:?}"),
        }
    }
    assert_eq!(received, Vec::from_iter(0..=sent));

    drop(test.watch);
    let request = test.peer.next().await;
    assert_eq!(decode_envelope(&request).to.path.message_name(), "unsubscribe");
    test.peer.reply(&request, Ok("null")).await;
    assert_eq!(test.network.resources().await, test.idle);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn watch_recovers_and_delivers_each_event_once_in_order(
        seed in any::<u64>(),
        steps in prop::collection::vec(select(STEPS), 0..40),
    ) {
        check_recovery(seed, &steps);
    }
}
