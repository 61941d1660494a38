//! The two controls on the target that move the traffic: the marker, and the subjects of EVENTS.
//!
//! The *marker* is a consumer that matches no event. While it exists, processes try the target first.
//! EVENTS is *closed* while it lacks the subject for events, and a publisher then falls back to the
//! source.
//!
//! Processes notice the marker at different times, so the marker alone would move them one by one, and
//! events on the two brokers could overtake each other. A switch therefore creates the marker while
//! EVENTS is closed, and waits for the publishers to report it. Opening EVENTS then moves them all at
//! once. If the time is up first, it deletes the marker again. A rollback closes EVENTS first, and
//! then deletes the marker.

use std::collections::BTreeSet;

use mesh_admin::genesis::{events_fenced, set_events_fenced};
use mesh_core::cutover::{marker, marker_subject};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, ErrorKind};
use mesh_core::topology::{ConsumerConfig, ConsumerSpec, DeliverFrom, StreamName, Topology};

use crate::survey::Survey;
use crate::{Cutover, Phase, Record, RequestKind, Result, User, Waiting, WaitingKind, all, broker};

const SILENT: &str = "has a process that has not seen the switch";

impl Cutover {
    /// Moves all publishers to the target at once: they try it first, and then it starts to accept.
    /// Returns the publishers that it is waiting for, and must then be called again.
    ///
    /// A process that has not seen the marker keeps publishing on the source, where its events would
    /// overtake the earlier events of other processes on the target. The source stays in use while
    /// EVENTS is closed, so the wait delays no event.
    pub(crate) async fn move_to_target(
        &self,
        record: &mut Record,
        survey: &Survey<'_>,
        abandon: &BTreeSet<Principal>,
    ) -> Result<BTreeSet<String>> {
        if self.resume_target(survey).await? {
            self.update(record, |record| record.is_unopened = false).await?;
            return Ok(BTreeSet::new());
        }
        let silent = self.announce_marker(record, survey).await?;
        // Once the target has been open, the source may refuse the publishers, so nothing may wait.
        let is_awaited = |user: &&&User| {
            record.is_unopened
                && !record.without.contains(&user.name)
                && !abandon.contains(&user.principal)
        };
        let awaited =
            BTreeSet::from_iter(silent.iter().filter(is_awaited).map(|it| it.name.clone()));
        if !awaited.is_empty() {
            let waiting = |name| Waiting::for_user(WaitingKind::Arming, name, SILENT);
            self.report_conditions(&Vec::from_iter(
                awaited.iter().map(String::as_str).map(waiting),
            ));
            return Ok(awaited);
        }
        for user in silent {
            let message = format!(
                "{SILENT}; until it does, its events can overtake those of other processes"
            );
            self.report("unconfirmed", Some(user), &message);
        }
        let now = self.ports.clock.now().as_millis();
        self.update(record, |record| (record.is_unopened, record.switched_at) = (false, now))
            .await?;
        self.open_target().await?;
        Ok(awaited)
    }

    /// Ends a switch that has not opened the target, because the `silent` publishers have not seen it.
    pub(crate) async fn return_to_armed(
        &self,
        record: &mut Record,
        silent: &BTreeSet<String>,
    ) -> Result<()> {
        self.delete_marker().await?;
        record.phase = Phase::Armed;
        record.stopped = false;
        record.silent_since.clear();
        self.save(record).await?;
        for user in self.users_in(silent) {
            let message = format!(
                "{SILENT}, so no event has moved; repair or stop that process and repeat `switch`, or \
                 give up its order with `--without {}`",
                user.name
            );
            self.report("still-armed", Some(user), &message);
        }
        Ok(())
    }

    /// Resumes the paused consumers, and returns whether the target is in use already.
    pub(crate) async fn resume_target(&self, survey: &Survey<'_>) -> Result<bool> {
        self.resume_consumers(survey).await?;
        self.is_target_in_use().await
    }

    /// Creates the marker, and makes each process look for it now. Returns the publishers with a
    /// process that is connected to the source and has not reported the marker.
    pub(crate) async fn announce_marker<'u>(
        &self,
        record: &Record,
        survey: &Survey<'u>,
    ) -> Result<Vec<&'u User>> {
        self.create_marker().await?;
        let silent = all(survey.users.iter().map(|seen| async move {
            let can_follow = !record.restart_only.contains(&seen.user.name);
            let expected = seen.expected_answers().max(seen.answers.on_source());
            let answers = self.ask(seen.user, None, expected).await?;
            let has_seen =
                answers.list.len() >= expected && answers.list.iter().all(|it| it.marker);
            Ok((seen.user.appends && can_follow && !has_seen).then_some(seen.user))
        }));
        Ok(silent.await?.into_iter().flatten().collect())
    }

    pub(crate) async fn open_target(&self) -> Result<()> {
        self.open_events().await?;
        self.report("opened", None, "new events go to the target");
        Ok(())
    }

    /// Returns whether the marker exists and EVENTS is open.
    pub(crate) async fn is_target_in_use(&self) -> Result<bool> {
        Ok(self.target_state(&marker()).await?.is_some() && !self.is_events_closed().await?)
    }

    pub(crate) async fn is_events_closed(&self) -> Result<bool> {
        self.request(RequestKind::Target, events_fenced(self.target_admin()?, &self.topology()?))
            .await
    }

    pub(crate) async fn resume_consumers(&self, survey: &Survey<'_>) -> Result<()> {
        let paused = survey.users.iter().filter(|seen| seen.target.is_some_and(|it| it.paused));
        let consumers = paused.filter_map(|seen| seen.user.consumer.as_ref());
        let admin = self.target_admin()?;
        let requests = consumers.map(|consumer| admin.set_paused(consumer, false));
        all(requests.map(|request| self.request(RequestKind::Target, request))).await.map(drop)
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
        let admin = self.target_admin()?;
        self.request(RequestKind::Target, admin.assert(&topology)).await.map(drop)
    }

    pub(crate) async fn delete_marker(&self) -> Result<()> {
        self.request(RequestKind::Target, self.target_admin()?.retire(&marker())).await.map(drop)
    }

    pub(crate) async fn open_events(&self) -> Result<()> {
        self.request(
            RequestKind::Target,
            set_events_fenced(self.target_admin()?, &self.topology()?, false),
        )
        .await
    }

    /// Makes EVENTS refuse events, and waits until it has stored those that it had received.
    pub(crate) async fn close_events(&self) -> Result<()> {
        let topology = self.topology()?;
        match self
            .limit(RequestKind::Target, set_events_fenced(self.target_admin()?, &topology, true))
            .await?
        {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            result => result.map_err(broker(RequestKind::Target))?,
        }
        // The stream refuses this message after it has processed all earlier ones.
        let options = AppendOptions { expected_last: Some(1), ..AppendOptions::default() };
        let streams = self.target()?.streams().map_err(broker(RequestKind::Target))?;
        let flush = streams.append(Message::new(marker_subject(), ""), options);
        match self.limit(RequestKind::Target, flush).await? {
            Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Full) => Ok(()),
            result => result.map(drop).map_err(broker(RequestKind::Target)),
        }
    }
}
