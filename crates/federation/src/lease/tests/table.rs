//! The rules of [`LeaseTable`] that the reference model does not cover.

use super::*;

fn stock(sink: &str) -> LeaseRequest {
    request(SOURCE, sink)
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
    let mut table = LeaseTable::new(LeaseLimits::default());
    let lease = table.grant(&long, now_at(5)).unwrap();
    assert_eq!(lease.expiry_ms, 3_600_005);
    let refreshed = table.refresh(lease.id(), &lease.sink_realm, Some(Duration::MAX), now_at(10));
    assert_eq!(refreshed.unwrap().expiry_ms, 3_600_010);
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
