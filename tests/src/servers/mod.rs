#![doc = include_str!("README.md")]

mod certificate;
mod error;
pub(crate) mod http;
pub mod install;
pub mod kubernetes;
pub mod nats;
mod pgbouncer;
mod port;
mod postgres;
pub(crate) mod process;
mod proxy;
pub mod rabbit;
mod tls;

pub use certificate::{Authority, Certificate, Validity};
pub use error::ServerError;
pub use pgbouncer::PgBouncer;
pub use port::Port;
pub use postgres::PostgresServer;
pub use proxy::{Direction, Proxy};
pub use tls::acceptor;
