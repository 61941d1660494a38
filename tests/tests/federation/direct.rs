//! Direct delivery to another realm, with the backbone as the fallback.

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::mx::{ReplyMetadata, ReplyRoute, decode};
use mesh_core::name::RealmName;
use mesh_core::port::SubscribeOptions;
use mesh_federation::{DirectError, DirectErrorKind, DirectRoute, RemoteError};
use parking_lot::Mutex;

use crate::federation::fixture::*;

test_on!({ memory: Memory }: direct_delivery_is_preferred, direct_delivery_in_doubt_is_not_resent);
test_on!(
    all:
    failed_direct_delivery_falls_back_to_backbone,
    realm_without_gateway_is_unavailable
);

/// A direct transport that records envelopes and fails on demand.
#[derive(Debug, Default)]
struct Endpoint {
    failure: Mutex<Option<DirectErrorKind>>,
    sent: Mutex<Vec<Bytes>>,
}

#[async_trait]
impl DirectRoute for Endpoint {
    async fn send(&self, _: &RealmName, envelope: Bytes) -> Result<(), DirectError> {
        self.sent.lock().push(envelope);
        match *self.failure.lock() {
            None => Ok(()),
            Some(kind) => Err(DirectError::new(kind)),
        }
    }
}

struct Context {
    clock: ManualClock,
    network: Network,
    endpoint: Arc<Endpoint>,
}

impl Context {
    async fn start(backend: Backend, failure: Option<DirectErrorKind>) -> Self {
        let clock = ManualClock::new();
        let plans = vec![RealmPlan::new("acme.com").with_gateway(), RealmPlan::new("été.example")];
        let network = backend.start(plans, Arc::new(clock.clone())).await;
        let endpoint = Arc::new(Endpoint::default());
        *endpoint.failure.lock() = failure;
        Self { clock, network, endpoint }
    }

    async fn home(&self) -> Gateway {
        let direct = Some(Arc::clone(&self.endpoint) as Arc<dyn DirectRoute>);
        Gateway::with_setup(self.network.realm(0), Setup { direct, ..Setup::default() }).await
    }

    fn sent(&self) -> Vec<Bytes> {
        self.endpoint.sent.lock().clone()
    }

    async fn reply(&self, peer: &Peer<'_>, envelope: &[u8], profile: Profile) {
        let request = decode(envelope, 1 << 20).unwrap();
        let envelope = request.into_envelope(&self.network.realm(1).name).unwrap();
        let route = ReplyRoute::for_request(&envelope, profile).unwrap();
        // A repeated ID would be dropped as a replay.
        let metadata = ReplyMetadata::new(format!("reply to {}", route.correlation_id()), 0);
        let bytes = route.encode_ok(&metadata, &RawJson::new("[1]").unwrap());
        peer.publish(route.realm(), mailbox_of(profile), bytes).await;
    }
}

const URI: &str = "matrix://été.example/app.accepts.greet";

async fn direct_delivery_is_preferred(backend: Backend) {
    let context = Context::start(backend, None).await;
    let home = context.home().await;
    let peer = Peer::listen(context.network.realm(1)).await;
    let call = home.client.call(URI, &RawJson::NULL);
    let reply = async {
        wait_until(async || context.sent().len() == 1).await;
        context.reply(&peer, &context.sent()[0], Profile::MxEnv1).await;
    };
    let (call, ()) = tokio::join!(call, reply);
    assert_eq!(call.unwrap().as_str(), "[1]");
    let counts = home.client.outbound().counts();
    assert_eq!((counts.direct, counts.backbone, counts.fell_back), (1, 0, 0));
    drop(peer);
    home.close().await;
}

async fn failed_direct_delivery_falls_back_to_backbone(backend: Backend) {
    use DirectErrorKind::{Failed, NoResponders, NoRoute, TooLarge};
    let context = Context::start(backend, None).await;
    let home = context.home().await;
    let realm = context.network.realm(1);
    for (profile, kind) in [
        (Profile::MxEnv1, NoResponders),
        (Profile::Matrix3, Failed),
        (Profile::MxEnv1, TooLarge),
        (Profile::Matrix3, NoRoute),
    ] {
        home.client.set_profile(realm.name.clone(), profile);
        *context.endpoint.failure.lock() = Some(kind);
        let mailbox = mailbox_of(profile).subject(&realm.name).into();
        let transport = realm.backbone.transport();
        let received = transport.subscribe(mailbox, SubscribeOptions::default()).await;
        let mut received = received.unwrap();
        let call = home.client.call(URI, &RawJson::NULL);
        let reply = async {
            let message = received.next().await.unwrap().unwrap();
            assert_eq!(
                context.sent().pop().unwrap(),
                message.payload(),
                "the fallback sends the same bytes"
            );
            drop(received);
            let peer = Peer::without_subscriptions(realm);
            context.reply(&peer, message.payload(), profile).await;
        };
        let (call, ()) = tokio::join!(call, reply);
        assert_eq!(call.unwrap().as_str(), "[1]", "{kind:?}");
    }
    let counts = home.client.outbound().counts();
    assert_eq!((counts.direct, counts.backbone, counts.fell_back), (0, 4, 3));
    home.close().await;
}

async fn direct_delivery_in_doubt_is_not_resent(backend: Backend) {
    let context = Context::start(backend, Some(DirectErrorKind::InDoubt)).await;
    let home = context.home().await;
    let call = home.client.call(URI, &RawJson::NULL);
    let advance = async {
        wait_until(async || context.sent().len() == 1).await;
        wait_until(async || home.client.outbound().counts().in_doubt == 1).await;
        context.clock.advance(Duration::from_secs(10)).await;
    };
    let (call, ()) = tokio::join!(call, advance);
    let error = call.unwrap_err();
    assert!(matches!(error, RemoteError::TimedOut), "{error}");
    assert_eq!(home.client.outbound().counts().backbone, 0);
    assert_eq!(context.sent().len(), 1);
    home.close().await;
}

async fn realm_without_gateway_is_unavailable(backend: Backend) {
    let context = Context::start(backend, Some(DirectErrorKind::NoRoute)).await;
    let home = context.home().await;
    // A provisioned RabbitMQ queue accepts the request even without a consumer.
    if matches!(backend, Backend::Amqp | Backend::AmqpMemoryBus) {
        let call = home.client.call(URI, &RawJson::NULL);
        let advance = async {
            wait_until(async || home.client.outbound().counts().backbone == 1).await;
            context.clock.advance(Duration::from_secs(10)).await;
        };
        let (call, ()) = tokio::join!(call, advance);
        assert!(matches!(call.unwrap_err(), RemoteError::TimedOut));
    } else {
        let error = home.client.call(URI, &RawJson::NULL).await.unwrap_err();
        assert!(matches!(error, RemoteError::Unavailable(_)), "{error}");
    }
    home.close().await;
}
