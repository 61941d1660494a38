//! Runs the suites and oracles against a reference broker, with and without injected defects.

mod conforming;
mod coverage;
mod defects;
mod differential;
mod kv;
mod reference;
