//! Runs the conformance suites and the differential tests against a reference broker, with and
//! without injected defects.

mod conforming;
mod coverage;
mod defects;
mod differential;
mod kv;
mod reference;
