//! A gateway's file: what it says, and every place where it says it wrongly.
//!
//! No secret stands in it: credentials and keys are files of their own, named relative to it.

mod parse;
mod problem;
mod read;
mod rules;
mod shape;
#[cfg(test)]
mod tests;
mod values;

use mesh_federation::discovery::Egress;

use crate::explain::Place;

pub(super) use parse::egress;
pub(super) use read::{GatewayFile, read};
pub(super) use rules::{Waits, edge_guards, edge_rules};
pub(super) use shape::Config;
pub(crate) use values::Span;
pub(super) use values::{
    AlgorithmName, BucketText, Buckets, Bus, Mailbox, ProfileName, Required as RequiredOf,
    StageName, State,
};
