use mesh_core::declaration::Edition;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderValue, Message, names};
use mesh_core::subject::Subject;
use mesh_testkit::fixtures::node;
use mesh_testkit::strategies::mutated_bytes;
use proptest::prelude::*;

use super::*;

const BODY: &str = r#"{"node":"n1","epoch":1000,"version":2,"content":{"b": 1.0,"a":[]}}"#;

/// These two are OpenSSL's, for the seed of [`key`].
const ID: &str = "6kpsY-KcUgq-9VB7Ey7F-ZVHdq6-vnuSQh7qaRRG0iw";
const SIGNATURE: &str =
    "x8SDUCMStdLcumcJFARrVSJ56dKQscJMWyVIVQJocO2U6Qw27SZbSPBVctOtqlYmiH1l38jWeDBA1gveDTTUAA";

fn key() -> SigningKey {
    SigningKey::from_seed(&[7; 32])
}

fn declaration() -> Declaration {
    let content = JsonText::new(r#"{"b": 1.0,"a":[]}"#).unwrap();
    Declaration { node: node("n1"), edition: Edition { epoch: 1000, version: 2 }, content }
}

fn header() -> String {
    format!("{ID}.{SIGNATURE}")
}

fn message(body: impl AsRef<[u8]>, signatures: &[String]) -> Message {
    let header = |text: &String| (names::SIGNATURE, HeaderValue::new(text.clone()).unwrap());
    Message::new(Subject::new("mesh.node.n1.declare").unwrap(), body.as_ref().to_vec())
        .with_headers(signatures.iter().map(header).collect())
}

fn verified(message: &Message) -> Result<Declaration, Unverifiable> {
    Declaration::verify(message, &node("n1"), &[ID.parse().unwrap()])
}

#[test]
fn another_implementation_signs_the_same_bytes_and_is_believed() {
    let signed = declaration().sign(&key()).unwrap();
    assert_eq!(signed.subject().as_str(), "mesh.node.n1.declare");
    assert_eq!(signed.payload(), BODY);
    assert_eq!(signed.headers().value("x-signature"), Some(&*header()));
    assert_eq!(signed.headers().value("x-epoch"), Some("1000"));
    assert_eq!(verified(&message(BODY, &[header()])), Ok(declaration()));
}

#[test]
fn the_greatest_of_everything_comes_back() {
    let greatest = Declaration {
        node: node(&"n".repeat(63)),
        edition: Edition { epoch: u64::MAX, version: u64::MAX },
        content: JsonText::new(format!("{}1e999{}", "[".repeat(126), "]".repeat(126))).unwrap(),
    };
    let signed = greatest.sign(&key()).unwrap();
    let read = Declaration::verify(&signed, &greatest.node, &[key().verifying_key()]);
    assert_eq!(read, Ok(greatest));
}

#[test]
fn there_must_be_one_signature_in_its_form() {
    assert_eq!(verified(&message(BODY, &[])), Err(Unverifiable::Unsigned));
    let odd = [SIGNATURE.to_owned(), format!("{ID}."), header() + "==", header() + "AA"];
    for headers in odd.chunks(1).chain([&[header(), header()][..]]) {
        let found = verified(&message(BODY, headers));
        assert_eq!(found, Err(Unverifiable::MalformedSignature), "{headers:?}");
    }
}

#[test]
fn a_key_is_believed_while_it_is_among_the_trusted() {
    let next = SigningKey::generate();
    let signed = declaration().sign(&next).unwrap();
    assert_eq!(verified(&signed), Err(Unverifiable::UnknownKey));
    assert_eq!(Declaration::verify(&signed, &node("n1"), &[]), Err(Unverifiable::UnknownKey));
    let both = [key().verifying_key(), next.verifying_key()];
    assert_eq!(Declaration::verify(&signed, &node("n1"), &both), Ok(declaration()));
}

#[test]
fn what_is_signed_as_another_kind_is_no_declaration() {
    let signed = key().sign("enrolment", message(BODY, &[])).unwrap();
    assert_eq!(verified(&signed), Err(Unverifiable::BadSignature));
}

#[test]
fn a_signed_body_says_each_of_its_four_once_and_may_say_more() {
    let read = |body: &str| verified(&key().sign("declaration", message(body, &[])).unwrap());
    let with = |version: &str| BODY.replace(r#""version":2,"#, version);
    for version in ["", r#""version":-1,"#, r#""version":2.5,"#, r#""version":2,"version":3,"#] {
        assert_eq!(read(&with(version)), Err(Unverifiable::MalformedBody), "{version}");
    }
    assert_eq!(read(r#"["n1",1000,2,{}]"#), Err(Unverifiable::MalformedBody));
    assert_eq!(read(&with(r#""version":2,"later":true,"#)), Ok(declaration()));
}

#[test]
fn a_key_that_anybody_could_sign_for_is_none() {
    for text in [&format!("AQ{}", "A".repeat(41)), &ID[1..], ""] {
        assert_eq!(text.parse::<VerifyingKey>(), Err(KeyError), "{text}");
    }
}

#[test]
fn a_key_is_kept_by_its_seed_and_never_shows_it() {
    let kept = SigningKey::from_seed(key().expose_seed());
    assert_eq!(format!("{kept:?}"), format!("SigningKey(of {ID})"));
    assert_ne!(SigningKey::generate().verifying_key(), SigningKey::generate().verifying_key());
}

proptest! {
    #[test]
    fn no_other_body_is_believed(body in mutated_bytes(Just(BODY.as_bytes().to_vec()))) {
        prop_assert_eq!(verified(&message(&body, &[header()])).is_ok(), body == BODY.as_bytes());
    }

    #[test]
    fn no_other_header_is_believed(bytes in mutated_bytes(Just(header().into_bytes()))) {
        let text: String = bytes.into_iter().filter(u8::is_ascii_graphic).map(char::from).collect();
        let same = text == header();
        prop_assert_eq!(verified(&message(BODY, &[text])).is_ok(), same);
    }
}
