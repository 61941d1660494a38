//! Discovery, authentication and direct delivery together.
#![cfg(feature = "security")]

use mesh_core::guard::Mode;

use super::*;
use crate::edge::EdgeConfig;
use crate::security::{Algorithm, DiscoveredKeys, Generated, MxSec, Signer, generate};
use crate::test_network::{Bus, COUNT, echo, json, path};
use crate::{RealmClient, RealmOptions, ResolvedClient};

fn document(name: &str, key: &Generated) -> Document {
    Document::new(realm(name)).with_jwks(&json(&format!(r#"{{"keys":[{}]}}"#, key.jwk())))
}

#[tokio::test]
async fn authenticated_call_uses_https_and_falls_back_to_backbone() {
    let world = World::new();
    let backbone = Bus::new(&world.clock, false);
    let start = async |name: &str, key: &Generated, discovery: Arc<Discovery>| {
        let signer = Signer::eddsa_pem(realm(name), key.kid(), key.pem()).unwrap();
        let outbound = ResolvedClient::new(backbone.connect())
            .with_direct(Arc::new(HttpsDirect::new(Arc::clone(&discovery))))
            .with_signer(Arc::new(signer));
        let mut config = EdgeConfig::new(realm(name));
        let guard = MxSec::new(realm(name), DiscoveredKeys::new(discovery));
        config.rules = config.rules.waiting(Mode::Enforce, guard);
        let local = Bus::new(&world.clock, true).connect();
        RealmClient::start(config, outbound, local, RealmOptions::default()).await.unwrap()
    };
    let [acme_key, shop_key] = [(); 2].map(|()| generate(Algorithm::EdDsa).unwrap());

    let options =
        DiscoveryOptions { roots: Roots::pem(world.authority.pem()), ..Default::default() };
    let knows_shop = world.discovery(options.known(document("shop", &shop_key)));
    let acme = start("acme.example", &acme_key, knows_shop).await;
    let _echo = acme.accept(path(COUNT), echo).await.unwrap();
    let (document, inlet) =
        (document("acme.example", &acme_key), acme.gateway().unwrap().inlet(8.try_into().unwrap()));
    let published = Published::new(&document);
    let server =
        world.serve(routes(published.clone(), Some(inlet), &RoutesOptions::default())).await;
    published.replace(&document.with_endpoint(url(&server, "/mx/1/in")));
    let shop = start("shop", &shop_key, world.acme(&server)).await;

    let (uri, body) = ("matrix://acme.example/stock.accepts.count", json(r#"{"big": 1e400 }"#));
    assert_eq!(shop.call(uri, &body).await.unwrap(), body);
    server.close().await;
    assert_eq!(shop.call(uri, &body).await.unwrap(), body);
    assert_eq!((shop.outside().counts().direct, shop.outside().counts().backbone), (1, 1));
    for client in [acme, shop] {
        assert_eq!(
            client.gateway().unwrap().guards().of("mxsec").unwrap().figures,
            [("proven", 2)]
        );
    }
}
