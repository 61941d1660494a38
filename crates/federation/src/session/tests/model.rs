//! Compares [`SessionDirectory`] with a reference model over random sequences of operations.

use std::collections::BTreeMap;

use mesh_core::port::Clock as _;
use mesh_testkit::clock::ManualClock;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::expiring::millis;

/// Some keys are prefixes of others, to test the bounds of the range scan in a lookup.
const PRINCIPALS: &[&str] = &["ad", "ada", "adam", "bob"];
const REALMS: &[&str] = &["a", "b", "c", "d"];

/// A principal and a tab realm.
type Key = (&'static str, &'static str);

#[derive(Debug, Clone)]
enum Step {
    Register(Key, Profile),
    Heartbeat(Key),
    /// Advances the clock and lets the directory remove expired sessions.
    Advance(Duration),
    /// Moves the clock to the next timer without running the expiry task.
    JumpToTimer,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || (select(PRINCIPALS), select(REALMS));
    let profile = select(&[Profile::MxEnv1, Profile::Matrix3][..]);
    prop_oneof![
        6 => (key(), profile).prop_map(|(key, profile)| Step::Register(key, profile)),
        4 => key().prop_map(Step::Heartbeat),
        2 => (0..4_u64).prop_map(|n| Step::Advance(Duration::from_secs(5 * n))),
        1 => Just(Step::JumpToTimer),
    ]
}

/// The rules of the directory, implemented without secondary indexes.
struct Model {
    limits: SessionLimits,
    sessions: BTreeMap<Key, Session>,
    /// The monotonic time in milliseconds.
    now: u64,
}

impl Model {
    fn register(&mut self, key: Key, profile: Profile) -> Result<Session, SessionRefusal> {
        let others = || self.sessions.keys().filter(|other| **other != key);
        if others().filter(|other| other.0 == key.0).count() >= self.limits.per_principal {
            return Err(SessionRefusal::PrincipalFull);
        }
        if others().filter(|other| other.1 == key.1).count() >= self.limits.per_realm {
            return Err(SessionRefusal::RealmFull);
        }
        if others().count() >= self.limits.total {
            return Err(SessionRefusal::Full);
        }
        let principal = key.0.to_owned();
        let tab_realm = realm(key.1);
        let expiry_ms = self.now + millis(self.limits.lifetime);
        let session = Session { principal, tab_realm, profile, expiry_ms, revision: 0 };
        self.sessions.insert(key, session.clone());
        Ok(session)
    }

    fn heartbeat(&mut self, key: Key) -> Result<Session, SessionRefusal> {
        let live = self.sessions.get(&key).filter(|session| session.expiry_ms > self.now);
        self.register(key, live.ok_or(SessionRefusal::NotFound)?.profile)
    }

    fn lookup(&self, principal: &str) -> Vec<Session> {
        let live = self.sessions.values().filter(|session| session.expiry_ms > self.now);
        live.filter(|session| session.principal == principal).cloned().collect()
    }
}

fn refusal(error: SessionError) -> SessionRefusal {
    match error {
        SessionError::Refused(refusal) => refusal,
        SessionError::Store(error) => panic!("unexpected store error: {error}"),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn check_against_model(steps: &[Step]) {
    let limits = SessionLimits { per_principal: 3, per_realm: 3, total: 8, ..Default::default() };
    let clock = ManualClock::new();
    let directory = SessionDirectory::open(Arc::new(clock.clone()), limits, None).await.unwrap();
    let mut model = Model { limits, sessions: BTreeMap::new(), now: 0 };
    for step in steps {
        match *step {
            Step::Register(key, profile) => {
                let actual = directory.register(key.0, &realm(key.1), profile).await;
                assert_eq!(actual.map_err(refusal), model.register(key, profile));
            }
            Step::Heartbeat(key) => {
                let actual = directory.heartbeat(key.0, &realm(key.1)).await;
                assert_eq!(actual.map_err(refusal), model.heartbeat(key));
            }
            Step::Advance(duration) => {
                clock.advance(duration).await;
                model.now += millis(duration);
                model.sessions.retain(|_, session| session.expiry_ms > model.now);
            }
            Step::JumpToTimer => {
                clock.jump();
                model.now = millis(clock.monotonic());
            }
        }
        assert_eq!(directory.status().sessions, model.sessions.len());
        for principal in PRINCIPALS {
            assert_eq!(directory.lookup(principal), model.lookup(principal));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn directory_matches_reference_model(steps in prop::collection::vec(step(), 1..150)) {
        check_against_model(&steps);
    }
}
