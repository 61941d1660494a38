//! The processes of a mesh: its server, its controller and its hosts. [`up`] runs them together.

pub(crate) mod controller;
pub mod host;
pub mod server;
pub(crate) mod service;
pub(crate) mod up;
