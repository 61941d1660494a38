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
    let first = table.grant(&stock("shop"), at(0)).unwrap();
    assert_eq!(first.ends, 60_000);
    let again = table.grant(&stock("shop"), at(1_000)).unwrap();
    assert_eq!((again.id(), again.ends, table.len()), (first.id(), 61_000, 1));
    let short = LeaseRequest { lease: Some(Duration::from_secs(1)), ..stock("shop") };
    assert_eq!(table.grant(&short, at(2_000)).unwrap().ends, 61_000);
    assert_eq!(table.refresh(first.id(), &realm("shop"), None, at(3_000)).unwrap().ends, 63_000);
    let others = [
        request("stock.emits.sold", "shop"),
        request("stock.emits.changed", "shop2"),
        LeaseRequest { sink_path: path("door.emits.stock"), ..stock("shop") },
    ];
    for other in others {
        assert_ne!(table.grant(&other, at(0)).unwrap().id(), first.id());
    }
    assert_eq!(table.len(), 4);
}

#[test]
fn duration_is_capped() {
    let long = LeaseRequest { lease: Some(Duration::MAX), ..stock("shop") };
    let mut table = table();
    let lease = table.grant(&long, at(5)).unwrap();
    assert_eq!(lease.ends, 3_600_005);
    let more = table.refresh(lease.id(), &lease.sink_realm, Some(Duration::MAX), at(10));
    assert_eq!(more.unwrap().ends, 3_600_010);
}

#[test]
fn expired_lease_is_not_refreshed_or_forwarded() {
    let mut table = table();
    let lease = table.grant(&stock("shop"), at(0)).unwrap();
    assert_eq!(table.sinks(&lease.source, at(59_999)).count(), 1);
    assert_eq!(table.next_end(), Some(Duration::from_secs(60)));
    assert_eq!(table.expire(at(59_999)), None);
    assert_eq!(table.sinks(&lease.source, at(60_000)).count(), 0);
    let late = table.refresh(lease.id(), &lease.sink_realm, None, at(60_000));
    assert_eq!(late, Err(LeaseRefusal::NotFound));
    assert_eq!(table.expire(at(60_000)), Some(lease));
    assert_eq!(table.expire(at(60_000)), None);
    assert_eq!(table.next_end(), None);
}

#[test]
fn realm_and_total_limits_apply() {
    let limits = LeaseLimits { per_realm: 2, total: 3, ..LeaseLimits::default() };
    let mut table = LeaseTable::new(limits);
    let nth = |realm, n: u32| request(&format!("stock.emits.n{n}"), realm);
    for n in 0..2 {
        table.grant(&nth("shop", n), at(0)).unwrap();
    }
    assert_eq!(table.grant(&nth("shop", 2), at(0)), Err(LeaseRefusal::RealmFull));
    table.grant(&nth("shop", 1), at(1)).unwrap();
    let other = table.grant(&nth("desk", 0), at(0)).unwrap();
    assert_eq!(table.grant(&nth("third", 0), at(0)), Err(LeaseRefusal::Full));
    table.end(other.id(), &other.sink_realm).unwrap();
    table.grant(&nth("third", 0), at(0)).unwrap();
    // Expiry frees capacity.
    while table.expire(at(60_001)).is_some() {}
    table.grant(&nth("shop", 2), at(60_001)).unwrap();
}

#[test]
fn source_limit_applies() {
    let limits = LeaseLimits { sources: 2, ..LeaseLimits::default() };
    let mut table = LeaseTable::new(limits);
    let of = |n: u32, sink| request(&format!("stock.emits.n{n}"), sink);
    let first = table.grant(&of(0, "shop"), at(0)).unwrap();
    table.grant(&of(1, "shop"), at(0)).unwrap();
    assert_eq!(table.grant(&of(2, "desk"), at(0)), Err(LeaseRefusal::SourcesFull));
    table.grant(&of(1, "desk"), at(0)).unwrap();
    table.end(first.id(), &first.sink_realm).unwrap();
    table.grant(&of(2, "desk"), at(0)).unwrap();
}

#[test]
fn latest_subscribe_sets_the_profile() {
    let mut table = table();
    let legacy = LeaseRequest { profile: Profile::Legacy, ..stock("shop") };
    let lease = table.grant(&legacy, at(0)).unwrap();
    assert_eq!(
        table.refresh(lease.id(), &lease.sink_realm, None, at(1)).unwrap().profile,
        Profile::Legacy
    );
    let profiles = |table: &LeaseTable| {
        table.sinks(&lease.source, at(2)).map(|(_, lease)| lease.profile).collect::<Vec<_>>()
    };
    assert_eq!(profiles(&table), [Profile::Legacy]);
    table.grant(&stock("shop"), at(2)).unwrap();
    assert_eq!(profiles(&table), [Profile::MxEnv1]);
}

#[test]
fn id_is_32_lowercase_hex_digits() {
    let id = stock("shop").id();
    assert_eq!(id.to_string().parse(), Ok(id));
    let upper = id.to_string().to_uppercase();
    for bad in ["", "0", "+0000000000000000000000000000000", &upper, &format!("{id}0")] {
        assert_eq!(bad.parse::<LeaseId>(), Err(LeaseIdError), "{bad}");
    }
}
