mod calls;
mod leases;
mod properties;
mod replicas;
mod watches;

use std::sync::Arc;

use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{MxUri, Profile};
use tokio::task::JoinHandle;

use super::*;
use crate::edge::EdgeConfig;
use crate::test_network::*;

const COUNT_URI: &str = "matrix://shop/stock.accepts.count";
const CHANGED_URI: &str = "matrix://shop/stock.emits.changed";

/// A client for `acme.com` and the scripted peer `shop`.
async fn setup(options: RealmOptions) -> (Network, RealmClient, Peer) {
    let network = Network::new();
    let client = start(&network, ResolvedClient::new(network.backbone.connect()), options).await;
    let peer = network.peer().await;
    (network, client, peer)
}

async fn start(network: &Network, outbound: ResolvedClient, options: RealmOptions) -> RealmClient {
    RealmClient::start(config(), outbound, network.local.connect(), options).await.unwrap()
}

async fn start_shop(network: &Network) -> RealmClient {
    start_realm(network, "shop").await
}

/// Starts a complete realm with its own local bus.
async fn start_realm(network: &Network, name: &str) -> RealmClient {
    let outbound = ResolvedClient::new(network.backbone.connect());
    let config = EdgeConfig::new(realm(name));
    let local = TestBroker::new(&network.clock, true).connect();
    RealmClient::start(config, outbound, local, RealmOptions::default()).await.unwrap()
}

fn call(
    client: &RealmClient,
    options: CallOptions,
) -> JoinHandle<Result<RawJson<'static>, RemoteError>> {
    let client = client.clone();
    let uri = MxUri::parse(COUNT_URI).unwrap();
    tokio::spawn(async move { client.call_with(&uri, &json("[1.0]"), &options).await })
}
