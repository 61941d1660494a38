//! Discovery, authentication and direct delivery together.
#![cfg(feature = "security")]

use mesh_core::guard::Mode;

use super::*;
use crate::edge::EdgeConfig;
use crate::security::{Algorithm, DiscoveredKeys, GeneratedKey, MxSec, Signer, generate};
use crate::test_network::{COUNT, TestBroker, echo, json, path};
use crate::{RealmClient, RealmOptions, ResolvedClient};

fn document(name: &str, key: &GeneratedKey) -> Document {
    Document::new(realm(name)).with_jwks(&json(&format!(r#"{{"keys":[{}]}}"#, key.jwk())))
}

#[tokio::test]
async fn authenticated_call_uses_https_and_falls_back_to_backbone() {
    let fixture = Fixture::new();
    let backbone = TestBroker::new(&fixture.clock, false);
    let start = async |name: &str, key: &GeneratedKey, discovery: Arc<Discovery>| {
        let signer = Signer::eddsa_pem(realm(name), key.kid(), key.pem()).unwrap();
        let outbound = ResolvedClient::new(backbone.connect())
            .with_direct(Arc::new(HttpsDirect::new(Arc::clone(&discovery))))
            .with_signer(Arc::new(signer));
        let mut config = EdgeConfig::new(realm(name));
        let guard = MxSec::new(realm(name), DiscoveredKeys::new(discovery));
        config.rules = config.rules.async_guard(Mode::Enforce, guard);
        let local = TestBroker::new(&fixture.clock, true).connect();
        RealmClient::start(config, outbound, local, RealmOptions::default()).await.unwrap()
    };
    let [acme_key, shop_key] = [(); 2].map(|()| generate(Algorithm::EdDsa).unwrap());

    let options =
        DiscoveryOptions { roots: Roots::pem(fixture.authority.pem()), ..Default::default() };
    let discovery = fixture.discovery(options.with_document(document("shop", &shop_key)));
    let acme = start("acme.example", &acme_key, discovery).await;
    let _echo = acme.accept(path(COUNT), echo).await.unwrap();
    let document = document("acme.example", &acme_key);
    let ingress = acme.gateway().unwrap().ingress(8.try_into().unwrap());
    let published = PublishedDocument::new(&document);
    let server =
        fixture.serve(routes(published.clone(), Some(ingress), &RoutesOptions::default())).await;
    published.replace(&document.with_endpoint(url(&server, "/mx/1/in")));
    let shop = start("shop", &shop_key, fixture.discovery_for(&server)).await;

    let uri = "matrix://acme.example/stock.accepts.count";
    let body = json(r#"{"big": 1e400 }"#);
    assert_eq!(shop.call(uri, &body).await.unwrap(), body);
    server.close().await;
    assert_eq!(shop.call(uri, &body).await.unwrap(), body);
    assert_eq!((shop.outbound().counts().direct, shop.outbound().counts().backbone), (1, 1));
    for client in [acme, shop] {
        assert_eq!(
            client.gateway().unwrap().guard_counters().get("mxsec").unwrap().metrics,
            [("authenticated", 2)]
        );
    }
}
