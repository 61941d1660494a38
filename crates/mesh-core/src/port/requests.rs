use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::{Incoming, ServeOptions, TransportError};
use crate::identity::{Principal, Responder};
use crate::message::{Headers, Message};
use crate::subject::Filter;

/// The stream of calls returned by [`Requests::serve`].
pub type Calls = Incoming<Call>;

/// Request/reply messaging.
#[async_trait]
pub trait Requests: Send + Sync + fmt::Debug {
    /// Sends a request and waits for the first reply. The transport generates the reply address, so
    /// `message` must not have one.
    ///
    /// - `request_receives_reply`: payload and headers are preserved in both directions.
    ///   \[`Requests`, else `Unsupported`]
    /// - `request_reply_address_names_caller_and_responder`: each request has a unique address of
    ///   the form `_INBOX.<caller>.<its node or name>.<responder>.<random>`. \[`ScopedReplies`]
    /// - `request_without_responders_fails_immediately`: it fails with `NoResponders` without
    ///   waiting for the timeout.
    /// - `request_without_reply_times_out`: it does not fail before `timeout` has elapsed.
    /// - `request_without_permission_is_denied`: it fails immediately. \[`Permissions`]
    /// - `request_over_limit_is_too_large`.
    /// - `request_correlates_concurrent_replies`: each request receives its own reply.
    /// - `request_discards_late_reply`: a reply that arrives after the timeout does not affect
    ///   later requests.
    /// - `request_with_reply_address_is_invalid`.
    /// - `request_is_cancel_safe`: if the future is dropped, the connection remains usable and no
    ///   other request receives the reply.
    /// - `request_after_close_is_closed`.
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError>;

    /// Subscribes to the requests that match `filter`, as a member of a queue group.
    ///
    /// - `serve_distributes_calls_in_queue_group`: each call reaches one member.
    /// - `serve_refuses_call_without_reply_address`: the stream yields `Refused` instead of the
    ///   call.
    /// - `serve_refuses_foreign_reply_address`: if the address is not an inbox that names this
    ///   responder, the stream yields `Refused` and nothing is sent to the address.
    ///   \[`ScopedReplies`]
    /// - `serve_refuses_control_request_with_wrong_inbox`: a node's request must use the inbox of
    ///   that node's host, and a call reserved for the controller must use the controller's inbox.
    ///   \[`ScopedReplies`]
    /// - `serve_reports_only_authenticated_caller`: `Call::caller` is the account that sent the
    ///   request, or `None`. It is never taken from a header or the reply address.
    /// - `serve_records_receive_time`: `Call::received_at` is recorded before the call is buffered.
    /// - `serve_reply_over_limit_is_too_large`: the error is returned to the responder.
    /// - `serve_reports_denied_reply`: either `reply` fails, or the stream of calls yields
    ///   `ReplyFailed` no later than the next flush. Other replies are unaffected. On AMQP, revoking
    ///   a permission in use can drop the replies in transit, which is only logged. \[`Permissions`]
    /// - `serve_without_permission_is_denied`. \[`Permissions`]
    /// - `serve_ends_when_dropped`: after at most 250 ms, requests fail with `NoResponders`.
    /// - `serve_is_cancel_safe`: if the future is dropped, no subscription remains after a flush
    ///   and the connection remains usable.
    /// - `serve_after_close_is_closed`.
    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError>;

    /// Asks the broker to send this connection no further calls, and waits up to `timeout` until
    /// those in transit are in their streams. Call it before a shutdown drops the streams.
    ///
    /// The default does nothing, which suits a broker that has no calls in transit, or that passes
    /// them on to another member of the queue group.
    ///
    /// - `drain_loses_no_call`: while another member serves, every call is answered if this one
    ///   drains, takes the calls that it has, and drops its stream.
    async fn drain(&self, _timeout: Duration) {}
}

/// A received request, which can be replied to at most once.
pub struct Call {
    message: Message,
    caller: Option<Principal>,
    received_at: Option<Duration>,
    scoped_reply: bool,
    replier: Box<dyn Replier>,
    _guard: Option<Box<dyn Send + Sync>>,
}

/// The reply handle behind a [`Call`], implemented by adapters.
#[async_trait]
pub trait Replier: Send + Sync {
    /// Sends the reply. Returns once it is queued ahead of anything that the connection sends
    /// later. If the broker rejects it afterwards, the adapter must yield
    /// [`ReplyFailed`](super::ReceiveError::ReplyFailed) on the stream of calls.
    async fn send(self: Box<Self>, headers: Headers, payload: Bytes) -> Result<(), TransportError>;
}

impl Call {
    /// Creates a call. Adapters must set `caller` only if the broker has authenticated it.
    #[must_use]
    pub fn new(message: Message, caller: Option<Principal>, replier: Box<dyn Replier>) -> Self {
        Self { message, caller, received_at: None, scoped_reply: false, replier, _guard: None }
    }

    /// Keeps `guard` until the reply is sent or the call is dropped. Intended for decorators.
    #[must_use]
    pub fn with_guard(self, guard: impl Send + Sync + 'static) -> Self {
        Self { _guard: Some(Box::new(guard)), ..self }
    }

    /// Sets the result of [`has_scoped_reply`](Self::has_scoped_reply). Default: `false`.
    #[must_use]
    pub fn with_scoped_reply(self, scoped_reply: bool) -> Self {
        Self { scoped_reply, ..self }
    }

    /// Returns `true` if this call has the guarantees of
    /// [`ScopedReplies`](super::Capability::ScopedReplies), although its transport cannot declare
    /// that capability for all calls.
    #[must_use]
    pub fn has_scoped_reply(&self) -> bool {
        self.scoped_reply
    }

    /// Sets the [receive time](Self::received_at). Intended for adapters.
    #[must_use]
    pub fn with_received_at(mut self, time: Duration) -> Self {
        self.received_at = Some(time);
        self
    }

    /// Returns the request message.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Returns the caller, if the broker has authenticated it.
    #[must_use]
    pub fn caller(&self) -> Option<&Principal> {
        self.caller.as_ref()
    }

    /// Returns the [monotonic](super::Clock::monotonic) time at which the request was received, if
    /// the adapter recorded it.
    ///
    /// Measure the caller's timeout from this time, so that the time the request spent in the
    /// buffer counts towards it.
    #[must_use]
    pub fn received_at(&self) -> Option<Duration> {
        self.received_at
    }

    /// Sends the reply. If the call is dropped instead, the caller times out.
    ///
    /// Returns once the reply is queued ahead of anything that the connection sends later. Use
    /// `flush` or `close` to wait until the broker has received it. The stream of calls reports a
    /// later rejection as [`ReplyFailed`](super::ReceiveError::ReplyFailed), and a disconnect that
    /// may have lost the reply as [`Interrupted`](super::ReceiveError::Interrupted).
    ///
    /// # Errors
    /// Returns `TooLarge`, `Invalid`, `Closed` or `Disconnected`, or `Denied` if the denial is
    /// known immediately. The caller then receives no reply.
    pub async fn reply(self, headers: Headers, payload: Bytes) -> Result<(), TransportError> {
        self.replier.send(headers, payload).await
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call")
            .field("message", &self.message)
            .field("caller", &self.caller)
            .field("received_at", &self.received_at)
            .finish_non_exhaustive()
    }
}
