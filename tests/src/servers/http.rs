//! The HTTP client for the brokers' monitoring and management endpoints.

use std::io;
use std::time::Duration;

use mesh_transport_util::tls::crypto_provider;
use reqwest::{Client, RequestBuilder};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Returns a client for plain HTTP on loopback. It keeps no idle connections, because tests share
/// it across runtimes.
pub(crate) fn client() -> &'static Client {
    static CLIENT: std::sync::LazyLock<Client> = std::sync::LazyLock::new(|| {
        // reqwest requires a TLS configuration even when no request uses it.
        let tls = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        Client::builder()
            .tls_backend_preconfigured(tls)
            .no_proxy()
            .pool_max_idle_per_host(0)
            .timeout(Duration::from_secs(30))
            .build()
            .expect("the client configuration is valid")
    });
    &CLIENT
}

/// Sends a request and returns the status code and body of the response.
pub(crate) async fn send(request: RequestBuilder) -> io::Result<(u16, Vec<u8>)> {
    let response = request.send().await.map_err(io::Error::other)?;
    let status = response.status().as_u16();
    Ok((status, response.bytes().await.map_err(io::Error::other)?.into()))
}

/// Sends `GET path` to a monitoring port.
pub(crate) async fn get(address: std::net::SocketAddr, path: &str) -> io::Result<(u16, Vec<u8>)> {
    send(client().get(format!("http://{address}{path}"))).await
}
