#![doc = include_str!("README.md")]

mod client;
mod direct;
mod document;
mod egress;
mod routes;
mod server;

#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use client::{Discovery, DiscoveryError, DiscoveryOptions, Roots, SetupError};
pub use direct::HttpsDirect;
pub use document::{Document, DocumentError, EndpointKind};
pub use egress::{AddressKind, Egress, EgressError, FetchError, ResolveError, Resolver};
pub use routes::{PublishedDocument, RoutesOptions, routes};
pub use server::{HttpsServer, ServeError, ServerOptions, TlsFiles};

#[allow(deprecated, reason = "newer rustls versions warn that ring is not post-quantum")]
fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
