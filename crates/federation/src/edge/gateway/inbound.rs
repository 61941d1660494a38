//! What a mailbox brings, to its end.

use std::sync::Arc;

use mesh_core::message::Message;
use mesh_core::mx::{MailboxKind, ReplyId, Topic};
use mesh_core::port::{
    ErrorKind, Operation, PublishOptions, SubscribeOptions, Subscription, TransportError,
};

use super::super::tally::count;
use super::super::{Ask, Dropped, Reaction, Tell};
use super::lane::Work;
use super::outbound::{answer, send, send_from_lane};
use super::shared::Shared;
use super::siblings;
use super::turns::Turn;
use crate::Settled;

/// Decides about one message, and does what follows. What is rare is put apart, so that what is made for
/// each message stays small: from some 1,000 bytes on, memory is much dearer.
pub(super) fn receive(shared: &Arc<Shared>, mailbox: MailboxKind, message: Message) -> Work {
    let shared = Arc::clone(shared);
    Box::pin(async move {
        let edge = &shared.edge;
        let mut reaction = edge.receive(message.payload(), mailbox, shared.now());
        let turn = shared.turns.take(&reaction);
        loop {
            reaction = match reaction {
                Reaction::Wait(waiting) => {
                    Box::pin(waiting.proceed(edge, &**shared.backbone.clock())).await
                }
                Reaction::Drop(dropped) => {
                    let Dropped { guard, reason } = dropped;
                    return tracing::debug!(?mailbox, guard, %reason, "a message was dropped");
                }
                Reaction::Answer(answer) => {
                    return Box::pin(send_from_lane(&shared, answer)).await;
                }
                Reaction::Ask(asked) => return ask(&shared, asked).await,
                Reaction::Tell(told) => return Box::pin(tell(&shared, told, turn)).await,
                Reaction::Settle(answer) => {
                    let settled = shared.options.answers.as_ref().map(|all| all.settle(&answer));
                    if matches!(settled, None | Some(Settled::Unknown)) {
                        Box::pin(siblings::hand_over(&shared, &message)).await;
                    }
                    return;
                }
            }
        }
    })
}

/// Asks a component. Its reply is heard by the lane of all replies, or here.
async fn ask(shared: &Shared, ask: Ask<'_>) {
    shared.timer.set();
    if shared.replies_together {
        publish(shared, ask).await;
    } else {
        Box::pin(ask_apart(shared, ask)).await;
    }
}

async fn ask_apart(shared: &Shared, ask: Ask<'_>) {
    let id = ask.id;
    let subject = Topic::internal_reply(&shared.edge.realm, id);
    let options = SubscribeOptions::default();
    let subscribed = shared.local.transport().subscribe(subject.into(), options).await;
    match subscribed {
        Ok(replies) => {
            if publish(shared, ask).await {
                reply(shared, id, replies).await;
            }
        }
        Err(error) => unsent(shared, ask, &error).await,
    }
}

/// Whether a reply may come.
async fn publish(shared: &Shared, ask: Ask<'_>) -> bool {
    let Shared { require_receiver, linger, .. } = *shared;
    let options = PublishOptions { require_receiver, linger, ..PublishOptions::default() };
    match shared.local.transport().publish(ask.message.clone(), options).await {
        Ok(()) => true,
        Err(error) => {
            Box::pin(unsent(shared, ask, &error)).await;
            true
        }
    }
}

async fn unsent(shared: &Shared, ask: Ask<'_>, error: &TransportError) {
    let path = ask.message.subject().clone();
    tracing::debug!(%path, %error, "a request did not get to a component");
    let unsent = shared.edge.unsent(ask, error.kind(), shared.now());
    if let Some(release) = unsent.release {
        release.finish().await;
    }
    if let Some(answer) = unsent.answer {
        send_from_lane(shared, answer).await;
    }
}

/// Waits for the one reply, until the request has ended.
async fn reply(shared: &Shared, id: ReplyId, mut replies: Subscription) {
    let Some(ended) = shared.edge.pending.listened(id) else {
        return;
    };
    tokio::pin!(ended);
    loop {
        tokio::select! {
            biased;
            arrival = replies.next() => match arrival {
                Some(Ok(message)) => {
                    drop(replies);
                    if let Some(answer) = answer(shared, id, &message) {
                        send(shared, answer).await;
                    }
                    return;
                }
                Some(Err(error)) if !error.is_terminal() => {}
                // Then nothing comes any more, and its time will be over.
                _ => return,
            },
            _ = &mut ended => return,
        }
    }
}

async fn tell(shared: &Shared, tell: Tell<'_>, turn: Option<Turn<'_>>) {
    count(&shared.admitted);
    match in_turn(shared, &tell, turn).await {
        Ok(()) => count(&shared.edge.tally.told),
        Err(error) => {
            // The error names the path, which is a stranger's.
            tracing::warn!(why = %error.kind(), "an event of another realm was not published");
            tracing::debug!(path = %tell.message.subject(), %error, "which event, and why");
            if let Some(release) = shared.edge.untold(tell, error.kind()) {
                release.finish().await;
            }
        }
    }
}

/// Publishes an event after those that came before it, or not at all.
async fn in_turn(
    shared: &Shared,
    tell: &Tell<'_>,
    turn: Option<Turn<'_>>,
) -> Result<(), TransportError> {
    if let (Some(turn), Some(event)) = (&turn, tell.passage.arrival.envelope()) {
        let waited = async {
            if let Ok(_place) = shared.queued.take(&event.from.realm.to_name()) {
                shared.backbone.clock().sleep(shared.options.patience).await;
            }
        };
        tokio::select! {
            biased;
            () = turn.comes() => {}
            () = waited => {
                let error = TransportError::new(ErrorKind::Full, Operation::Publish);
                return Err(error.detail("the events before it are still under way"));
            }
        }
    }
    shared.local.transport().publish(tell.message.clone(), PublishOptions::default()).await
}
