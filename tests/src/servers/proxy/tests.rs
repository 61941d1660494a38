use std::io::ErrorKind;
use std::time::{Duration, Instant};

use crate::servers::{Direction, Proxy};
use mesh_testkit::expect::expect_soon;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Both ends of a proxied connection.
struct Pair {
    client: TcpStream,
    server: TcpStream,
}

struct Fixture {
    proxy: Proxy,
    listener: TcpListener,
}

impl Fixture {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { proxy: Proxy::start(listener.local_addr().unwrap()).await.unwrap(), listener }
    }

    async fn pair(&self) -> Pair {
        let client = TcpStream::connect(self.proxy.address()).await.unwrap();
        let (server, _) = expect_soon("a connection", self.listener.accept()).await.unwrap();
        Pair { client, server }
    }
}

async fn assert_forwarded(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    from.write_all(bytes).await.unwrap();
    assert_receives(to, bytes).await;
}

async fn assert_receives(to: &mut TcpStream, bytes: &[u8]) {
    let mut read = vec![0; bytes.len()];
    expect_soon("bytes", to.read_exact(&mut read)).await.unwrap();
    assert_eq!(read, bytes);
}

async fn read_once(stream: &mut TcpStream) -> std::io::Result<usize> {
    expect_soon("the connection to close", stream.read(&mut [0; 64])).await
}

#[tokio::test]
async fn forwards_and_counts_both_directions() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    let large = vec![7; 300_000];
    assert_forwarded(&mut pair.client, &mut pair.server, b"hello").await;
    let (mut from, mut to) = (pair.server, pair.client);
    let writer = tokio::spawn(async move {
        from.write_all(&vec![7; 300_000]).await.unwrap();
        from
    });
    assert_receives(&mut to, &large).await;
    let traffic = fixture.proxy.traffic();
    assert_eq!((traffic.connections, traffic.to_server, traffic.to_client), (1, 5, 300_000));
    // A shutdown is forwarded too, and the other direction stays open.
    let mut from = writer.await.unwrap();
    from.shutdown().await.unwrap();
    assert_eq!(read_once(&mut to).await.unwrap(), 0);
    assert_forwarded(&mut to, &mut from, b"still").await;
}

#[tokio::test]
async fn cut_resets_open_connections_and_accepts_new_ones() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    assert_forwarded(&mut pair.client, &mut pair.server, b"x").await;
    expect_soon("the cut", fixture.proxy.cut()).await;
    assert_eq!(read_once(&mut pair.client).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(read_once(&mut pair.server).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    let mut second = fixture.pair().await;
    assert_forwarded(&mut second.client, &mut second.server, b"x").await;
    assert_eq!(fixture.proxy.traffic().connections, 2);
}

#[tokio::test]
async fn refuse_affects_only_new_connections() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    fixture.proxy.refuse(true).await.unwrap();
    fixture.proxy.refuse(true).await.unwrap();
    let refused = TcpStream::connect(fixture.proxy.address()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    assert_forwarded(&mut pair.client, &mut pair.server, b"x").await;
    fixture.proxy.refuse(false).await.unwrap();
    let mut second = fixture.pair().await;
    assert_forwarded(&mut second.client, &mut second.server, b"x").await;
}

#[tokio::test]
async fn stall_blocks_only_one_direction() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    assert_forwarded(&mut pair.client, &mut pair.server, b"before").await;
    fixture.proxy.stall(Direction::ToServer);
    pair.client.write_all(b"held").await.unwrap();
    // Traffic in the other direction shows that the proxy is not just slow.
    for _ in 0..50 {
        assert_forwarded(&mut pair.server, &mut pair.client, b"back").await;
    }
    assert_eq!(fixture.proxy.traffic().to_server, 6);
    let error = pair.server.try_read(&mut [0; 8]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    fixture.proxy.resume();
    assert_receives(&mut pair.server, b"held").await;
}

#[tokio::test]
async fn stall_applies_backpressure() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    assert_forwarded(&mut pair.client, &mut pair.server, b"x").await;
    fixture.proxy.stall(Direction::ToServer);
    // This is much larger than the kernel's buffers, so the writer must block.
    let large = vec![1; 64 * 1024 * 1024];
    let mut written = 0;
    let fill_buffers = async {
        loop {
            written += pair.client.write(&large[written..]).await.unwrap();
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(1), fill_buffers).await.is_err());
    assert!(written < large.len() / 2, "{written}");
    fixture.proxy.cut().await;
    assert!(pair.client.write_all(&large).await.is_err());
}

#[tokio::test]
async fn half_close_closes_only_one_direction() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    assert_forwarded(&mut pair.client, &mut pair.server, b"x").await;
    fixture.proxy.half_close(Direction::ToClient);
    assert_eq!(read_once(&mut pair.client).await.unwrap(), 0);
    assert_forwarded(&mut pair.client, &mut pair.server, b"still").await;
    // A later connection is not affected.
    let mut second = fixture.pair().await;
    assert_forwarded(&mut second.server, &mut second.client, b"x").await;
}

#[tokio::test]
async fn delay_applies_in_both_directions() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    let delay = Duration::from_millis(150);
    fixture.proxy.delay(delay);
    let started = Instant::now();
    assert_forwarded(&mut pair.client, &mut pair.server, b"there").await;
    assert_forwarded(&mut pair.server, &mut pair.client, b"and back").await;
    assert!(started.elapsed() >= 2 * delay);
}

#[tokio::test]
async fn set_target_redirects_new_connections() {
    let fixture = Fixture::new().await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    fixture.proxy.set_target(other.local_addr().unwrap());
    let mut client = TcpStream::connect(fixture.proxy.address()).await.unwrap();
    let (mut server, _) = expect_soon("a connection", other.accept()).await.unwrap();
    assert_forwarded(&mut client, &mut server, b"x").await;
    drop(other);
    let mut client = TcpStream::connect(fixture.proxy.address()).await.unwrap();
    assert_eq!(read_once(&mut client).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn drop_closes_connections_and_listener() {
    let fixture = Fixture::new().await;
    let mut pair = fixture.pair().await;
    let address = fixture.proxy.address();
    drop(fixture.proxy);
    assert!(matches!(read_once(&mut pair.client).await, Ok(0) | Err(_)));
    assert!(matches!(read_once(&mut pair.server).await, Ok(0) | Err(_)));
    // The listener closes when its aborted task is next polled.
    expect_soon("a refusal", async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}
