//! Cases for `Requests::request`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, Message};
use mesh_core::port::{Call, Calls, Capability, Connection, ErrorKind, ServeOptions};
use mesh_core::subject::Filter;
use mesh_core::topology::{Inbox, ReplyAddress};
use mesh_testkit::fixtures::{message, module, module_name, permissions, subject, tool};

use super::publish::{edge_case_messages, oversized_messages};
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, TimedResult, case, ensure, ensure_closed,
    ensure_eq, ensure_error, ensure_same_message, ensure_unsupported, payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(request_receives_reply, else requests_are_unsupported),
    case!(request_reply_address_names_caller_and_responder, ScopedReplies),
    case!(request_without_responders_fails_immediately),
    case!(request_without_reply_times_out),
    case!(request_without_permission_is_denied, Permissions),
    case!(request_over_limit_is_too_large),
    case!(request_correlates_concurrent_replies),
    case!(request_discards_late_reply),
    case!(request_with_reply_address_is_invalid),
    case!(request_after_close_is_closed),
];

/// A responder and a caller: the module `mail` serves its tool `send`, and the module `crm` calls
/// it.
pub(super) struct RequestFixture {
    pub(super) fixture: Fixture,
    pub(super) mail: Connection,
    pub(super) calls: Calls,
    pub(super) crm: Connection,
}

impl RequestFixture {
    pub(super) async fn start(context: &Context<'_>) -> Result<Self, Failure> {
        let fixture = context.start_core().await?;
        let mail = fixture.connect_module("mail").await?;
        let calls = fixture.serve(&mail).await?;
        let crm = fixture.connect_module("crm").await?;
        Ok(Self { fixture, mail, calls, crm })
    }

    /// Sends a request and concurrently passes the next incoming call to `handler`.
    pub(super) async fn round_trip<F>(
        &mut self,
        request: Message,
        handler: impl FnOnce(Call) -> F + Send,
    ) -> Result<Message, Failure>
    where
        F: Future<Output = CaseResult> + Send,
    {
        let requesting = self.fixture.request(&self.crm, request, self.fixture.timeout);
        let replying = async {
            let call = self.fixture.receive(&mut self.calls).await?;
            handler(call).await
        };
        let (response, replied) = tokio::join!(requesting, replying);
        replied?;
        Ok(response??)
    }
}

impl Fixture {
    /// Serves the tool `send` of the module `mail`.
    pub(super) async fn serve(&self, connection: &Connection) -> Result<Calls, Failure> {
        Ok(self.try_serve(connection, tool("mail", "send").into()).await??)
    }

    pub(super) async fn try_serve(
        &self,
        connection: &Connection,
        destination: Filter,
    ) -> TimedResult<Calls> {
        let serving = connection.requests()?.serve(destination, ServeOptions::default());
        self.with_timeout("serve", serving).await
    }

    /// Sends a request to the module `mail`.
    pub(super) async fn request(
        &self,
        connection: &Connection,
        request: Message,
        timeout: Duration,
    ) -> TimedResult<Message> {
        let mail = Responder::Module(module_name("mail"));
        self.request_to(mail, connection, request, timeout).await
    }

    pub(super) async fn request_to(
        &self,
        responder: Responder,
        connection: &Connection,
        request: Message,
        timeout: Duration,
    ) -> TimedResult<Message> {
        let requesting = connection.requests()?.request(responder, request, timeout);
        self.with_timeout("a reply", requesting).await
    }
}

/// Returns a request for the tool `mail.send`.
pub(super) fn send_request(body: &str) -> Message {
    Message::new(tool("mail", "send"), body.to_owned())
}

async fn request_receives_reply(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let messages = edge_case_messages("mesh.tools.mail.send");
    for (request, reply) in messages.iter().zip(messages.iter().rev()) {
        let headers = reply.headers().clone();
        let payload = reply.payload().clone();
        let response = setup
            .round_trip(request.clone(), |call| async move {
                ensure_same_message(call.message(), request)?;
                Ok(call.reply(headers, payload).await?)
            })
            .await?;
        let expected = Message::new(response.subject().clone(), reply.payload().clone());
        ensure_same_message(&response, &expected.with_headers(reply.headers().clone()))?;
    }
    Ok(())
}

async fn requests_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let crm = fixture.connect_module("crm").await?;
    if crm.requests().is_err() {
        return Ok(());
    }
    let result = fixture.request(&crm, send_request("1"), fixture.timeout).await?;
    ensure_unsupported(result, Capability::Requests)
}

async fn request_reply_address_names_caller_and_responder(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let responder = Responder::Module(module_name("mail"));
    let inbox = Inbox::for_principal(setup.crm.principal()).filter();
    let mut reply_subjects = Vec::new();
    for _ in 0..3 {
        let mut reply = None;
        let replying = |call: Call| {
            reply = call.message().reply().cloned();
            async move { Ok(call.reply(Headers::default(), Bytes::new()).await?) }
        };
        setup.round_trip(send_request("1"), replying).await?;
        let reply = reply.ok_or_else(|| Failure::new("no reply address"))?;
        ReplyAddress::check(&tool("mail", "send"), &reply, &responder)?;
        ensure!(inbox.matches(&reply), "{reply} is not the caller's inbox");
        ensure!(!reply_subjects.contains(&reply), "{reply} was used twice");
        reply_subjects.push(reply);
    }
    Ok(())
}

async fn request_without_responders_fails_immediately(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let crm = fixture.connect_module("crm").await?;
    let long_timeout = fixture.timeout * 10;
    let result = fixture.request(&crm, send_request("1"), long_timeout).await?;
    ensure_error(result, ErrorKind::NoResponders, "a request without a responder")
}

async fn request_without_reply_times_out(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let clock = setup.crm.clock();
    let started_at = clock.monotonic();
    let fixture = &setup.fixture;
    let requesting = fixture.request(&setup.crm, send_request("1"), fixture.time_unit);
    let receiving = fixture.receive(&mut setup.calls);
    let (response, call) =
        tokio::join!(fixture.await_advancing_time("a reply", requesting), receiving);
    let result = response??;
    let elapsed = clock.monotonic().saturating_sub(started_at);
    ensure_error(result, ErrorKind::TimedOut, "a request without a reply")?;
    ensure!(elapsed >= fixture.time_unit, "the request timed out early, after {elapsed:?}");
    drop(call);
    Ok(())
}

async fn request_without_permission_is_denied(context: &Context<'_>) -> CaseResult {
    let setup = RequestFixture::start(context).await?;
    let fixture = &setup.fixture;
    let log = module("n1", "log");
    let grants = permissions(&log, &["mesh.tools.shop.>"], &[]);
    let log = fixture.connect(log, Some(grants)).await?;
    let long_timeout = fixture.timeout * 10;
    let result = fixture.request(&log, send_request("1"), long_timeout).await?;
    ensure_error(result, ErrorKind::Denied, "a request without permission")
}

async fn request_over_limit_is_too_large(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let limits = *setup.crm.transport().capabilities().limits();
    for request in oversized_messages("mesh.tools.mail.send", &limits) {
        let fixture = &setup.fixture;
        let long_timeout = fixture.timeout * 10;
        let result = fixture.request(&setup.crm, request, long_timeout).await?;
        ensure_error(result, ErrorKind::TooLarge, "a request over a limit")?;
    }
    setup.round_trip(send_request("1"), echo).await?;
    Ok(())
}

/// Replies with the request's payload.
pub(super) async fn echo(call: Call) -> CaseResult {
    let payload = call.message().payload().clone();
    Ok(call.reply(Headers::default(), payload).await?)
}

async fn request_correlates_concurrent_replies(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let fixture = &setup.fixture;
    let crm = &setup.crm;
    let requesting = (0..20).map(|number| async move {
        let body = number.to_string();
        let reply = fixture.request(crm, send_request(&body), fixture.timeout).await??;
        ensure_eq!(payload_text(&reply), body, "the reply");
        Ok::<_, Failure>(())
    });
    let calls = &mut setup.calls;
    let replying = async {
        let mut pending = Vec::new();
        for _ in 0..20 {
            pending.push(fixture.receive(calls).await?);
        }
        while let Some(call) = pending.pop() {
            echo(call).await?;
        }
        Ok::<_, Failure>(())
    };
    let (response, replied) = tokio::join!(join_all(requesting), replying);
    replied?;
    response.into_iter().collect()
}

async fn request_discards_late_reply(context: &Context<'_>) -> CaseResult {
    let mut setup = RequestFixture::start(context).await?;
    let fixture = &setup.fixture;
    let requesting = fixture.request(&setup.crm, send_request("early"), fixture.time_unit);
    let receiving = fixture.receive(&mut setup.calls);
    let (response, call) =
        tokio::join!(fixture.await_advancing_time("a reply", requesting), receiving);
    ensure_error(response??, ErrorKind::TimedOut, "a request without a reply")?;
    let late = call?;
    let reply = setup
        .round_trip(send_request("next"), |next| async move {
            // The broker may or may not accept the late reply.
            let _ = late.reply(Headers::default(), Bytes::from("late")).await;
            echo(next).await
        })
        .await?;
    ensure_eq!(payload_text(&reply), "next", "the reply");
    Ok(())
}

async fn request_with_reply_address_is_invalid(context: &Context<'_>) -> CaseResult {
    let setup = RequestFixture::start(context).await?;
    let fixture = &setup.fixture;
    let own_inbox = "_INBOX.crm.n1.mail.00112233445566778899aabbccddeeff";
    let request = send_request("1").with_reply(subject(own_inbox));
    let result = fixture.request(&setup.crm, request, fixture.timeout * 10);
    ensure_error(result.await?, ErrorKind::Invalid, "a reply address")
}

async fn request_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let crm = fixture.connect_module("crm").await?;
    fixture.close(&crm).await?;
    let request = message("mesh.tools.mail.send", "1");
    let result = fixture.request(&crm, request, fixture.timeout).await?;
    ensure_closed(result, "request")
}
