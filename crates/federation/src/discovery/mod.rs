#![doc = include_str!("README.md")]

mod client;
mod direct;
mod document;
mod egress;
mod routes;
mod server;

#[cfg(test)]
mod tests;

pub use client::{Discovery, DiscoveryError, DiscoveryOptions, Roots, SetupError};
pub use direct::HttpsDirect;
pub use document::{Document, DocumentError, EndpointKind};
pub use egress::{AddressKind, Egress, EgressError, FetchError, ResolveError, Resolver};
pub use routes::{PublishedDocument, RoutesOptions, routes};
pub use server::{HttpsServer, ServeError, ServerOptions, TlsFiles};
