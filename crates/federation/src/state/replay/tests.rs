use mesh_core::guard::Outcome;
use mesh_core::mx::{Address, Decoded, Envelope, MailboxKind, MsgType, MxPath, Party, Shard};
use mesh_testkit::clock::ManualClock;

use super::*;
use crate::testing::{FaultyStore, StoreMode, realm};
use crate::{MemoryKv, MemoryKvLimits, SeededRandom};

fn cmd(from: &str, id: &str) -> Vec<u8> {
    let path = MxPath::new("stock.accepts.count").unwrap();
    let to = Address::new(&realm("acme.com"), path).into_owned();
    let mut envelope = Envelope::new(MsgType::Cmd, Party::new(&realm(from), None).into_owned(), to);
    envelope.msg_id = Some(id.to_owned().into());
    envelope.encode().unwrap()
}

/// Two gateways of one realm.
struct Fixture {
    clock: ManualClock,
    store: Arc<FaultyStore>,
    gateways: [SharedReplayGuard; 2],
}

impl Fixture {
    fn new() -> Self {
        Self::with_options(MemoryKvLimits::default(), &SharedReplayOptions::default())
    }

    fn with_options(limits: MemoryKvLimits, options: &SharedReplayOptions) -> Self {
        let clock = ManualClock::new();
        let inner = MemoryKv::new(Arc::new(clock.clone()), limits);
        let store = Arc::new(FaultyStore::new(&inner));
        let gateways = [1, 2].map(|seed| {
            let shared_store = Arc::clone(&store) as Arc<dyn KeyValue>;
            let shared_clock = Arc::new(clock.clone());
            SharedReplayGuard::new(
                shared_store,
                realm("acme.com"),
                shared_clock,
                &SeededRandom::new(seed),
                options.clone(),
            )
        });
        Self { clock, store, gateways }
    }

    async fn check(&self, gateway: usize, from: &str, id: &str) -> GuardResult {
        let bytes = cmd(from, id);
        let now = Now::from_clock(&self.clock);
        self.gateways[gateway].check(&incoming(&bytes), now).await
    }

    async fn expect_pass(&self, gateway: usize, from: &str, id: &str) -> Reservation {
        match self.check(gateway, from, id).await {
            GuardResult::Reserved(reservation) => reservation,
            other => panic!("{other:?}"),
        }
    }

    async fn expect_rejection(&self, gateway: usize, from: &str, id: &str) -> String {
        match self.check(gateway, from, id).await {
            GuardResult::Refuse(refusal) => {
                Outcome::from_refusal("test", refusal, MsgType::Cmd).to_string()
            }
            other => panic!("{other:?}"),
        }
    }

    async fn release(&self, gateway: usize, from: &str, id: &str, reservation: Reservation) {
        let bytes = cmd(from, id);
        self.gateways[gateway].release(&incoming(&bytes), reservation).await;
    }

    fn counter(&self, gateway: usize, name: &str) -> u64 {
        let counters = self.gateways[gateway].metrics();
        counters.iter().find(|(found, _)| *found == name).unwrap().1
    }
}

fn incoming(bytes: &[u8]) -> IncomingMessage<'_> {
    let decoded: Decoded<'_> = mesh_core::mx::decode(bytes, 1 << 20).unwrap();
    let mut incoming =
        IncomingMessage::new(decoded, bytes, MailboxKind::Mx(Shard(0)), &realm("acme.com"));
    incoming.listed = incoming.inbound().from_realm == Some("peer");
    incoming
}

const DUPLICATE: &str = "drop by test: duplicate message";
const RETRY_LATER: &str = "nack MX.EDGE.RATE_LIMITED by test: try again later";

#[tokio::test]
async fn either_gateway_detects_replay_until_entry_expires() {
    let fixture = Fixture::new();
    fixture.expect_pass(0, "shop", "1").await;
    assert_eq!(fixture.expect_rejection(1, "shop", "1").await, DUPLICATE);
    assert_eq!(fixture.expect_rejection(0, "shop", "1").await, DUPLICATE);
    fixture.expect_pass(1, "shop", "2").await;
    fixture.expect_pass(1, "bank", "1").await;
    fixture.clock.advance(Duration::from_secs(299)).await;
    assert_eq!(fixture.expect_rejection(1, "shop", "1").await, DUPLICATE);
    fixture.clock.advance(Duration::from_secs(1)).await;
    fixture.expect_pass(1, "shop", "1").await;
    assert_eq!((fixture.counter(0, "replayed"), fixture.counter(1, "replayed")), (1, 2));
}

#[tokio::test]
async fn release_allows_retry_and_keeps_newer_entry() {
    let fixture = Fixture::new();
    let first = fixture.expect_pass(0, "shop", "1").await;
    fixture.release(0, "shop", "1", first).await;
    fixture.expect_pass(1, "shop", "1").await;
    // A second release does not remove the entry that the other gateway has since written.
    fixture.release(0, "shop", "1", first).await;
    assert_eq!(fixture.expect_rejection(0, "shop", "1").await, DUPLICATE);
}

#[tokio::test]
async fn store_outage_rejects_with_retryable_error() {
    let fixture = Fixture::new();
    fixture.expect_pass(0, "shop", "seen").await;
    fixture.store.set(StoreMode::Unavailable);
    for id in ["seen", "new"] {
        assert_eq!(fixture.expect_rejection(1, "shop", id).await, RETRY_LATER);
    }
    fixture.store.set(StoreMode::Available);
    assert_eq!(fixture.expect_rejection(1, "shop", "seen").await, DUPLICATE);
    fixture.expect_pass(1, "shop", "new").await;
    assert_eq!(fixture.expect_rejection(1, "shop", "new").await, DUPLICATE);
    assert_eq!((fixture.counter(1, "store_errors"), fixture.counter(1, "orphans")), (2, 1));
    fixture.clock.advance(Duration::from_secs(300)).await;
    assert_eq!(fixture.gateways[1].reclaim(Now::from_clock(&fixture.clock)), 1);
}

#[tokio::test]
async fn hanging_store_times_out() {
    let fixture = Fixture::new();
    fixture.store.set(StoreMode::Hangs);
    let check = fixture.expect_rejection(0, "shop", "1");
    let advance = async {
        fixture.clock.wait_for_timers(1).await;
        fixture.clock.advance(Duration::from_secs(2)).await;
    };
    let (rejection, ()) = tokio::join!(check, advance);
    assert_eq!(rejection, RETRY_LATER);
    assert_eq!(fixture.clock.pending_timers(), 0);
}

#[tokio::test]
async fn only_unlisted_realms_wait_for_their_turn() {
    let fixture = Fixture::new();
    let _flood = fixture.gateways[0].unlisted_checks.try_acquire_many(64).unwrap();
    fixture.expect_pass(0, "peer", "1").await;
    let advance = fixture.clock.advance(Duration::from_secs(2));
    let (rejection, ()) = tokio::join!(biased; fixture.expect_rejection(0, "shop", "1"), advance);
    assert_eq!((&*rejection, fixture.counter(0, "orphans")), (RETRY_LATER, 0));
}

#[tokio::test]
async fn unconfirmed_write_allows_one_retry() {
    let fixture = Fixture::new();
    fixture.store.set(StoreMode::LosesReplies);
    assert_eq!(fixture.expect_rejection(0, "shop", "1").await, RETRY_LATER);
    fixture.store.set(StoreMode::Available);
    // Only the gateway that wrote the entry can reuse it.
    assert_eq!(fixture.expect_rejection(1, "shop", "1").await, DUPLICATE);
    fixture.expect_pass(0, "shop", "1").await;
    assert_eq!(fixture.expect_rejection(0, "shop", "1").await, DUPLICATE);
    assert_eq!((fixture.counter(0, "orphans_reused"), fixture.counter(0, "orphans")), (1, 0));
}

#[tokio::test]
async fn failed_release_allows_one_retry() {
    let fixture = Fixture::new();
    let reservation = fixture.expect_pass(0, "shop", "1").await;
    fixture.store.set(StoreMode::Unavailable);
    fixture.release(0, "shop", "1", reservation).await;
    fixture.store.set(StoreMode::Available);
    fixture.expect_pass(0, "shop", "1").await;
    assert_eq!(fixture.expect_rejection(0, "shop", "1").await, DUPLICATE);
    assert_eq!(fixture.counter(0, "release_failures"), 1);
}

#[tokio::test]
async fn full_store_rejects_new_ids_and_keeps_old_ones() {
    let limits = MemoryKvLimits { entries: 1, ..MemoryKvLimits::default() };
    let fixture = Fixture::with_options(limits, &SharedReplayOptions::default());
    fixture.expect_pass(0, "shop", "1").await;
    let full = "nack MX.EDGE.RATE_LIMITED by test: the replay store is full";
    assert_eq!(fixture.expect_rejection(0, "shop", "2").await, full);
    assert_eq!(fixture.expect_rejection(1, "shop", "1").await, DUPLICATE);
    assert_eq!((fixture.counter(0, "store_full"), fixture.counter(0, "orphans")), (1, 0));
}

#[tokio::test]
async fn allow_mode_passes_messages_during_outage() {
    let options = SharedReplayOptions { on_store_error: OnStoreError::Allow, ..<_>::default() };
    let fixture = Fixture::with_options(MemoryKvLimits::default(), &options);
    fixture.store.set(StoreMode::Unavailable);
    assert_eq!(fixture.check(0, "shop", "1").await, GuardResult::Pass);
    assert_eq!(fixture.counter(0, "unchecked"), 1);
}

#[test]
fn orphaned_entries_are_bounded() {
    let fixture = Fixture::new();
    for number in 0..=MAX_ORPHANS {
        fixture.gateways[0].add_orphan(StoreKey::new(number.to_string()).unwrap());
    }
    assert_eq!(fixture.counter(0, "orphans"), MAX_ORPHANS as u64);
}

#[test]
fn key_is_stable_and_distinguishes_realms_ids_and_replies() {
    let message = |kind, from, msg_id, correlation_id| {
        let mut inbound = Inbound::new(kind);
        (inbound.from_realm, inbound.msg_id, inbound.correlation_id) =
            (from, msg_id, correlation_id);
        inbound
    };
    let key_for =
        |local: &str, inbound: Inbound<'_>| Some(key(&realm(local), &inbound)?.to_string());
    let cmd = message(MsgType::Cmd, Some("shop"), Some("m-1"), None);
    // The key must be stable, because gateways of different versions share the store.
    assert_eq!(key_for("acme.com", cmd).as_deref(), Some(EXPECTED_KEY));
    let mut keys = vec![
        key_for("acme.com", cmd),
        key_for("acme.co", cmd),
        key_for("acme.com", message(MsgType::Cmd, Some("shopm"), Some("-1"), None)),
        key_for("acme.com", message(MsgType::Cmd, None, Some("m-1"), None)),
        key_for("acme.com", message(MsgType::Result, Some("shop"), None, Some("m-1"))),
        key_for("acme.com", message(MsgType::Cmd, Some("shop"), Some(""), None)),
    ];
    keys.sort();
    keys.dedup();
    assert_eq!((keys.len(), &keys[0]), (6, &None));
    let by_correlation = message(MsgType::Cmd, Some("shop"), None, Some("m-1"));
    assert_eq!(key_for("acme.com", by_correlation), key_for("acme.com", cmd));
}

const EXPECTED_KEY: &str = "355651cf99917389db0a51f492be58215f1ddadd";
