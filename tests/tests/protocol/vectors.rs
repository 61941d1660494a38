//! Test vectors for events and credentials (protocol §3 and §5).
//!
//! The checks are strict. A vector file that no test reads, an unknown key, a missing expectation
//! and a duplicate name all fail the test.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use mesh_core::credential::{BrokerUrl, Document, EnrolmentToken};
use mesh_core::event::Event;
use serde::Deserialize;
use serde::de::DeserializeOwned;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File<G, V> {
    /// The protocol section that the vectors cover.
    section: String,
    vectors: Vec<Case<G, V>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case<G, V> {
    name: String,
    given: G,
    expect: Expected<V>,
}

/// The expected outcome of a vector: a value or an error message.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Expected<V> {
    Value(V),
    Error(String),
}

trait Vector: DeserializeOwned {
    type Value: DeserializeOwned + PartialEq + std::fmt::Debug;

    fn run(self) -> Result<Self::Value, String>;
}

/// The headers and body of an encoded event.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Message {
    headers: Vec<(String, String)>,
    body: String,
}

/// The decoded event and its re-encoded forms.
#[derive(Deserialize, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
struct DecodedEvent {
    id: String,
    publish_id: String,
    headers: Vec<(String, String)>,
    body: String,
    /// The body of the event when it is encoded in structured mode, with its metadata in the body.
    structured: String,
}

impl Vector for Message {
    type Value = DecodedEvent;

    fn run(self) -> Result<DecodedEvent, String> {
        let headers = self.headers.iter().map(|(n, v)| (n.as_str(), v.as_str()));
        let event = Event::decode(headers, self.body.into()).map_err(|e| e.to_string())?;
        let (headers, structured) = event.structured();
        let round_trip = headers.iter().map(|(n, v)| (&**n, &**v));
        let round_trip = Event::decode(round_trip, structured.clone()).unwrap();
        assert_eq!(round_trip.headers(), event.headers());
        assert_eq!(round_trip.data().as_str(), event.data().as_str().trim());
        let headers = event.headers();
        let round_trip = headers.iter().map(|(n, v)| (&**n, &**v));
        let body = event.data().as_bytes().clone();
        assert_eq!(Event::decode(round_trip, body).as_ref(), Ok(&event));
        Ok(DecodedEvent {
            id: event.id().to_string(),
            publish_id: event.publish_id(event.id()).unwrap().to_string(),
            headers: headers.into_iter().map(|(name, value)| (name.into_owned(), value)).collect(),
            body: event.data().as_str().to_owned(),
            structured: String::from_utf8(structured.to_vec()).unwrap(),
        })
    }
}

/// The contents of a credential file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialText {
    document: String,
}

#[derive(Deserialize, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
struct ParsedCredential {
    /// Absent if the file contains only a broker URL.
    #[serde(default)]
    principal: Option<String>,
    /// The two tokens that follow `_INBOX` in the principal's inbox subjects.
    #[serde(default)]
    inbox: Option<(String, String)>,
    url: String,
    #[serde(default)]
    user: Option<String>,
    #[serde(default)]
    password: Option<String>,
    #[serde(default)]
    fingerprints: Vec<String>,
}

impl ParsedCredential {
    fn from_url(url: &BrokerUrl) -> Self {
        let login = url.server().and_then(|server| server.login());
        Self {
            principal: None,
            inbox: None,
            url: url.to_string(),
            user: login.map(|login| login.user().to_owned()),
            password: login.map(|login| login.password().expose().to_owned()),
            fingerprints: Vec::new(),
        }
    }
}

impl Vector for CredentialText {
    type Value = ParsedCredential;

    fn run(self) -> Result<ParsedCredential, String> {
        Ok(match Document::parse(&self.document).map_err(|e| e.to_string())? {
            Document::Bootstrap(bootstrap) => ParsedCredential::from_url(bootstrap.url()),
            Document::Scoped(credential) => {
                let round_trip = credential.to_document().unwrap();
                let round_trip = Document::parse(round_trip.expose());
                assert_eq!(round_trip, Ok(Document::Scoped(credential.clone())));
                let (role, instance) = credential.principal().inbox_tokens();
                ParsedCredential {
                    principal: Some(credential.principal().to_string()),
                    inbox: Some((role.to_owned(), instance.to_owned())),
                    fingerprints: credential
                        .trust()
                        .pins()
                        .unwrap()
                        .iter()
                        .map(ToString::to_string)
                        .collect(),
                    ..ParsedCredential::from_url(credential.url())
                }
            }
        })
    }
}

/// The text of an enrolment token.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenText {
    token: String,
}

#[derive(Deserialize, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
struct ParsedToken {
    id: String,
    secret: String,
    node: String,
    url: String,
    fingerprints: Vec<String>,
    controller_key: String,
}

impl Vector for TokenText {
    type Value = ParsedToken;

    fn run(self) -> Result<ParsedToken, String> {
        let token = EnrolmentToken::parse(&self.token).map_err(|e| e.to_string())?;
        let round_trip = token.to_text().unwrap();
        assert_eq!(EnrolmentToken::parse(round_trip.expose()).as_ref(), Ok(&token));
        Ok(ParsedToken {
            id: token.id().to_string(),
            secret: token.secret().expose().to_owned(),
            node: token.node().to_string(),
            url: token.url().to_string(),
            fingerprints: token.trust().pins().unwrap().iter().map(ToString::to_string).collect(),
            controller_key: token.controller_key().to_string(),
        })
    }
}

/// Runs a file's vectors and returns one line per mismatch.
fn run<T: Vector>(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap();
    let file: File<T, T::Value> =
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert!(file.section.starts_with('§'), "{}", path.display());
    assert!(!file.vectors.is_empty(), "{} has no vector", path.display());
    let mut names = HashSet::new();
    let mut mismatches = Vec::new();
    for Case { name, given, expect } in file.vectors {
        assert!(names.insert(name.clone()), "{}: duplicate vector {name}", path.display());
        let actual = given.run();
        let expected = match expect {
            Expected::Value(value) => Ok(value),
            Expected::Error(error) => Err(error),
        };
        if actual != expected {
            mismatches.push(format!("{name}\n  expected {expected:?}\n  found    {actual:?}"));
        }
    }
    mismatches
}

/// Checks that a vector directory holds exactly the files `<name>.json`, and runs each.
pub(crate) fn run_directory(directory: &str, names: &[&str], run: fn(&str, &Path) -> Vec<String>) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("vectors").join(directory);
    assert_eq!(fs::read_dir(&directory).unwrap().count(), names.len(), "a file has no runner");
    let failures: Vec<_> =
        names.iter().flat_map(|name| run(name, &directory.join(format!("{name}.json")))).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn event_vectors_match() {
    run_directory("event", &["header-mode", "refused", "structured-mode"], |_, path| {
        run::<Message>(path)
    });
}

#[test]
fn credential_vectors_match() {
    run_directory("credential", &["bootstrap", "refused", "scoped", "token"], |name, path| {
        match name {
            "token" => run::<TokenText>(path),
            _ => run::<CredentialText>(path),
        }
    });
}
