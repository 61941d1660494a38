//! Fetching the public keys that realms publish.
#![cfg(feature = "security")]

use axum::routing::get;
use mesh_core::json::RawJson;

use super::*;
use crate::security::{
    Algorithm, DiscoveredKeys, GeneratedKey, KeySource, KeySourceError, generate,
};

fn jwks(keys: &[&GeneratedKey]) -> RawJson<'static> {
    let keys: Vec<_> = keys.iter().map(|key| key.jwk()).collect();
    RawJson::new(format!(r#"{{"keys":[{}]}}"#, keys.join(","))).unwrap()
}

async fn ids(source: &impl KeySource, freshness: Freshness) -> Result<Vec<String>, KeySourceError> {
    let keys = source.keys(&realm("acme.example"), freshness).await?;
    Ok(keys.ids().map(ToOwned::to_owned).collect())
}

#[tokio::test]
async fn embedded_keys_are_fetched_and_rotated() {
    let fixture = Fixture::new();
    let [old, new] = [(); 2].map(|()| generate(Algorithm::EdDsa).unwrap());
    let published = PublishedDocument::new(&acme_document().with_jwks(&jwks(&[&old])));
    let server = fixture.serve(routes(published.clone(), None, &RoutesOptions::default())).await;
    let source = DiscoveredKeys::new(fixture.discovery_for(&server));
    assert_eq!(ids(&source, Freshness::Cached).await.unwrap(), [old.kid()]);

    published.replace(&acme_document().with_jwks(&jwks(&[&old, &new])));
    // Refreshes are throttled, so an untrusted sender cannot force repeated fetches.
    assert_eq!(ids(&source, Freshness::Refresh).await.unwrap(), [old.kid()]);
    fixture.clock.advance(30 * SECOND).await;
    assert_eq!(ids(&source, Freshness::Cached).await.unwrap(), [old.kid()]);
    assert_eq!(ids(&source, Freshness::Refresh).await.unwrap(), [old.kid(), new.kid()]);
}

#[tokio::test]
async fn keys_are_fetched_from_jwks_uri() {
    let fixture = Fixture::new();
    let key = generate(Algorithm::Es256).unwrap();
    let text = jwks(&[&key]).as_str().to_owned();
    let keys = Router::new().route("/keys", get(move || async move { text }));
    let keys = fixture.serve(keys).await;
    let document = acme_document().with_jwks_uri(url(&keys, "/keys"));
    let source =
        DiscoveredKeys::new(fixture.discovery(fixture.options(&keys).with_document(document)));
    assert_eq!(ids(&source, Freshness::Cached).await.unwrap(), [key.kid()]);
    assert_eq!(fixture.resolver.lookups.load(Ordering::SeqCst), 1);
    ids(&source, Freshness::Cached).await.unwrap();
    assert_eq!(fixture.resolver.lookups.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn keys_are_not_fetched_from_internal_addresses() {
    let fixture = Fixture::new();
    let (router, count) = fixed_response(r#"{"keys":[]}"#);
    let server = fixture.serve(router).await;
    for uri in ["https://169.254.169.254/keys", "http://acme.example/keys", "file:///etc/passwd"] {
        let document = acme_document().with_jwks_uri(uri);
        let source = DiscoveredKeys::new(
            fixture.discovery(fixture.options(&server).with_document(document)),
        );
        let result = ids(&source, Freshness::Cached).await;
        assert!(matches!(result, Err(KeySourceError::Fetch(_))), "{uri}: {result:?}");
    }
    assert_eq!(count.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn missing_or_invalid_jwks_is_error() {
    let fixture = Fixture::new();
    let (router, _) = fixed_response("no keys");
    let server = fixture.serve(router).await;
    let source_for = |document| {
        DiscoveredKeys::new(fixture.discovery(fixture.options(&server).with_document(document)))
    };
    assert_eq!(
        ids(&source_for(acme_document()), Freshness::Cached).await,
        Err(KeySourceError::Unknown)
    );
    let source = source_for(acme_document().with_jwks_uri(url(&server, "/keys")));
    let result = ids(&source, Freshness::Cached).await;
    assert!(matches!(result, Err(KeySourceError::Keys(_))), "{result:?}");
}
