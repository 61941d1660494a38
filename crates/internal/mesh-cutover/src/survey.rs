//! Reads the state of a cutover from the brokers.

use futures_util::future::{BoxFuture, join};
use mesh_core::port::{ConsumerState, ErrorKind, Operation, Restrictions, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName};

use crate::observation::Observation;
use crate::status::{add_outages, summarise};
use crate::{
    Command, Cutover, CutoverError, Finding, Phase, Record, RequestKind, Result, Status, User,
    UserState, Waiting, WaitingKind, advice, all, blocked, broker,
};

/// The observations of all users, and the status that follows from them.
pub(crate) struct Survey<'a> {
    pub(crate) users: Vec<Observation<'a>>,
    pub(crate) status: Status,
    pub(crate) source_error: Option<CutoverError>,
    pub(crate) target_error: Option<CutoverError>,
}

impl<'a> Survey<'a> {
    pub(crate) fn publishers(&self) -> impl Iterator<Item = &Observation<'a>> {
        self.users.iter().filter(|seen| seen.user.appends)
    }

    /// Fails if a broker could not be read.
    pub(crate) fn checked(mut self) -> Result<Self> {
        self.source_error.take().or(self.target_error.take()).map_or(Ok(self), Err)
    }

    /// Returns the state of a user that the operator has named.
    pub(crate) fn state(&self, name: &str) -> Result<UserState> {
        let seen = self.users.iter().find(|seen| seen.user.name == name);
        let unknown = || {
            blocked(
                "unknown-user",
                format!("the mesh has no user {name}; `status` lists the users"),
            )
        };
        seen.map(|seen| seen.state).ok_or_else(unknown)
    }

    /// Returns whether some condition can be met without the operator.
    pub(crate) fn is_progressing(&self) -> bool {
        self.status.waiting_for.iter().any(|waiting| match waiting.kind {
            WaitingKind::Stop | WaitingKind::Start | WaitingKind::Fence => false,
            WaitingKind::Arming => !self.users.iter().any(|seen| {
                seen.state == UserState::RestartOnly
                    && waiting.user.as_ref() == Some(&seen.user.name)
            }),
            _ => true,
        })
    }
}

impl Cutover {
    /// Reads the state of the cutover. An unreachable broker is listed in [`Status::errors`].
    ///
    /// # Errors
    /// Fails only if the journal is unreadable.
    pub async fn status(&self) -> Result<Status> {
        Ok(self.survey(&self.start().await?).await.status)
    }

    /// Returns the status at the end of a command that should lead to the phase `goal`.
    pub(crate) async fn outcome(&self, record: &Record, goal: Phase) -> Status {
        let status = self.survey(record).await.status;
        let is_restart =
            |waiting: &Waiting| matches!(waiting.kind, WaitingKind::Stop | WaitingKind::Start);
        Status {
            complete: record.phase == goal && !status.waiting_for.iter().any(is_restart),
            ..status
        }
    }

    /// Reads both brokers. What cannot be read stays empty, and its error is in the survey.
    pub(crate) fn survey<'s: 'r, 'r>(&'s self, record: &'r Record) -> BoxFuture<'r, Survey<'s>> {
        Box::pin(async move {
            let phase = record.phase;
            let mut users: Vec<_> = self.users.iter().map(Observation::new).collect();
            let has_source = phase != Phase::Finished && !record.source_lost;

            // Connections are read before backlogs, so that the backlog of a stopped module is exact.
            let accounts =
                if has_source { self.read_accounts(&mut users).await } else { Ok(Vec::new()) };
            let processes = self.read_processes(record, &mut users).await;
            if accounts.is_ok() && processes.is_ok() {
                users.iter_mut().for_each(|seen| seen.state = seen.user_state(phase));
            }
            let stopped_nodes = accounts.as_ref().cloned().unwrap_or_default();
            let source = all(self.users.iter().map(|user| async {
                match &user.consumer {
                    Some(consumer) if has_source && phase != Phase::Finishing => {
                        self.source_state(consumer, &stopped_nodes).await.map(Some)
                    }
                    _ => Ok(None),
                }
            }));
            let target = all(self.users.iter().map(|user| async {
                let Some(consumer) = &user.consumer else { return Ok(None) };
                self.target_state(consumer).await
            }));
            let (source, target) = join(source, target).await;
            for (index, seen) in users.iter_mut().enumerate() {
                seen.source = source.as_ref().ok().and_then(|states| *states.get(index)?);
                seen.target = target.as_ref().ok().and_then(|states| *states.get(index)?);
            }

            let mut status = summarise(record, &users, &self.target_address);
            let mut source_error = accounts.err().or(source.err());
            let mut target_error = target.err().or(processes.err());
            status.waiting_for.extend(self.host_conditions(record).await);
            // A running controller keeps reading the source's reports after `arm`.
            let is_unattended = phase == Phase::Idle && self.hosts.is_none();
            if !stopped_nodes.is_empty() {
                status.warnings.push(advice::source_node_down(&stopped_nodes));
            } else if source_error.is_none() && (is_unattended || phase == Phase::Switched) {
                source_error = self.check_control_queues(&mut status).await.err();
            }
            if target_error.is_none() {
                target_error = self.check_target(record, &users, &mut status).await.err();
            }
            if source_error.is_none() && target_error.is_none() && stopped_nodes.is_empty() {
                status.warnings.extend(self.dead_letters_on_idle_broker(phase).await);
            }
            add_outages(&mut status, record, source_error.as_ref(), target_error.as_ref());
            status.complete = status.waiting_for.is_empty();
            Survey { users, status, source_error, target_error }
        })
    }

    /// Reads the users on the source, and returns the names of its stopped nodes.
    async fn read_accounts(&self, users: &mut [Observation<'_>]) -> Result<Vec<String>> {
        let accounts = &self.ports.accounts;
        let processes = &self.request(RequestKind::Accounts, accounts.processes()).await?;
        let reads = all(users.iter_mut().map(|seen| async move {
            seen.processes = processes.get(&seen.user.principal).copied().unwrap_or_default();
            seen.restrictions = self.restrictions(seen.user).await?;
            seen.connections = self.connections(seen.user).await?;
            Ok(())
        }));
        reads.await?;
        let nodes = self.request(RequestKind::Accounts, accounts.stopped_nodes()).await?;
        Ok(nodes.iter().map(|node| node.escape_debug().to_string()).collect())
    }

    /// Finds the processes that are connected to the target.
    async fn read_processes(&self, record: &Record, users: &mut [Observation<'_>]) -> Result<()> {
        // A process does not answer if it is frozen, or has only its target credential.
        let list_clients = || self.request(RequestKind::Clients, self.ports.clients.clients());
        let clients = match record.phase {
            Phase::Finishing | Phase::Finished => list_clients().await.unwrap_or_default(),
            _ if !record.restart_only.is_empty() => list_clients().await?,
            Phase::Switched => list_clients().await.unwrap_or_default(),
            _ => Default::default(),
        };
        let clients = &clients;
        let reads = all(users.iter_mut().map(|seen| async move {
            let listed = clients.get(&seen.user.principal).copied().unwrap_or(0);
            if record.phase != Phase::Finished {
                // After the fence, a replica may be absent from the source, but its phase counts.
                let on_target = if record.phase == Phase::Switched { listed } else { 0 };
                seen.answers =
                    self.ask(seen.user, None, seen.expected_answers().max(on_target)).await?;
            }
            seen.target_processes = listed.max(seen.answers.has_listener.into());
            Ok(())
        }));
        reads.await.map(drop)
    }

    async fn check_control_queues(&self, status: &mut Status) -> Result<()> {
        let admin = self.source()?.administration().map_err(broker(RequestKind::Source))?;
        for stream in [StreamName::Control, StreamName::Builds] {
            let state = self.request(RequestKind::Source, admin.inspect(stream)).await?;
            status
                .waiting_for
                .extend(state.and_then(|state| advice::unread(stream, state.messages, "source")));
        }
        Ok(())
    }

    /// Returns a warning if the broker that carries no events has dead letters.
    async fn dead_letters_on_idle_broker(&self, phase: Phase) -> Option<Finding> {
        let (connection, step) = match phase {
            Phase::Switched => (self.source(), RequestKind::Source),
            Phase::Idle => (self.target(), RequestKind::Target),
            _ => return None,
        };
        let admin = connection.ok()?.administration().ok()?;
        let count = self.request(step, admin.inspect(StreamName::EventsDead)).await.ok()??.messages;
        (count > 0).then(|| advice::idle_dead_letters(phase, count))
    }

    async fn check_target(
        &self,
        record: &Record,
        users: &[Observation<'_>],
        status: &mut Status,
    ) -> Result<()> {
        let admin = self.target_admin()?;
        if record.phase == Phase::RollingBack {
            let state =
                self.request(RequestKind::Target, admin.inspect(StreamName::Control)).await?;
            status.waiting_for.extend(
                state.and_then(|state| {
                    advice::unread(StreamName::Control, state.messages, "target")
                }),
            );
        }
        if record.phase == Phase::Switched && !self.is_target_in_use().await? {
            status.waiting_for.push(advice::target_closed());
            status.next = Some(Command::Switch);
        }
        let unread = users
            .iter()
            .filter(|seen| !seen.on_target() && seen.target.is_some_and(|state| state.pending > 0))
            .count();
        if unread > 0
            && record.phase == Phase::Switching
            && let Some(events) =
                self.request(RequestKind::Target, admin.inspect(StreamName::Events)).await?
        {
            let limits = self.mesh.bus().events;
            let expiry = Timestamp::from_millis(record.switched_at).saturating_add(limits.max_age);
            let free = events
                .max_bytes
                .unwrap_or(limits.max_bytes)
                .saturating_sub(events.bytes.unwrap_or(0));
            status.warnings.push(advice::unread_backlog(unread, expiry, free));
        }
        Ok(())
    }

    pub(crate) async fn restrictions(&self, user: &User) -> Result<Option<Restrictions>> {
        self.request(RequestKind::Accounts, self.ports.accounts.restrictions(&user.principal)).await
    }

    pub(crate) async fn connections(&self, user: &User) -> Result<Vec<String>> {
        self.request(RequestKind::Accounts, self.ports.accounts.connections(&user.principal)).await
    }

    /// Returns the state of a queue. A queue that does not exist is empty, and one that does not
    /// answer is an error.
    async fn source_state(
        &self,
        consumer: &ConsumerRef,
        stopped_nodes: &[String],
    ) -> Result<ConsumerState> {
        let admin = self.source()?.administration().map_err(broker(RequestKind::Source))?;
        let unavailable = || {
            let mut detail = format!("queue {} does not answer", consumer.amqp_queues().concat());
            if !stopped_nodes.is_empty() {
                detail += &format!(" while {} is down", stopped_nodes.join(", "));
            }
            let error = TransportError::new(ErrorKind::Unavailable, Operation::Inspect);
            broker(RequestKind::Source)(error.with_detail(detail))
        };
        let started = self.ports.clock.monotonic();
        match self.limit(RequestKind::Source, admin.inspect_consumer(consumer)).await? {
            Ok(Some(state)) => {
                // Confirming that an unused queue is empty takes more than the usual round trips.
                if state.has_subscriber == Some(true) {
                    let latency = self.ports.clock.monotonic().saturating_sub(started);
                    *self.source_latency.lock() = latency;
                }
                return Ok(state);
            }
            Ok(None) => {}
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::TimedOut) => {
                return Err(unavailable());
            }
            Err(error) => return Err(broker(RequestKind::Source)(error)),
        }
        // AMQP also reports a queue as missing while its node is down.
        if self.request(RequestKind::Accounts, self.ports.accounts.queue(consumer)).await?.is_some()
        {
            return Err(unavailable());
        }
        Ok(ConsumerState {
            pending: 0,
            in_flight: None,
            redelivered: None,
            deliveries: None,
            has_subscriber: None,
            paused: false,
        })
    }

    pub(crate) async fn target_state(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>> {
        self.request(RequestKind::Target, self.target_admin()?.inspect_consumer(consumer)).await
    }
}
