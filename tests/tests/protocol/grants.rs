//! Round trips of the messages that grant and withdraw access to a provision.

use mesh_core::provision::{GrantRequest, GrantedCredential, Handover, WithdrawRequest};
use mesh_testkit::strategies::*;
use proptest::prelude::*;

use crate::protocol::cases;

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn requests_round_trip(grant in grant_request(), withdraw in withdraw_request()) {
        let decoded = GrantRequest::decode(grant.encode().as_bytes()).unwrap();
        prop_assert_eq!(decoded.key(), grant.key());
        prop_assert_eq!(decoded.contributed().raw(), grant.contributed().raw());
        prop_assert_eq!(GrantRequest::decode_legacy(grant.encode().as_bytes(), None).unwrap(), decoded);
        let decoded = WithdrawRequest::decode(withdraw.encode().as_bytes()).unwrap();
        prop_assert_eq!(decoded, withdraw);
    }

    #[test]
    fn grants_have_exactly_the_declared_fields((granted, declared) in granted_credential()) {
        let body = granted.encode();
        prop_assert_eq!(GrantedCredential::decode(body.as_bytes(), &declared).unwrap(), granted);
        let mut extra = declared.clone();
        extra.push("another field".to_owned());
        prop_assert!(GrantedCredential::decode(body.as_bytes(), &extra).is_err());
        if let Some(fewer) = declared.get(1..) {
            prop_assert!(GrantedCredential::decode(body.as_bytes(), fewer).is_err());
        }
    }

    #[test]
    fn handed_over_credentials_match_the_grant(key in provision_key(), (granted, _) in granted_credential()) {
        let handover = Handover::new(key, granted);
        let decoded = Handover::decode(handover.encode().as_bytes()).unwrap();
        prop_assert_eq!(decoded, handover);
    }

}
