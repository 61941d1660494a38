//! Snapshots and rendering errors.

use mesh_core::mx::MailboxKind;

use super::*;
use crate::compose::{ComposeError, ComposeOptions, Gateway, ServerOverrides, UnsafeConfig};

#[test]
fn renders_split_accounts() {
    let composed = compose(MESH, &manifests());
    let text = composed.render_nats(&hashes(&composed), &ServerOverrides::default()).unwrap();
    insta::assert_snapshot!(text);
}

#[test]
fn renders_single_account_with_overrides() {
    let mesh = format!(
        "{MESH}
[bus]
name = 'post'
account_prefix = 'POST_'
isolation = 'one-account'
accept_one_account = '{}'
reply_mode = 'allow_responses'
responses = {{ max = 1, expires = '1m' }}
",
        mesh_manifest::ONE_ACCOUNT_SENTENCE
    );
    let options = ComposeOptions {
        enrolments: ["n3-0f0f".parse().unwrap()].into(),
        revoked: ["person.bob".to_owned()].into(),
        gateways: vec![Gateway {
            name: "gw1".parse().unwrap(),
            realm: "acme.com".parse().unwrap(),
            kinds: vec![MailboxKind::default()],
            peers: vec![("peer.org".parse().unwrap(), MailboxKind::default())],
            group: None,
        }],
    };
    let composed = compose_with(&mesh, &manifests(), &options);
    assert!(composed.user("person.bob").is_none());
    let overrides = ServerOverrides {
        base_dir: Some("/srv/bus/".to_owned()),
        listen: Some("10.0.0.1:4222".parse().unwrap()),
        tls: Some(("/etc/a \"b\".pem".to_owned(), "/etc/key.pem".to_owned())),
        ..ServerOverrides::default()
    };
    insta::assert_snapshot!(composed.render_nats(&hashes(&composed), &overrides).unwrap());
}

#[test]
fn sync_interval_can_be_relaxed() {
    let composed = compose("nodes = []\n[bus]\nsync_interval = '1m 30s'", &[]);
    let text = composed.render_nats(&hashes(&composed), &ServerOverrides::default()).unwrap();
    assert!(text.contains(r#"sync_interval: "90s""#), "{text}");
    assert!(composed.topology().streams().iter().all(|stream| !stream.allow_batches));
}

#[test]
fn missing_verifier_names_the_user() {
    let composed = compose(MESH, &manifests());
    let mut verifiers = hashes(&composed);
    verifiers.remove("mail.n2");
    verifiers.remove("host.n1");
    let missing = composed.render_nats(&verifiers, &ServerOverrides::default()).unwrap_err();
    assert_eq!(missing, ComposeError::MissingVerifiers(vec!["host.n1".into(), "mail.n2".into()]));
}

#[test]
fn duplicate_user_is_rejected() {
    let gateway = Gateway {
        name: "g1".parse().unwrap(),
        realm: "acme.com".parse().unwrap(),
        kinds: Vec::new(),
        peers: Vec::new(),
        group: None,
    };
    let options =
        ComposeOptions { gateways: vec![gateway.clone(), gateway], ..ComposeOptions::default() };
    let composed = compose_with(MESH, &manifests(), &options);
    let error = composed.render_nats(&hashes(&composed), &ServerOverrides::default()).unwrap_err();
    assert_eq!(error, ComposeError::DuplicateUser("gateway.g1".into()));
}

#[test]
fn unrepresentable_path_is_rejected() {
    let composed = compose(MESH, &manifests());
    let overrides =
        ServerOverrides { store_dir: Some("a\u{7}b".to_owned()), ..ServerOverrides::default() };
    let error = composed.render_nats(&hashes(&composed), &overrides).unwrap_err();
    let ComposeError::InvalidValue { field, .. } = error else { panic!("{error}") };
    assert_eq!(field, "bus.store_dir");
    let overrides = ServerOverrides {
        monitor: Some("10.0.0.1:8222".parse().unwrap()),
        ..ServerOverrides::default()
    };
    let error = composed.render_nats(&hashes(&composed), &overrides).unwrap_err();
    assert!(matches!(error, ComposeError::Unsafe(UnsafeConfig::Monitoring(_))), "{error}");
}

#[test]
fn configuration_without_users_is_rejected() {
    let full = compose(MESH, &manifests());
    let revoked = full.users().iter().map(|user| user.name().to_owned()).collect();
    let empty =
        compose_with(MESH, &manifests(), &ComposeOptions { revoked, ..ComposeOptions::default() });
    let error = empty.render_nats(&hashes(&empty), &ServerOverrides::default()).unwrap_err();
    assert_eq!(error, ComposeError::Unsafe(UnsafeConfig::NoUsers));
}
