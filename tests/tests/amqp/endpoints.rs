//! Connecting by URL to a RabbitMQ node that has no mesh configuration.

use mesh_core::port::{ErrorKind, PublishOptions, ReceiveError};
use mesh_testkit::fixtures::message;
use mesh_tests::amqp::*;
use mesh_tests::servers::rabbit::{Account, RabbitConfig, RabbitServer, shared};
use mesh_tests::servers::{Port, Proxy};
use mesh_transport_amqp::{Endpoint, Tls, Trust, connect};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::amqp::{EVENT, StateRecorder, TOOL, options};

/// Returns the endpoint of a URL list that trusts the certificate of the shared node as a root.
async fn endpoint(urls: &str) -> Endpoint {
    let root = shared().await.unwrap().directory().join("cert.pem");
    urls.parse::<Endpoint>().unwrap().with_tls(Tls::new(Trust::Roots(root)))
}

#[tokio::test]
async fn url_endpoint_declares_missing_exchanges() {
    let fixture = Fixture::new().await;
    let scoped = fixture.connect("n1.mail").await;
    expect_error(subscribe(&scoped, "test.a").await, ErrorKind::NotFound);

    let connect_as = async |account: Account| {
        let url = fixture.host.url_for(account.name(), account.password());
        fixture.add(account).await;
        connect(endpoint(&url).await, options()).await.unwrap()
    };
    let limited = connect_as(account("Admin").resource_permissions(r"^live\.", ".*", ".*")).await;
    let error = expect_error(subscribe(&limited, "test.a").await, ErrorKind::Denied);
    assert_contains(&error, "exchange mesh.live does not exist");

    let client = connect_as(account("me@example.com").all_permissions()).await;
    let required = PublishOptions { require_receiver: true, timeout: TIMEOUT, confirm: true };
    let send = || client.transport().publish(message("test.a", "1"), required.clone());
    expect_error(send().await, ErrorKind::NoResponders);
    expect_error(try_append(&client, "mesh.build.request", "1").await, ErrorKind::NotFound);
    expect_error(request(&client, TOOL).await, ErrorKind::NoResponders);
    expect_error(serve(&client, TOOL).await, ErrorKind::Denied);
    let mut other = subscribe(&limited, "test.a").await.unwrap();
    let mut own =
        [subscribe(&client, ">").await.unwrap(), subscribe_in_group(&client, "test.*").await];
    send().await.unwrap();
    for subscription in own.iter_mut().chain([&mut other]) {
        assert_eq!(receive(subscription).await.payload(), "1");
    }

    let states = StateRecorder::new(&client);
    fixture.delete("exchanges", "mesh.live").await;
    expect_error(send().await, ErrorKind::Disconnected);
    states.wait_for_reconnect().await;
    send().await.unwrap();
    for subscription in &mut own {
        assert!(matches!(receive_error(subscription).await, ReceiveError::Interrupted));
        assert_eq!(receive(subscription).await.payload(), "1");
    }
}

#[tokio::test]
async fn module_on_a_url_endpoint_needs_no_topology() {
    let fixture = Fixture::new().await;
    fixture.add(account("Admin").all_permissions()).await;
    let endpoint = endpoint(&fixture.host.url_for("Admin", &password("Admin"))).await;
    let principal = fixture.credential("n1.mail").principal().clone();
    let mail = connect(endpoint.with_principal(principal), options()).await.unwrap();
    let mut deliveries = try_consume(&mail, events_of("n1_mail"), &[EVENT]).await.unwrap();
    append(&mail, EVENT, "1").await;
    ack(next(&mut deliveries, "1").await).await;
    round_trip(&mail, TOOL, &mut serve(&mail, TOOL).await.unwrap()).await;
}

#[tokio::test]
async fn url_list_fails_over_to_the_next_server() {
    let fixture = Fixture::new().await;
    let proxy = async || Proxy::start(fixture.address).await.unwrap();
    let proxies = [proxy().await, proxy().await];
    let urls = proxies.each_ref().map(|proxy| {
        let url = fixture.host.url_for("n1.mail", &password("n1.mail"));
        url.replace(&fixture.address.to_string(), &proxy.address().to_string())
    });
    let client = connect(endpoint(&urls.join(",")).await, options()).await.unwrap();
    let mut subscription = subscribe(&client, "test.a").await.unwrap();
    for (failed, other) in [(&proxies[0], &proxies[1]), (&proxies[1], &proxies[0])] {
        let states = StateRecorder::new(&client);
        other.refuse(false).await.unwrap();
        failed.refuse(true).await.unwrap();
        failed.cut().await;
        states.wait_for_reconnect().await;
        publish(&client, "test.a", "1").await;
        assert!(matches!(receive_error(&mut subscription).await, ReceiveError::Interrupted));
        assert_eq!(receive(&mut subscription).await.payload(), "1");
    }
}

#[tokio::test]
async fn plain_text_and_client_certificates_reach_the_broker() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, pem: String| {
        std::fs::write(directory.path().join(name), pem).unwrap();
        directory.path().join(name).display().to_string()
    };
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    // The server and the client share one certificate.
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "shop");
    let key = KeyPair::generate().unwrap();
    let certificate = write("cert.pem", params.signed_by(&key, &issuer).unwrap().pem());
    let ca = write("ca.pem", issuer.pem());
    let key = write("key.pem", key.serialize_pem());

    let plain = Port::reserve().unwrap();
    let config = RabbitConfig::new().plain_listener(plain.address()).with(format!(
        "ssl_options.cacertfile = {ca}\n\
         ssl_options.certfile = {certificate}\n\
         ssl_options.keyfile = {key}\n\
         ssl_options.verify = verify_peer\n\
         ssl_options.fail_if_no_peer_cert = true\n\
         auth_mechanisms.2 = EXTERNAL\n\
         ssl_cert_login_from = common_name"
    ));
    let server = RabbitServer::launch(config).await.unwrap();
    let fixture = Fixture::empty(&server).await;
    let vhost = fixture.host.name();
    let secure: Endpoint = format!("amqps://{}/{vhost}", server.address()).parse().unwrap();
    let tls = Tls::new(Trust::Roots(ca.into()));
    let rejected = connect(secure.clone().with_tls(tls.clone()), options()).await;
    assert_contains(&expect_error(rejected, ErrorKind::Denied), "CertificateRequired");

    let tls = tls.with_client_certificate(certificate, key);
    let custom = Tls::new(Trust::Custom(tls.client_config().unwrap()));
    for (user, endpoint) in [
        ("shop", secure.clone().with_tls(tls)),
        ("shop", secure.with_tls(custom)),
        ("guest", format!("amqp://{}/{vhost}", plain.address()).parse().unwrap()),
    ] {
        fixture.add(Account::new(user, "guest").all_permissions()).await;
        let client = connect(endpoint, options()).await.unwrap();
        let mut subscription = subscribe(&client, "test.a").await.unwrap();
        publish(&client, "test.a", user).await;
        assert_eq!(receive(&mut subscription).await.payload(), user);
    }
}
