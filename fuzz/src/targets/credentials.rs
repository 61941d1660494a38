//! Credentials, enrolment tokens and broker URLs. They round-trip, and `Debug` reveals no secret.

use mesh_core::credential::{
    Bootstrap, BrokerUrl, Credential, Document, EnrolmentToken, Fingerprints, Host, Login, Secret,
    Server, VirtualHost,
};

use super::check::{assert_offset_in_input, parsed};

/// The first byte selects the parser.
pub(super) fn credentials(input: &[u8]) {
    let Some((selector, rest)) = input.split_first() else { return };
    match (selector % 3, str::from_utf8(rest)) {
        (0, _) => document(rest),
        (1, Ok(text)) => token(text),
        (2, Ok(text)) => url(text),
        _ => {}
    }
}

fn document(bytes: &[u8]) {
    match parsed(Document::parse(bytes), bytes) {
        Some(Document::Scoped(credential)) => {
            let trust = credential.trust().clone();
            assert!(trust.pins().is_none_or(|pins| pins.iter().len() <= Fingerprints::MAX));
            // A credential with a `.creds` file has no password that `Debug` could reveal.
            if credential.creds_file().is_none() {
                let url = with_other_password(credential.url());
                let other = Credential::new(credential.principal().clone(), url, trust);
                assert_eq!(
                    format!("{credential:?}"),
                    format!("{:?}", other.expect("a credential"))
                );
            }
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
        token.trust().clone(),
        *token.controller_key(),
    );
    assert_eq!(format!("{token:?}"), format!("{:?}", other.expect("a valid token")));
    let encoded = token.to_text().expect("a parsed token can be encoded");
    assert_eq!(EnrolmentToken::parse(encoded.expose()), Ok(token));
}

fn url(text: &str) {
    match text.parse::<BrokerUrl>() {
        Ok(url) => {
            let encoded = url.expose();
            assert_eq!(encoded.parse::<BrokerUrl>().as_ref(), Ok(&url), "{encoded}");
            with_other_password(&url);
            if let Some(server) = url.server() {
                let host = server.host();
                assert_eq!(Host::new(&host.to_string()).as_ref(), Ok(host));
            }
        }
        Err(error) => assert_offset_in_input(&error, error.offset, text.as_bytes()),
    }
    if let Ok(host) = Host::new(text) {
        let encoded = host.to_string();
        assert_eq!(Host::new(&encoded).as_ref(), Ok(&host), "{encoded}");
        let full_url = format!("tls://u:p@{encoded}:4222").parse::<BrokerUrl>();
        let full_url = full_url.expect("a displayed host is valid in a URL");
        assert_eq!(full_url.server().map(Server::host), Some(&host));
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
