use std::fmt;
use std::future::ready;
use std::pin::Pin;
use std::time::Duration;

use async_trait::async_trait;

use super::{
    Capabilities, CloseReport, ConnectionStates, CutoverState, Incoming, PublishOptions,
    SubscribeOptions, TransportError,
};
use crate::message::Message;
use crate::subject::Filter;

/// The stream of messages returned by [`Transport::subscribe`].
pub type Subscription = Incoming<Message>;

/// The outcome of a [pipelined publish](Transport::publish_pipelined). Dropping it does not cancel
/// the publish.
pub type PendingPublish = Pin<Box<dyn Future<Output = Result<(), TransportError>> + Send>>;

/// At-most-once publish/subscribe. Messages go to current subscribers and are not stored.
#[async_trait]
pub trait Transport: Send + Sync + fmt::Debug {
    /// Returns the transport's capabilities and limits.
    ///
    /// - `capabilities_match_expected_set`: they equal the set in the adapter's conformance test.
    /// - `capabilities_are_constant`: every call returns the same value.
    fn capabilities(&self) -> &Capabilities;

    /// Returns a stream of connection states.
    ///
    /// - `states_start_with_current_state`.
    /// - `states_end_with_closed`: after `close`, the stream yields `Closed` and ends.
    fn states(&self) -> ConnectionStates;

    /// Returns the number of the latest session, which increases whenever a lost connection has been
    /// replaced. The default, 1, suits a transport that never reconnects.
    fn session(&self) -> u64 {
        1
    }

    /// Returns whether the broker is a cluster, whose streams pause during a leader election.
    /// Default: `false`.
    fn is_clustered(&self) -> bool {
        false
    }

    /// Returns the brokers in use, if this connection can move to another broker. Default: `None`.
    fn cutover(&self) -> Option<CutoverState> {
        None
    }

    /// Publishes a message to the current subscribers, at most once. A stream that matches the subject
    /// may also store it; a full stream drops it without an error.
    ///
    /// The call may return as soon as the message is queued. Use [`PublishOptions::confirm`] or
    /// [`flush`](Self::flush) to wait for the broker.
    ///
    /// - `publish_reaches_every_subscriber`: each matching subscription receives the message once.
    /// - `publish_preserves_message`: the payload (even if empty), the headers with their case, and
    ///   the reply address are unchanged. Header order is not significant and may change.
    /// - `publish_preserves_order_per_publisher`: messages from one task arrive in order. Concurrent
    ///   calls have no order; see [`publish_pipelined`](Self::publish_pipelined).
    /// - `publish_without_subscribers_is_accepted`: the call succeeds, and nothing is sent to the
    ///   message's reply address.
    /// - `publish_requiring_receiver_fails_without_subscriber`: with `require_receiver`, the call
    ///   fails with `NoResponders`. If there is a subscriber, it receives the message without a
    ///   reply address. \[`ReceiverCheck`, else `Unsupported`]
    /// - `publish_requiring_receiver_correlates_results`: each of many concurrent calls gets its
    ///   own result. \[`ReceiverCheck`]
    /// - `publish_requiring_receiver_rejects_reply_address`: the call fails with `Invalid`, because
    ///   the transport may need its own reply address to detect that there are no subscribers.
    ///   \[`ReceiverCheck`]
    /// - `publish_at_limit_is_delivered`: a payload of exactly `max_payload` bytes arrives.
    /// - `publish_over_limit_is_too_large`: a larger payload or oversized headers fail with
    ///   `TooLarge`. Nothing is delivered, and the connection remains usable.
    /// - `publish_with_duplicate_header_is_invalid`: nothing is delivered.
    /// - `publish_with_broker_header_is_invalid`: nothing is delivered.
    /// - `publish_without_permission_is_denied`: the call itself fails. Nothing is delivered, and
    ///   the connection remains usable. \[`Permissions`, else connecting with permissions is
    ///   `Unsupported`]
    /// - `publish_correlates_concurrent_denials`: among concurrent calls, each denied one fails
    ///   with its own subject and each allowed one is delivered. \[`Permissions`]
    /// - `publish_after_revocation_is_denied`: after a permission is revoked, nothing is delivered
    ///   on that subject, and other subjects are unaffected. Publishes may return `Ok` until the
    ///   broker's denial arrives, which is at the latest when a flush returns; later ones fail.
    ///   \[`Permissions`, where the harness can change them]
    /// - `publish_with_reserved_reply_address_is_denied`: reply addresses under `$JS.ACK`, `_R_`
    ///   and `$GR` are reserved for the broker. \[`Permissions`]
    /// - `publish_after_close_is_closed`.
    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError>;

    /// Like a [confirmed](PublishOptions::confirm) [`publish`](Self::publish), but returns as soon as
    /// the message has its place in the order, so that the next need not wait for a round trip. The
    /// caller limits how many messages are pending.
    ///
    /// Either this call or the returned future reports a failure, within the one `timeout`. A failed
    /// message is never resent, because it could then follow a later one.
    ///
    /// The default implementation waits for the confirmation before it returns.
    ///
    /// - `publish_pipelined_preserves_order`: messages on one subject arrive in the order of the
    ///   calls, if each call starts after the previous one has returned.
    /// - `publish_pipelined_correlates_results`: with `require_receiver`, each pending message gets
    ///   its own result. \[`ReceiverCheck`]
    async fn publish_pipelined(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<PendingPublish, TransportError> {
        self.publish(message, PublishOptions { confirm: true, ..options }).await?;
        Ok(Box::pin(ready(Ok(()))))
    }

    /// Subscribes to the subjects that match `filter`.
    ///
    /// - `subscribe_is_active_on_return`: the subscription receives messages that any connection
    ///   publishes after the call returns.
    /// - `subscribe_receives_only_matching_subjects`: a filter without wildcards matches one
    ///   subject.
    /// - `subscribe_star_is_one_token`: `*` matches one whole token. \[`Wildcards`, else
    ///   `Unsupported`]
    /// - `subscribe_tail_is_one_or_more_tokens`: `>` matches one or more tokens. \[`Wildcards`]
    /// - `subscribe_receives_from_same_connection`: a connection receives its own messages.
    /// - `subscribe_twice_receives_twice`: two subscriptions on one connection are independent.
    /// - `subscribe_group_delivers_to_one_member`: a group can span connections. \[`QueueGroups`,
    ///   else `Unsupported`]
    /// - `subscribe_groups_are_independent`: each group and each subscriber outside a group
    ///   receives its own copy. \[`QueueGroups`]
    /// - `subscribe_group_skips_dropped_member`. \[`QueueGroups`]
    /// - `subscribe_group_loses_nothing_to_drained_member`: if a member [drains](Incoming::drain)
    ///   while messages are published, its stream ends, and each message reaches one member.
    ///   \[`QueueGroups`]
    /// - `subscribe_without_permission_is_denied`: the call itself fails. \[`Permissions`]
    /// - `subscribe_after_revocation_is_denied`: the next call fails, and other filters are
    ///   unaffected.
    ///   \[`Permissions`, where the harness can change them]
    /// - `subscribe_ends_on_revocation`: an open subscription receives no more messages, and its
    ///   last item is `Ended` with `Denied`. The connection's other subscriptions continue.
    ///   \[`Permissions`, where the harness can change them]
    /// - `subscribe_reports_lag_to_slow_subscriber`: a full buffer drops the newest messages and
    ///   reports their number. The received and dropped messages add up to the number published.
    /// - `subscribe_isolates_slow_subscriber`: other subscribers see no delay or loss.
    /// - `subscribe_ends_when_dropped`: after a flush, the broker no longer has the subscription.
    ///   \[`ReceiverCheck`]
    /// - `subscribe_is_cancel_safe`: if the future is dropped, no subscription remains after a
    ///   flush and the connection remains usable. \[`ReceiverCheck`]
    /// - `subscribe_after_close_is_closed`.
    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError>;

    /// Waits until the broker has processed everything that this connection has sent since it last
    /// connected. Messages and acknowledgements sent before a disconnect may have been lost.
    ///
    /// - `flush_confirms_publishes`: messages that any task published on this connection before the
    ///   flush reach each subscription ahead of all messages published after it.
    /// - `flush_confirms_acks`: deliveries settled before the flush are settled on the broker.
    ///   \[`DurableConsumers`]
    /// - `flush_after_close_is_closed`.
    async fn flush(&self, timeout: Duration) -> Result<(), TransportError>;

    /// Closes the connection within `timeout`. It rejects new calls, flushes queued messages,
    /// releases unsettled deliveries and reports the outcome.
    ///
    /// - `close_flushes_publishes`: messages for which `publish` has returned are delivered.
    /// - `close_flushes_replies`: replies for which `reply` has returned are delivered.
    ///   \[`Requests`]
    /// - `close_ends_subscriptions`: each subscription yields its buffered messages and then
    ///   `None`.
    /// - `close_unsubscribes_on_broker`: when the call returns, the broker has removed the
    ///   connection's subscriptions. \[`ReceiverCheck`]
    /// - `close_releases_unsettled_deliveries`: they go to another subscriber and are counted as
    ///   released. \[`DurableConsumers`]
    /// - `close_is_idempotent`: a second call returns an empty report.
    /// - `close_called_concurrently_counts_once`: both calls return, and their reports add up to
    ///   the total.
    async fn close(&self, timeout: Duration) -> CloseReport;
}
