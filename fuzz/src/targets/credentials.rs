//! Credentials, enrolment tokens and broker URLs. They round-trip, and `Debug` reveals no secret.

use mesh_core::credential::{
    Bootstrap, BrokerUrl, Credential, Document, EnrolmentToken, Fingerprints, Host, Login, Secret,
    Server, VirtualHost,
};

use super::check::{located, parsed};

/// The first byte selects the parser.
pub(super) fn credentials(input: &[u8]) {
    let Some((what, rest)) = input.split_first() else { return };
    match (what % 3, str::from_utf8(rest)) {
        (0, _) => document(rest),
        (1, Ok(text)) => token(text),
        (2, Ok(text)) => url(text),
        _ => {}
    }
}

fn document(bytes: &[u8]) {
    match parsed(Document::parse(bytes), bytes) {
        Some(Document::Scoped(credential)) => {
            let (url, pins) = (with_other_password(credential.url()), credential.fingerprints());
            assert!(pins.iter().len() <= Fingerprints::MAX);
            let other = Credential::new(credential.principal().clone(), url, pins.clone());
            assert_eq!(format!("{credential:?}"), format!("{:?}", other.expect("a credential")));
            let encoded = credential.to_document().expect("a parsed credential can be encoded");
            assert_eq!(Credential::parse(encoded.expose()), Ok(credential));
        }
        Some(Document::Bootstrap(bootstrap)) => {
            let other = Bootstrap::parse(with_other_password(bootstrap.url()).expose());
            assert_eq!(format!("{bootstrap:?}"), format!("{:?}", other.expect("a document")));
            let again = Document::parse(bootstrap.url().expose());
            assert_eq!(again, Ok(Document::Bootstrap(bootstrap)));
        }
        None => {}
    }
}

fn token(text: &str) {
    let Some(token) = parsed(EnrolmentToken::parse(text), text) else { return };
    let other = EnrolmentToken::new(
        token.id().clone(),
        Secret::new("another secret"),
        token.node().clone(),
        with_other_password(token.url()),
        token.fingerprints().clone(),
        *token.controller_key(),
    );
    assert_eq!(format!("{token:?}"), format!("{:?}", other.expect("a valid token")));
    let encoded = token.to_text().expect("a parsed token can be encoded");
    assert_eq!(EnrolmentToken::parse(encoded.expose()), Ok(token));
}

fn url(text: &str) {
    match text.parse::<BrokerUrl>() {
        Ok(url) => {
            let written = url.expose();
            assert_eq!(written.parse::<BrokerUrl>().as_ref(), Ok(&url), "{written}");
            with_other_password(&url);
            if let Some(server) = url.server() {
                let host = server.host();
                assert_eq!(Host::new(&host.to_string()).as_ref(), Ok(host));
            }
        }
        Err(error) => located(&error, error.offset, text.as_bytes()),
    }
    if let Ok(host) = Host::new(text) {
        let written = host.to_string();
        assert_eq!(Host::new(&written).as_ref(), Ok(&host), "{written}");
        let whole = format!("tls://u:p@{written}:4222").parse::<BrokerUrl>();
        let whole = whole.expect("a host stands in a URL as it is written");
        assert_eq!(whole.server().map(Server::host), Some(&host));
    }
    if let Ok(name) = VirtualHost::new(text) {
        assert_eq!(name.as_str(), text);
    }
}

/// Replaces the password, and asserts that `Debug` and `Display` do not reveal the difference.
fn with_other_password(url: &BrokerUrl) -> BrokerUrl {
    let Some(login) = url.server().and_then(Server::login) else { return url.clone() };
    let other = Login::new(login.user(), Secret::new("another password"));
    let other = url.clone().with_login(other.expect("a valid login"));
    assert_eq!(format!("{url} {url:?}"), format!("{other} {other:?}"));
    other
}
