use mesh_core::declaration::DeclarationRevision;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderValue, Message, names};
use mesh_core::subject::Subject;
use mesh_testkit::fixtures::node;
use mesh_testkit::strategies::mutated_bytes;
use proptest::prelude::*;

use super::*;

const BODY: &str =
    r#"{"format":1,"node":"n1","epoch":1000,"version":2,"content":{"b": 1.0,"a":[]}}"#;

/// The key ID and signature that OpenSSL computes for the seed of [`key`].
const ID: &str = "6kpsY-KcUgq-9VB7Ey7F-ZVHdq6-vnuSQh7qaRRG0iw";
const SIGNATURE: &str =
    "WafuYxXYHO4LimJ5m4CYLx1q2oQnxhkuE6X1BL_b3u9LohNeFxJ3lXtiUFe3lKjl6DGrYEQuk0XjrYts1dtTDA";

fn key() -> SigningKey {
    SigningKey::from_seed(&[7; 32])
}

fn declaration() -> Declaration {
    let content = JsonText::new(r#"{"b": 1.0,"a":[]}"#).unwrap();
    Declaration {
        node: node("n1"),
        revision: DeclarationRevision { epoch: 1000, version: 2 },
        content,
    }
}

fn header() -> String {
    format!("{ID}.{SIGNATURE}")
}

fn message(body: impl AsRef<[u8]>, signatures: &[String]) -> Message {
    let header = |text: &String| (names::SIGNATURE, HeaderValue::new(text.clone()).unwrap());
    Message::new(Subject::new("mesh.node.n1.declare").unwrap(), body.as_ref().to_vec())
        .with_headers(signatures.iter().map(header).collect())
}

fn verify(message: &Message) -> Result<Declaration, VerifyError> {
    Declaration::verify(message, &node("n1"), &[ID.parse().unwrap()])
}

#[test]
fn signature_matches_openssl() {
    let signed = declaration().sign(&key()).unwrap();
    assert_eq!(signed.subject().as_str(), "mesh.node.n1.declare");
    assert_eq!(signed.payload(), BODY);
    assert_eq!(signed.headers().value("x-signature"), Some(&*header()));
    assert_eq!(signed.headers().value("x-epoch"), Some("1000"));
    assert_eq!(verify(&message(BODY, &[header()])), Ok(declaration()));
}

#[test]
fn newer_format_is_refused_whatever_its_shape_and_a_missing_one_is_the_first() {
    use crate::messages::{Report, Signed as _};
    let sign = |body: &str| key().sign("declaration", message(body, &[])).unwrap();
    assert_eq!(verify(&sign(&BODY.replace(r#""format":1,"#, ""))), Ok(declaration()));
    let newer = sign(r#"{"format":2,"node":[]}"#);
    assert!(verify(&newer).unwrap_err().to_string().ends_with("upgrade mesh"));
    assert!(Report::verify(&newer, |_| None).unwrap_err().to_string().ends_with("upgrade mesh"));
}

#[test]
fn maximum_values_round_trip() {
    let largest = Declaration {
        node: node(&"n".repeat(63)),
        revision: DeclarationRevision { epoch: u64::MAX, version: u64::MAX },
        content: JsonText::new(format!("{}1e999{}", "[".repeat(126), "]".repeat(126))).unwrap(),
    };
    let signed = largest.sign(&key()).unwrap();
    let result = Declaration::verify(&signed, &largest.node, &[key().verifying_key()]);
    assert_eq!(result, Ok(largest));
}

#[test]
fn missing_malformed_or_repeated_signature_is_rejected() {
    assert_eq!(verify(&message(BODY, &[])), Err(VerifyError::Unsigned));
    let malformed = [SIGNATURE.to_owned(), format!("{ID}."), header() + "==", header() + "AA"];
    for headers in malformed.chunks(1).chain([&[header(), header()][..]]) {
        let found = verify(&message(BODY, headers));
        assert_eq!(found, Err(VerifyError::MalformedSignature), "{headers:?}");
    }
}

#[test]
fn only_trusted_keys_are_accepted() {
    let next = SigningKey::generate();
    let signed = declaration().sign(&next).unwrap();
    assert_eq!(verify(&signed), Err(VerifyError::UnknownKey));
    assert_eq!(Declaration::verify(&signed, &node("n1"), &[]), Err(VerifyError::UnknownKey));
    let both = [key().verifying_key(), next.verifying_key()];
    assert_eq!(Declaration::verify(&signed, &node("n1"), &both), Ok(declaration()));
}

#[test]
fn signature_for_other_kind_is_rejected() {
    let signed = key().sign("enrolment", message(BODY, &[])).unwrap();
    assert_eq!(verify(&signed), Err(VerifyError::BadSignature));
}

#[test]
fn body_requires_each_field_once_and_allows_unknown_fields() {
    let verify_body = |body: &str| verify(&key().sign("declaration", message(body, &[])).unwrap());
    let with_version = |version: &str| BODY.replace(r#""version":2,"#, version);
    for version in ["", r#""version":-1,"#, r#""version":2.5,"#, r#""version":2,"version":3,"#] {
        assert_eq!(
            verify_body(&with_version(version)),
            Err(VerifyError::MalformedBody),
            "{version}"
        );
    }
    assert_eq!(verify_body(r#"["n1",1000,2,{}]"#), Err(VerifyError::MalformedBody));
    assert_eq!(verify_body(&with_version(r#""version":2,"later":true,"#)), Ok(declaration()));
}

#[test]
fn weak_and_malformed_public_keys_are_rejected() {
    for text in [&format!("AQ{}", "A".repeat(41)), &ID[1..], ""] {
        assert_eq!(text.parse::<VerifyingKey>(), Err(KeyError), "{text}");
    }
}

#[test]
fn key_round_trips_through_seed_and_debug_redacts_it() {
    let restored = SigningKey::from_seed(key().expose_seed());
    assert_eq!(format!("{restored:?}"), format!("SigningKey(public key {ID})"));
    assert_ne!(SigningKey::generate().verifying_key(), SigningKey::generate().verifying_key());
}

proptest! {
    #[test]
    fn modified_body_is_rejected(body in mutated_bytes(Just(BODY.as_bytes().to_vec()))) {
        prop_assert_eq!(verify(&message(&body, &[header()])).is_ok(), body == BODY.as_bytes());
    }

    #[test]
    fn modified_signature_is_rejected(bytes in mutated_bytes(Just(header().into_bytes()))) {
        let text: String = bytes.into_iter().filter(u8::is_ascii_graphic).map(char::from).collect();
        let same = text == header();
        prop_assert_eq!(verify(&message(BODY, &[text])).is_ok(), same);
    }
}
