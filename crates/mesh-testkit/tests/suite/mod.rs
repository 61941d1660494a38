//! Runs the suites and oracles against a reference broker, with and without injected defects.

mod breaches;
mod coverage;
mod differential;
mod honest;
mod reference;
mod state;
