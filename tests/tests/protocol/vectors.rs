//! The golden vectors of events and credentials (protocol §3 and §5).
//!
//! Strict: every file of the two directories is read, every key of a vector is known, every vector
//! says what is expected of it, and names are not used twice.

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
    /// The protocol's section.
    section: String,
    vectors: Vec<Named<G, V>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named<G, V> {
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

/// A message.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Message {
    headers: Vec<(String, String)>,
    body: String,
}

/// The decoded event and its re-encoded forms.
#[derive(Deserialize, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
struct ReadEvent {
    id: String,
    publish_id: String,
    headers: Vec<(String, String)>,
    body: String,
    /// The body of structured mode.
    structured: String,
}

impl Vector for Message {
    type Value = ReadEvent;

    fn run(self) -> Result<ReadEvent, String> {
        let headers = self.headers.iter().map(|(n, v)| (n.as_str(), v.as_str()));
        let event = Event::decode(headers, self.body.into()).map_err(|e| e.to_string())?;
        let (headers, structured) = event.structured();
        let again = headers.iter().map(|(n, v)| (&**n, &**v));
        let again = Event::decode(again, structured.clone()).unwrap();
        assert_eq!(again.headers(), event.headers());
        assert_eq!(again.data().as_str(), event.data().as_str().trim());
        let headers = event.headers();
        let again = headers.iter().map(|(n, v)| (&**n, &**v));
        let body = event.data().as_bytes().clone();
        assert_eq!(Event::decode(again, body).as_ref(), Ok(&event));
        Ok(ReadEvent {
            id: event.id().to_string(),
            publish_id: event.publish_id().unwrap().to_string(),
            headers: headers.into_iter().map(|(name, value)| (name.into_owned(), value)).collect(),
            body: event.data().as_str().to_owned(),
            structured: String::from_utf8(structured.to_vec()).unwrap(),
        })
    }
}

/// The text of a credential's file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialText {
    document: String,
}

#[derive(Deserialize, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
struct ReadCredential {
    /// Absent for a bootstrap URL.
    #[serde(default)]
    principal: Option<String>,
    /// The two tokens of its inbox.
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

impl ReadCredential {
    fn of(url: &BrokerUrl) -> Self {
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
    type Value = ReadCredential;

    fn run(self) -> Result<ReadCredential, String> {
        Ok(match Document::parse(&self.document).map_err(|e| e.to_string())? {
            Document::Bootstrap(bootstrap) => ReadCredential::of(bootstrap.url()),
            Document::Scoped(credential) => {
                let again = credential.to_document().unwrap();
                let again = Document::parse(again.expose());
                assert_eq!(again, Ok(Document::Scoped(credential.clone())));
                let (what, which) = credential.principal().inbox_tokens();
                ReadCredential {
                    principal: Some(credential.principal().to_string()),
                    inbox: Some((what.to_owned(), which.to_owned())),
                    fingerprints: credential
                        .fingerprints()
                        .iter()
                        .map(ToString::to_string)
                        .collect(),
                    ..ReadCredential::of(credential.url())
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
struct ReadToken {
    id: String,
    secret: String,
    node: String,
    url: String,
    fingerprints: Vec<String>,
    controller_key: String,
}

impl Vector for TokenText {
    type Value = ReadToken;

    fn run(self) -> Result<ReadToken, String> {
        let token = EnrolmentToken::parse(&self.token).map_err(|e| e.to_string())?;
        let again = token.to_text().unwrap();
        assert_eq!(EnrolmentToken::parse(again.expose()).as_ref(), Ok(&token));
        Ok(ReadToken {
            id: token.id().to_string(),
            secret: token.secret().expose().to_owned(),
            node: token.node().to_string(),
            url: token.url().to_string(),
            fingerprints: token.fingerprints().iter().map(ToString::to_string).collect(),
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
    let mut wrong = Vec::new();
    for Named { name, given, expect } in file.vectors {
        assert!(names.insert(name.clone()), "{}: {name} twice", path.display());
        let found = given.run();
        let expected = match expect {
            Expected::Value(value) => Ok(value),
            Expected::Error(error) => Err(error),
        };
        if found != expected {
            wrong.push(format!("{name}\n  expected {expected:?}\n  found    {found:?}"));
        }
    }
    wrong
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
