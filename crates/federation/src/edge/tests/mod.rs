mod engine;
mod gateway;
mod guards;
mod properties;

use std::sync::Arc;

use mesh_core::guard::{Guard, GuardResult, Inbound, Mode, Now, PrefixDeny, Quota, Refusal, Stage};
use mesh_core::mx::{InternalRequest, MailboxKind, MsgType, Party, Profile, decode};
use mesh_core::port::ErrorKind;

use super::*;
use crate::SeededRandom;
use crate::test_network::*;

const CHANGED: &str = "stock.emits.changed";
const DENIED: &str = "MX.EDGE.POLICY_DENIED";
const RATE_LIMITED: &str = "MX.EDGE.RATE_LIMITED";
const HANDLER_ERROR: &str = "MX.EDGE.HANDLER_ERROR";
const BAD_REQUEST: &str = "MX.EDGE.BAD_REQUEST";
const UNKNOWN: &str = "MX.EDGE.OUTCOME_UNKNOWN";
const TIMEOUT: &str = "MX.EDGE.TIMEOUT";

fn edge(configure: impl FnOnce(&mut EdgeConfig)) -> Edge {
    let mut config = config();
    configure(&mut config);
    Edge::new(config, Arc::new(SeededRandom::new(1))).unwrap()
}

/// Returns rules that allow each realm a burst of `burst` messages and one per second.
fn rate_limited(burst: u32) -> EdgeRules {
    let mut rules = EdgeRules::default();
    rules.rate.per_realm =
        Quota::per_second(1.try_into().unwrap()).with_burst(burst.try_into().unwrap());
    rules
}

fn summary(action: Action<'_>) -> String {
    match action {
        Action::Drop(dropped) => format!("dropped by {}", dropped.guard),
        Action::Reject(reply) => outcome(reply.bytes()),
        Action::RejectDuplicate { .. } => "duplicate".to_owned(),
        Action::ForwardRequest(_) => "request".to_owned(),
        Action::ForwardEvent(_) => "event".to_owned(),
        Action::CompleteRequest(reply) => format!("reply {}", reply.correlation_id),
        Action::AwaitGuard(_) => "wait".to_owned(),
    }
}

fn receive(edge: &Edge, bytes: impl AsRef<[u8]>) -> String {
    summary(edge.receive(bytes.as_ref(), MX, now_at(0)))
}

fn admit<'a>(edge: &Edge, bytes: &'a [u8]) -> LocalRequest<'a> {
    match edge.receive(bytes, MX, now_at(0)) {
        Action::ForwardRequest(request) => request,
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

    fn check(&self, _: &Inbound<'_>, _: Now) -> GuardResult {
        GuardResult::Refuse(Refusal::silent("refused"))
    }
}
