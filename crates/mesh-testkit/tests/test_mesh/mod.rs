//! `TestMesh`, and properties of routing, handlers and guards.

mod guards;
mod handlers;
mod report;
mod routing;
mod services;
mod support;
