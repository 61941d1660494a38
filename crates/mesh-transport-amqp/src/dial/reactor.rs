//! How the client library comes to read through a [`Sift`].

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_rs::Tokio;
use async_rs::traits::Reactor;
use async_rs::util::DummyIO;
use futures_core::Stream;
use futures_util::io::{AsyncRead, AsyncWrite};

use super::{Gather, Sift, Stream as Secured};

/// Tokio, with streams that are sifted. It opens none itself.
#[derive(Debug, Clone)]
pub(super) struct Sifting(pub(super) Tokio);

impl Reactor for Sifting {
    type TcpStream = Sift<Gather<Secured>>;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<H: io::Read + io::Write + Send + 'static>(
        &self,
        _socket: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<DummyIO, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(&self, duration: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(duration)
    }

    fn tcp_connect_addr(
        &self,
        _address: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }
}
