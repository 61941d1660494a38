//! Compares [`LeaseTable`] with a reference model over random sequences of operations.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;

const SOURCES: &[&str] = &["a.emits.e", "b.emits.e", "c.emits.e", "d.emits.e"];
const REALMS: &[&str] = &["acme", "shop.example", "tab"];
const SINKS: &[&str] = &["x.emits.e", "y.emits.e"];
const LIMITS: LeaseLimits = LeaseLimits {
    lifetime: Duration::from_secs(6),
    max_lifetime: Duration::from_secs(10),
    per_realm: 3,
    total: 7,
    sources: 3,
};

/// Times are whole seconds, so that operations often coincide with an expiry.
#[derive(Debug, Clone)]
enum Step {
    Grant(LeaseRequest),
    Refresh { lease: Index, caller: &'static str, seconds: Option<u32> },
    End { lease: Index, caller: &'static str },
    Advance { seconds: u32 },
    Expire,
}

fn duration(seconds: Option<u32>) -> Option<Duration> {
    seconds.map(|seconds| Duration::from_secs(seconds.into()))
}

fn step() -> impl Strategy<Value = Step> {
    let seconds = || prop::option::of(0..13_u32);
    let profile = select(&[Profile::MxEnv1, Profile::Matrix3][..]);
    let grant = (select(SOURCES), select(REALMS), select(SINKS), profile, seconds()).prop_map(
        |(source, sink_realm, sink, profile, seconds)| LeaseRequest {
            sink_path: path(sink),
            profile,
            duration: duration(seconds),
            ..request(source, sink_realm)
        },
    );
    prop_oneof![
        6 => grant.prop_map(Step::Grant),
        3 => (any::<Index>(), select(REALMS), seconds())
            .prop_map(|(lease, caller, seconds)| Step::Refresh { lease, caller, seconds }),
        2 => (any::<Index>(), select(REALMS)).prop_map(|(lease, caller)| Step::End { lease, caller }),
        2 => (0..5_u32).prop_map(|seconds| Step::Advance { seconds }),
        1 => Just(Step::Expire),
    ]
}

/// The rules of the table, implemented without secondary indexes.
#[derive(Default)]
struct Model {
    leases: BTreeMap<LeaseId, Lease>,
    /// The monotonic time in milliseconds.
    now: u32,
}

impl Model {
    fn deadline(&self, requested: Option<Duration>) -> u64 {
        let duration = requested.unwrap_or(LIMITS.lifetime).min(LIMITS.max_lifetime);
        u64::from(self.now) + duration.as_secs() * 1_000
    }

    fn is_live(&self, lease: &Lease) -> bool {
        lease.expiry_ms > u64::from(self.now)
    }

    /// Returns the ID of an existing lease or, occasionally, an unknown ID.
    fn select_id(&self, index: Index) -> LeaseId {
        let existing = self.leases.keys().nth(index.index(self.leases.len() + 1));
        existing.copied().unwrap_or(LeaseId(0))
    }

    fn grant(&mut self, request: &LeaseRequest) -> Result<Lease, LeaseRefusal> {
        let id = request.id();
        let LeaseRequest { source, sink_realm, sink_path, profile, duration } = request.clone();
        let previous = self.leases.get(&id).map(|lease| lease.expiry_ms);
        if previous.is_none() {
            let in_realm = self.leases.values().filter(|lease| lease.sink_realm == sink_realm);
            let sources = self.leases.values().map(|lease| lease.source.as_str());
            if in_realm.count() >= LIMITS.per_realm {
                return Err(LeaseRefusal::RealmFull);
            }
            if self.leases.len() >= LIMITS.total {
                return Err(LeaseRefusal::Full);
            }
            if sources.chain([source.as_str()]).collect::<BTreeSet<_>>().len() > LIMITS.sources {
                return Err(LeaseRefusal::SourcesFull);
            }
        }
        let expiry_ms = self.deadline(duration).max(previous.unwrap_or(0));
        let lease = Lease { source, sink_realm, sink_path, profile, expiry_ms };
        self.leases.insert(id, lease.clone());
        Ok(lease)
    }

    fn refresh(
        &mut self,
        id: LeaseId,
        caller: &str,
        requested: Option<Duration>,
    ) -> Result<Lease, LeaseRefusal> {
        let deadline = self.deadline(requested);
        let now = u64::from(self.now);
        match self.leases.get_mut(&id) {
            Some(lease) if lease.sink_realm.as_str() == caller && lease.expiry_ms > now => {
                lease.expiry_ms = lease.expiry_ms.max(deadline);
                Ok(lease.clone())
            }
            _ => Err(LeaseRefusal::NotFound),
        }
    }

    fn end(&mut self, id: LeaseId, caller: &str) -> Result<Lease, LeaseRefusal> {
        match self.leases.get(&id) {
            Some(lease) if lease.sink_realm.as_str() == caller => {
                Ok(self.leases.remove(&id).unwrap())
            }
            _ => Err(LeaseRefusal::NotFound),
        }
    }

    /// Removes the expired leases and returns them in ID order.
    fn expire(&mut self) -> Vec<Lease> {
        let leases = std::mem::take(&mut self.leases).into_iter();
        let (live, expired) = leases.partition(|(_, lease)| self.is_live(lease));
        self.leases = live;
        expired.into_values().collect()
    }
}

fn check_against_model(steps: &[Step]) {
    let mut table = LeaseTable::new(LIMITS);
    let mut model = Model::default();
    let sources: Vec<_> = SOURCES.iter().copied().map(path).collect();
    for step in steps {
        let now = now_at(model.now);
        match *step {
            Step::Grant(ref request) => assert_eq!(table.grant(request, now), model.grant(request)),
            Step::Refresh { lease, caller, seconds } => {
                let id = model.select_id(lease);
                let requested = duration(seconds);
                let expected = model.refresh(id, caller, requested);
                assert_eq!(table.refresh(id, &realm(caller), requested, now), expected);
            }
            Step::End { lease, caller } => {
                let id = model.select_id(lease);
                assert_eq!(table.end(id, &realm(caller)), model.end(id, caller));
            }
            Step::Advance { seconds } => model.now += seconds * 1_000,
            Step::Expire => {
                let mut expired: Vec<_> = std::iter::from_fn(|| table.expire(now)).collect();
                expired.sort_by_cached_key(Lease::id);
                assert_eq!(expired, model.expire());
            }
        }
        assert_eq!(table.len(), model.leases.len());
        let next_expiry = model.leases.values().map(|lease| lease.expiry_ms).min();
        assert_eq!(table.next_expiry(), next_expiry.map(Duration::from_millis));
        for source in &sources {
            let sinks = table.sinks(source, now_at(model.now));
            let mut actual: Vec<_> = sinks.map(|(id, lease)| (id, &**lease)).collect();
            actual.sort_by_key(|(id, _)| *id);
            let expected: Vec<_> = (model.leases.iter().map(|(id, lease)| (*id, lease)))
                .filter(|(_, lease)| lease.source == *source && model.is_live(lease))
                .collect();
            assert_eq!(actual, expected);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn table_matches_reference_model(steps in prop::collection::vec(step(), 1..120)) {
        check_against_model(&steps);
    }
}
