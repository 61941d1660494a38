//! Cases for `Transport::flush` and `Transport::close`.

use mesh_core::port::{Capability, CloseReport, Connection, ErrorKind, Reason};
use mesh_testkit::fixtures::message;

use super::request::{RequestFixture, echo, send_request};
use super::support::event_consumer;
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_closed, ensure_eq,
    ensure_error, payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(flush_confirms_publishes),
    case!(flush_confirms_acks, DurableConsumers),
    case!(flush_after_close_is_closed),
    case!(close_flushes_publishes),
    case!(close_flushes_replies, Requests),
    case!(close_ends_subscriptions),
    case!(close_unsubscribes_on_broker, ReceiverCheck),
    case!(close_releases_unsettled_deliveries, DurableConsumers),
    case!(close_is_idempotent),
    case!(close_called_concurrently_counts_once),
];

async fn flush_confirms_publishes(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let crm = fixture.connect_module("crm").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    for number in 0..20 {
        let before = format!("before {number}");
        let after = format!("after {number}");
        fixture.publish(&shop, message("test.a", &before)).await?;
        fixture.flush(&shop).await?;
        fixture.publish(&crm, message("test.a", &after)).await?;
        fixture.flush(&crm).await?;
        for expected in [before, after] {
            let received = fixture.receive(&mut subscription).await?;
            ensure_eq!(payload_text(&received), expected, "the next message");
        }
    }
    Ok(())
}

async fn flush_confirms_acks(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    let administration = fixture.administration().await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    for number in 0..4 {
        fixture.append_all(&["event"]).await?;
        let delivery = fixture.expect(&mut deliveries, "event").await?;
        if number % 2 == 0 {
            fixture.ack(delivery).await?;
        } else {
            let terminating = delivery.terminate(Reason::new("rejected"));
            fixture.with_timeout("terminate", terminating).await??;
        }
        fixture.flush(&mail).await?;
        let consumer_ref = event_consumer("mail");
        let inspecting = administration.inspect_consumer(&consumer_ref);
        let state = fixture.with_timeout("inspect", inspecting).await??;
        let pending = state.map(|state| state.backlog());
        ensure_eq!(pending, Some(0), "pending count after a flush");
    }
    drop(deliveries);
    let (_another, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_only_sentinel(&mut deliveries).await
}

async fn flush_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    fixture.close(&shop).await?;
    let flushing = shop.transport().flush(fixture.timeout);
    ensure_closed(fixture.with_timeout("flush", flushing).await?, "flush")
}

async fn close_flushes_publishes(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", 200).await?;
    let report = fixture.close(&shop).await?;
    ensure_eq!(report.lost, 0, "messages lost on close");
    fixture.receive_numbers(&mut subscription, 200).await
}

async fn close_flushes_replies(context: &Context<'_>) -> CaseResult {
    let RequestFixture { fixture, mail, mut calls, crm } = RequestFixture::start(context).await?;
    let requesting = fixture.request(&crm, send_request("1"), fixture.timeout);
    let closing = async {
        echo(fixture.receive(&mut calls).await?).await?;
        fixture.close(&mail).await
    };
    let (reply, report) = tokio::join!(requesting, closing);
    ensure_eq!(report?.lost, 0, "messages lost on close");
    ensure_eq!(payload_text(&reply??), "1", "the reply");
    Ok(())
}

async fn close_ends_subscriptions(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", 3).await?;
    fixture.flush(&shop).await?;
    fixture.flush(&mail).await?;
    fixture.close(&mail).await?;
    fixture.receive_numbers(&mut subscription, 3).await?;
    let end = fixture.next_item(&mut subscription).await?;
    ensure!(end.is_none(), "expected the subscription to end, got {end:?}");
    Ok(())
}

async fn close_unsubscribes_on_broker(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    for _ in 0..10 {
        let mail = fixture.connect_module("mail").await?;
        let _subscription = fixture.subscribe(&mail, "test.a").await?;
        fixture.publish_requiring_receiver(&shop, message("test.a", "1")).await??;
        fixture.close(&mail).await?;
        let result = fixture.publish_requiring_receiver(&shop, message("test.a", "2")).await?;
        ensure_error(result, ErrorKind::NoResponders, "publish after the subscriber closed")?;
    }
    Ok(())
}

async fn close_releases_unsettled_deliveries(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (first, mut deliveries) = fixture.reader("mail").await?;
    let unacked =
        [fixture.receive(&mut deliveries).await?, fixture.receive(&mut deliveries).await?];
    let report = fixture.close(&first).await?;
    ensure_eq!(report.released, 2, "deliveries released on close");
    let (_second, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_all(&mut deliveries, &["1", "2"]).await?;
    drop(unacked);
    Ok(())
}

async fn close_is_idempotent(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let _subscription = fixture.subscribe(&shop, "test.a").await?;
    fixture.publish(&shop, message("test.a", "1")).await?;
    fixture.close(&shop).await?;
    let again = fixture.close(&shop).await?;
    ensure_eq!(again, CloseReport::default(), "the second report");
    fixture.flush(&mail).await
}

/// Closes the connection twice concurrently and returns the sum of the reports.
async fn close_concurrently(
    fixture: &Fixture,
    connection: &Connection,
) -> Result<CloseReport, Failure> {
    let (first_report, second_report) =
        tokio::join!(fixture.close(connection), fixture.close(connection));
    let first_report = first_report?;
    let second_report = second_report?;
    Ok(CloseReport {
        flushed: first_report.flushed + second_report.flushed,
        released: first_report.released + second_report.released,
        lost: first_report.lost + second_report.lost,
    })
}

async fn close_called_concurrently_counts_once(context: &Context<'_>) -> CaseResult {
    const SENT: u64 = 50;
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", SENT).await?;
    let report = close_concurrently(&fixture, &shop).await?;
    ensure_eq!(report.lost, 0, "total messages lost");
    ensure!(
        report.flushed <= SENT,
        "reported {} flushed messages, but {SENT} were sent",
        report.flushed
    );
    ensure_eq!(report.released, 0, "total deliveries released");
    fixture.receive_numbers(&mut subscription, SENT).await?;
    if context.has_capability(Capability::DurableConsumers) {
        concurrent_close_releases_once(context).await?;
    }
    Ok(())
}

async fn concurrent_close_releases_once(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (first, mut deliveries) = fixture.reader("mail").await?;
    let unacked =
        [fixture.receive(&mut deliveries).await?, fixture.receive(&mut deliveries).await?];
    let report = close_concurrently(&fixture, &first).await?;
    ensure_eq!(report.released, 2, "total deliveries released");
    let (_second, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_all(&mut deliveries, &["1", "2"]).await?;
    drop(unacked);
    Ok(())
}
