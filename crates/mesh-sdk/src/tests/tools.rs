use mesh_core::message::{HeaderValue, names};
use mesh_core::port::PublishOptions;
use mesh_core::tool::codes;
use mesh_testkit::fixtures::{host, permissions, person};
use serde_json::{Value, json};

use super::log::Log;
use super::*;
use crate::serve::is_authorized;
use crate::{HandleError, RequestOnly};

/// Serves `mail.send` and records each caller. The input of a call selects how the tool behaves.
async fn serve(fixture: &Fixture) -> Recorder {
    let callers = Recorder::default();
    let recorder = callers.clone();
    let handler = move |call: ToolCall| {
        recorder.push(call.caller.as_ref().unwrap().to_string());
        assert_ne!(call.input.as_str(), r#""panic early""#);
        async move {
            match call.decode::<String>()?.as_str() {
                "fail" => Err(ToolFailure::new("NO_SUCH_MAILBOX", "mailbox 7 does not exist")),
                "leak" => Err(ToolFailure::new(codes::FAILED, "GET /?api_key=s3cr3t")),
                "oversized failure" => Err(ToolFailure::new("LONG", "x".repeat(2 << 20))),
                "time out" => Err(ToolFailure::new(codes::TIMED_OUT, "too late")),
                "oversized reply" => Ok("x".repeat(2 << 20)),
                "panic" => panic!("injected panic"),
                "hang" => pending().await,
                other => Ok(other.to_owned()),
            }
        }
    };
    fixture.mail.handle("send", handler).await.unwrap();
    callers
}

async fn send(audit: &Broker, input: &str) -> Result<Value, RequestError> {
    audit.request(("mail", "send"), input).await
}

fn failure(reply: &Message) -> ToolFailure {
    ToolFailure::decode(reply.headers(), reply.payload()).unwrap()
}

#[tokio::test]
async fn tool_replies_and_knows_its_caller() {
    let (fixture, audit) = Fixture::with_audit().await;
    let callers = serve(&fixture).await;
    let second = fixture.mail.handle("send", ok).await;
    assert!(matches!(second, Err(HandleError::AlreadyServed { .. })), "{second:?}");
    assert_eq!(send(&audit, "echo").await.unwrap(), json!("echo"));
    assert_eq!(callers.read(), ["module audit on n1"]);
    for _ in 0..2 {
        assert_error(fixture.mail.handle("undeclared", ok).await, "denied");
    }
}

#[tokio::test]
async fn text_of_an_unexpected_failure_is_only_in_the_log() {
    let (fixture, audit) = Fixture::with_audit().await;
    serve(&fixture).await;
    Log::start_capture();
    for (input, text) in [("leak", "s3cr3t"), ("panic", "panic")] {
        let Err(RequestError::Tool(failure)) = send(&audit, input).await else { panic!("{input}") };
        let reference = failure.message.rsplit(' ').next().unwrap();
        assert!(!failure.message.contains(text), "{failure}");
        assert!(Log::read().warnings.iter().any(|it| it.contains(reference) && it.contains(text)));
    }
    assert_error(send(&audit, "fail").await, "mailbox 7 does not exist");
}

#[tokio::test]
async fn handler_failures_are_sent_to_the_caller() {
    let (fixture, audit) = Fixture::with_audit().await;
    serve(&fixture).await;
    for (input, code) in [
        ("fail", "NO_SUCH_MAILBOX"),
        ("panic", codes::PANICKED),
        ("panic early", codes::PANICKED),
        ("oversized reply", codes::FAILED),
        ("oversized failure", "LONG"),
    ] {
        let reply = send(&audit, input).await;
        assert!(
            matches!(&reply, Err(RequestError::Tool(error)) if error.code == code),
            "{reply:?}"
        );
    }
    let reply = fixture.raw_request(Message::new(tool("mail", "send"), "{")).await.unwrap();
    assert_eq!(failure(&reply).code, codes::BAD_REQUEST);
    let shortened = send(&audit, "oversized failure").await.unwrap_err().to_string();
    assert!(shortened.contains("(shortened from 2097190 bytes)"), "{shortened}");
}

#[tokio::test]
async fn request_errors_are_distinguished() {
    let (fixture, audit) = Fixture::with_audit().await;
    serve(&fixture).await;
    let call = async |tool: (&str, &str)| audit.request::<_, _, u64>(tool, "echo").await;
    assert!(matches!(call(("mail", "delete")).await, Err(RequestError::Denied(_))));
    assert!(matches!(call(("vault", "open")).await, Err(RequestError::Unavailable(_))));
    assert!(matches!(call(("mail", "send")).await, Err(RequestError::OutputType(_))));
    assert!(matches!(send(&audit, &"x".repeat(2 << 20)).await, Err(RequestError::TooLarge(_))));
    assert!(matches!(send(&audit, "time out").await, Err(RequestError::TimedOut(_))));
    let hanging = spawn_request(&audit, "send", "hang", SECOND);
    fixture.advance(SECOND).await;
    assert!(matches!(hanging.await.unwrap(), Err(RequestError::TimedOut(_))));
}

#[tokio::test]
async fn denied_reply_is_counted_and_tool_stays_active() {
    let (fixture, audit) = Fixture::with_audit().await;
    let no_replies = permissions(&module("n1", "mail"), &[], &["mesh.tools.mail.send"]);
    let mail = fixture.broker.connect(module("n1", "mail"), no_replies).unwrap();
    let mail = Broker::builder(mail).build().unwrap();
    mail.handle("send", ok).await.unwrap();
    for failed in 1..=2 {
        let call = spawn_request(&audit, "send", (), SECOND);
        fixture.advance(SECOND).await;
        assert!(matches!(call.await.unwrap(), Err(RequestError::TimedOut(_))));
        assert_eq!((mail.health().failed_replies, mail.health().is_healthy()), (failed, true));
    }
}

#[tokio::test]
async fn call_without_a_valid_reply_address_is_dropped() {
    let (fixture, audit) = Fixture::with_audit().await;
    let callers = serve(&fixture).await;
    let call = Message::new(tool("mail", "send"), "{}");
    let foreign = format!("_INBOX.audit.n1.vault.{}", "0".repeat(32));
    let misdirected =
        ["mesh.node.n2.declare", &foreign].map(|to| call.clone().with_reply(subject(to)));
    for message in misdirected.into_iter().chain([call]) {
        fixture.controller.transport().publish(message, PublishOptions::default()).await.unwrap();
    }
    send(&audit, "echo").await.unwrap();
    assert_eq!(callers.read().len(), 1);
}

#[test]
fn only_the_controller_is_authorized_for_provisioning_tools() {
    for name in ["provision_grant", "provision_withdraw"] {
        let reserved = tool("ledger", name);
        for scoped in [false, true] {
            assert!(is_authorized(&reserved, Some(&controller()), scoped));
            assert_eq!(is_authorized(&reserved, None, scoped), scoped);
            for other in [module("n1", "mail"), host("n1"), person("alice")] {
                assert!(!is_authorized(&reserved, Some(&other), scoped));
            }
        }
    }
}

#[tokio::test]
async fn unauthenticated_provisioning_call_gets_no_reply() {
    let fixture = Fixture::new().await;
    let mail =
        fixture.fake("mail").without(&[Capability::ScopedReplies]).builder().build().unwrap();
    let controller =
        Broker::builder(fixture.controller.clone()).build_scoped::<RequestOnly>().unwrap();
    for tool in ["send", "provision_grant", "provision_withdraw"] {
        mail.handle(tool, ok).await.unwrap();
        let call = spawn_request(&controller, tool, (), SECOND);
        fixture.advance(SECOND).await;
        assert_eq!(call.await.unwrap().is_ok(), tool == "send");
    }
}

/// Serves `mail.send` one call at a time, and records each call's input and remaining timeout.
async fn serve_gated(mail: BrokerBuilder, gate: &Gate) -> (Broker, Recorder) {
    let mail = mail.concurrency(1).build().unwrap();
    let calls = Recorder::default();
    let recorder = calls.clone();
    let wait = gate.handler();
    let handler = move |call: ToolCall| {
        recorder.push(format!("{} {:?}", call.input.as_str(), call.timeout));
        wait(call)
    };
    mail.handle("send", handler).await.unwrap();
    (mail, calls)
}

fn call_with_timeout(input: &'static str, millis: &str) -> Message {
    let millis = HeaderValue::new(millis.to_owned()).unwrap();
    Message::new(tool("mail", "send"), input).with_header(names::TIMEOUT_MS, millis)
}

#[tokio::test]
async fn queueing_time_is_deducted_and_an_expired_call_is_not_run() {
    let (fixture, audit) = Fixture::with_audit().await;
    let gate = Gate::default();
    let (mail, calls) = serve_gated(mail_builder(&fixture.broker), &gate).await;
    let _first = spawn_request(&audit, "send", 1, 60 * SECOND);
    let expired = fixture.raw_request(call_with_timeout("2", "10000"));
    let _third = spawn_request(&audit, "send", 3, 60 * SECOND);
    fixture.advance(10 * SECOND).await;
    gate.open();
    assert_eq!(failure(&expired.await.unwrap()).code, codes::TIMED_OUT);
    assert_eq!(calls.wait(2).await, ["1 Some(60s)", "3 Some(50s)"]);
    assert_eq!(mail.health().expired_calls, 1);
}

#[tokio::test]
async fn close_answers_the_calls_that_wait_for_a_handler() {
    let (fixture, audit) = Fixture::with_audit().await;
    let gate = Gate::default();
    let (mail, calls) = serve_gated(mail_builder(&fixture.broker), &gate).await;
    let _requests = [1, 2, 3].map(|input| spawn_request(&audit, "send", input, 60 * SECOND));
    fixture.run_until_idle().await;
    let close = spawn_close(&mail, 30 * SECOND);
    fixture.run_until_idle().await;
    assert_eq!(calls.read().len(), 1, "the concurrency limit still applies");
    for _ in 0..3 {
        gate.open();
        fixture.run_until_idle().await;
    }
    assert_shutdown(close.await.unwrap(), 3, 0);
}

#[tokio::test]
async fn timeout_is_unchanged_without_an_arrival_time_and_absent_without_a_header() {
    let fixture = Fixture::new().await;
    let gate = Gate::default();
    let (_mail, calls) = serve_gated(fixture.fake("mail").builder(), &gate).await;
    let plain = Message::new(tool("mail", "send"), "1");
    let messages = [plain, call_with_timeout("2", "soon"), call_with_timeout("3", "30000")];
    let _replies = messages.map(|message| fixture.raw_request(message));
    for _ in 0..2 {
        fixture.advance(10 * SECOND).await;
        gate.open();
    }
    assert_eq!(calls.wait(3).await, ["1 None", "2 None", "3 Some(30s)"]);
}
