//! The two switches on the target that move the traffic: the marker, and the subjects of EVENTS.

use mesh_admin::genesis::{events_fenced, set_events_fenced};
use mesh_core::cutover::{marker, marker_subject};
use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, DriftMode, ErrorKind};
use mesh_core::topology::{ConsumerConfig, ConsumerSpec, DeliverFrom, StreamName, Topology};

use crate::status::Survey;
use crate::{Cutover, Result, TARGET, all, broker};

impl Cutover {
    /// Moves all publishers to the target at once: they try it first, and then it starts to accept.
    pub(crate) async fn move_to_target(&self, survey: &Survey<'_>) -> Result<()> {
        self.resume_consumers(survey).await?;
        if self.is_target_in_use().await? {
            return Ok(());
        }
        self.create_marker().await?;
        // A request makes each process look for the marker now.
        let users = survey.users.iter();
        all(users.map(|seen| self.ask(seen.user, None, seen.answers.on_source()))).await?;
        self.open_events().await?;
        self.report("opened", None, "new events go to the target");
        Ok(())
    }

    /// Returns whether the marker exists and EVENTS is open.
    pub(crate) async fn is_target_in_use(&self) -> Result<bool> {
        Ok(self.target_state(&marker()).await?.is_some() && !self.is_events_closed().await?)
    }

    pub(crate) async fn is_events_closed(&self) -> Result<bool> {
        events_fenced(self.target_admin()?, &self.topology()?).await.map_err(broker(TARGET))
    }

    pub(crate) async fn resume_consumers(&self, survey: &Survey<'_>) -> Result<()> {
        let paused = survey.users.iter().filter(|seen| seen.target.is_some_and(|it| it.paused));
        let consumers = paused.filter_map(|seen| seen.user.consumer.as_ref());
        let admin = self.target_admin()?;
        let resumed = all(consumers.map(|consumer| admin.set_paused(consumer, false))).await;
        resumed.map(drop).map_err(broker(TARGET))
    }

    async fn create_marker(&self) -> Result<()> {
        let empty = StreamName::ALL.into_iter().fold(Topology::new(), Topology::without_stream);
        let topology = empty.with_consumer(ConsumerSpec {
            reference: marker(),
            filters: vec![marker_subject().into()],
            config: ConsumerConfig::for_stream(StreamName::Events),
            deliver_from: DeliverFrom::New,
            legacy: false,
        });
        let created = self.target_admin()?.assert(&topology, DriftMode::Report).await;
        created.map(drop).map_err(broker(TARGET))
    }

    pub(crate) async fn delete_marker(&self) -> Result<()> {
        self.target_admin()?.retire(&marker()).await.map(drop).map_err(broker(TARGET))
    }

    pub(crate) async fn open_events(&self) -> Result<()> {
        set_events_fenced(self.target_admin()?, &self.topology()?, false)
            .await
            .map_err(broker(TARGET))
    }

    /// Makes EVENTS refuse events, and waits until it has stored those that it had received.
    pub(crate) async fn close_events(&self) -> Result<()> {
        match set_events_fenced(self.target_admin()?, &self.topology()?, true).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            result => result.map_err(broker(TARGET))?,
        }
        // The stream refuses this message after it has processed all earlier ones.
        let options = AppendOptions { expected_last: Some(1), ..AppendOptions::default() };
        let streams = self.target()?.streams().map_err(broker(TARGET))?;
        match streams.append(Message::new(marker_subject(), ""), options).await {
            Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Full) => Ok(()),
            result => result.map(drop).map_err(broker(TARGET)),
        }
    }
}
