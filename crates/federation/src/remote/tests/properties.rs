//! Concurrent calls with random outcomes.

use mesh_core::mx::{ReplyMetadata, ReplyRoute};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::SeededRandom;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Scenario {
    Reply,
    DuplicateReply,
    ErrorReply,
    LateReply,
    ForgedReply,
    Cancel,
}

fn scenario() -> impl Strategy<Value = (Scenario, Profile)> {
    use Scenario::{Cancel, DuplicateReply, ErrorReply, ForgedReply, LateReply, Reply};
    let scenarios = vec![Reply, DuplicateReply, ErrorReply, LateReply, ForgedReply, Cancel];
    (select(scenarios), select(vec![Profile::MxEnv1, Profile::Matrix3]))
}

/// Encodes a reply with its own message ID, so that the replay guard does not drop it.
fn extra_reply(request: &Message, profile: Profile, n: usize) -> String {
    let route = ReplyRoute::for_request(&decode_envelope(request), profile).unwrap();
    String::from_utf8(route.encode_ok(&ReplyMetadata::new(format!("extra-{n}"), 1), &json("-1")))
        .unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn check_calls(scenarios: &[(Scenario, Profile)]) {
    let options = RealmOptions { random: Arc::new(SeededRandom::new(1)), ..Default::default() };
    let timeout = options.timeout;
    let (network, client, mut peer) = setup(options).await;
    let idle = network.resources().await;
    let mut calls = Vec::new();
    for &(scenario, profile) in scenarios {
        let call = call(&client, CallOptions { profile: Some(profile), ..Default::default() });
        calls.push((scenario, profile, call, peer.next().await));
    }
    for (n, (scenario, profile, call, request)) in calls.iter().enumerate() {
        match scenario {
            Scenario::Reply => peer.reply(request, Ok(&n.to_string())).await,
            Scenario::DuplicateReply => {
                peer.reply(request, Ok(&n.to_string())).await;
                peer.send(extra_reply(request, *profile, n)).await;
            }
            Scenario::ErrorReply => peer.reply(request, Err("STOCK.NONE")).await,
            Scenario::ForgedReply => {
                peer.send(extra_reply(request, *profile, n).replace("shop", "attacker")).await;
            }
            Scenario::Cancel => call.abort(),
            Scenario::LateReply => {}
        }
    }
    network.clock.advance(timeout).await;
    for (n, (scenario, _, call, request)) in calls.into_iter().enumerate() {
        if scenario == Scenario::LateReply {
            peer.reply(&request, Ok("-1")).await;
        }
        match (scenario, poll_now(call).await.expect("the call is still pending")) {
            (Scenario::Reply | Scenario::DuplicateReply, Ok(Ok(body))) => {
                assert_eq!(body.as_str(), n.to_string());
            }
            (Scenario::ErrorReply, Ok(Err(RemoteError::Refused { code, .. }))) => {
                assert_eq!(code, "STOCK.NONE");
            }
            (Scenario::LateReply | Scenario::ForgedReply, Ok(Err(RemoteError::TimedOut))) => {}
            (Scenario::Cancel, Err(error)) => assert!(error.is_cancelled()),
            unexpected => panic!("call {n}: {unexpected:?}"),
        }
    }
    let forged = scenarios.iter().filter(|(scenario, _)| *scenario == Scenario::ForgedReply);
    let counts = client.pending_requests().counts();
    assert_eq!((counts.pending, counts.wrong_realm), (0, forged.count() as u64));
    assert_eq!(network.resources().await, idle);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn calls_complete_once_and_leave_no_state(scenarios in prop::collection::vec(scenario(), 1..40)) {
        check_calls(&scenarios);
    }
}
