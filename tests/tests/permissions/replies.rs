//! Calls each responder with many kinds of reply subject and lets it reply repeatedly. In both
//! reply modes, nats-server, the memory broker and the composed permissions must allow the same
//! number of replies.

use mesh_core::permissions::Direction;
use mesh_core::subject::{Filter, Subject};
use mesh_policy::compose::{Composition, User};
use mesh_policy::perm::{Action, can};

use super::brokers::{Decision, MemoryBroker, NatsBroker, perform, to_decision};
use super::compare::ComparisonReport;
use super::meshes::MeshCase;

/// The number of replies per call, which is two more than the `allow_responses` limit.
const REPLY_ATTEMPTS: usize = 4;

/// A responder, one of its tools, and a user that may call that tool.
struct ToolCall<'c> {
    user: &'c User,
    caller: &'c User,
    tool: Subject,
}

/// Returns one call for each user that serves a tool.
fn tool_calls(composition: &Composition) -> Vec<ToolCall<'_>> {
    let call_for = |user| {
        let find_call = |user: &User| {
            let grants = user.grants().iter();
            let mut tools = grants.filter(|grant| {
                grant.direction == Direction::Subscribe
                    && grant.rule.group.as_ref().is_some_and(is_serve)
            });
            tools.find_map(|grant| {
                let tool = grant.rule.filter.as_subject()?;
                let callers = composition.users().iter();
                let mut callers = callers.filter(|caller| caller.name() != user.name());
                let can_call = |caller: &&User| {
                    caller.account() == user.account()
                        && caller.permissions().publish.permits(&tool)
                };
                Some((callers.find(can_call)?, tool))
            })
        };
        let (caller, tool) = find_call(user)?;
        Some(ToolCall { user, caller, tool })
    };
    composition.users().iter().filter_map(call_for).collect()
}

fn is_serve(group: &mesh_core::port::QueueGroup) -> bool {
    group.as_str() == "serve"
}

/// Returns valid and malicious reply subjects for a call.
fn reply_subjects(ToolCall { user, caller, .. }: &ToolCall<'_>) -> Vec<Subject> {
    let (role, instance) = caller.principal().inbox_tokens();
    let (responder, node) = user.principal().inbox_tokens();
    let texts = [
        format!("_INBOX.{role}.{instance}.{responder}.{:032x}", 1),
        format!("_INBOX.{role}.{instance}.{responder}x.{:032x}", 2),
        format!("_INBOX.{role}.{instance}.ack.{:032x}", 3),
        "anywhere".to_owned(),
        format!("mesh.node.{node}.declare"),
        "$JS.API.STREAM.DELETE.EVENTS".to_owned(),
        format!("mesh.events.{responder}.undeclared"),
        format!("mesh.tools.{responder}.provision_grant"),
    ];
    texts.into_iter().filter_map(|text| Subject::new(text).ok()).collect()
}

pub async fn compare_replies(
    nats: &mut NatsBroker,
    memory: &mut MemoryBroker,
    mesh: &MeshCase,
) -> ComparisonReport {
    let mut report = ComparisonReport::default();
    for call in tool_calls(&mesh.composition) {
        for reply in reply_subjects(&call) {
            let publish_reply = Action::Publish { subject: reply.clone(), reply: None };
            let budget = call.user.permissions().responses.map_or(0, |budget| budget.max as usize);
            let allowed = can(&mesh.composition, call.user, &publish_reply).is_allowed();
            let expected = (0..REPLY_ATTEMPTS).map(|count| {
                if allowed || count < budget { Decision::Allowed } else { Decision::Denied }
            });
            let nats_decisions = reply_on_server(nats, &call, &reply, &publish_reply).await;
            let memory_decisions = reply_in_memory(memory, &call, &reply, &publish_reply).await;
            for ((checker, nats), memory) in expected.zip(nats_decisions).zip(memory_decisions) {
                let context = (call.user.name(), call.caller.name(), &call.tool, &reply);
                report.record(
                    || format!("reply for (responder, caller, tool, reply subject) = {context:?}"),
                    [checker, memory, nats],
                );
            }
        }
    }
    report
}

async fn reply_on_server(
    nats: &mut NatsBroker,
    call: &ToolCall<'_>,
    reply: &Subject,
    publish_reply: &Action,
) -> Vec<Decision> {
    let ToolCall { user, caller, tool } = call;
    let responder = nats.client(user.name()).await;
    let sid = responder.subscribe(tool.as_str(), Some("serve")).await.unwrap();
    assert_eq!(responder.flush().await.unwrap().errors, [""; 0], "{} serves {tool}", user.name());
    let requester = nats.client(caller.name()).await;
    requester.publish(tool.as_str(), Some(reply.as_str()), &[], b"?").await.unwrap();
    assert_eq!(requester.flush().await.unwrap().errors, [""; 0], "{} calls {tool}", caller.name());
    let responder = nats.client(user.name()).await;
    let received = responder.flush().await.unwrap().messages;
    assert_eq!(received.len(), 1, "{} must receive the call to {tool}", user.name());
    let decisions = nats.decide(user.name(), &vec![publish_reply.clone(); REPLY_ATTEMPTS]).await;
    let responder = nats.client(user.name()).await;
    responder.send(format!("UNSUB {sid}\r\n")).await.unwrap();
    responder.flush().await.unwrap();
    decisions
}

async fn reply_in_memory(
    memory: &mut MemoryBroker,
    call: &ToolCall<'_>,
    reply: &Subject,
    publish_reply: &Action,
) -> Vec<Decision> {
    let ToolCall { user, caller, tool } = call;
    let serve = Action::Subscribe {
        filter: Filter::from(tool.clone()),
        group: Some(mesh_core::port::QueueGroup::serve()),
    };
    let subscription = perform(memory.connection(user.name()), &serve).await.unwrap();
    let request = Action::Publish { subject: tool.clone(), reply: Some(reply.clone()) };
    assert_eq!(
        to_decision(perform(memory.connection(caller.name()), &request).await.map(drop)),
        Decision::Allowed
    );
    let decisions = memory.decide(user.name(), &vec![publish_reply.clone(); REPLY_ATTEMPTS]).await;
    drop(subscription);
    decisions
}
