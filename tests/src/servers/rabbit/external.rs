//! An AMQP broker that someone else runs, such as LavinMQ.

use std::net::{Ipv4Addr, SocketAddr};
use std::{env, io};

use percent_encoding::percent_decode_str;
use reqwest::Url;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::Management;
use super::account::random_secret;
use crate::servers::{Certificate, acceptor};

const AMQP_VARIABLE: &str = "MESH_TEST_AMQP_URL";
const MANAGEMENT_VARIABLE: &str = "MESH_TEST_MANAGEMENT_URL";

/// A new virtual host on an existing broker. Dropping it deletes that host and the test's users.
pub(crate) struct ExternalBroker {
    pub(crate) management: Management,
    pub(crate) vhost: String,
    pub(crate) plain_address: SocketAddr,
    users: Vec<String>,
}

impl ExternalBroker {
    /// Returns the broker that the environment names, if any. Panics without changing anything if
    /// it already has one of the `users` that the test will create.
    pub(crate) async fn from_environment(users: Vec<String>) -> Option<Self> {
        env::var_os(AMQP_VARIABLE).or_else(|| env::var_os(MANAGEMENT_VARIABLE))?;
        let (_, plain_address) = read_url(AMQP_VARIABLE, "amqp");
        let (url, address) = read_url(MANAGEMENT_VARIABLE, "http");
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let password = decode(url.password().unwrap_or_default());
        let management = Management::with_login(address, decode(url.username()), password);

        let existing = management.names("users").await.unwrap();
        let taken: Vec<_> = users.iter().filter(|user| existing.contains(*user)).collect();
        assert!(taken.is_empty(), "refusing to overwrite the users {taken:?}; use another broker");
        let vhost = format!("mesh-test-{}", &random_secret().unwrap()[..8]);
        management.put(&["vhosts", &vhost], &json!({})).await.unwrap();
        Some(Self { management, vhost, plain_address, users })
    }

    /// Starts a proxy that adds the TLS that a mesh requires. It ends with the runtime.
    pub(crate) async fn serve_tls(&self, certificate: &Certificate) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let acceptor = acceptor(certificate)?;
        let broker = self.plain_address;
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, acceptor.clone(), broker));
            }
        });
        Ok(address)
    }
}

impl Drop for ExternalBroker {
    fn drop(&mut self) {
        self.management.delete_blocking(&["vhosts", &self.vhost]);
        self.users.iter().for_each(|user| self.management.delete_blocking(&["users", user]));
    }
}

fn read_url(variable: &str, scheme: &str) -> (Url, SocketAddr) {
    let url = env::var(variable).ok().and_then(|text| Url::parse(&text).ok());
    let Some(url) = url.filter(|url| url.scheme() == scheme) else {
        panic!("{variable} must be a URL that starts with {scheme}://");
    };
    // `localhost` can also resolve to an IPv6 address on which the broker does not listen.
    let addresses = url.socket_addrs(|| Some(5672)).unwrap();
    (url, addresses.into_iter().min_by_key(SocketAddr::is_ipv6).unwrap())
}

async fn forward(client: TcpStream, acceptor: TlsAcceptor, broker: SocketAddr) -> io::Result<()> {
    let mut broker = TcpStream::connect(broker).await?;
    broker.set_nodelay(true)?;
    client.set_nodelay(true)?;
    let mut client = acceptor.accept(client).await?;
    tokio::io::copy_bidirectional(&mut client, &mut broker).await.map(drop)
}
