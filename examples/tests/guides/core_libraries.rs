//! The code in `docs/guides/core-libraries.md`. Each block has its own imports.
#![allow(clippy::items_after_statements, reason = "the blocks of the guide")]

#[test]
fn addresses_and_envelopes() -> Result<(), Box<dyn Error>> {
    use mesh_core::mx::{MxUri, Plane};

    let uri = MxUri::parse("matrix://shop.example/eu/stock.accepts.count")?;
    assert_eq!(uri.realm().as_str(), "shop.example");
    assert!(uri.path().mount_segments().eq(["eu"]));
    assert_eq!(uri.path().component_path(), "stock");
    assert_eq!(uri.path().plane(), Plane::Accepts);
    assert_eq!(uri.path().message_name(), "count");
    assert_eq!(uri, MxUri::parse("matrix://shop.example/eu/-/stock/accepts/count")?);

    use mesh_core::mx::{DEFAULT_MAX_BYTES, Profile, decode};

    let legacy = br#"{"fromRealm": "acme.example", "toPath": "stock.accepts.count",
    "replyToRealm": "acme.example", "replyToPath": "client.accepts.reply",
    "correlationId": "c-1", "msgId": "m-1", "body": {"article": "lamp"}}"#;
    let decoded = decode(legacy, DEFAULT_MAX_BYTES)?;
    assert_eq!(decoded.profile(), Profile::Matrix3);

    // A legacy message need not name its destination, so the receiver supplies its own realm.
    let shop = "shop.example".parse()?;
    let mut envelope = decoded.into_envelope(&shop).ok_or("a legacy reply has no envelope")?;
    let converted = Profile::MxEnv1.encode(&envelope)?;
    assert_eq!(decode(&converted, DEFAULT_MAX_BYTES)?.profile(), Profile::MxEnv1);

    assert!(Profile::Matrix3.encode(&envelope).is_ok());
    envelope.trace_id = Some("t-1".into());
    assert!(Profile::Matrix3.encode(&envelope).is_err());

    use mesh_core::mx::{MailboxKind, Topic};

    let realm = envelope.to.realm.to_name();
    assert_eq!(MailboxKind::default().subject(&realm).as_str(), "mx/in/1/shop.example/00");
    assert_eq!(MailboxKind::Legacy.subject(&realm).as_str(), "public.ingress.shop%2Eexample");
    let local = Topic::internal(&realm, &envelope.to.path)?;
    assert_eq!(local.as_str(), "mx/1/shop.example/stock.accepts.count");
    Ok(())
}

use mesh_core::guard::{Guard, GuardResult, Inbound, Now, Refusal, Stage};
use mesh_core::mx::EdgeCode;

/// Lets only `bank.example` reach the component `billing`.
#[derive(Debug)]
struct BillingGuard;

impl Guard for BillingGuard {
    fn name(&self) -> &'static str {
        "billing"
    }

    fn stage(&self) -> Stage {
        Stage::Policy
    }

    fn check(&self, inbound: &Inbound<'_>, _now: Now) -> GuardResult {
        let is_billing = inbound.path().is_some_and(|path| path.component_path() == "billing");
        let is_bank = inbound.sender().is_some_and(|realm| realm.as_str() == "bank.example");
        if is_billing && !is_bank {
            let code = EdgeCode::PolicyDenied.as_str();
            return GuardResult::Refuse(Refusal::with_reply(code, "billing is for the bank"));
        }
        GuardResult::Pass
    }
}

use mesh_core::guard::{GuardChain, GuardConfig, HashSecret};
use mesh_core::mx::{Envelope, Profile};
use mesh_testkit::{clock::ManualClock, strategies::envelope_to};
use proptest::{prelude::*, test_runner::TestCaseResult};

fn envelopes() -> impl Strategy<Value = Envelope<'static>> {
    let senders = r"(acme|bank2|bank)\.example";
    let paths = r"([a-z]{1,4}/){0,2}(billing|billing2|stock)\.(accepts|emits)\.[a-z]{1,8}";
    envelope_to("shop.example", senders, paths)
}

fn check_access(guard: impl Guard + 'static, envelope: &Envelope<'_>) -> TestCaseResult {
    let config = GuardConfig::new("shop.example".parse()?, HashSecret::new([0; 16]));
    let chain = GuardChain::standard(config).enforce(guard).build();
    let inbound = Inbound::from_envelope(envelope, Profile::MxEnv1, None, 0);
    let outcome = chain.check(&inbound, Now::from_clock(&ManualClock::new())).outcome;

    let sender = envelope.from.realm.as_str();
    let path = &envelope.to.path;
    let is_allowed = sender == "bank.example" || path.component_path() != "billing";
    prop_assert!(outcome.is_pass() == is_allowed, "{sender} to {path}: {outcome}");
    Ok(())
}

proptest! {
    #[test]
    fn only_the_bank_reaches_billing(envelope in envelopes()) {
        check_access(BillingGuard, &envelope)?;
    }
}

use std::{error::Error, time::Duration};

use mesh_core::{guard::Mode, json::RawJson, port::Connection};
use mesh_federation::{Call, RealmClient, RealmOptions, ResolvedClient, edge::EdgeConfig};

async fn federate(bus: Connection) -> Result<(), Box<dyn Error>> {
    let start = |config| {
        let backbone = ResolvedClient::new(bus.clone());
        RealmClient::start(config, backbone, bus.clone(), RealmOptions::default())
    };
    let mut config = EdgeConfig::new("shop.example".parse()?);
    config.rules = config.rules.guard(Mode::Enforce, BillingGuard);
    let shop = start(config).await?;
    let acme = start(EdgeConfig::new("acme.example".parse()?)).await?;

    let count = |_: Call| async { Ok(RawJson::string("7 lamps")) };
    let registration = shop.accept("stock.accepts.count".parse()?, count).await?;
    let reply = acme.call("matrix://shop.example/stock.accepts.count", &RawJson::NULL).await?;
    assert_eq!(reply, RawJson::string("7 lamps"));

    let call = acme.call("matrix://shop.example/billing.accepts.pay", &RawJson::NULL).await;
    assert_eq!(call.unwrap_err().edge_code(), Some(EdgeCode::PolicyDenied));
    let watch = acme.watch("matrix://shop.example/billing.emits.paid").await;
    assert_eq!(watch.unwrap_err().edge_code(), Some(EdgeCode::PolicyDenied));

    let timeout = Duration::from_secs(5);
    acme.close(timeout).await;
    shop.close(timeout).await;
    registration.close(timeout).await;
    bus.transport().close(timeout).await;
    Ok(())
}

use mesh_transport_mem::{InMemoryExactBroker, InMemoryFilterBroker};

#[tokio::test]
async fn gateway_runs_in_memory() -> Result<(), Box<dyn Error>> {
    federate(InMemoryExactBroker::default().connect_anonymous()).await?;
    federate(InMemoryFilterBroker::default().connect_anonymous()).await
}

pub(crate) async fn federate_at(url: &str) -> Result<(), Box<dyn Error>> {
    federate(mesh_sdk::connect_endpoint(url).await?).await
}

/// `BillingGuard` with the guide's bug.
#[derive(Debug)]
struct PrefixGuard;

impl Guard for PrefixGuard {
    fn name(&self) -> &'static str {
        "billing"
    }

    fn stage(&self) -> Stage {
        Stage::Policy
    }

    fn check(&self, inbound: &Inbound<'_>, now: Now) -> GuardResult {
        let is_billing = inbound.path().is_some_and(|path| path.as_str().starts_with("billing."));
        if is_billing { BillingGuard.check(inbound, now) } else { GuardResult::Pass }
    }
}

#[test]
fn planted_bug_is_found_and_shrunk() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let result = runner.run(&envelopes(), |envelope| check_access(PrefixGuard, &envelope));
    let error = result.unwrap_err().to_string();
    let (message, _location) = error.split_once(" at ").unwrap();
    assert!(include_str!("../../../docs/guides/core-libraries.md").contains(message), "{message}");
}

/// The code in `docs/guides/backbone.md`.
#[tokio::test]
async fn realms_that_send_on_different_backbones_reach_each_other() -> Result<(), Box<dyn Error>> {
    let [rabbitmq, nats, local] =
        [(); 3].map(|()| InMemoryFilterBroker::default().connect_anonymous());
    let config = EdgeConfig::new("acme.example".parse()?);
    let mut swapped = RealmOptions::default();
    swapped.gateway.also_listen = Some(rabbitmq.clone());
    let outbound = ResolvedClient::new(nats.clone());
    let acme = RealmClient::start(config, outbound, local.clone(), swapped).await?;

    let config = EdgeConfig::new("shop.example".parse()?);
    let mut options = RealmOptions::default();
    options.gateway.also_listen = Some(nats);
    let shop = RealmClient::start(config, ResolvedClient::new(rabbitmq), local, options).await?;

    let mut sales = acme.watch("matrix://shop.example/stock.emits.sold").await?;
    shop.emit(&"stock.emits.sold".parse()?, &RawJson::NULL).await?;
    assert!(matches!(sales.next().await, mesh_federation::WatchEvent::Event(_)));
    Ok(())
}

/// The code under "Run several replicas" in `docs/guides/federation.md`.
async fn start_replica(url: &str) -> Result<RealmClient, Box<dyn Error>> {
    let config = EdgeConfig::new("shop.example".parse()?);
    let local = mesh_sdk::connect_endpoint(url).await?;
    let outbound = ResolvedClient::new(local.clone());

    use std::sync::Arc;

    use mesh_core::store::BucketName;
    use mesh_federation::Stores;
    use mesh_sdk::nats::{BucketSettings, NatsKv, NatsOptions};

    let server = NatsKv::connect(url, NatsOptions::default()).await?;
    let bucket = async |name| server.bucket_or_create(&name, BucketSettings::default()).await;
    let state = Stores {
        leases: Arc::new(bucket(BucketName::new("shop-leases")?).await?),
        sessions: Arc::new(bucket(BucketName::new("shop-sessions")?).await?),
        replay: Arc::new(bucket(BucketName::new("shop-replay")?).await?),
    };
    let options = RealmOptions { state: Some(state), ..RealmOptions::default() };
    let shop = RealmClient::start(config, outbound, local, options).await?;
    Ok(shop)
}

pub(crate) async fn start_replicas_at(url: &str) -> Result<(), Box<dyn Error>> {
    let first = start_replica(url).await?;
    let second = start_replica(url).await?;
    let is_forwarding = |it: &RealmClient| it.lease_status().is_some_and(|it| it.forwarding);
    assert_eq!([&first, &second].map(is_forwarding), [true, false]);
    Ok(())
}
