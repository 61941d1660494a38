//! The rules of [`LeaseTable`].

use super::*;

fn table() -> LeaseTable {
    LeaseTable::new(LeaseLimits::default())
}

fn stock(sink: &str) -> LeaseRequest {
    request(SOURCE, sink)
}

#[test]
fn repeated_grant_extends_and_never_shortens() {
    let mut table = table();
    let first = table.grant(&stock("shop"), now_at(0)).unwrap();
    assert_eq!(first.expiry_ms, 60_000);
    let again = table.grant(&stock("shop"), now_at(1_000)).unwrap();
    assert_eq!((again.id(), again.expiry_ms, table.len()), (first.id(), 61_000, 1));
    let short = LeaseRequest { duration: Some(Duration::from_secs(1)), ..stock("shop") };
    assert_eq!(table.grant(&short, now_at(2_000)).unwrap().expiry_ms, 61_000);
    assert_eq!(
        table.refresh(first.id(), &realm("shop"), None, now_at(3_000)).unwrap().expiry_ms,
        63_000
    );
    let others = [
        request("stock.emits.sold", "shop"),
        request("stock.emits.changed", "shop2"),
        LeaseRequest { sink_path: path("door.emits.stock"), ..stock("shop") },
    ];
    for other in others {
        assert_ne!(table.grant(&other, now_at(0)).unwrap().id(), first.id());
    }
    assert_eq!(table.len(), 4);
}

#[test]
fn listed_realm_is_limited_only_per_realm() {
    let limits = LeaseLimits { per_realm: 1, total: 0, sources: 0, ..LeaseLimits::default() };
    let mut table = LeaseTable::new(limits);
    table.listed = listed("shop");
    table.take();
    let refusals = [stock("bank"), stock("shop"), request("stock.emits.sold", "shop")]
        .map(|request| table.grant(&request, now_at(0)).err());
    assert_eq!(refusals, [Some(LeaseRefusal::Full), None, Some(LeaseRefusal::RealmFull)]);
}

#[test]
fn duration_is_capped() {
    let long = LeaseRequest { duration: Some(Duration::MAX), ..stock("shop") };
    let mut table = table();
    let lease = table.grant(&long, now_at(5)).unwrap();
    assert_eq!(lease.expiry_ms, 3_600_005);
    let refreshed = table.refresh(lease.id(), &lease.sink_realm, Some(Duration::MAX), now_at(10));
    assert_eq!(refreshed.unwrap().expiry_ms, 3_600_010);
}

#[test]
fn expired_lease_is_not_refreshed_or_forwarded() {
    let mut table = table();
    let lease = table.grant(&stock("shop"), now_at(0)).unwrap();
    assert_eq!(table.sinks(&lease.source, now_at(59_999)).count(), 1);
    assert_eq!(table.next_expiry(), Some(Duration::from_secs(60)));
    assert_eq!(table.expire(now_at(59_999)), None);
    assert_eq!(table.sinks(&lease.source, now_at(60_000)).count(), 0);
    let late = table.refresh(lease.id(), &lease.sink_realm, None, now_at(60_000));
    assert_eq!(late, Err(LeaseRefusal::NotFound));
    assert_eq!(table.expire(now_at(60_000)), Some(lease));
    assert_eq!(table.expire(now_at(60_000)), None);
    assert_eq!(table.next_expiry(), None);
}

#[test]
fn realm_and_total_limits_apply() {
    let limits = LeaseLimits { per_realm: 2, total: 3, ..LeaseLimits::default() };
    let mut table = LeaseTable::new(limits);
    let nth = |realm, n: u32| request(&format!("stock.emits.n{n}"), realm);
    for n in 0..2 {
        table.grant(&nth("shop", n), now_at(0)).unwrap();
    }
    assert_eq!(table.grant(&nth("shop", 2), now_at(0)), Err(LeaseRefusal::RealmFull));
    table.grant(&nth("shop", 1), now_at(1)).unwrap();
    let other = table.grant(&nth("bank", 0), now_at(0)).unwrap();
    assert_eq!(table.grant(&nth("third", 0), now_at(0)), Err(LeaseRefusal::Full));
    table.end(other.id(), &other.sink_realm).unwrap();
    table.grant(&nth("third", 0), now_at(0)).unwrap();
    // Expiry frees capacity.
    while table.expire(now_at(60_001)).is_some() {}
    table.grant(&nth("shop", 2), now_at(60_001)).unwrap();
}

#[test]
fn source_limit_applies() {
    let limits = LeaseLimits { sources: 2, ..LeaseLimits::default() };
    let mut table = LeaseTable::new(limits);
    let nth = |n: u32, sink| request(&format!("stock.emits.n{n}"), sink);
    let first = table.grant(&nth(0, "shop"), now_at(0)).unwrap();
    table.grant(&nth(1, "shop"), now_at(0)).unwrap();
    assert_eq!(table.grant(&nth(2, "bank"), now_at(0)), Err(LeaseRefusal::SourcesFull));
    table.grant(&nth(1, "bank"), now_at(0)).unwrap();
    table.end(first.id(), &first.sink_realm).unwrap();
    table.grant(&nth(2, "bank"), now_at(0)).unwrap();
}

#[test]
fn latest_subscribe_sets_the_profile() {
    let mut table = table();
    let legacy = LeaseRequest { profile: Profile::Matrix3, ..stock("shop") };
    let lease = table.grant(&legacy, now_at(0)).unwrap();
    assert_eq!(
        table.refresh(lease.id(), &lease.sink_realm, None, now_at(1)).unwrap().profile,
        Profile::Matrix3
    );
    let profiles = |table: &LeaseTable| {
        table.sinks(&lease.source, now_at(2)).map(|(_, lease)| lease.profile).collect::<Vec<_>>()
    };
    assert_eq!(profiles(&table), [Profile::Matrix3]);
    table.grant(&stock("shop"), now_at(2)).unwrap();
    assert_eq!(profiles(&table), [Profile::MxEnv1]);
}

#[test]
fn id_is_32_lowercase_hex_digits() {
    let id = stock("shop").id();
    assert_eq!(id.to_string().parse(), Ok(id));
    let upper = id.to_string().to_uppercase();
    for invalid in ["", "0", "+0000000000000000000000000000000", &upper, &format!("{id}0")] {
        assert_eq!(invalid.parse::<LeaseId>(), Err(LeaseIdError), "{invalid}");
    }
}
