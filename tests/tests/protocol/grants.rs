//! Grants and withdrawals.

use mesh_core::provision::{GrantRequest, Granted, Handover, WithdrawRequest};
use mesh_testkit::strategies::*;
use proptest::prelude::*;

use crate::cases;

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn requests_round_trip(grant in grant_request(), withdraw in withdraw_request()) {
        let read = GrantRequest::decode(grant.encode().as_bytes()).unwrap();
        prop_assert_eq!(read.key(), grant.key());
        prop_assert_eq!(read.contributed().raw(), grant.contributed().raw());
        prop_assert_eq!(GrantRequest::decode_legacy(grant.encode().as_bytes(), None).unwrap(), read);
        let read = WithdrawRequest::decode(withdraw.encode().as_bytes()).unwrap();
        prop_assert_eq!(read, withdraw);
    }

    #[test]
    fn grants_have_exactly_the_promised_fields((granted, promised) in granted()) {
        let body = granted.encode();
        prop_assert_eq!(Granted::decode(body.as_bytes(), &promised).unwrap(), granted);
        let mut more = promised.clone();
        more.push("another field".to_owned());
        prop_assert!(Granted::decode(body.as_bytes(), &more).is_err());
        if let Some(less) = promised.get(1..) {
            prop_assert!(Granted::decode(body.as_bytes(), less).is_err());
        }
    }

    #[test]
    fn handed_over_credentials_match_the_grant(key in provision_key(), (granted, _) in granted()) {
        let handover = Handover::new(key, granted);
        let read = Handover::decode(handover.encode().as_bytes()).unwrap();
        prop_assert_eq!(read, handover);
    }

}
