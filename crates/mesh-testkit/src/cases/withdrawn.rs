use mesh_core::permissions::Permissions;
use mesh_core::port::{Connection, ErrorKind, ReceiveError};

use super::support::{shop_event, sold};
use crate::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq, refused, text,
};
use crate::fixtures::{filter, message, module, permissions};

pub(super) const LIVE: &[Case] = &[
    case!(publish_after_its_right_is_withdrawn_is_denied, Permissions, by SetPermissions),
    case!(subscribe_after_its_right_is_withdrawn_is_denied, Permissions, by SetPermissions),
    case!(subscribe_ends_when_its_right_is_withdrawn, Permissions, by SetPermissions),
];

pub(super) const STREAMS: &[Case] =
    &[case!(append_after_its_right_is_withdrawn_is_denied, Permissions, by SetPermissions)];

/// One who may do something to both of two subjects, and then to the second alone.
struct Limited<'a> {
    fixture: &'a Fixture,
    connection: Connection,
    both: Permissions,
    second: Permissions,
}

impl<'a> Limited<'a> {
    /// `rights`: what may be published and subscribed to, on these subjects.
    async fn join(
        fixture: &'a Fixture,
        name: &str,
        rights: impl Fn(&[&str]) -> Permissions,
        subjects: [&str; 2],
    ) -> Result<Self, Failure> {
        let (both, second) = (rights(&subjects), rights(&subjects[1..]));
        let connection = fixture.connect(module("n1", name), Some(both.clone())).await?;
        Ok(Self { fixture, connection, both, second })
    }

    async fn withdraw(&self) -> CaseResult {
        self.fixture.set_permissions(self.connection.principal(), &self.second).await
    }

    async fn give_back(&self) -> CaseResult {
        self.fixture.set_permissions(self.connection.principal(), &self.both).await
    }
}

const SUBJECTS: [&str; 2] = ["test.a", "test.b"];

fn publishing(name: &str) -> impl Fn(&[&str]) -> Permissions {
    move |subjects| permissions(&module("n1", name), subjects, &[])
}

fn subscribing(name: &str) -> impl Fn(&[&str]) -> Permissions {
    move |subjects| permissions(&module("n1", name), &[], subjects)
}

async fn publish_after_its_right_is_withdrawn_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    let mut of_a = fixture.subscribe(&mail, "test.a").await?;
    let mut of_b = fixture.subscribe(&mail, "test.b").await?;
    let shop = Limited::join(&fixture, "shop", publishing("shop"), SUBJECTS).await?;
    fixture.publish(&shop.connection, message("test.a", "before")).await?;
    ensure_eq!(text(&fixture.receive(&mut of_a).await?), "before", "the message");
    shop.withdraw().await?;
    // A transport that does not wait for the broker learns of the denial only with the flush.
    let _ = fixture.try_publish(&shop.connection, message("test.a", "denied")).await?;
    fixture.flush(&shop.connection).await?;
    let result = fixture.try_publish(&shop.connection, message("test.a", "denied")).await?;
    refused(result, ErrorKind::Denied, "publishing without the right")?;
    fixture.publish(&shop.connection, message("test.b", "still allowed")).await?;
    ensure_eq!(text(&fixture.receive(&mut of_b).await?), "still allowed", "the message");
    shop.give_back().await?;
    fixture.publish(&shop.connection, message("test.a", "again")).await?;
    ensure_eq!(text(&fixture.receive(&mut of_a).await?), "again", "the next message");
    Ok(())
}

async fn append_after_its_right_is_withdrawn_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let subjects = ["mesh.events.shop.sold", "mesh.events.shop.closed"];
    let shop = Limited::join(&fixture, "shop", publishing("shop"), subjects).await?;
    fixture.append(&shop.connection, sold("before")).await?;
    shop.withdraw().await?;
    let result = fixture.try_append(&shop.connection, sold("denied")).await?;
    refused(result, ErrorKind::Denied, "appending without the right")?;
    fixture.append(&shop.connection, shop_event("closed", "still allowed")).await?;
    shop.give_back().await?;
    fixture.append(&shop.connection, sold("again")).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    for body in ["before", "still allowed", "again"] {
        let delivery = fixture.expect(&mut reading, body).await?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn subscribe_after_its_right_is_withdrawn_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    let mail = Limited::join(&fixture, "mail", subscribing("mail"), SUBJECTS).await?;
    let hears = async |place: &str| {
        let mut subscription = fixture.subscribe(&mail.connection, place).await?;
        fixture.publish(&shop, message(place, "1")).await?;
        ensure_eq!(text(&fixture.receive(&mut subscription).await?), "1", "the message");
        Ok::<_, Failure>(())
    };
    hears("test.a").await?;
    mail.withdraw().await?;
    let transport = mail.connection.transport();
    let subscribing = transport.subscribe(filter("test.a"), Default::default());
    let result = fixture.within("subscribe", subscribing).await?;
    refused(result, ErrorKind::Denied, "subscribing without the right")?;
    hears("test.b").await?;
    mail.give_back().await?;
    hears("test.a").await
}

async fn subscribe_ends_when_its_right_is_withdrawn(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    let mail = Limited::join(&fixture, "mail", subscribing("mail"), SUBJECTS).await?;
    let mut withdrawn = fixture.subscribe(&mail.connection, "test.a").await?;
    let mut kept = fixture.subscribe(&mail.connection, "test.b").await?;
    fixture.publish(&shop, message("test.a", "before")).await?;
    ensure_eq!(text(&fixture.receive(&mut withdrawn).await?), "before", "the message");
    mail.withdraw().await?;
    fixture.publish(&shop, message("test.a", "denied")).await?;
    fixture.publish(&shop, message("test.b", "still allowed")).await?;
    ensure_eq!(text(&fixture.receive(&mut kept).await?), "still allowed", "the message");
    match fixture.receive_error(&mut withdrawn).await? {
        ReceiveError::Ended(error) if error.kind() == ErrorKind::Denied => {}
        other => return Err(Failure::new(format!("{other:?} came instead"))),
    }
    let after = fixture.item(&mut withdrawn).await?;
    ensure!(after.is_none(), "after the last item came {after:?}");
    mail.give_back().await?;
    let mut again = fixture.subscribe(&mail.connection, "test.a").await?;
    fixture.publish(&shop, message("test.a", "again")).await?;
    ensure_eq!(text(&fixture.receive(&mut again).await?), "again", "the message");
    Ok(())
}
