//! Concurrent requests with random outcomes.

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
    Cancel,
    NoResponders,
}

fn scenario() -> impl Strategy<Value = Scenario> {
    use Scenario::{Cancel, DuplicateReply, ErrorReply, LateReply, NoResponders, Reply};
    select(vec![Reply, DuplicateReply, ErrorReply, LateReply, Cancel, NoResponders])
}

#[tokio::main(flavor = "current_thread")]
async fn check_requests(network: &Network, scenarios: &[Scenario]) {
    let options = LocalOptions { random: Arc::new(SeededRandom::new(1)), ..Default::default() };
    let timeout = options.timeout;
    let client = Client::new(realm("acme.com"), network.local.connect(), options).await.unwrap();
    let mut requests = network.subscribe(COUNT_TOPIC).await;
    let idle = network.resources().await;
    let mut calls = Vec::new();
    for &scenario in scenarios {
        if scenario == Scenario::NoResponders {
            let result = poll_now(client.request(&path("a.accepts.b"), &RawJson::NULL)).await;
            assert!(matches!(result, Some(Err(LocalError::NoResponders { .. }))), "{result:?}");
        } else {
            calls.push((scenario, spawn(&client, "null"), next(&mut requests).await));
        }
    }
    for (n, (scenario, call, request)) in calls.iter().enumerate() {
        match scenario {
            Scenario::Reply => network.reply(request, &n.to_string()).await,
            Scenario::DuplicateReply => {
                network.reply(request, &n.to_string()).await;
                network.reply(request, "-1").await;
            }
            Scenario::ErrorReply => network.reply(request, r#"{"error":{"code":"E"}}"#).await,
            Scenario::Cancel => call.abort(),
            Scenario::LateReply | Scenario::NoResponders => {}
        }
    }
    network.clock.advance(timeout).await;
    for (n, (scenario, call, request)) in calls.into_iter().enumerate() {
        if scenario == Scenario::LateReply {
            network.reply(&request, "-1").await;
        }
        match (scenario, poll_now(call).await.expect("the request is still pending")) {
            (Scenario::Reply | Scenario::DuplicateReply, Ok(Ok(body))) => {
                assert_eq!(body.as_str(), n.to_string());
            }
            (Scenario::ErrorReply, Ok(Err(LocalError::Failed(error)))) => {
                assert_eq!(error.code, "E");
            }
            (Scenario::LateReply, Ok(Err(LocalError::TimedOut))) => {}
            (Scenario::Cancel, Err(error)) => assert!(error.is_cancelled()),
            unexpected => panic!("request {n}: {unexpected:?}"),
        }
    }
    assert_eq!((network.resources().await, client.counts().pending), (idle, 0));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn requests_complete_once_and_leave_no_state(
        scenarios in prop::collection::vec(scenario(), 1..40),
    ) {
        for network in Network::all_variants() {
            check_requests(&network, &scenarios);
        }
    }
}
