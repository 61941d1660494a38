//! Compares the gateway's guard chain with a simple model of its rules.

use std::time::Duration;

use mesh_core::guard::{
    GuardChain, GuardConfig, HashSecret, Inbound, Now, Outcome, PrefixDeny, Quota,
};
use mesh_core::mx::MsgType;
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use proptest::prelude::*;
use proptest::sample::select;

use crate::cases;

const LOCAL_REALM: &str = "home.org";
const LIFETIME: u64 = 20_000;
const PER_REALM: usize = 4;
const BURST: usize = 3;
const DENIED_PREFIX: &str = "admin";

/// An inbound message. Its fields have few possible values, so that messages often collide.
#[derive(Debug, Clone)]
struct Input {
    from: &'static str,
    to: Option<&'static str>,
    reply_to: Option<&'static str>,
    id: Option<&'static str>,
    path: &'static str,
    /// The age on arrival, in milliseconds. `ttl` has the same unit.
    age: Option<u64>,
    ttl: Option<u64>,
    /// Whether it is the reply to a pending local request.
    awaited: bool,
    /// The milliseconds since the previous message.
    delay: u64,
    /// Whether handling the message fails. The replay guard then forgets its ID, so that the sender
    /// can retry.
    released: bool,
}

fn any_input() -> impl Strategy<Value = Input> {
    let from = select(&["a.org", "a.org", "b.org", "A.org"][..]);
    let to = select(
        &[
            Some(LOCAL_REALM),
            Some(LOCAL_REALM),
            Some(LOCAL_REALM),
            None,
            Some("Home.org"),
            Some("c.org"),
        ][..],
    );
    let reply_to = select(&[None, None, Some("a.org"), Some("b.org")][..]);
    let id = select(&[Some("1"), Some("2"), Some("3"), Some("4"), Some("5"), None][..]);
    let path = select(
        &["shop.accepts.buy", "shop.accepts.buy", "admin.accepts.stop", "administration.accepts.a"]
            [..],
    );
    let age = select(&[None, Some(0), Some(999), Some(1_000), Some(5_000)][..]);
    let ttl = select(&[None, Some(1_000), Some(0)][..]);
    let delay = select(&[0, 0, 1, 400, 1_000, LIFETIME][..]);
    let flags = (prop::bool::weighted(0.15), prop::bool::weighted(0.3));
    ((from, to, reply_to, id, path), (age, ttl, delay), flags).prop_map(
        |((from, to, reply_to, id, path), (age, ttl, delay), (awaited, released))| Input {
            from,
            to,
            reply_to,
            id,
            path,
            age,
            ttl,
            awaited,
            delay,
            released,
        },
    )
}

/// A direct implementation of the rules in protocol §8.
#[derive(Default)]
struct Model {
    /// The realm, message ID and expiry time of each accepted message.
    replay_entries: Vec<(&'static str, &'static str, u64)>,
    /// When each realm took a token, in milliseconds.
    tokens_taken: Vec<(&'static str, u64)>,
}

impl Model {
    fn check(&mut self, input: &Input, now: u64) -> Result<(), &'static str> {
        if input.to.is_some_and(|to| to != LOCAL_REALM) {
            return Err("addressed");
        }
        if let (Some(age), Some(ttl)) = (input.age, input.ttl)
            && age >= ttl
        {
            return Err("expiry");
        }
        if input.reply_to.is_some_and(|to| to != input.from) {
            return Err("relay");
        }
        let mut entry = None;
        if !input.awaited {
            self.replay_entries.retain(|(_, _, expires_at)| *expires_at > now);
            let Some(id) = input.id else { return Err("replay") };
            let realm_entries =
                self.replay_entries.iter().filter(|(realm, ..)| *realm == input.from);
            if realm_entries.clone().any(|(_, known, _)| *known == id)
                || realm_entries.count() >= PER_REALM
            {
                return Err("replay");
            }
            entry = Some((input.from, id, now + LIFETIME));
            // The rate limit is one token per second, with a burst of `BURST`.
            if self.tokens(input.from, now) == 0 {
                return Err("rate");
            }
            self.tokens_taken.push((input.from, now));
        }
        if input.path.split('.').next() == Some(DENIED_PREFIX) {
            return Err("policy");
        }
        if !input.released {
            self.replay_entries.extend(entry);
        }
        Ok(())
    }

    /// Returns the tokens in a realm's bucket, which starts full and refills at one per second.
    fn tokens(&self, realm: &str, now: u64) -> u64 {
        let mut level = BURST as u64 * 1_000;
        let mut last = 0;
        for (_, at) in self.tokens_taken.iter().filter(|(owner, _)| *owner == realm) {
            level = (level + (at - last)).min(BURST as u64 * 1_000) - 1_000;
            last = *at;
        }
        (level + (now - last)).min(BURST as u64 * 1_000) / 1_000
    }
}

fn chain() -> GuardChain {
    let mut guards =
        GuardConfig::new(RealmName::new(LOCAL_REALM).unwrap(), HashSecret::new([7; 16]));
    guards.replay.lifetime = Duration::from_millis(LIFETIME);
    guards.replay.per_realm = PER_REALM;
    guards.rate.per_realm = Quota {
        per_second: std::num::NonZeroU32::MIN,
        burst: std::num::NonZeroU32::new(BURST as u32).unwrap(),
    };
    guards.rate.total = None;
    guards.policy = Some(std::sync::Arc::new(PrefixDeny::new([DENIED_PREFIX])));
    GuardChain::standard(guards).build()
}

proptest! {
    #![proptest_config(cases(3_000))]

    #[test]
    fn guard_chain_matches_model(
        inputs in prop::collection::vec(any_input(), 1..25)
    ) {
        let chain = chain();
        let mut model = Model::default();
        let mut now = 10_000_u64;
        for input in &inputs {
            now += input.delay;
            let mut inbound = Inbound::new(MsgType::Cmd);
            inbound.from_realm = Some(input.from);
            inbound.to_realm = input.to;
            inbound.to_path = Some(input.path);
            inbound.reply_to_realm = input.reply_to;
            inbound.msg_id = input.id;
            inbound.timestamp = input.age.map(|age| Timestamp::from_millis((now - age) as i64));
            inbound.ttl_ms = input.ttl;
            inbound.awaited = input.awaited;
            let at = Now {
                wall: Timestamp::from_millis(now as i64),
                monotonic: Duration::from_millis(now),
            };
            let (outcome, reservations) = chain.admit(&inbound, at, None);
            let found = match &outcome {
                Outcome::Pass => Ok(()),
                Outcome::Drop { guard, .. } | Outcome::Nack { guard, .. } => Err(*guard),
            };
            prop_assert_eq!(found, model.check(input, now), "{:?} at {}", input, now);
            if input.released {
                chain.release(&inbound, reservations, None);
            }
        }
    }
}
