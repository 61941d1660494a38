//! Cases in which the future of an operation is dropped before it completes.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, PublishId};
use mesh_core::port::{AppendOptions, Capability, Connection, ErrorKind, ServeOptions};

use super::request::{Counter, call, echo};
use super::support::{events_of, sold};
use crate::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq, refused, text,
};
use crate::fixtures::{filter, message, module_name, tool};

pub(super) const LIVE: &[Case] = &[case!(subscribe_given_up_midway_leaves_nobody, ReceiverCheck)];

pub(super) const REQUESTS: &[Case] =
    &[case!(request_given_up_midway_confuses_no_other), case!(serve_given_up_midway_leaves_nobody)];

pub(super) const STREAMS: &[Case] = &[
    case!(append_given_up_midway_confuses_no_other),
    case!(consume_given_up_midway_leaves_no_reader),
];

/// The numbers of polls before cancellation, from nothing sent to almost complete.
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

async fn subscribe_given_up_midway_leaves_nobody(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    for polls in POLLS {
        let place = format!("test.{polls}");
        let subscribing = mail.transport().subscribe(filter(&place), Default::default());
        drop(cancel_after(subscribing, polls).await.transpose()?);
        fixture.flush(&mail).await?;
        let result = fixture.publish_to_somebody(&shop, message(&place, "1")).await?;
        refused(result, ErrorKind::NoResponders, &format!("after {polls} polls, publishing"))?;
        let mut subscription = fixture.subscribe(&mail, &place).await?;
        fixture.publish_to_somebody(&shop, message(&place, "2")).await??;
        ensure_eq!(text(&fixture.receive(&mut subscription).await?), "2", "the first message");
    }
    Ok(())
}

async fn serve_given_up_midway_leaves_nobody(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, crm) = (fixture.join("mail").await?, fixture.join("crm").await?);
    for polls in POLLS {
        let place = tool("mail", "send").into();
        let serving = mail.requests()?.serve(place, ServeOptions::default());
        drop(cancel_after(serving, polls).await.transpose()?);
        fixture.flush(&mail).await?;
        let nobody = fixture.ask(&crm, call("1"), fixture.timeout * 10).await?;
        refused(nobody, ErrorKind::NoResponders, &format!("after {polls} polls, asking"))?;
        let mut calls = fixture.serve(&mail).await?;
        let asking = fixture.ask(&crm, call("2"), fixture.timeout);
        let answering = async { echo(fixture.receive(&mut calls).await?).await };
        let (asked, answered) = tokio::join!(asking, answering);
        answered?;
        ensure_eq!(text(&asked??), "2", "the answer");
        drop(calls);
        fixture.flush(&mail).await?;
    }
    Ok(())
}

async fn request_given_up_midway_confuses_no_other(context: &Context<'_>) -> CaseResult {
    const CANCELLED: &str = "given up";
    let Counter { fixture, mut calls, crm, .. } = Counter::open(context).await?;
    for polls in POLLS {
        let mail = Responder::Module(module_name("mail"));
        let asking = crm.requests()?.request(mail, call(CANCELLED), fixture.timeout);
        let done = cancel_after(asking, polls).await;
        ensure!(done.is_none(), "completed without a reply: {done:?}");
        let body = polls.to_string();
        let asking = fixture.ask(&crm, call(&body), fixture.timeout);
        let answering = async {
            // The cancelled request may have arrived. Its reply is sent while the next request waits.
            let mut late = Vec::new();
            loop {
                let next = fixture.receive(&mut calls).await?;
                if text(next.message()) == CANCELLED {
                    late.push(next);
                    continue;
                }
                for cancelled in late {
                    let answer = cancelled.answer(Headers::default(), Bytes::from("late"));
                    // The broker may or may not accept this reply.
                    let _ = fixture.within("a late answer", answer).await?;
                }
                return echo(next).await;
            }
        };
        let (asked, answered) = tokio::join!(asking, answering);
        answered?;
        ensure_eq!(text(&asked??), body, "the answer");
    }
    Ok::<_, Failure>(())
}

async fn append_given_up_midway_confuses_no_other(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    let knows_ids = context.has(Capability::Deduplication);
    let streams = fixture.shop().streams()?;
    let mut confirmed = Vec::new();
    for polls in POLLS {
        let id = PublishId::new(format!("given-up-{polls}"))?;
        let options = AppendOptions { id: knows_ids.then_some(id), ..AppendOptions::default() };
        let cancelled = sold(&format!("given up {polls}"));
        cancel_after(streams.append(cancelled.clone(), options.clone()), polls)
            .await
            .transpose()?;
        let body = polls.to_string();
        let appended = fixture.append_event(sold(&body)).await?;
        ensure!(!appended.duplicate, "{body} is a duplicate");
        confirmed.push((body, appended.sequence));
        if knows_ids {
            // A publisher that does not know the result retries.
            let appending = streams.append(cancelled, options);
            fixture.within("append", appending).await??;
        }
    }
    fixture.append_all(&["sentinel"]).await?;
    let (cancelled, others) = until_the_sentinel(&fixture).await?;
    ensure_eq!(others, confirmed, "the confirmed appends");
    let distinct: BTreeSet<_> = cancelled.iter().collect();
    ensure_eq!(distinct.len(), cancelled.len(), format!("without repeats of {cancelled:?}"));
    if knows_ids {
        ensure_eq!(cancelled.len(), POLLS.len(), "the cancelled and retried appends");
    }
    Ok(())
}

type Numbered = (String, Option<u64>);

/// Reads up to the sentinel. Returns the cancelled messages, and the others with their sequences.
async fn until_the_sentinel(fixture: &Fixture) -> Result<(Vec<String>, Vec<Numbered>), Failure> {
    let (_mail, mut reading) = fixture.reader("mail").await?;
    let (mut cancelled, mut others) = (Vec::new(), Vec::new());
    loop {
        let delivery = fixture.receive(&mut reading).await?;
        let (body, sequence) = (text(delivery.message()), delivery.info().sequence);
        fixture.ack(delivery).await?;
        if body == "sentinel" {
            return Ok((cancelled, others));
        } else if body.starts_with("given up") {
            cancelled.push(body);
        } else {
            others.push((body, sequence));
        }
    }
}

async fn consume_given_up_midway_leaves_no_reader(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let mail = fixture.join("mail").await?;
    for polls in POLLS {
        fixture.append_all(&["before"]).await?;
        let consuming = mail.streams()?.consume(events_of("mail"), Default::default());
        drop(cancel_after(consuming, polls).await.transpose()?);
        fixture.flush(&mail).await?;
        fixture.append_all(&["after 1", "after 2"]).await?;
        let why = |failure| Failure::new(format!("after {polls} polls: {failure}"));
        all_is_left(&fixture, &mail).await.map_err(why)?;
    }
    Ok(())
}

/// Checks that the next reader gets every message, and gets the later ones as first attempts.
async fn all_is_left(fixture: &Fixture, mail: &Connection) -> CaseResult {
    let mut reading = fixture.consume(mail, &events_of("mail")).await?;
    let mut found = Vec::new();
    for _ in 0..3 {
        let hearing = fixture.receive(&mut reading);
        let delivery = fixture.passing("a delivery", hearing).await??;
        let body = text(delivery.message());
        let first = delivery.info().attempt == 1;
        ensure!(first || body == "before", "{body} was given to somebody before");
        found.push(body);
        fixture.ack(delivery).await?;
    }
    found.sort_unstable();
    ensure_eq!(found, ["after 1", "after 2", "before"], "the deliveries");
    drop(reading);
    fixture.flush(mail).await
}
