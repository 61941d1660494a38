//! Asking the armed processes for their state.

use std::time::Duration;

use mesh_core::cutover::{Answer, QueueAccess, Request, takes_part};
use mesh_core::message::Message;
use mesh_core::port::{ConsumerState, ErrorKind, PublishOptions, timeout};

use crate::{Cutover, RequestKind, Result, User, broker};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ANSWERS: usize = 4096;

/// The answers of one user's processes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answers {
    /// Whether any process is subscribed to the requests, even if it did not answer.
    pub(crate) has_listener: bool,
    pub(crate) list: Vec<Answer>,
}

impl Answers {
    /// Returns the number of answers from processes that are connected to the source.
    pub(crate) fn on_source(&self) -> usize {
        self.list.iter().filter(|answer| answer.on_source).count()
    }

    pub(crate) fn are_idle(&self) -> bool {
        self.list.iter().all(Answer::is_idle)
    }

    /// Returns whether a single reading, by a process or of the `queue`, has found no event at all.
    /// Idle processes and nothing ready are not enough, because a process can attach in between.
    pub(crate) fn prove_empty(&self, queue: Option<ConsumerState>) -> bool {
        self.list.iter().any(|answer| answer.caught_up && answer.unsettled == 0)
            || queue.is_some_and(|queue| queue.backlog() == 0 && queue.has_subscriber != Some(true))
    }

    pub(crate) fn unsettled(&self) -> u64 {
        self.list.iter().map(|answer| u64::from(answer.unsettled)).sum()
    }
}

impl Cutover {
    /// Sends a request to the processes of `user`, and waits briefly for the first answer, and for
    /// those of the `expected` processes on the source.
    pub(crate) async fn ask(
        &self,
        user: &User,
        queue: Option<QueueAccess>,
        expected: usize,
    ) -> Result<Answers> {
        let request = Request { queue, ..self.new_request() };
        self.collect(user, request, |answers| answers.on_source() >= expected).await
    }

    /// Like [`ask`](Self::ask), but the processes answer once their appends to the source have ended.
    /// They start no new ones until they are told that they may read their queue.
    pub(crate) async fn pause(&self, user: &User, expected: usize) -> Result<()> {
        let request = Request { pause: true, ..self.new_request() };
        // Waiting for a process that is reconnecting to the source would prolong the others' pause.
        self.collect(user, request, |answers| answers.list.len() >= expected).await.map(drop)
    }

    fn new_request(&self) -> Request {
        // The ID separates this request from earlier ones, and from those of a concurrent `status`.
        let id = self.ports.clock.monotonic().subsec_nanos().into();
        // A process needs two round trips to count its events on the source, and gets one more.
        let extra = *self.source_latency.lock() * 3;
        let extra_ms = extra.as_millis().try_into().unwrap_or(u16::MAX);
        Request { id, queue: None, extra_ms, pause: false }
    }

    async fn collect(
        &self,
        user: &User,
        request: Request,
        is_complete: impl Fn(&Answers) -> bool + Send + Sync,
    ) -> Result<Answers> {
        if !takes_part(&user.principal) {
            return Ok(Answers::default());
        }
        let connection = self.ports.requests.as_ref();
        let transport =
            connection.map_err(|error| broker(RequestKind::Target)(error.clone()))?.transport();
        let subject = Answer::subject(&user.principal);
        let started = self.ports.clock.monotonic();
        let subscribe = transport.subscribe(subject.clone().into(), Default::default());
        let mut messages = self.request(RequestKind::Target, subscribe).await?;
        // Serializing a number and a name cannot fail.
        let payload = serde_json::to_vec(&request).unwrap_or_default();
        let options = PublishOptions { require_receiver: true, ..PublishOptions::default() };
        let message = Message::new(Request::subject(&user.principal), payload);
        match self.limit(RequestKind::Target, transport.publish(message, options)).await? {
            Err(error) if error.kind() == ErrorKind::NoResponders => return Ok(Answers::default()),
            result => result.map_err(broker(RequestKind::Target))?,
        }

        let mut answers = Answers { has_listener: true, list: Vec::new() };
        let receive = async {
            while (answers.list.is_empty() || !is_complete(&answers))
                && answers.list.len() < MAX_ANSWERS
                && let Some(next) = messages.next().await
            {
                // A delivery that another user has redirected here has another subject.
                let message = next.ok().filter(|message| *message.subject() == subject);
                let answer =
                    message.and_then(|it| serde_json::from_slice::<Answer>(it.payload()).ok());
                answers.list.extend(answer.filter(|answer| answer.id == request.id));
            }
        };
        // Sending took two round trips, and so do a process's check of the marker and its answer.
        let latency = self.ports.clock.monotonic().saturating_sub(started);
        let extra = Duration::from_millis(request.extra_ms.into());
        timeout(&*self.ports.clock, ANSWER_TIMEOUT + latency + extra, receive).await;
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_that_attaches_after_its_answer_proves_nothing() {
        let answer = r#"{"id": 1, "marker": true, "on_source": true, "queue": "allowed",
            "unsettled": 0, "caught_up": false, "busy": false}"#;
        let mut answers =
            Answers { has_listener: true, list: vec![serde_json::from_str(answer).unwrap()] };
        let prefetched = ConsumerState {
            pending: 0,
            in_flight: None,
            redelivered: None,
            deliveries: None,
            has_subscriber: Some(true),
            paused: false,
        };
        assert!(answers.are_idle() && !answers.prove_empty(Some(prefetched)));
        answers.list[0].caught_up = true;
        assert!(answers.prove_empty(Some(prefetched)));
    }
}
