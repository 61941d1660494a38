//! Cases for `Requests::serve`.

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, Message};
use mesh_core::permissions::{ModuleGrants, Permissions};
use mesh_core::port::{Calls, Capability, Connection, ErrorKind, ReceiveError, RefusalReason};
use mesh_core::provision::{GRANT_TOOL, WITHDRAW_TOOL};
use mesh_core::subject::{Filter, Subject};
use mesh_testkit::fixtures::{
    controller, filter, header, host, message, module, module_name, node, permissions, subject,
    tool, tool_name,
};
use tokio::sync::Notify;
use tokio::task::coop::unconstrained;

use super::request::{RequestFixture, echo, send_request};
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_closed, ensure_eq,
    ensure_error, payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(serve_distributes_calls_in_queue_group),
    case!(serve_refuses_call_without_reply_address),
    case!(serve_refuses_foreign_reply_address, ScopedReplies),
    case!(serve_refuses_control_request_with_wrong_inbox, ScopedReplies),
    case!(serve_reports_only_authenticated_caller),
    case!(serve_records_receive_time),
    case!(serve_reply_over_limit_is_too_large),
    case!(serve_reports_denied_reply, Permissions),
    case!(serve_without_permission_is_denied, Permissions),
    case!(serve_ends_when_dropped),
    case!(serve_after_close_is_closed),
    case!(drain_loses_no_call),
];

const RANDOM: &str = "00112233445566778899aabbccddeeff";

async fn serve_distributes_calls_in_queue_group(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let second_connection = setup.fixture.connect_module("mail").await?;
    let mut second_calls = setup.fixture.serve(&second_connection).await?;
    let fixture = &setup.fixture;
    for number in 0..10 {
        let body = number.to_string();
        let requesting = fixture.request(&setup.crm, send_request(&body), fixture.timeout);
        let replying = async {
            let call = tokio::select! {
                call = fixture.receive(&mut setup.calls) => call?,
                call = fixture.receive(&mut second_calls) => call?,
            };
            ensure_eq!(payload_text(call.message()), body, "the call");
            echo(call).await
        };
        let (response, replied) = tokio::join!(requesting, replying);
        replied?;
        ensure_eq!(payload_text(&response??), body, "the reply");
    }
    for (connection, calls) in [(&setup.mail, setup.calls), (&second_connection, second_calls)] {
        let extra = fixture.close_and_drain(connection, calls).await?;
        ensure!(extra.is_empty(), "{} calls were delivered twice", extra.len());
    }
    Ok(())
}

impl RequestFixture {
    /// Publishes `sent` to the tool and returns the reason for which the responder refuses it.
    async fn expect_refusal(&mut self, sent: Message) -> Result<RefusalReason, Failure> {
        expect_refusal(&self.fixture, &self.crm, &mut self.calls, sent).await
    }
}

/// Publishes `sent` and returns the reason for which `calls` refuses it.
async fn expect_refusal(
    fixture: &Fixture,
    caller: &Connection,
    calls: &mut Calls,
    sent: Message,
) -> Result<RefusalReason, Failure> {
    let destination = sent.subject().clone();
    fixture.publish(caller, sent).await?;
    match fixture.receive_error(calls).await? {
        ReceiveError::Refused { subject, reason } if subject == destination => Ok(reason),
        other => Err(Failure::new(format!("expected a refusal, got {other:?}"))),
    }
}

async fn serve_refuses_call_without_reply_address(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let reason = setup.expect_refusal(send_request("1")).await?;
    ensure_eq!(reason, RefusalReason::MissingReply, "reason");
    let response = setup.round_trip(send_request("2"), echo).await?;
    ensure_eq!(payload_text(&response), "2", "the reply");
    Ok(())
}

async fn serve_refuses_foreign_reply_address(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let log = setup.fixture.connect_module("log").await?;
    let foreign = [
        "mesh.control.n2.alive".to_owned(),
        "mesh.events.mail.sent".to_owned(),
        format!("_INBOX.crm.n1.shop.{RANDOM}"),
        format!("_INBOX.crm.n1.ack.{RANDOM}"),
        format!("_INBOX.mail.n1.echo.{RANDOM}"),
        format!("_INBOX.crm.mail.{RANDOM}"),
        format!("_INBOX.crm.n1.mail.{RANDOM}.more"),
        "_INBOX.crm.n1.mail.guessable".to_owned(),
    ];
    for reply in foreign {
        let mut target = setup.fixture.subscribe(&log, &reply).await?;
        let reason = setup.expect_refusal(send_request("1").with_reply(subject(&reply))).await?;
        ensure_eq!(reason, RefusalReason::ForeignReply, reply);
        setup.fixture.flush(&setup.mail).await?;
        let sentinel = message(&reply, "sentinel");
        setup.fixture.publish(&log, sentinel).await?;
        let received = setup.fixture.receive(&mut target).await?;
        ensure_eq!(
            payload_text(&received),
            "sentinel",
            "the first message on the foreign reply subject"
        );
    }
    Ok(())
}

async fn serve_refuses_control_request_with_wrong_inbox(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    // The controller must share an account with the other clients of this case, and that account
    // may not be the one that holds the streams. Permissions without access to the server API make
    // the harness choose the clients' account.
    let publish_filters = ["mesh.tools.>", "_INBOX.>"];
    let edge_permissions = || permissions(&controller(), &publish_filters, &["mesh.ask.>"]);
    let restrictions = context.has_capability(Capability::Permissions).then(edge_permissions);
    let controller = fixture.connect(controller(), restrictions).await?;
    let mail = fixture.connect_module("mail").await?;
    let host = fixture.connect(host("n1"), None).await?;
    let endpoint_subject = subject("mesh.ask.n1.status");
    let ask_filter = match context.has_capability(Capability::Wildcards) {
        true => filter("mesh.ask.*.*"),
        false => Filter::from(endpoint_subject.clone()),
    };
    let mut calls = fixture.try_serve(&controller, ask_filter).await??;
    let others = ["host.n2", "person.alice", "mail.n1", "builder.n1", "controller.c1"];
    let inboxes = others.map(|inbox| format!("_INBOX.{inbox}.controller.{RANDOM}"));
    let endpoint = RestrictedEndpoint {
        fixture: &fixture,
        caller: &host,
        responder: Responder::Controller,
        calls: &mut calls,
    };
    endpoint.expect_only_caller_served(endpoint_subject, &inboxes).await?;
    let others = ["person.alice", "host.n1", "crm.n1", "mail.n1"];
    let inboxes = others.map(|inbox| format!("_INBOX.{inbox}.mail.{RANDOM}"));
    for reserved in [GRANT_TOOL, WITHDRAW_TOOL] {
        let endpoint_subject = tool("mail", reserved);
        let mut calls = fixture.try_serve(&mail, endpoint_subject.clone().into()).await??;
        let responder = Responder::Module(module_name("mail"));
        let endpoint = RestrictedEndpoint {
            fixture: &fixture,
            caller: &controller,
            responder,
            calls: &mut calls,
        };
        endpoint.expect_only_caller_served(endpoint_subject, &inboxes).await?;
    }
    Ok(())
}

/// An endpoint that only `caller` may send requests to.
struct RestrictedEndpoint<'a> {
    fixture: &'a Fixture,
    caller: &'a Connection,
    responder: Responder,
    calls: &'a mut Calls,
}

impl RestrictedEndpoint<'_> {
    async fn expect_only_caller_served(
        self,
        endpoint_subject: Subject,
        others: &[String],
    ) -> CaseResult {
        let Self { fixture, caller, responder, calls } = self;
        for reply in others {
            let forged = Message::new(endpoint_subject.clone(), "").with_reply(subject(reply));
            let reason = expect_refusal(fixture, caller, calls, forged).await?;
            ensure_eq!(
                reason,
                RefusalReason::ForeignReply,
                format!("{endpoint_subject} from {reply}")
            );
        }
        let requesting = fixture.request_to(
            responder,
            caller,
            Message::new(endpoint_subject, "1"),
            fixture.timeout,
        );
        let replying = async { echo(fixture.receive(calls).await?).await };
        let (response, replied) = tokio::join!(requesting, replying);
        replied?;
        ensure_eq!(payload_text(&response??), "1", "the reply");
        Ok(())
    }
}

async fn serve_reports_only_authenticated_caller(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let actual_caller = setup.crm.principal().clone();
    let forged_headers =
        [("x-source", "shop"), ("x-node", "n9"), ("x-caller", "shop"), ("user-id", "shop")];
    let headers: Headers =
        forged_headers.map(|(name, value)| header(name, value)).into_iter().collect();
    let mut callers = Vec::new();
    let replying = |call: mesh_core::port::Call| {
        callers.push(call.caller().cloned());
        echo(call)
    };
    setup.round_trip(send_request("1").with_headers(headers.clone()), replying).await?;
    if context.has_capability(Capability::ScopedReplies) {
        // A well-formed reply address that names a different caller.
        let reply = subject(&format!("_INBOX.shop.n9.mail.{RANDOM}"));
        let forged = send_request("2").with_headers(headers).with_reply(reply);
        setup.fixture.publish(&setup.crm, forged).await?;
        let call = setup.fixture.receive(&mut setup.calls).await?;
        callers.push(call.caller().cloned());
    }
    for caller in callers.into_iter().flatten() {
        ensure_eq!(caller, actual_caller, "caller");
    }
    Ok(())
}

async fn serve_records_receive_time(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    // Retry because a broker can be slow occasionally. A transport that records the time of reading
    // instead of the time of arrival fails every attempt.
    for _ in 0..5 {
        if setup.arrival_time_precedes_read().await? {
            return Ok(());
        }
    }
    Err(Failure::new("the arrival time of a queued call is the time at which it was read"))
}

impl RequestFixture {
    /// Returns whether a call that waits in the queue reports the time at which it arrived.
    async fn arrival_time_precedes_read(&mut self) -> Result<bool, Failure> {
        let Self { fixture, mail, calls, crm } = self;
        let clock = mail.clock();
        let before = clock.monotonic();
        let requesting = fixture.request(crm, send_request("1"), fixture.timeout * 10);
        let replying = async {
            fixture.advance_time(fixture.time_unit).await;
            // After the flush, the responder's connection has received the request.
            fixture.flush(mail).await?;
            let flushed_at = clock.monotonic();
            fixture.advance_time(fixture.time_unit).await;
            let call = fixture.receive(calls).await?;
            let Some(arrived) = call.received_at() else {
                return Err(Failure::new("the call has no arrival time"));
            };
            ensure!(
                arrived >= before,
                "the arrival time {arrived:?} precedes the send time {before:?}"
            );
            echo(call).await?;
            Ok(arrived <= flushed_at)
        };
        let (response, is_early) = tokio::join!(requesting, replying);
        let is_early = is_early?;
        response??;
        Ok(is_early)
    }
}

async fn serve_reply_over_limit_is_too_large(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let max = setup.mail.transport().capabilities().limits().max_payload;
    let fixture = &setup.fixture;
    let requesting = fixture.request(&setup.crm, send_request("1"), fixture.time_unit);
    let replying = async {
        let call = fixture.receive(&mut setup.calls).await?;
        let payload = Bytes::from(vec![b'x'; max + 1]);
        let sent = call.reply(Headers::default(), payload);
        ensure_error(sent.await, ErrorKind::TooLarge, "a reply over the limit")
    };
    let (response, replied) =
        tokio::join!(fixture.await_advancing_time("a reply", requesting), replying);
    replied?;
    ensure_error(response??, ErrorKind::TimedOut, "a request without a reply")
}

async fn serve_reports_denied_reply(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let crm = fixture.connect_module("crm").await?;
    let shop = fixture.connect_module("shop").await?;
    // Without scoped replies, permission to reply cannot be limited to one caller.
    let scoped = context.has_capability(Capability::ScopedReplies);
    let reply_filters: &[&str] = if scoped { &["_INBOX.crm.n1.mail.>"] } else { &[] };
    let allowed = permissions(&module("n1", "mail"), reply_filters, &["mesh.tools.mail.send"]);
    let mail = fixture.connect(module("n1", "mail"), Some(allowed)).await?;
    let mut calls = fixture.serve(&mail).await?;
    for body in ["1", "2"] {
        let requesting = fixture.request(&shop, send_request(body), fixture.time_unit);
        let replying = async {
            let call = fixture.receive(&mut calls).await?;
            let reply = call.message().reply().cloned();
            let result = call.reply(Headers::default(), Bytes::new()).await;
            fixture.flush(&mail).await?;
            let error = match result {
                Err(error) => error,
                Ok(()) => match fixture.receive_error(&mut calls).await? {
                    ReceiveError::ReplyFailed { subject, error } => {
                        ensure_eq!(subject, tool("mail", "send"), "the request subject");
                        error
                    }
                    other => {
                        return Err(Failure::new(format!(
                            "expected a failed reply, got {other:?}"
                        )));
                    }
                },
            };
            ensure_eq!(error.kind(), ErrorKind::Denied, "error kind");
            ensure_eq!(error.subject(), reply.as_ref().map(Subject::as_str), "the reply address");
            Ok(())
        };
        let (response, replied) =
            tokio::join!(fixture.await_advancing_time("a reply", requesting), replying);
        replied?;
        ensure_error(response??, ErrorKind::TimedOut, "a request whose reply is denied")?;
        if !scoped {
            continue;
        }
        let requesting = fixture.request(&crm, send_request(body), fixture.timeout);
        let replying = async { echo(fixture.receive(&mut calls).await?).await };
        let (allowed_response, replied) = tokio::join!(requesting, replying);
        replied?;
        ensure_eq!(payload_text(&allowed_response??), body, "the reply to the permitted caller");
    }
    Ok(())
}

async fn serve_without_permission_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let grants = ModuleGrants { tools: vec![tool_name("read")], ..ModuleGrants::default() };
    let allowed = Permissions::for_module(&node("n1"), &module_name("mail"), &grants)?;
    let mail = fixture.connect(module("n1", "mail"), Some(allowed)).await?;
    for destination in [tool("mail", "send"), tool("shop", "read")] {
        let label = destination.as_str().to_owned();
        let result = fixture.try_serve(&mail, destination.into()).await?;
        ensure_error(result, ErrorKind::Denied, &label)?;
    }
    Ok(())
}

async fn serve_ends_when_dropped(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    setup.round_trip(send_request("1"), echo).await?;
    drop(setup.calls);
    let fixture = &setup.fixture;
    fixture.flush(&setup.mail).await?;
    // A caller may remember a responder for this long.
    tokio::time::sleep(std::time::Duration::from_millis(250)).await;
    let long_timeout = fixture.timeout * 10;
    let result = fixture.request(&setup.crm, send_request("2"), long_timeout).await?;
    ensure_error(result, ErrorKind::NoResponders, "a request after the responder was dropped")
}

async fn serve_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    fixture.close(&mail).await?;
    ensure_closed(fixture.try_serve(&mail, tool("mail", "send").into()).await?, "serve")
}

async fn drain_loses_no_call(context: &Context<'_>) -> CaseResult {
    let RequestFixture { fixture, mail, mut calls, crm } = RequestFixture::start(context).await?;
    let staying = fixture.connect_module("mail").await?;
    let mut other_calls = fixture.serve(&staying).await?;
    let under_way = Notify::new();
    let caller = || async {
        for number in 0..20 {
            fixture.request(&crm, send_request("1"), fixture.timeout).await??;
            if number == 5 {
                under_way.notify_one();
            }
        }
        Ok::<_, Failure>(())
    };
    let leave = async {
        loop {
            tokio::select! {
                biased;
                () = under_way.notified() => break,
                Some(Ok(call)) = calls.next() => echo(call).await?,
            }
        }
        mail.requests()?.drain(fixture.timeout).await;
        let arrived = std::iter::from_fn(|| unconstrained(calls.next()).now_or_never()?);
        let arrived = Vec::from_iter(arrived.flatten());
        drop(calls);
        try_join_all(arrived.into_iter().map(echo)).await
    };
    let stay = async {
        while let Some(Ok(call)) = other_calls.next().await {
            echo(call).await?;
        }
        Err(Failure::new("the other member's stream of calls has ended"))
    };
    let callers = try_join_all((0..16).map(|_| caller()));
    tokio::select! {
        result = async { tokio::try_join!(callers, leave) } => result.map(drop),
        result = stay => result,
    }
}
