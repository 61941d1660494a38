//! Acknowledgements that a route can hold back while it cancels its consumer.

use lapin::message::Delivery;
use tokio::sync::watch;

/// Sends the acknowledgements of one channel.
#[derive(Default)]
pub(super) struct Acks {
    /// The number that are being held back, or `None` while they are sent at once.
    waiting: watch::Sender<Option<u16>>,
}

impl Acks {
    pub(super) async fn send(&self, message: &Delivery) {
        self.waiting
            .send_if_modified(|waiting| waiting.as_mut().map(|count| *count += 1).is_some());
        let _ = self.waiting.subscribe().wait_for(Option::is_none).await;
        // This fails only if the channel is lost, which also ends the deliveries.
        let _ = message.ack(<_>::default()).await;
    }

    /// Holds back the acknowledgements until the result is dropped.
    pub(super) fn pause(&self) -> Paused<'_> {
        self.waiting.send_replace(Some(0));
        Paused(self)
    }
}

pub(super) struct Paused<'a>(&'a Acks);

impl Paused<'_> {
    pub(super) async fn reaches(&self, count: u16) {
        let _ = self.0.waiting.subscribe().wait_for(|waiting| *waiting >= Some(count)).await;
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.waiting.send_replace(None);
    }
}
