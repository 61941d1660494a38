//! A real server accepts composed configurations and the secrets generated for them.

use std::collections::BTreeMap;
use std::path::Path;

use futures_util::future::join_all;
use mesh_core::credential::{Credential, Fingerprint};
use mesh_core::permissions::Permissions;
use mesh_core::port::ClientDirectory as _;
use mesh_core::time::Timestamp;
use mesh_manifest::{Bus, ONE_ACCOUNT_SENTENCE};
use mesh_policy::compose::{
    Account, Accounts, ComposeError, ComposeOptions, Composition, ServerOverrides, Source,
    Verifier, Verifiers as _,
};
use mesh_sdk::{Broker, RequestError, ToolCall};
use mesh_secrets::{Endpoint, Method, Minted, SecretStore};
use mesh_server::monitor::{Clients, Monitor};
use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, RawNats};
use mesh_transport_nats::{NatsOptions, connect};
use serde_json::{Value, json};

use crate::admin::fixture::{MANIFESTS, MESH, TIMEOUT, dial};

const PASSWORD: &str = "correct horse battery staple";
const HASH: &str = "$2b$04$abcdefghijklmnopqrstuu7EJV7kdjBBQxyb0HjTh9KS7.Lah/6CG";

/// A server that runs the complete composed configuration.
struct ComposedBus {
    mesh: Composition,
    server: NatsServer,
    endpoint: Endpoint,
    secrets: BTreeMap<String, Minted>,
}

impl ComposedBus {
    /// Starts a server. `extra` is appended to the mesh file.
    async fn start(extra: &str) -> Self {
        let text = format!("{MESH}{extra}");
        let manifests = MANIFESTS.map(|(file, text)| Source { file, text });
        let mesh = Composition::new(
            Source { file: "mesh.toml", text: &text },
            &manifests,
            &ComposeOptions::default(),
        )
        .unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut store = SecretStore::create(dir.path().join("store"), "test").unwrap();
        let mut secrets = BTreeMap::new();
        let mut verifiers = BTreeMap::new();
        for name in mesh.users().iter().map(|user| user.name().to_owned()) {
            let minted = store.mint(
                &name.parse().unwrap(),
                Method::from_bus(mesh.bus()),
                Timestamp::UNIX_EPOCH,
            );
            verifiers.insert(name.clone(), store.verifier(&name).unwrap());
            secrets.insert(name, minted.unwrap());
        }
        let composition = mesh.clone();
        let certificate = Certificate::local().unwrap();
        let pin: Fingerprint = certificate.fingerprint().parse().unwrap();
        let config = NatsConfig::composed(move |paths| {
            let text = |path: &Path| path.display().to_string();
            let (cert, key) = paths.certificate.as_ref().unwrap();
            let overrides = ServerOverrides {
                listen: Some(paths.client),
                monitor: Some(paths.monitoring),
                tls: Some((text(cert), text(key))),
                store_dir: Some(text(&paths.store)),
                base_dir: None,
            };
            composition.render_nats(&verifiers, &overrides).unwrap()
        });
        let server = NatsServer::launch(config.tls(certificate)).await.unwrap();
        let endpoint = Endpoint {
            url: server.url().parse().unwrap(),
            servers: Vec::new(),
            trust: pin.into(),
            legacy: mesh_core::credential::LegacyModules::default(),
            consumers: [].into(),
            successors: [].into(),
            creds_files: [].into(),
        };
        Self { mesh, server, endpoint, secrets }
    }

    fn credential(&self, user: &str) -> Credential {
        let document = self.secrets[user].document(
            self.mesh.user(user).unwrap().principal(),
            &self.endpoint,
            &[],
        );
        Credential::parse(document.unwrap().expose()).unwrap()
    }
}

#[tokio::test]
async fn every_layout_admits_only_its_users_and_opens_no_other_listener() {
    let one_account =
        format!("isolation = 'one-account'\naccept_one_account = '{ONE_ACCOUNT_SENTENCE}'\n");
    let responses = "reply_mode = 'allow_responses'\nresponses = { max = 1, expires = '1m' }\n";
    for table in
        ["", &one_account, responses, &format!("{one_account}{responses}account_prefix = 'P_'")]
    {
        let bus = ComposedBus::start(&format!("[bus]\n{table}")).await;
        let client = async || RawNats::connect(&bus.server).await.unwrap();
        for (user, secret) in &bus.secrets {
            client().await.login(user, secret.login().password().expose()).await.unwrap();
        }
        assert!(client().await.login("mail.n1", PASSWORD).await.is_err());
        assert!(client().await.login_with(&json!({})).await.is_err());

        let varz = bus.server.varz().await.unwrap();
        for (pointer, expected) in [
            ("/http_host", json!("127.0.0.1")),
            ("/tls_required", json!(true)),
            ("/max_connections", json!(65_536)),
            ("/max_payload", json!(1 << 20)),
            ("/auth_timeout", json!(30)),
            ("/jetstream/config/max_storage", json!(8_u64 << 30)),
            ("/jetstream/config/strict", json!(true)),
            ("/jetstream/config/sync_always", json!(true)),
        ] {
            assert_eq!(varz.pointer(pointer), Some(&expected), "{pointer}");
        }
        for listener in ["cluster", "gateway", "leaf", "mqtt", "websocket"] {
            assert!(varz[listener].as_object().is_none_or(serde_json::Map::is_empty), "{listener}");
        }
        let is_expected = |line: &str| {
            line.contains("authentication error") || line.contains("Healthcheck failed")
        };
        let is_unexpected =
            |line: &&str| (line.contains("[WRN]") || line.contains("[ERR]")) && !is_expected(line);
        assert_eq!(bus.server.log().lines().find(is_unexpected), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_secrets_grant_the_permissions_of_the_manifest() {
    let bus = ComposedBus::start("").await;
    let broker = async |user| Broker::builder(dial(&bus.credential(user)).await).build().unwrap();
    let shop = broker("shop.n1").await;
    let mail = broker("mail.n1").await;
    let log = broker("log.n1").await;
    shop.handle("echo", |_: ToolCall| async { Ok(json!(7)) }).await.unwrap();
    assert_eq!(mail.request::<_, _, Value>(("shop", "echo"), &()).await.unwrap(), 7);
    assert!(matches!(
        log.request::<_, _, Value>(("shop", "echo"), &()).await,
        Err(RequestError::Denied(_))
    ));

    let principal = |user| bus.credential(user).principal().clone();
    let logins = ["shop.n1", "log.n2"]
        .map(|user| (bus.secrets[user].login().user().to_owned(), principal(user)));
    let address = bus.server.monitoring_url().replace("http://", "").parse().unwrap();
    let clients = Clients::new(vec![Monitor::new(address)], logins.into()).clients().await;
    assert_eq!(clients.unwrap(), [(principal("shop.n1"), 1)].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn full_tier_sixty_simultaneous_logins_succeed() {
    let bus = ComposedBus::start("").await;
    let login = |_| {
        let options = NatsOptions { connect_timeout: TIMEOUT, ..NatsOptions::default() };
        connect(
            mesh_transport_nats::Endpoint::from_credential(&bus.credential("mail.n1")).unwrap(),
            options,
        )
    };
    assert!(join_all((0..60).map(login)).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn user_names_are_quoted_exactly_or_rejected() {
    // Unquoted, these would be numbers, dates, sizes, booleans, variables, comments or syntax.
    const NAMES: [&str; 16] = [
        "4e2x",
        "2026-06-25",
        "2026-06-25abc",
        "1k",
        "1GB",
        "true",
        "a\"b",
        "a\\q",
        "$2a$x",
        "$HOME",
        "a}b",
        "a]b, { user: eve }",
        "a\nb\tc\rd",
        "# no comment",
        "'single'",
        "é→\u{1f980} ",
    ];
    let verifier = Verifier::bcrypt(HASH).unwrap();
    let add = |accounts: Accounts, name| {
        accounts.with_user(name, Account::Edge, &Permissions::default(), &verifier)
    };
    for name in ["a\0b", "a\u{7}b", "\u{1b}[2J", "a\u{85}b"] {
        assert!(matches!(
            add(Accounts::new(&Bus::default()), name),
            Err(ComposeError::InvalidValue { .. })
        ));
    }
    let accounts = NAMES.into_iter().try_fold(Accounts::new(&Bus::default()), add).unwrap();
    let config =
        NatsConfig::new().tls(Certificate::local().unwrap()).with(accounts.render().unwrap());
    let server = NatsServer::launch(config).await.unwrap();
    for name in NAMES {
        let mut client = RawNats::connect(&server).await.unwrap();
        client.login(name, PASSWORD).await.unwrap();
        // Empty permissions must deny everything.
        client.publish("a", None, &[], b"").await.unwrap();
        client.subscribe("a", None).await.unwrap();
        assert_eq!(client.flush().await.unwrap().errors.len(), 2, "{name:?}");
    }
    for (name, password) in [("eve", PASSWORD), ("true", HASH)] {
        assert!(RawNats::connect(&server).await.unwrap().login(name, password).await.is_err());
    }
}
