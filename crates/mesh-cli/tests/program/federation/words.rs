//! What is said of trouble, and to whom.

use std::time::{Duration, Instant};

use super::{Bed, GONE, Process, ask, mesh, text};

#[tokio::test(flavor = "multi_thread")]
async fn another_realm_is_not_told_the_brokers_words() {
    let bed = Bed::raise("federation-words").await;
    let _gateways = [0, 1].map(|which| Process::serve(&bed.file(which, "gateway.toml")));
    let (_, lines, _) = ask(&bed, 0, &["watch", "matrix://shop.example/stock.emits.secret"]);
    let refused = &lines[0]["refused"];
    assert_eq!(refused["code"], "MX.SUB.UNAVAILABLE");
    assert_eq!(refused["message"], "it can't be done now; trying again may help");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_does_not_say_where_events_are_missing() {
    let bed = Bed::raise("federation-missing").await;
    let _gateways = [0, 1].map(|which| Process::serve(&bed.file(which, "gateway.toml")));
    let file = bed.file(0, "person.json");
    let mut watch = Process::plain(&[
        "federation",
        "watch",
        GONE,
        "--realm",
        "acme.com",
        "--credential",
        &file,
    ]);
    assert!(watch.text().starts_with("# watching"));
    let (_, leases, _) = ask(&bed, 1, &["leases"]);
    ask(&bed, 1, &["leases", "--evict", leases[0]["id"].as_str().unwrap()]);
    assert_eq!(watch.text(), "# events may be missing\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn guards_tell_that_listening_was_interrupted_and_why() {
    let (inside, backbone) =
        (Bed::raise("federation-in").await, Bed::raise("federation-out").await);
    std::fs::copy(backbone.file(0, "backbone.json"), inside.file(0, "backbone.json")).unwrap();
    let _gateway = Process::serve(&inside.file(0, "gateway.toml"));
    let file = inside.file(0, "person.json");
    let until = |words: &str| {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let run = mesh(&["federation", "guards", "--realm", "acme.com", "--credential", &file]);
            if text(&run.stdout).contains(words) {
                break;
            }
            assert!(Instant::now() < deadline, "{words}: {run:?}");
        }
        let (_, lines, _) = ask(&inside, 0, &["guards"]);
        lines[0]["ears"]
            .as_array()
            .unwrap()
            .iter()
            .find(|ear| ear["on"] == "backbone")
            .unwrap()
            .clone()
    };
    backbone.server.server().stop().await.unwrap();
    assert!(until("    why: ")["why"].is_string());
    backbone.server.server().start().await.unwrap();
    let ear = until(", interrupted once");
    assert!(ear["interrupted"] == 1 && ear["ended"] == 0, "{ear}");
}
