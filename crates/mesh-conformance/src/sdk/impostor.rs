//! A server that imitates the broker without its certificate, and waits for a password.

use std::future::{pending, ready};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use mesh_transport_util::tls::crypto_provider;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use crate::sdk::test_mesh::BrokerKind;
use crate::sdk::wire::WireError;

/// The failure of a driver that has logged in to an impostor.
pub(crate) const PASSWORD_SENT: &str =
    "the driver sent its password to a server without the pinned certificate";
const PASSWORD: &str = "password-for-the-impostor";
const NATS_INFO: &str = "\"server_id\":\"impostor\",\"version\":\"2.15.0\",\"proto\":1,\
    \"headers\":true,\"max_payload\":1048576,\"auth_required\":true";
/// An AMQP 0-9-1 `connection.start` frame that offers the PLAIN mechanism.
const AMQP_START: &[u8] =
    b"\x01\0\0\0\0\0\x1c\0\x0a\0\x0a\0\x09\0\0\0\0\0\0\0\x05PLAIN\0\0\0\x05en_US\xce";
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The way in which an impostor differs from the broker.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Impostor {
    WrongCertificate,
    NoTls,
    /// No TLS, and a URL whose scheme does not ask for it.
    PlainUrl,
}

impl Impostor {
    /// Returns the server's URL for `user`, and a future that serves until it receives the password.
    pub(crate) async fn start(
        self,
        broker: BrokerKind,
        user: &str,
    ) -> Result<(String, impl Future<Output = ()> + use<>), WireError> {
        let tls = (self == Self::WrongCertificate).then(wrong_certificate).transpose()?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let scheme = match (broker, self) {
            (BrokerKind::Nats, Self::PlainUrl) => "nats",
            (BrokerKind::Nats, _) => "tls",
            (BrokerKind::Amqp, Self::PlainUrl) => "amqp",
            (BrokerKind::Amqp, _) => "amqps",
        };
        let url = format!("{scheme}://{user}:{PASSWORD}@{}", listener.local_addr()?);
        let serve = async move {
            let clients = stream::poll_fn(|context| listener.poll_accept(context).map(Result::ok));
            let logins =
                clients.map(|(client, _)| read_password(client, tls.clone(), broker, PASSWORD));
            if !logins.buffer_unordered(16).any(|login| ready(login.is_some())).await {
                pending::<()>().await;
            }
        };
        Ok((url, serve))
    }
}

/// Returns a TLS server with a new certificate, which no credential pins.
pub(crate) fn wrong_certificate() -> Result<TlsAcceptor, WireError> {
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key)?;
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Returns `None` if the client disconnects without sending the password.
pub(crate) async fn read_password(
    mut tcp: TcpStream,
    tls: Option<TlsAcceptor>,
    broker: BrokerKind,
    password: &str,
) -> Option<()> {
    if broker == BrokerKind::Nats {
        let info = format!("INFO {{{NATS_INFO},\"tls_required\":{}}}\r\n", tls.is_some());
        tcp.write_all(info.as_bytes()).await.ok()?;
    }
    let mut client: Box<dyn Socket> = match tls {
        Some(tls) => Box::new(tls.accept(tcp).await.ok()?),
        None => Box::new(tcp),
    };
    if broker == BrokerKind::Amqp {
        client.read_exact(&mut [0; b"AMQP0091".len()]).await.ok()?;
        client.write_all(AMQP_START).await.ok()?;
    }
    let mut client = client.take(64 * 1024);
    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains(password) {
        client.read_buf(&mut received).await.ok().filter(|count| *count > 0)?;
        // Like a real server without TLS, disconnect a client that starts a handshake anyway.
        if received.first() == Some(&TLS_HANDSHAKE) {
            return None;
        }
    }
    Some(())
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn server_without_tls_closes_a_tls_handshake() {
        let (url, server) = Impostor::NoTls.start(BrokerKind::Nats, "user").await.unwrap();
        tokio::spawn(server);
        let mut client = TcpStream::connect(url.split_once('@').unwrap().1).await.unwrap();
        client.write_all(&[TLS_HANDSHAKE, 3, 1]).await.unwrap();
        let mut info = Vec::new();
        let closed =
            tokio::time::timeout(crate::sdk::DEFAULT_TIMEOUT, client.read_to_end(&mut info));
        closed.await.unwrap().unwrap();
    }
}
