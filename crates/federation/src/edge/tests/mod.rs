mod engine;
mod gateway;
mod guards;
mod properties;

use std::sync::Arc;

use mesh_core::guard::{Guard, Inbound, Mode, Now, PrefixDeny, Quota, Refusal, Stage, Verdict};
use mesh_core::mx::{InternalRequest, MailboxKind, MsgType, Party, Profile, decode};
use mesh_core::port::ErrorKind;

use super::*;
use crate::Seeded;
use crate::test_network::*;

const CHANGED: &str = "stock.emits.changed";
const DENIED: &str = "MX.EDGE.POLICY_DENIED";
const RATE_LIMITED: &str = "MX.EDGE.RATE_LIMITED";
const HANDLER_ERROR: &str = "MX.EDGE.HANDLER_ERROR";
const BAD_REQUEST: &str = "MX.EDGE.BAD_REQUEST";
const TIMEOUT: &str = "MX.EDGE.TIMEOUT";

fn edge(configure: impl FnOnce(&mut EdgeConfig)) -> Edge {
    let mut config = config();
    configure(&mut config);
    Edge::new(config, Arc::new(Seeded::new(1))).unwrap()
}

/// Returns rules that allow each realm a burst of `burst` messages and one per second.
fn rate_limited(burst: u32) -> EdgeRules {
    let mut rules = EdgeRules::default();
    rules.rate.per_realm = Quota::new(burst, 1).unwrap();
    rules
}

fn summary(reaction: Reaction<'_>) -> String {
    match reaction {
        Reaction::Drop(dropped) => format!("dropped by {}", dropped.guard),
        Reaction::Answer(reply) => outcome(reply.bytes()),
        Reaction::Ask(_) => "request".to_owned(),
        Reaction::Tell(_) => "event".to_owned(),
        Reaction::Settle(reply) => format!("reply {}", reply.correlation_id),
        Reaction::Wait(_) => "wait".to_owned(),
    }
}

fn receive(edge: &Edge, bytes: impl AsRef<[u8]>) -> String {
    summary(edge.receive(bytes.as_ref(), MX, at(0)))
}

fn admit<'a>(edge: &Edge, bytes: &'a [u8]) -> Ask<'a> {
    match edge.receive(bytes, MX, at(0)) {
        Reaction::Ask(request) => request,
        other => panic!("not admitted: {}", summary(other)),
    }
}

/// A named guard that refuses everything.
#[derive(Debug)]
struct RefuseAll(&'static str);

impl Guard for RefuseAll {
    fn name(&self) -> &'static str {
        self.0
    }

    fn stage(&self) -> Stage {
        Stage::Security
    }

    fn check(&self, _: &Inbound<'_>, _: Now) -> Verdict {
        Verdict::Refuse(Refusal::silent("refused"))
    }
}
