//! A rule of LavinMQ that RabbitMQ does not enforce: a client may settle only a delivery that it
//! holds, even with the tag 0, which means "all".

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use mesh_admin::dead_letters::{self, Selection};
use mesh_admin::standalone::{self, Discard, Registration};
use mesh_core::port::Reason;
use mesh_manifest::ModuleManifest;
use mesh_sdk::Endpoint;
use mesh_tests::amqp::{TIMEOUT, account, ack, append, consume, events_of, receive};
use mesh_tests::servers::Port;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// The channel and tag of each delivery that one connection has not settled.
#[derive(Default)]
struct Unsettled(BTreeSet<(u16, u64)>);

impl Unsettled {
    /// Applies the payload of a method frame. Returns `false` if LavinMQ would refuse it.
    fn apply(&mut self, channel: u16, payload: &[u8]) -> bool {
        let tag = |bytes: &[u8]| u64::from_be_bytes(*bytes.first_chunk().unwrap());
        let (tag, is_multiple) = match payload {
            // basic.deliver, and basic.get-ok
            [0, 60, 0, 60, length, rest @ ..] => {
                return self.0.insert((channel, tag(&rest[usize::from(*length)..])));
            }
            [0, 60, 0, 71, rest @ ..] => return self.0.insert((channel, tag(rest))),
            // basic.ack and basic.nack, and basic.reject
            [0, 60, 0, 80 | 120, rest @ ..] => (tag(rest), rest[8] & 1 == 1),
            [0, 60, 0, 90, rest @ ..] => (tag(rest), false),
            _ => return true,
        };
        let is_held = tag == 0 || self.0.contains(&(channel, tag));
        let first = (channel, if is_multiple { 0 } else { tag });
        let last = (channel, if tag == 0 { u64::MAX } else { tag });
        self.0.extract_if(first..=last, |_| true).count() > 0 && is_held
    }
}

/// Forwards one connection, and counts the frames that break the rule.
async fn proxy(mut client: TcpStream, broker: SocketAddr, violations: Arc<Mutex<u32>>) {
    let mut server = TcpStream::connect(broker).await.unwrap();
    let mut protocol_header = [0; 8];
    client.read_exact(&mut protocol_header).await.unwrap();
    server.write_all(&protocol_header).await.unwrap();
    let unsettled = Mutex::<Unsettled>::default();
    let forward =
        async |mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, is_client: bool| -> io::Result<()> {
            loop {
                let mut header = [0; 7];
                from.read_exact(&mut header).await?;
                let size = u32::from_be_bytes(*header.last_chunk().unwrap());
                let mut payload = vec![0; size as usize + 1];
                from.read_exact(&mut payload).await?;
                // The broker's own acknowledgements are publisher confirms.
                if let [1, high, low, ..] = header
                    && !unsettled.lock().apply(u16::from_be_bytes([high, low]), &payload)
                {
                    *violations.lock() += u32::from(is_client);
                }
                to.write_all(&[&header[..], &payload].concat()).await?;
            }
        };
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let _ = tokio::try_join!(
        forward(from_client, to_server, true),
        forward(from_server, to_client, false)
    );
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn clients_with_a_url_settle_only_what_they_hold() {
    let port = Port::reserve().unwrap();
    let broker = port.address();
    let server = RabbitServer::launch(RabbitConfig::new().plain_listener(broker)).await.unwrap();
    let fixture = Fixture::empty(&server).await;
    fixture.add(account("u").all_permissions()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, vhost) = (listener.local_addr().unwrap(), fixture.host.name());
    let endpoint: Endpoint = format!("amqp://u:secret%20of%20u@{address}/{vhost}").parse().unwrap();
    let violations = Arc::<Mutex<u32>>::default();
    let count = Arc::clone(&violations);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(proxy(client, broker, Arc::clone(&count)));
        }
    });

    let endpoint = endpoint.into_standalone(standalone::controller());
    let bus = mesh_sdk::connect_endpoint(endpoint).await.unwrap();
    let manifest = "name = 'stock'\nversion = '1'\nconsumes = ['mail.sent']";
    let manifest = ModuleManifest::parse("", manifest).unwrap();
    let _registration = Registration::create(&bus, &manifest).await.unwrap();
    let mut deliveries = consume(&bus, events_of("standalone_stock")).await;
    let mut held = Vec::new();
    for _ in 0..8 {
        append(&bus, EVENT, "1").await;
        held.push(receive(&mut deliveries).await);
    }
    // The acknowledgements before this event form a batch.
    held.remove(4).terminate(Reason::new("invalid")).await.unwrap();
    for delivery in held {
        ack(delivery).await;
    }
    drop(deliveries);
    dead_letters::list(&bus, &Selection::default(), drop).await.unwrap();
    standalone::status(&bus, None).await.unwrap();
    // This removes the registry's only name, so the status then reads an empty one.
    wait_until(async || standalone::remove_consumer(&bus, &manifest.name, Discard::Refuse).await)
        .await;
    standalone::status(&bus, None).await.unwrap();
    bus.transport().close(TIMEOUT).await;
    assert_eq!(*violations.lock(), 0);
}
