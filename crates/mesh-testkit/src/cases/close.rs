use mesh_core::port::{Capability, CloseReport, Connection, ErrorKind, Reason};

use super::request::{Counter, call, echo};
use super::support::events_of;
use crate::context::{
    Case, CaseResult, Context, Failure, Fixture, case, closed, ensure, ensure_eq, refused, text,
};
use crate::fixtures::message;

pub(super) const CASES: &[Case] = &[
    case!(flush_proves_what_was_sent),
    case!(flush_proves_what_was_settled, DurableConsumers),
    case!(flush_after_close_is_closed),
    case!(close_delivers_what_was_accepted),
    case!(close_delivers_what_was_answered, Requests),
    case!(close_ends_its_subscriptions),
    case!(close_leaves_nobody, ReceiverCheck),
    case!(close_releases_what_is_unsettled, DurableConsumers),
    case!(close_twice_is_harmless),
    case!(close_by_two_at_once_adds_up),
];

async fn flush_proves_what_was_sent(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let crm = fixture.join("crm").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    for number in 0..20 {
        let (before, after) = (format!("before {number}"), format!("after {number}"));
        fixture.publish(&shop, message("test.a", &before)).await?;
        fixture.flush(&shop).await?;
        fixture.publish(&crm, message("test.a", &after)).await?;
        fixture.flush(&crm).await?;
        for expected in [before, after] {
            let heard = fixture.receive(&mut subscription).await?;
            ensure_eq!(text(&heard), expected, "the next message");
        }
    }
    Ok(())
}

async fn flush_proves_what_was_settled(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    let administration = fixture.administration().await?;
    let (mail, mut reading) = fixture.reader("mail").await?;
    for number in 0..4 {
        fixture.append_all(&["event"]).await?;
        let delivery = fixture.expect(&mut reading, "event").await?;
        if number % 2 == 0 {
            fixture.ack(delivery).await?;
        } else {
            let terminating = delivery.terminate(Reason::new("no use"));
            fixture.within("terminate", terminating).await??;
        }
        fixture.flush(&mail).await?;
        let of = events_of("mail");
        let inspecting = administration.inspect_consumer(&of);
        let state = fixture.within("inspect", inspecting).await??;
        let owed = state.map(|state| state.owed());
        ensure_eq!(owed, Some(0), "owed after a flush");
    }
    drop(reading);
    let (_another, mut reading) = fixture.reader("mail").await?;
    fixture.expect_only_the_sentinel(&mut reading).await
}

async fn flush_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    fixture.close(&shop).await?;
    let flushing = shop.transport().flush(fixture.timeout);
    closed(fixture.within("flush", flushing).await?, "flush")
}

async fn close_delivers_what_was_accepted(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", 200).await?;
    let report = fixture.close(&shop).await?;
    ensure_eq!(report.lost, 0, "lost by the close");
    fixture.receive_numbers(&mut subscription, 200).await
}

async fn close_delivers_what_was_answered(context: &Context<'_>) -> CaseResult {
    let Counter { fixture, mail, mut calls, crm } = Counter::open(context).await?;
    let asking = fixture.ask(&crm, call("1"), fixture.timeout);
    let closing = async {
        echo(fixture.receive(&mut calls).await?).await?;
        fixture.close(&mail).await
    };
    let (answer, report) = tokio::join!(asking, closing);
    ensure_eq!(report?.lost, 0, "lost by the close");
    ensure_eq!(text(&answer??), "1", "the answer");
    Ok(())
}

async fn close_ends_its_subscriptions(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", 3).await?;
    fixture.flush(&shop).await?;
    fixture.flush(&mail).await?;
    fixture.close(&mail).await?;
    fixture.receive_numbers(&mut subscription, 3).await?;
    let end = fixture.item(&mut subscription).await?;
    ensure!(end.is_none(), "instead of the end came {end:?}");
    Ok(())
}

async fn close_leaves_nobody(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    for _ in 0..10 {
        let mail = fixture.join("mail").await?;
        let _subscription = fixture.subscribe(&mail, "test.a").await?;
        fixture.publish_to_somebody(&shop, message("test.a", "1")).await??;
        fixture.close(&mail).await?;
        let nobody = fixture.publish_to_somebody(&shop, message("test.a", "2")).await?;
        refused(nobody, ErrorKind::NoResponders, "publishing to who is gone")?;
    }
    Ok(())
}

async fn close_releases_what_is_unsettled(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (first, mut reading) = fixture.reader("mail").await?;
    let held = [fixture.receive(&mut reading).await?, fixture.receive(&mut reading).await?];
    let report = fixture.close(&first).await?;
    ensure_eq!(report.released, 2, "released by the close");
    let (_second, mut reading) = fixture.reader("mail").await?;
    fixture.expect_all(&mut reading, &["1", "2"]).await?;
    drop(held);
    Ok(())
}

async fn close_twice_is_harmless(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let _subscription = fixture.subscribe(&shop, "test.a").await?;
    fixture.publish(&shop, message("test.a", "1")).await?;
    fixture.close(&shop).await?;
    let again = fixture.close(&shop).await?;
    ensure_eq!(again, CloseReport::default(), "the second report");
    fixture.flush(&mail).await
}

/// Two close it at once: what they say together.
async fn both(fixture: &Fixture, connection: &Connection) -> Result<CloseReport, Failure> {
    let (one, other) = tokio::join!(fixture.close(connection), fixture.close(connection));
    let (one, other) = (one?, other?);
    Ok(CloseReport {
        finished: one.finished + other.finished,
        released: one.released + other.released,
        lost: one.lost + other.lost,
    })
}

async fn close_by_two_at_once_adds_up(context: &Context<'_>) -> CaseResult {
    const SENT: u64 = 50;
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", SENT).await?;
    let report = both(&fixture, &shop).await?;
    ensure_eq!(report.lost, 0, "lost by both");
    ensure!(report.finished <= SENT, "{} of {SENT} finished", report.finished);
    ensure_eq!(report.released, 0, "released by both");
    fixture.receive_numbers(&mut subscription, SENT).await?;
    if context.has(Capability::DurableConsumers) {
        readers_close_at_once(context).await?;
    }
    Ok(())
}

async fn readers_close_at_once(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (first, mut reading) = fixture.reader("mail").await?;
    let held = [fixture.receive(&mut reading).await?, fixture.receive(&mut reading).await?];
    let report = both(&fixture, &first).await?;
    ensure_eq!(report.released, 2, "released by both");
    let (_second, mut reading) = fixture.reader("mail").await?;
    fixture.expect_all(&mut reading, &["1", "2"]).await?;
    drop(held);
    Ok(())
}
