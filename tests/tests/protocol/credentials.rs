//! Credentials, tokens and URLs.

use mesh_core::credential::{
    Bootstrap, BrokerUrl, Credential, Document, EnrolmentToken, Fingerprint,
};
use mesh_testkit::strategies::*;
use proptest::prelude::*;

use crate::protocol::cases;

proptest! {
    #![proptest_config(cases(800))]

    #[test]
    fn broker_urls_round_trip(url in broker_url()) {
        prop_assert_eq!(url.expose().parse::<BrokerUrl>().unwrap(), url);
    }

    #[test]
    fn credentials_round_trip(credential in credential()) {
        let document = credential.to_document().unwrap();
        prop_assert_eq!(&Credential::parse(document.expose()).unwrap(), &credential);
        prop_assert!(Bootstrap::parse(document.expose()).is_err());
        prop_assert_eq!(Document::parse(document.expose()).unwrap(), Document::Scoped(credential));
    }

    #[test]
    fn bootstrap_urls_have_no_principal((url, document) in bootstrap_document()) {
        let bootstrap = Bootstrap::parse(&document).unwrap();
        prop_assert_eq!(bootstrap.url(), &url);
        prop_assert!(Credential::parse(&document).is_err());
    }

    #[test]
    fn enrolment_tokens_round_trip(token in enrolment_token()) {
        let text = token.to_text().unwrap();
        prop_assert_eq!(EnrolmentToken::parse(text.expose()).unwrap(), token);
    }

    #[test]
    fn fingerprint_formats_are_equivalent((hash, text) in fingerprint_with_text()) {
        prop_assert_eq!(text.parse::<Fingerprint>().unwrap(), hash);
        prop_assert_eq!(hash.to_string().parse::<Fingerprint>().unwrap(), hash);
    }

    #[test]
    fn debug_output_omits_passwords(credential in credential(), token in enrolment_token()) {
        let logins = [credential.url(), token.url()].map(|url| url.server()?.login());
        let passwords = logins.into_iter().flatten().map(|login| login.password());
        let output = format!("{credential:?} {token:?} {} {}", credential.url(), token.url());
        // A shorter password could appear in the output by coincidence.
        for secret in passwords.chain([token.secret()]).filter(|secret| secret.expose().len() > 8) {
            prop_assert!(!output.contains(secret.expose()));
        }
    }
}
