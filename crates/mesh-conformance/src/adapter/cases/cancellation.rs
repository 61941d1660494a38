//! Cases in which the future of an operation is dropped before it completes.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, PublishId};
use mesh_core::port::{AppendOptions, Capability, Connection, ErrorKind, ServeOptions};
use mesh_testkit::fixtures::{filter, message, module_name, tool};

use super::request::{RequestFixture, echo, send_request};
use super::support::{event_consumer, sold};
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq, ensure_error,
    payload_text,
};

pub(super) const CORE: &[Case] = &[case!(subscribe_is_cancel_safe, ReceiverCheck)];

pub(super) const REQUESTS: &[Case] = &[case!(request_is_cancel_safe), case!(serve_is_cancel_safe)];

pub(super) const STREAMS: &[Case] = &[case!(append_is_cancel_safe), case!(consume_is_cancel_safe)];

/// How many times a future is polled before it is dropped. The counts range from an operation that
/// has sent nothing to one that is almost complete.
const POLLS: [usize; 8] = [1, 2, 3, 5, 9, 17, 65, 257];

/// Polls a future `polls` times, yielding in between, and drops it. Returns its output if it completed.
async fn cancel_after<F: Future + Send>(future: F, polls: usize) -> Option<F::Output> {
    let mut future = pin!(future);
    for _ in 0..polls {
        let polled = poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await;
        if let Poll::Ready(output) = polled {
            return Some(output);
        }
        tokio::task::yield_now().await;
    }
    None
}

async fn subscribe_is_cancel_safe(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    for polls in POLLS {
        let destination = format!("test.{polls}");
        let subscribing = mail.transport().subscribe(filter(&destination), Default::default());
        drop(cancel_after(subscribing, polls).await.transpose()?);
        fixture.flush(&mail).await?;
        let result = fixture.publish_requiring_receiver(&shop, message(&destination, "1")).await?;
        ensure_error(
            result,
            ErrorKind::NoResponders,
            &format!("publish after a subscribe cancelled at poll {polls}"),
        )?;
        let mut subscription = fixture.subscribe(&mail, &destination).await?;
        fixture.publish_requiring_receiver(&shop, message(&destination, "2")).await??;
        ensure_eq!(
            payload_text(&fixture.receive(&mut subscription).await?),
            "2",
            "the first message"
        );
    }
    Ok(())
}

async fn serve_is_cancel_safe(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    for polls in POLLS {
        // An earlier caller may remember the responder.
        let crm = fixture.connect_module("crm").await?;
        let destination = tool("mail", "send").into();
        let serving = mail.requests()?.serve(destination, ServeOptions::default());
        drop(cancel_after(serving, polls).await.transpose()?);
        fixture.flush(&mail).await?;
        let result = fixture.request(&crm, send_request("1"), fixture.timeout * 10).await?;
        ensure_error(
            result,
            ErrorKind::NoResponders,
            &format!("request after a serve cancelled at poll {polls}"),
        )?;
        let mut calls = fixture.serve(&mail).await?;
        let requesting = fixture.request(&crm, send_request("2"), fixture.timeout);
        let replying = async { echo(fixture.receive(&mut calls).await?).await };
        let (response, replied) = tokio::join!(requesting, replying);
        replied?;
        ensure_eq!(payload_text(&response??), "2", "the reply");
        drop(calls);
        fixture.flush(&mail).await?;
    }
    Ok(())
}

async fn request_is_cancel_safe(context: &Context<'_>) -> CaseResult {
    const CANCELLED: &str = "cancelled";
    let RequestFixture { fixture, mut calls, crm, .. } = RequestFixture::start(context).await?;
    for polls in POLLS {
        let mail = Responder::Module(module_name("mail"));
        let requesting = crm.requests()?.request(mail, send_request(CANCELLED), fixture.timeout);
        let output = cancel_after(requesting, polls).await;
        ensure!(output.is_none(), "completed without a reply: {output:?}");
        let body = polls.to_string();
        let requesting = fixture.request(&crm, send_request(&body), fixture.timeout);
        let replying = async {
            // The cancelled request may have arrived. Its reply is sent while the next request waits.
            let mut late = Vec::new();
            loop {
                let next = fixture.receive(&mut calls).await?;
                if payload_text(next.message()) == CANCELLED {
                    late.push(next);
                    continue;
                }
                for cancelled in late {
                    let reply = cancelled.reply(Headers::default(), Bytes::from("late"));
                    // The broker may or may not accept this reply.
                    let _ = fixture.with_timeout("a late reply", reply).await?;
                }
                return echo(next).await;
            }
        };
        let (response, replied) = tokio::join!(requesting, replying);
        replied?;
        ensure_eq!(payload_text(&response??), body, "the reply");
    }
    Ok::<_, Failure>(())
}

async fn append_is_cancel_safe(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    let has_deduplication = context.has_capability(Capability::Deduplication);
    let streams = fixture.shop().streams()?;
    let mut confirmed = Vec::new();
    for polls in POLLS {
        let id = PublishId::new(format!("cancelled-{polls}"))?;
        let options =
            AppendOptions { id: has_deduplication.then_some(id), ..AppendOptions::default() };
        let cancelled = sold(&format!("cancelled {polls}"));
        cancel_after(streams.append(cancelled.clone(), options.clone()), polls)
            .await
            .transpose()?;
        let body = polls.to_string();
        let appended = fixture.append_event(sold(&body)).await?;
        ensure!(!appended.duplicate, "{body} is a duplicate");
        confirmed.push((body, appended.sequence));
        if has_deduplication {
            // A publisher that does not know the result retries.
            let appending = streams.append(cancelled, options);
            fixture.with_timeout("append", appending).await??;
        }
    }
    fixture.append_all(&["sentinel"]).await?;
    let (cancelled, others) = read_until_sentinel(&fixture).await?;
    ensure_eq!(others, confirmed, "the confirmed appends");
    let distinct: BTreeSet<_> = cancelled.iter().collect();
    ensure_eq!(
        distinct.len(),
        cancelled.len(),
        format!("number of distinct messages in {cancelled:?}")
    );
    if has_deduplication {
        ensure_eq!(cancelled.len(), POLLS.len(), "the cancelled and retried appends");
    }
    Ok(())
}

type BodyAndSequence = (String, Option<u64>);

/// Reads up to the message with the body `sentinel`. Returns the bodies of the cancelled appends,
/// and the bodies and sequences of all other messages.
async fn read_until_sentinel(
    fixture: &Fixture,
) -> Result<(Vec<String>, Vec<BodyAndSequence>), Failure> {
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    let mut cancelled = Vec::new();
    let mut others = Vec::new();
    loop {
        let delivery = fixture.receive(&mut deliveries).await?;
        let body = payload_text(delivery.message());
        let sequence = delivery.info().sequence;
        fixture.ack(delivery).await?;
        if body == "sentinel" {
            return Ok((cancelled, others));
        } else if body.starts_with("cancelled") {
            cancelled.push(body);
        } else {
            others.push((body, sequence));
        }
    }
}

async fn consume_is_cancel_safe(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let mail = fixture.connect_module("mail").await?;
    for polls in POLLS {
        fixture.append_all(&["before"]).await?;
        let consuming = mail.streams()?.consume(event_consumer("mail"), Default::default());
        drop(cancel_after(consuming, polls).await.transpose()?);
        fixture.flush(&mail).await?;
        fixture.append_all(&["after 1", "after 2"]).await?;
        let add_context = |failure| Failure::new(format!("after {polls} polls: {failure}"));
        ensure_nothing_consumed(&fixture, &mail).await.map_err(add_context)?;
    }
    Ok(())
}

/// Checks that a new reader gets all three messages, and that the two appended after the
/// cancellation arrive as first deliveries.
async fn ensure_nothing_consumed(fixture: &Fixture, mail: &Connection) -> CaseResult {
    let mut deliveries = fixture.consume(mail, &event_consumer("mail")).await?;
    let mut found = Vec::new();
    for _ in 0..3 {
        let receiving = fixture.receive(&mut deliveries);
        let delivery = fixture.await_advancing_time("a delivery", receiving).await??;
        let body = payload_text(delivery.message());
        let is_first_delivery = delivery.info().delivery_count == 1;
        ensure!(
            is_first_delivery || body == "before",
            "{body} was delivered to the cancelled reader"
        );
        found.push(body);
        fixture.ack(delivery).await?;
    }
    found.sort_unstable();
    ensure_eq!(found, ["after 1", "after 2", "before"], "the deliveries");
    drop(deliveries);
    fixture.flush(mail).await
}
