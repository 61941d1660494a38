//! HTTP requests to monitoring ports and to the admin endpoints of cluster members.

use std::error::Error;
use std::pin::pin;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::http::request::Builder;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use mesh_core::credential::ServerAddress;
use mesh_transport_util::connect_tcp;
use mesh_transport_util::tls::Tls;
use tokio::io::{AsyncRead, AsyncWrite};

pub(crate) type BoxError = Box<dyn Error + Send + Sync>;

pub(crate) const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;

/// A client for one HTTPS server.
#[derive(Clone, Debug)]
pub(crate) struct HttpsClient {
    pub(crate) address: ServerAddress,
    pub(crate) tls: Tls,
}

impl HttpsClient {
    /// Sends one request on a new connection, without a time limit.
    pub(crate) fn send(
        &self,
        request: Builder,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<(StatusCode, Bytes), BoxError>> {
        Box::pin(async move {
            let stream = connect_tcp(&self.address).await?;
            let stream = self.tls.handshake(&self.address.host, stream).await?;
            exchange(stream, request.header(HOST, self.address.to_string()).body(body.into())?)
                .await
        })
    }
}

/// Sends one HTTP request over `stream` and reads the response.
pub(crate) async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes), BoxError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut response = pin!(async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok((head.status, Limited::new(body, MAX_BODY_BYTES).collect().await?.to_bytes()))
    });
    // The connection future performs the I/O, so it is polled until the response is complete. Its
    // error is secondary, because closing the stream can fail after a complete response.
    tokio::select! {
        response = &mut response => response,
        closed = connection => response.await.map_err(|error| closed.err().map_or(error, Into::into)),
    }
}
