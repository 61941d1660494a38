use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, Message};
use mesh_core::port::{Call, Calls, Capability, Connection, ErrorKind, ServeOptions};
use mesh_core::subject::Filter;
use mesh_core::topology::{Inbox, ReplyAddress};

use super::publish::{delicate, too_large};
use crate::context::{
    Attempt, Case, CaseResult, Context, Failure, Fixture, case, closed, ensure, ensure_eq, refused,
    same, text, unsupported,
};
use crate::fixtures::{message, module, module_name, permissions, subject, tool};

pub(super) const CASES: &[Case] = &[
    case!(request_is_answered, else requests_are_unsupported),
    case!(request_reply_address_names_caller_and_responder, ScopedReplies),
    case!(request_to_nobody_is_no_responders),
    case!(request_without_an_answer_times_out),
    case!(request_to_a_denied_subject_is_denied, Permissions),
    case!(request_over_the_limit_is_too_large),
    case!(request_answers_are_not_mixed_up),
    case!(request_late_answer_reaches_nobody),
    case!(request_with_its_own_reply_address_is_invalid),
    case!(request_after_close_is_closed),
];

/// The module `mail` serving its tool `send`, and the module `crm` that calls it.
pub(super) struct Counter {
    pub(super) fixture: Fixture,
    pub(super) mail: Connection,
    pub(super) calls: Calls,
    pub(super) crm: Connection,
}

impl Counter {
    pub(super) async fn open(context: &Context<'_>) -> Result<Self, Failure> {
        let fixture = context.live().await?;
        let mail = fixture.join("mail").await?;
        let calls = fixture.serve(&mail).await?;
        let crm = fixture.join("crm").await?;
        Ok(Self { fixture, mail, calls, crm })
    }

    /// Asks, and meanwhile has the next call answered by `answer`.
    pub(super) async fn ask<F>(
        &mut self,
        question: Message,
        answer: impl FnOnce(Call) -> F + Send,
    ) -> Result<Message, Failure>
    where
        F: Future<Output = CaseResult> + Send,
    {
        let asking = self.fixture.ask(&self.crm, question, self.fixture.timeout);
        let answering = async {
            let call = self.fixture.receive(&mut self.calls).await?;
            answer(call).await
        };
        let (asked, answered) = tokio::join!(asking, answering);
        answered?;
        Ok(asked??)
    }
}

impl Fixture {
    /// Serves the tool `send` of the module `mail`.
    pub(super) async fn serve(&self, connection: &Connection) -> Result<Calls, Failure> {
        Ok(self.try_serve(connection, tool("mail", "send").into()).await??)
    }

    pub(super) async fn try_serve(&self, connection: &Connection, place: Filter) -> Attempt<Calls> {
        let serving = connection.requests()?.serve(place, ServeOptions::default());
        self.within("serve", serving).await
    }

    /// Asks the module `mail`.
    pub(super) async fn ask(
        &self,
        connection: &Connection,
        question: Message,
        timeout: Duration,
    ) -> Attempt<Message> {
        let mail = Responder::Module(module_name("mail"));
        self.ask_of(mail, connection, question, timeout).await
    }

    pub(super) async fn ask_of(
        &self,
        responder: Responder,
        connection: &Connection,
        question: Message,
        timeout: Duration,
    ) -> Attempt<Message> {
        let asking = connection.requests()?.request(responder, question, timeout);
        self.within("an answer", asking).await
    }
}

/// A call of `mail`'s tool `send`.
pub(super) fn call(body: &str) -> Message {
    Message::new(tool("mail", "send"), body.to_owned())
}

async fn request_is_answered(context: &Context<'_>) -> CaseResult {
    let mut counter = Counter::open(context).await?;
    let messages = delicate("mesh.tools.mail.send");
    for (question, answer) in messages.iter().zip(messages.iter().rev()) {
        let (headers, payload) = (answer.headers().clone(), answer.payload().clone());
        let answered = counter
            .ask(question.clone(), |call| async move {
                same(call.message(), question)?;
                Ok(call.answer(headers, payload).await?)
            })
            .await?;
        let expected = Message::new(answered.subject().clone(), answer.payload().clone());
        same(&answered, &expected.with_headers(answer.headers().clone()))?;
    }
    Ok(())
}

async fn requests_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let crm = fixture.join("crm").await?;
    if crm.requests().is_err() {
        return Ok(());
    }
    let result = fixture.ask(&crm, call("1"), fixture.timeout).await?;
    unsupported(result, Capability::Requests)
}

async fn request_reply_address_names_caller_and_responder(context: &Context<'_>) -> CaseResult {
    let mut counter = Counter::open(context).await?;
    let responder = Responder::Module(module_name("mail"));
    let inbox = Inbox::of(counter.crm.principal()).filter();
    let mut seen = Vec::new();
    for _ in 0..3 {
        let mut reply = None;
        let answering = |call: Call| {
            reply = call.message().reply().cloned();
            async move { Ok(call.answer(Headers::default(), Bytes::new()).await?) }
        };
        counter.ask(call("1"), answering).await?;
        let reply = reply.ok_or_else(|| Failure::new("no reply address"))?;
        ReplyAddress::check(&tool("mail", "send"), &reply, &responder)?;
        ensure!(inbox.matches(&reply), "{reply} is not the caller's inbox");
        ensure!(!seen.contains(&reply), "{reply} came twice");
        seen.push(reply);
    }
    Ok(())
}

async fn request_to_nobody_is_no_responders(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let crm = fixture.join("crm").await?;
    let long = fixture.timeout * 10;
    let result = fixture.ask(&crm, call("1"), long).await?;
    refused(result, ErrorKind::NoResponders, "asking nobody")
}

async fn request_without_an_answer_times_out(context: &Context<'_>) -> CaseResult {
    let mut counter = Counter::open(context).await?;
    let clock = counter.crm.clock();
    let begin = clock.monotonic();
    let fixture = &counter.fixture;
    let asking = fixture.ask(&counter.crm, call("1"), fixture.span);
    let holding = fixture.receive(&mut counter.calls);
    let (asked, held) = tokio::join!(fixture.passing("an answer", asking), holding);
    let result = asked??;
    let waited = clock.monotonic().saturating_sub(begin);
    refused(result, ErrorKind::TimedOut, "asking without an answer")?;
    ensure!(waited >= fixture.span, "it timed out after {waited:?}");
    drop(held);
    Ok(())
}

async fn request_to_a_denied_subject_is_denied(context: &Context<'_>) -> CaseResult {
    let counter = Counter::open(context).await?;
    let fixture = &counter.fixture;
    let log = module("n1", "log");
    let may = permissions(&log, &["mesh.tools.shop.>"], &[]);
    let log = fixture.connect(log, Some(may)).await?;
    let long = fixture.timeout * 10;
    let result = fixture.ask(&log, call("1"), long).await?;
    refused(result, ErrorKind::Denied, "asking where it is denied")
}

async fn request_over_the_limit_is_too_large(context: &Context<'_>) -> CaseResult {
    let mut counter = Counter::open(context).await?;
    let limits = *counter.crm.transport().capabilities().limits();
    for question in too_large("mesh.tools.mail.send", &limits) {
        let fixture = &counter.fixture;
        let long = fixture.timeout * 10;
        let result = fixture.ask(&counter.crm, question, long).await?;
        refused(result, ErrorKind::TooLarge, "a question over a limit")?;
    }
    counter.ask(call("1"), echo).await?;
    Ok(())
}

/// Answers with what was asked.
pub(super) async fn echo(call: Call) -> CaseResult {
    let payload = call.message().payload().clone();
    Ok(call.answer(Headers::default(), payload).await?)
}

async fn request_answers_are_not_mixed_up(context: &Context<'_>) -> CaseResult {
    let mut counter = Counter::open(context).await?;
    let (fixture, crm) = (&counter.fixture, &counter.crm);
    let asking = (0..20).map(|number| async move {
        let body = number.to_string();
        let answer = fixture.ask(crm, call(&body), fixture.timeout).await??;
        ensure_eq!(text(&answer), body, "the answer");
        Ok::<_, Failure>(())
    });
    let calls = &mut counter.calls;
    let answering = async {
        let mut held = Vec::new();
        for _ in 0..20 {
            held.push(fixture.receive(calls).await?);
        }
        while let Some(call) = held.pop() {
            echo(call).await?;
        }
        Ok::<_, Failure>(())
    };
    let (asked, answered) = tokio::join!(join_all(asking), answering);
    answered?;
    asked.into_iter().collect()
}

async fn request_late_answer_reaches_nobody(context: &Context<'_>) -> CaseResult {
    let mut counter = Counter::open(context).await?;
    let fixture = &counter.fixture;
    let asking = fixture.ask(&counter.crm, call("early"), fixture.span);
    let holding = fixture.receive(&mut counter.calls);
    let (asked, held) = tokio::join!(fixture.passing("an answer", asking), holding);
    refused(asked??, ErrorKind::TimedOut, "asking without an answer")?;
    let late = held?;
    let answer = counter
        .ask(call("next"), |next| async move {
            // Whether it can still be sent is the broker's affair.
            let _ = late.answer(Headers::default(), Bytes::from("late")).await;
            echo(next).await
        })
        .await?;
    ensure_eq!(text(&answer), "next", "the answer");
    Ok(())
}

async fn request_with_its_own_reply_address_is_invalid(context: &Context<'_>) -> CaseResult {
    let counter = Counter::open(context).await?;
    let fixture = &counter.fixture;
    let mine = "_INBOX.crm.n1.mail.00112233445566778899aabbccddeeff";
    let question = call("1").with_reply(subject(mine));
    let result = fixture.ask(&counter.crm, question, fixture.timeout * 10);
    refused(result.await?, ErrorKind::Invalid, "a reply address")
}

async fn request_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let crm = fixture.join("crm").await?;
    fixture.close(&crm).await?;
    let question = message("mesh.tools.mail.send", "1");
    let result = fixture.ask(&crm, question, fixture.timeout).await?;
    closed(result, "request")
}
