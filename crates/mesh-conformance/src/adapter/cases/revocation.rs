//! Cases in which a permission is revoked while the connection is open.

use mesh_core::permissions::Permissions;
use mesh_core::port::{Connection, ErrorKind, ReceiveError};
use mesh_testkit::fixtures::{filter, message, module, permissions};

use super::support::{shop_event, sold};
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq, ensure_error,
    payload_text,
};

pub(super) const CORE: &[Case] = &[
    case!(publish_after_revocation_is_denied, Permissions, by SetPermissions),
    case!(subscribe_after_revocation_is_denied, Permissions, by SetPermissions),
    case!(subscribe_ends_on_revocation, Permissions, by SetPermissions),
];

pub(super) const STREAMS: &[Case] =
    &[case!(append_after_revocation_is_denied, Permissions, by SetPermissions)];

/// A client with permission for two subjects, of which the first can be revoked.
struct RevocableClient<'a> {
    fixture: &'a Fixture,
    connection: Connection,
    full: Permissions,
    reduced: Permissions,
}

impl<'a> RevocableClient<'a> {
    /// Connects with the permissions that `permissions_for` returns for `subjects`.
    async fn connect(
        fixture: &'a Fixture,
        name: &str,
        permissions_for: impl Fn(&[&str]) -> Permissions,
        subjects: [&str; 2],
    ) -> Result<Self, Failure> {
        let full = permissions_for(&subjects);
        let reduced = permissions_for(&subjects[1..]);
        let connection = fixture.connect(module("n1", name), Some(full.clone())).await?;
        Ok(Self { fixture, connection, full, reduced })
    }

    async fn revoke(&self) -> CaseResult {
        self.fixture.set_permissions(self.connection.principal(), &self.reduced).await
    }

    async fn restore(&self) -> CaseResult {
        self.fixture.set_permissions(self.connection.principal(), &self.full).await
    }
}

const SUBJECTS: [&str; 2] = ["test.a", "test.b"];

fn publishing(name: &str) -> impl Fn(&[&str]) -> Permissions {
    move |subjects| permissions(&module("n1", name), subjects, &[])
}

fn subscribing(name: &str) -> impl Fn(&[&str]) -> Permissions {
    move |subjects| permissions(&module("n1", name), &[], subjects)
}

async fn publish_after_revocation_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let mut subscription_a = fixture.subscribe(&mail, "test.a").await?;
    let mut subscription_b = fixture.subscribe(&mail, "test.b").await?;
    let shop = RevocableClient::connect(&fixture, "shop", publishing("shop"), SUBJECTS).await?;
    fixture.publish(&shop.connection, message("test.a", "before")).await?;
    ensure_eq!(payload_text(&fixture.receive(&mut subscription_a).await?), "before", "the message");
    shop.revoke().await?;
    // If the transport publishes without waiting for the broker, it only learns of the denial
    // during the flush, so the first publish may succeed.
    let _ = fixture.try_publish(&shop.connection, message("test.a", "denied")).await?;
    fixture.flush(&shop.connection).await?;
    let result = fixture.try_publish(&shop.connection, message("test.a", "denied")).await?;
    ensure_error(result, ErrorKind::Denied, "publishing with a revoked permission")?;
    fixture.publish(&shop.connection, message("test.b", "still allowed")).await?;
    ensure_eq!(
        payload_text(&fixture.receive(&mut subscription_b).await?),
        "still allowed",
        "the message"
    );
    shop.restore().await?;
    fixture.publish(&shop.connection, message("test.a", "again")).await?;
    ensure_eq!(
        payload_text(&fixture.receive(&mut subscription_a).await?),
        "again",
        "the next message"
    );
    Ok(())
}

async fn append_after_revocation_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let subjects = ["mesh.events.shop.sold", "mesh.events.shop.closed"];
    let shop = RevocableClient::connect(&fixture, "shop", publishing("shop"), subjects).await?;
    fixture.append(&shop.connection, sold("before")).await?;
    shop.revoke().await?;
    let result = fixture.try_append(&shop.connection, sold("denied")).await?;
    ensure_error(result, ErrorKind::Denied, "appending with a revoked permission")?;
    fixture.append(&shop.connection, shop_event("closed", "still allowed")).await?;
    shop.restore().await?;
    fixture.append(&shop.connection, sold("again")).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    for body in ["before", "still allowed", "again"] {
        let delivery = fixture.expect(&mut deliveries, body).await?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn subscribe_after_revocation_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    let mail = RevocableClient::connect(&fixture, "mail", subscribing("mail"), SUBJECTS).await?;
    let expect_round_trip = async |destination: &str| {
        let mut subscription = fixture.subscribe(&mail.connection, destination).await?;
        fixture.publish(&shop, message(destination, "1")).await?;
        ensure_eq!(payload_text(&fixture.receive(&mut subscription).await?), "1", "the message");
        Ok::<_, Failure>(())
    };
    expect_round_trip("test.a").await?;
    mail.revoke().await?;
    let transport = mail.connection.transport();
    let subscribing = transport.subscribe(filter("test.a"), Default::default());
    let result = fixture.with_timeout("subscribe", subscribing).await?;
    ensure_error(result, ErrorKind::Denied, "subscribing with a revoked permission")?;
    expect_round_trip("test.b").await?;
    mail.restore().await?;
    expect_round_trip("test.a").await
}

async fn subscribe_ends_on_revocation(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    let mail = RevocableClient::connect(&fixture, "mail", subscribing("mail"), SUBJECTS).await?;
    let mut revoked = fixture.subscribe(&mail.connection, "test.a").await?;
    let mut unaffected = fixture.subscribe(&mail.connection, "test.b").await?;
    fixture.publish(&shop, message("test.a", "before")).await?;
    ensure_eq!(payload_text(&fixture.receive(&mut revoked).await?), "before", "the message");
    mail.revoke().await?;
    fixture.publish(&shop, message("test.a", "denied")).await?;
    fixture.publish(&shop, message("test.b", "still allowed")).await?;
    ensure_eq!(
        payload_text(&fixture.receive(&mut unaffected).await?),
        "still allowed",
        "the message"
    );
    match fixture.receive_error(&mut revoked).await? {
        ReceiveError::Ended(error) if error.kind() == ErrorKind::Denied => {}
        other => {
            return Err(Failure::new(format!(
                "expected the subscription to end with Denied, got {other:?}"
            )));
        }
    }
    let after = fixture.next_item(&mut revoked).await?;
    ensure!(after.is_none(), "expected the subscription to end, got {after:?}");
    mail.restore().await?;
    let mut again = fixture.subscribe(&mail.connection, "test.a").await?;
    fixture.publish(&shop, message("test.a", "again")).await?;
    ensure_eq!(payload_text(&fixture.receive(&mut again).await?), "again", "the message");
    Ok(())
}
