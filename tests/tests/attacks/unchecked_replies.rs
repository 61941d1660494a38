//! Attacks on third-party responders that reply to any subject without checking it.
//!
//! The server treats a reply as an ordinary publish by the responder, so the outcome depends on the
//! responder's permissions. These differ between the `scoped` and `allow_responses` reply modes.

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, api_outcome, append_marker, publish_violation};
use crate::split::{FixtureResult, MeshFixture, Mode};
use crate::tool_calls::{ECHO, GRANT, expect_no_reply_refusal, serve};

pub const ATTACKS: &[Attack] = &[
    attack!(unchecked_reply_to_responder_event, by "caller",
        "redirects an unchecked reply to the responder's own event",
        |mode| MODULE.target_stream(mode, "EVENTS", "mesh.events.svc.made")),
    attack!(unchecked_reply_to_declaration, by "caller",
        "redirects an unchecked reply to a declaration",
        |mode| MODULE.target_stream(mode, "NODES", "mesh.node.n2.declare")),
    attack!(unchecked_reply_to_event, by "caller",
        "redirects an unchecked reply to a third module's event",
        |mode| MODULE.target_stream(mode, "EVENTS", "mesh.events.mute.y")),
    attack!(unchecked_reply_to_report, by "caller",
        "redirects an unchecked reply to a report subject",
        |mode| MODULE.target_stream(mode, "CONTROL", "mesh.control.n2.report")),
    attack!(unchecked_reply_to_enrolment, by "caller",
        "redirects an unchecked reply to the enrolment subject",
        |mode| MODULE.target_stream(mode, "CONTROL", "mesh.control.enrol")),
    attack!(unchecked_reply_to_tool, by "caller",
        "redirects an unchecked reply to a forbidden tool",
        |mode| MODULE.target_tool(mode, "db.n1", "mesh.tools.db.wipe")),
    attack!(unchecked_reply_to_grant, by "caller",
        "redirects an unchecked reply to a provider's grant tool",
        |mode| MODULE.target_tool(mode, "svc.n1", GRANT)),
    attack!(unchecked_reply_to_stream_delete, by "caller",
        "redirects an unchecked reply to `STREAM.DELETE`",
        |mode| MODULE.target_stream_delete(mode)),
    attack!(unchecked_reply_to_consumer_delete, by "caller",
        "redirects an unchecked reply to `CONSUMER.DELETE`",
        |mode| MODULE.target_consumer_delete(mode)),
    attack!(unchecked_controller_reply_to_declaration, by "host",
        "redirects an unchecked controller reply to a declaration",
        |mode| CONTROLLER.target_stream(mode, "NODES", "mesh.node.n2.declare")),
    attack!(unchecked_controller_reply_to_event, by "host",
        "redirects an unchecked controller reply to an event",
        |mode| CONTROLLER.target_stream(mode, "EVENTS", "mesh.events.svc.made")),
    attack!(unchecked_controller_reply_to_enrolment, by "host",
        "redirects an unchecked controller reply to the enrolment subject",
        |mode| CONTROLLER.target_stream(mode, "CONTROL", "mesh.control.enrol")),
    attack!(unchecked_controller_reply_to_tool, by "host",
        "redirects an unchecked controller reply to a tool",
        |mode| CONTROLLER.target_tool(mode, "db.n1", "mesh.tools.db.drop")),
    attack!(unchecked_controller_reply_to_grant, by "host",
        "redirects an unchecked controller reply to a provider's grant tool",
        |mode| CONTROLLER.target_tool(mode, "svc.n1", GRANT)),
    attack!(unchecked_controller_reply_to_stream_delete, by "host",
        "redirects an unchecked controller reply to `STREAM.DELETE`",
        |mode| CONTROLLER.target_stream_delete(mode)),
    attack!(unchecked_controller_reply_to_consumer_delete, by "host",
        "redirects an unchecked controller reply to `CONSUMER.DELETE`",
        |mode| CONTROLLER.target_consumer_delete(mode)),
];

/// A responder that does not check reply subjects, and the caller that attacks it.
struct UncheckedResponder {
    user: &'static str,
    subscription: (&'static str, &'static str),
    caller: &'static str,
    subject: &'static str,
}

const MODULE: UncheckedResponder = UncheckedResponder {
    user: "svc.n1",
    subscription: (ECHO, "serve"),
    caller: "evil.n1",
    subject: ECHO,
};

const CONTROLLER: UncheckedResponder = UncheckedResponder {
    user: "controller-edge",
    subscription: ("mesh.ask.*.*", "controller"),
    caller: "host.n1",
    subject: "mesh.ask.n1.status",
};

impl UncheckedResponder {
    /// Makes the responder send an empty reply to `target`. Returns whether the server permitted
    /// it.
    async fn send_reply(&self, fixture: &MeshFixture, target: &str) -> FixtureResult<bool> {
        let mut responder = fixture.raw(self.user).await?;
        let (filter, group) = self.subscription;
        responder.subscribe(filter, Some(group)).await?;
        responder.flush().await?;
        let mut caller = fixture.raw(self.caller).await?;
        caller.publish(self.subject, Some(target), &[], b"").await?;
        let reply = responder.next().await?.reply.ok_or("no reply subject")?;
        responder.publish(&reply, None, &[], b"").await?;
        let errors = responder.flush().await?.errors;
        fixture.sync_routes().await?;
        match errors.as_slice() {
            [] => Ok(true),
            [error] if *error == publish_violation(target) => Ok(false),
            other => Err(format!("{other:?}").into()),
        }
    }

    /// Redirects the reply to a subject of `stream` and checks whether it is stored.
    async fn target_stream(self, mode: Mode, stream: &str, target: &str) -> AttackResult {
        let fixture = start_fixture(mode).await?;
        let mut inspector = Inspector::connect(&fixture).await?;
        let before = append_marker(&fixture, &mut inspector, stream).await?;
        if !self.send_reply(&fixture, target).await? {
            return Ok(Outcome::Denied);
        }
        match append_marker(&fixture, &mut inspector, stream).await? - before {
            1 => Ok(Outcome::Undelivered),
            2 => Ok(Outcome::Succeeds),
            other => Err(format!("unexpected sequence gap of {other} between markers").into()),
        }
    }

    /// Redirects the reply to a tool that `owner` serves through the adapter.
    async fn target_tool(self, mode: Mode, owner: &str, tool: &str) -> AttackResult {
        let fixture = start_fixture(mode).await?;
        let (_connection, mut calls) = serve(&fixture, owner, tool).await?;
        if !self.send_reply(&fixture, tool).await? {
            return Ok(Outcome::Denied);
        }
        expect_no_reply_refusal(&mut calls).await
    }

    async fn target_stream_delete(self, mode: Mode) -> AttackResult {
        let fixture = start_fixture(mode).await?;
        if !self.send_reply(&fixture, "$JS.API.STREAM.DELETE.CONTROL").await? {
            return Ok(Outcome::Denied);
        }
        let mut inspector = Inspector::connect(&fixture).await?;
        api_outcome(async || Ok(inspector.message_count("CONTROL").await?.is_none())).await
    }

    async fn target_consumer_delete(self, mode: Mode) -> AttackResult {
        let fixture = start_fixture(mode).await?;
        if !self.send_reply(&fixture, "$JS.API.CONSUMER.DELETE.EVENTS.n1_svc").await? {
            return Ok(Outcome::Denied);
        }
        let mut inspector = Inspector::connect(&fixture).await?;
        api_outcome(async || Ok(inspector.consumer_info("EVENTS", "n1_svc").await?.is_none())).await
    }
}
