//! Faults that the conformance suite cannot inject: a broker that dies, a broker that sends invalid
//! frames, and a client that stops reading.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a failing helper fails the test")]

mod broker;
mod link;
mod transport;
mod wire;

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::port::{
    Connection, ConnectionState, ErrorKind, PublishOptions, ReceiveError, SubscribeOptions,
};
use mesh_testkit::expect::{expect_message, expect_receive_error, expect_soon};
use mesh_testkit::fixtures::{filter, message, module};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use broker::TinyBroker;
use wire::Head;

async fn connect(broker: SocketAddr, name: &str) -> Connection {
    transport::connect(broker, module("n1", name)).await.unwrap()
}

#[tokio::test]
async fn pending_call_fails_when_the_broker_dies() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mail = connect(listener.local_addr().unwrap(), "mail").await;
    let (mut broker, _) = listener.accept().await.unwrap();
    let disconnect = async {
        let mut first = [0; 4];
        broker.read_exact(&mut first).await.unwrap();
        drop(broker);
    };
    let sending = mail.transport().publish(message("test.a", ""), PublishOptions::default());
    let (sent, ()) = tokio::join!(expect_soon("the call to fail", sending), disconnect);
    assert_eq!(sent.unwrap_err().kind(), ErrorKind::Disconnected);
    let error = mail.transport().flush(Duration::from_secs(1)).await.unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Disconnected, false));
    let state = mail.transport().states().next().await;
    assert!(matches!(state, Some(ConnectionState::Disconnected(_))), "{state:?}");
}

/// A frame that is queued just as the writer stops would otherwise never get a reply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_that_races_with_a_disconnect_fails() {
    for _ in 0..500 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mail = connect(listener.local_addr().unwrap(), "mail").await;
        let (broker, _) = listener.accept().await.unwrap();
        let disconnect = tokio::spawn(async move { drop(broker) });
        let error = loop {
            match mail.transport().flush(Duration::from_secs(20)).await {
                Ok(()) => {}
                Err(error) => break error,
            }
        };
        assert_eq!(error.kind(), ErrorKind::Disconnected);
        disconnect.await.unwrap();
    }
}

/// The conformance suite covers this case only for transports that declare `ReceiverCheck`.
#[tokio::test]
async fn cancelled_subscribe_leaves_no_subscription() {
    for polls in 1..9 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mail = connect(listener.local_addr().unwrap(), "mail").await;
        let (mut broker, _) = listener.accept().await.unwrap();
        {
            let subscribing = mail.transport().subscribe(filter("test.a"), Default::default());
            let mut subscribing = pin!(subscribing);
            for poll in 0..polls {
                if poll > 0 {
                    tokio::task::yield_now().await;
                }
                assert!(
                    subscribing.as_mut().now_or_never().is_none(),
                    "the broker has not replied"
                );
            }
        }
        let mut active = HashSet::new();
        let replying = async {
            loop {
                match wire::read(&mut broker).await.unwrap().head {
                    Head::Subscribe { sid, .. } => drop(active.insert(sid)),
                    Head::Unsubscribe { sid } => {
                        active.remove(&sid);
                        continue;
                    }
                    _ => {}
                }
                wire::write(&mut broker, &Head::Done.into()).await.unwrap();
            }
        };
        tokio::select! {
            flushed = mail.transport().flush(Duration::from_secs(10)) => flushed.unwrap(),
            () = replying => {}
        }
        assert!(active.is_empty(), "subscriptions {active:?} remain after {polls} polls");
    }
}

#[tokio::test]
async fn invalid_frame_closes_the_connection() {
    for frame in [&[0xff; 8][..], b"\0\0\0\x02{}\0\0\0\0", b"\0\0\0\x06\"Done\"\0\0\0\0"] {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mail = connect(listener.local_addr().unwrap(), "mail").await;
        let (mut broker, _) = listener.accept().await.unwrap();
        broker.write_all(frame).await.unwrap();
        let mut states = mail.transport().states();
        while let Some(state) = expect_soon("a state change", states.next()).await {
            if let ConnectionState::Disconnected(error) = state {
                assert_eq!(error.kind(), ErrorKind::Disconnected);
                break;
            }
        }
        let mut rest = Vec::new();
        let _ = expect_soon("the socket to close", broker.read_to_end(&mut rest)).await;
    }
}

#[tokio::test]
async fn slow_consumer_is_disconnected_without_affecting_others() {
    const LARGE: usize = 256 * 1024;
    let broker = TinyBroker::start().await.unwrap();
    let mut stuck = TcpStream::connect(broker.address()).await.unwrap();
    let head = Head::Subscribe { sid: 0, subject: "test.a".to_owned() };
    wire::write(&mut stuck, &head.into()).await.unwrap();
    assert!(matches!(wire::read(&mut stuck).await.unwrap().head, Head::Done));

    let mail = connect(broker.address(), "mail").await;
    let shop = connect(broker.address(), "shop").await;
    let subscribing = mail.transport().subscribe(filter("test.a"), SubscribeOptions::default());
    let mut subscription = subscribing.await.unwrap();
    let body = "x".repeat(LARGE);
    // More than the broker and the socket can buffer for one client.
    for _ in 0..400 {
        let sending = shop.transport().publish(message("test.a", &body), PublishOptions::default());
        sending.await.unwrap();
        assert_eq!(expect_message(&mut subscription).await.payload().len(), LARGE);
    }
    let disconnected = async { while wire::read(&mut stuck).await.is_ok() {} };
    expect_soon("the slow consumer to be disconnected", disconnected).await;

    drop(broker);
    let ended = expect_receive_error(&mut subscription).await;
    assert!(matches!(ended, ReceiveError::Ended(_)), "{ended:?}");
}
