use std::time::Duration;

use mesh_core::identity::Responder;
use mesh_core::message::Headers;
use mesh_core::port::{Calls, ErrorKind, ServeOptions};

use super::*;
use crate::InMemoryFilterBroker;

struct RequestFixture {
    clock: Arc<ManualClock>,
    broker: InMemoryFilterBroker,
    caller: Connection,
    server: Connection,
}

impl RequestFixture {
    fn new() -> Self {
        let clock = Arc::new(ManualClock::new());
        let broker = InMemoryFilterBroker::seeded(clock.clone(), 1);
        Self {
            clock,
            caller: broker.connect(module("mail")),
            server: broker.connect(module("vault")),
            broker,
        }
    }

    async fn serve(&self, connection: &Connection) -> Calls {
        let requests = connection.requests().unwrap();
        let tool = filter("mesh.tools.vault.open");
        requests.serve(tool, ServeOptions::default()).await.unwrap()
    }

    async fn wait_for_pending(&self, count: usize) {
        while self.broker.statistics().pending_requests != count {
            tokio::task::yield_now().await;
        }
    }

    async fn request(&self, timeout: Duration) -> Result<Message, ErrorKind> {
        self.request_with_body("q", timeout).await
    }

    async fn request_with_body(
        &self,
        body: &'static str,
        timeout: Duration,
    ) -> Result<Message, ErrorKind> {
        let requests = self.caller.requests().unwrap();
        let request = message("mesh.tools.vault.open", body);
        let reply = requests.request(vault(), request, timeout).await;
        reply.map_err(|error| error.kind())
    }
}

fn vault() -> Responder {
    Responder::Module(ModuleName::new("vault").unwrap())
}

const TIMEOUT: Duration = Duration::from_millis(5);

#[tokio::test]
async fn unanswered_requests_release_their_resources() {
    let fixture = Arc::new(RequestFixture::new());
    let mut calls = fixture.serve(&fixture.server).await;
    let mut tasks = Vec::new();
    for _ in 0..2_000 {
        let fixture = Arc::clone(&fixture);
        tasks.push(tokio::spawn(async move { fixture.request(TIMEOUT).await }));
    }
    fixture.wait_for_pending(2_000).await;
    for task in tasks.iter().step_by(100) {
        task.abort();
    }
    fixture.wait_for_pending(1_980).await;
    fixture.clock.advance(TIMEOUT);
    let mut timed_out = 0;
    let mut dropped = 0;
    for task in tasks {
        match task.await {
            Ok(reply) => {
                assert_eq!(reply.unwrap_err(), ErrorKind::TimedOut);
                timed_out += 1;
            }
            Err(error) => {
                assert!(error.is_cancelled());
                dropped += 1;
            }
        }
    }
    assert_eq!((timed_out, dropped), (1_980, 20));
    assert_eq!(fixture.broker.statistics().pending_requests, 0);
    assert_eq!(fixture.broker.statistics().subscriptions, 1);
    assert_eq!(fixture.clock.sleepers(), 0);

    // A late reply is counted and does not complete the next request.
    let late = calls.next().await.unwrap().unwrap();
    late.reply(Headers::default(), "late".into()).await.unwrap();
    assert_eq!(fixture.broker.statistics().late_replies, 1);
    let (reply, ()) = tokio::join!(fixture.request_with_body("last", TIMEOUT), async {
        // Skip the expired requests and the `Lagged` error for those that did not fit.
        loop {
            let Ok(call) = calls.next().await.unwrap() else {
                continue;
            };
            if &call.message().payload()[..] == b"last" {
                let reply = call.reply(Headers::default(), "in time".into());
                return reply.await.unwrap();
            }
        }
    });
    assert_eq!(&reply.unwrap().payload()[..], b"in time");
}

#[tokio::test]
async fn unread_requests_move_to_other_responder_on_close() {
    let fixture = RequestFixture::new();
    let mut first = fixture.serve(&fixture.server).await;
    let pending = fixture.request(TIMEOUT);
    let mut pending = Box::pin(pending);
    assert!(poll(&mut pending).is_pending());
    let other = fixture.broker.connect(module("vault"));
    let mut second = fixture.serve(&other).await;
    let report = fixture.server.transport().close(TIMEOUT).await;
    assert_eq!(report.released, 1);
    assert!(first.next().await.is_none());
    let call = second.next().await.unwrap().unwrap();
    assert_eq!(call.caller(), Some(&module("mail")));
    call.reply(Headers::default(), "yes".into()).await.unwrap();
    assert!(pending.await.is_ok());

    // Without another responder, the request fails immediately.
    let mut pending = Box::pin(fixture.request(TIMEOUT));
    assert!(poll(&mut pending).is_pending());
    drop(second);
    assert_eq!(pending.await, Err(ErrorKind::NoResponders));
}

#[tokio::test]
async fn reply_addresses_are_derived_from_seed() {
    let mut replies = Vec::new();
    for _ in 0..2 {
        let fixture = RequestFixture::new();
        let mut calls = fixture.serve(&fixture.server).await;
        for _ in 0..2 {
            let mut pending = Box::pin(fixture.request(TIMEOUT));
            assert!(poll(&mut pending).is_pending());
            let call = calls.next().await.unwrap().unwrap();
            replies.push(call.message().reply().unwrap().clone());
        }
    }
    assert_eq!(replies[..2], replies[2..]);
    assert_ne!(replies[0], replies[1]);
    assert!(replies[0].as_str().starts_with("_INBOX.mail.n1.vault."));
}

#[tokio::test]
async fn only_unread_requests_are_reassigned() {
    let fixture = Arc::new(RequestFixture::new());
    let mut first = fixture.serve(&fixture.server).await;
    let mut tasks = Vec::new();
    for _ in 0..5 {
        let fixture = Arc::clone(&fixture);
        tasks.push(tokio::spawn(async move { fixture.request(TIMEOUT).await }));
    }
    fixture.wait_for_pending(5).await;
    let read = first.next().await.unwrap().unwrap();
    let other = fixture.broker.connect(module("vault"));
    let mut second = fixture.serve(&other).await;
    assert_eq!(fixture.server.transport().close(TIMEOUT).await.released, 4);
    drop((read, first));
    for _ in 0..4 {
        let call = try_next(&mut second).await.unwrap().unwrap();
        call.reply(Headers::default(), "yes".into()).await.unwrap();
    }
    fixture.wait_for_pending(1).await;
    fixture.clock.advance(TIMEOUT);
    let mut succeeded = 0;
    for task in tasks {
        succeeded += usize::from(task.await.unwrap().is_ok());
    }
    assert_eq!(succeeded, 4, "only the request that was read and dropped times out");
}

#[tokio::test]
async fn reassigned_request_keeps_original_arrival_time() {
    let fixture = RequestFixture::new();
    let _first = fixture.serve(&fixture.server).await;
    let mut pending = Box::pin(fixture.request(TIMEOUT));
    assert!(poll(&mut pending).is_pending());
    let other = fixture.broker.connect(module("vault"));
    let mut second = fixture.serve(&other).await;
    fixture.clock.advance(TIMEOUT / 2);
    fixture.server.transport().close(TIMEOUT).await;
    fixture.clock.advance(TIMEOUT / 4);
    let call = second.next().await.unwrap().unwrap();
    assert_eq!(call.received_at(), Some(Duration::ZERO));
}

#[tokio::test]
async fn close_fails_pending_requests_in_send_order() {
    let fixture = Arc::new(RequestFixture::new());
    let _calls = fixture.serve(&fixture.server).await;
    let failed = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let mut tasks = Vec::new();
    for number in 0..100 {
        let fixture = Arc::clone(&fixture);
        let failed = Arc::clone(&failed);
        tasks.push(tokio::spawn(async move {
            let error = fixture.request(Duration::from_secs(60)).await.unwrap_err();
            failed.lock().push((number, error));
        }));
    }
    fixture.wait_for_pending(100).await;
    fixture.caller.transport().close(Duration::ZERO).await;
    for task in tasks {
        task.await.unwrap();
    }
    let expected: Vec<_> = (0..100).map(|number| (number, ErrorKind::Closed)).collect();
    assert_eq!(*failed.lock(), expected);
}
