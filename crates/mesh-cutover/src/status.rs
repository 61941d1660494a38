//! Reading the state of a cutover from the brokers.

use std::error::Error as _;
use std::time::Duration;

use futures_util::future::join;
use mesh_core::identity::Principal;
use mesh_core::port::{ConsumerState, ErrorKind, Operation, Restrictions, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName};

use crate::{
    ACCOUNTS, Command, ConsumerPhase, ConsumerStatus, Cutover, CutoverError, Finding, Phase,
    Record, Result, SOURCE, Status, TARGET, User, UserState, UserStatus, Waiting, WaitingKind, all,
    blocked, broker,
};

/// What the brokers report about one user. A value that could not be read is empty.
pub(crate) struct Observation<'a> {
    pub(crate) user: &'a User,
    pub(crate) state: UserState,
    pub(crate) restrictions: Option<Restrictions>,
    connections: Vec<String>,
    pub(crate) on_target: bool,
    source: Option<ConsumerState>,
    pub(crate) target: Option<ConsumerState>,
}

/// The observations of all users, and the status that follows from them.
pub(crate) struct Survey<'a> {
    pub(crate) users: Vec<Observation<'a>>,
    pub(crate) status: Status,
    pub(crate) source_error: Option<CutoverError>,
    pub(crate) target_error: Option<CutoverError>,
}

impl Survey<'_> {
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
        Ok(self.survey(&self.load().await?).await.status)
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

    /// Waits until there is nothing to wait for, only the operator can help, or `deadline` passes.
    pub(crate) async fn wait(&self, record: &Record, deadline: Duration) -> Result<Survey<'_>> {
        loop {
            let survey = self.survey(record).await.checked()?;
            if !survey.is_progressing() || !self.tick(deadline).await {
                return Ok(survey);
            }
        }
    }

    pub(crate) async fn survey(&self, record: &Record) -> Survey<'_> {
        let phase = record.phase;
        let reads_queues =
            !matches!(phase, Phase::Finishing | Phase::Finished | Phase::RollingBack);
        // Connections are read before backlogs, so that the backlog of a stopped module is exact.
        let accounts = async {
            if phase == Phase::Finished {
                return Ok(Default::default());
            }
            let processes = self.ports.accounts.processes().await.map_err(broker(ACCOUNTS))?;
            let users = all(self.users.iter().map(|user| async {
                Ok((self.restrictions(user).await?, self.connections(user).await?))
            }));
            Ok((processes, users.await?))
        };
        let (accounts, clients) = join(accounts, self.ports.clients.clients()).await;
        let clients = clients.map_err(broker("listing the target broker's clients"));
        let source = all(self.users.iter().map(|user| async move {
            match &user.consumer {
                Some(consumer) if reads_queues => self.source_state(consumer).await.map(Some),
                _ => Ok(None),
            }
        }));
        let target = all(self.users.iter().map(|user| async {
            let Some(consumer) = &user.consumer else { return Ok(None) };
            self.target_state(consumer).await
        }));
        let (source, target) = join(source, target).await;

        let mut users = Vec::new();
        for (index, user) in self.users.iter().enumerate() {
            let accounts = accounts.as_ref().ok();
            let (restrictions, connections) =
                accounts.and_then(|(_, users)| users.get(index).cloned()).unwrap_or_default();
            let processes = accounts.and_then(|(processes, _)| processes.get(&user.principal));
            let processes = processes.copied().unwrap_or_default();
            let replicas = clients.iter().find_map(|clients| clients.get(&user.principal).copied());
            let state = match (!connections.is_empty(), replicas.unwrap_or(0)) {
                _ if accounts.is_none() || clients.is_err() => UserState::Unknown,
                (false, 0) => UserState::Offline,
                (false, _) => UserState::Target,
                _ if processes.restart_only > 0 => UserState::RestartOnly,
                // The statistics do not show yet how many processes have to arm.
                _ if processes.live == 0 && phase == Phase::Armed => UserState::Source,
                (true, replicas) if replicas < processes.live.max(1) => UserState::Source,
                (true, _) => UserState::Armed,
            };
            let on_target = replicas.is_some_and(|replicas| replicas > 0);
            let [source, target] =
                [&source, &target].map(|states| *states.as_ref().ok()?.get(index)?);
            users.push(Observation {
                user,
                state,
                restrictions,
                connections,
                on_target,
                source,
                target,
            });
        }
        let mut status = summarise(record, &users);
        let (mut source_error, mut target_error) =
            (accounts.err().or(source.err()), target.err().or(clients.err()));
        status.waiting_for.extend(self.host_conditions(record).await);
        // A running controller keeps reading the source's reports after `arm`.
        let is_unattended = phase == Phase::Idle && self.hosts.is_none();
        if source_error.is_none() && (is_unattended || phase == Phase::Switched) {
            source_error = self.check_control_queues(&mut status).await.err();
        }
        if target_error.is_none() {
            target_error = self.check_target(record, &users, &mut status).await.err();
        }
        for (code, error) in
            [("source-unreachable", &source_error), ("target-unreachable", &target_error)]
        {
            if let Some(error @ CutoverError::Broker { step, .. }) = error {
                let message = format!("{step} failed: {}", error.source().unwrap_or(error));
                status.errors.push(Finding::new(code, &message));
                status.waiting_for.push(Waiting { kind: WaitingKind::Broker, user: None, message });
            }
        }
        status.complete = status.waiting_for.is_empty();
        Survey { users, status, source_error, target_error }
    }

    async fn check_control_queues(&self, status: &mut Status) -> Result<()> {
        let admin = self.source()?.administration().map_err(broker(SOURCE))?;
        for stream in [StreamName::Control, StreamName::Builds] {
            let state = admin.inspect(stream).await.map_err(broker(SOURCE))?;
            status
                .waiting_for
                .extend(state.and_then(|state| unread(stream, state.messages, "source")));
        }
        Ok(())
    }

    async fn check_target(
        &self,
        record: &Record,
        users: &[Observation<'_>],
        status: &mut Status,
    ) -> Result<()> {
        let admin = self.target_admin()?;
        if record.phase == Phase::RollingBack {
            let state = admin.inspect(StreamName::Control).await.map_err(broker(TARGET))?;
            status.waiting_for.extend(
                state.and_then(|state| unread(StreamName::Control, state.messages, "target")),
            );
        }
        let paused = users
            .iter()
            .filter(|seen| seen.target.is_some_and(|state| state.paused && state.pending > 0));
        let paused = paused.count();
        if paused > 0
            && record.phase == Phase::Switching
            && let Some(events) = admin.inspect(StreamName::Events).await.map_err(broker(TARGET))?
        {
            let limits = self.mesh.bus().events;
            let expiry = Timestamp::from_millis(record.switched_at).saturating_add(limits.max_age);
            let free = events
                .max_bytes
                .unwrap_or(limits.max_bytes)
                .saturating_sub(events.bytes.unwrap_or(0));
            let message = format!(
                "paused consumers with a backlog: {paused}. Their events start to expire at \
                 {expiry}. EVENTS has {} MiB left, and refuses all publishers when it is full; \
                 `[bus.events]` may be raised during a cutover",
                free >> 20
            );
            status.warnings.push(Finding::new("paused-backlog", message));
        }
        Ok(())
    }

    pub(crate) async fn restrictions(&self, user: &User) -> Result<Option<Restrictions>> {
        self.ports.accounts.restrictions(&user.principal).await.map_err(broker(ACCOUNTS))
    }

    pub(crate) async fn connections(&self, user: &User) -> Result<Vec<String>> {
        self.ports.accounts.connections(&user.principal).await.map_err(broker(ACCOUNTS))
    }

    /// Returns the state of a queue. A queue that does not exist is empty.
    pub(crate) async fn source_state(&self, consumer: &ConsumerRef) -> Result<ConsumerState> {
        let admin = self.source()?.administration().map_err(broker(SOURCE))?;
        if let Some(state) = admin.inspect_consumer(consumer).await.map_err(broker(SOURCE))? {
            return Ok(state);
        }
        // AMQP also reports a queue as missing while its node is down.
        if self.ports.accounts.queue(consumer).await.map_err(broker(ACCOUNTS))?.is_some() {
            let error = TransportError::new(ErrorKind::NotFound, Operation::Inspect);
            let error = error.with_detail("the queue exists but is unavailable");
            return Err(broker(SOURCE)(error.with_subject(consumer.to_string())));
        }
        Ok(ConsumerState {
            pending: 0,
            in_flight: None,
            redelivered: None,
            has_subscriber: None,
            paused: false,
        })
    }

    pub(crate) async fn target_state(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>> {
        self.target_admin()?.inspect_consumer(consumer).await.map_err(broker(TARGET))
    }
}

fn unread(stream: StreamName, messages: u64, side: &str) -> Option<Waiting> {
    let message = format!("{stream} has {messages} messages on the {side}; process or purge them");
    (messages > 0).then_some(Waiting { kind: WaitingKind::Backlog, user: None, message })
}

fn summarise(record: &Record, users: &[Observation<'_>]) -> Status {
    let mut status = Status {
        complete: false,
        phase: record.phase,
        users: Vec::new(),
        consumers: Vec::new(),
        waiting_for: Vec::new(),
        warnings: Vec::new(),
        errors: Vec::new(),
        next: Some(record.phase.next()),
    };
    let mut restart_only =
        users.iter().filter(|seen| record.restart_only.contains(&seen.user.name));
    let may_stop = restart_only.all(|seen| seen.backlog(record.phase) == 0);
    for seen in users {
        let user = seen.user.name.clone();
        if let Some((kind, condition)) = seen.condition(record, may_stop) {
            if record.phase == Phase::Switched && kind != WaitingKind::Arming {
                status.next = Some(Command::Switch);
            }
            let message = format!("{user} {condition}");
            status.waiting_for.push(Waiting { kind, user: Some(user.clone()), message });
        }
        if seen.user.consumer.is_some() {
            status.consumers.push(ConsumerStatus {
                user: user.clone(),
                state: seen.consumer_phase(record.phase),
                source_backlog: seen.source.map(|state| state.pending),
                target_backlog: seen.target.map(|state| state.backlog()),
            });
        }
        let is_person = matches!(seen.user.principal, Principal::Person { .. });
        let loses_access = seen.restrictions.is_some() && !record.staged.contains(&user);
        if is_person && loses_access && record.phase.is_active() {
            let message = format!(
                "{user} has no target credential and loses access at `finish`; see `mesh operator issue`"
            );
            status.warnings.push(Finding::new("missing-credential", message));
        }
        let fenced = seen.restrictions.is_some_and(|restrictions| restrictions.deny_append);
        status.users.push(UserStatus { user, state: seen.state, fenced });
    }
    if let Some(count @ 1..) = record.left_behind {
        let message = format!(
            "{count} messages are too large or unreadable, and remain in the source broker's \
             queues; inspect them before you remove the broker"
        );
        status.warnings.push(Finding::new("left-behind", message));
    }
    status
}

/// Returns whether the source can no longer deliver to a consumer.
pub(crate) fn is_drained(restrictions: Option<Restrictions>, source: ConsumerState) -> bool {
    restrictions.is_none_or(|restrictions| restrictions.deny_consume)
        && source.backlog() == 0
        && source.has_subscriber != Some(true)
}

impl Observation<'_> {
    pub(crate) fn on_source(&self) -> bool {
        !self.connections.is_empty()
    }

    /// Returns the backlog on the broker that is being drained.
    pub(crate) fn backlog(&self, phase: Phase) -> u64 {
        let state = if phase == Phase::RollingBack { self.target } else { self.source };
        state.map_or(0, |state| state.backlog())
    }

    pub(crate) fn consumer_phase(&self, phase: Phase) -> ConsumerPhase {
        // If a broker could not be read, the journal's phase decides.
        let paused = self.target.map_or(phase == Phase::Switching, |state| state.paused);
        let drained = self.source.is_none_or(|state| is_drained(self.restrictions, state));
        let denied = self.restrictions.is_some_and(|restrictions| restrictions.deny_consume);
        match phase {
            Phase::Switching | Phase::Switched if paused || !drained => {
                ConsumerPhase::DrainingSource
            }
            Phase::Switching | Phase::Switched | Phase::Finishing | Phase::Finished => {
                ConsumerPhase::Target
            }
            Phase::RollingBack if !paused || denied || self.backlog(phase) > 0 => {
                ConsumerPhase::DrainingTarget
            }
            _ => ConsumerPhase::Source,
        }
    }

    /// Returns what the cutover needs from this user. `may_stop` is whether no restart-only module
    /// has a backlog.
    fn condition(&self, record: &Record, may_stop: bool) -> Option<(WaitingKind, &'static str)> {
        use UserState::{Offline, RestartOnly, Source, Unknown};
        use WaitingKind::{Arming, Backlog, Disconnection, Fence, Start, Stop};
        const STOP: &str = "cannot change brokers while it runs; stop it and repeat the command";
        const START: &str = "is stopped; start it with its current credential";

        let Self { user, state, .. } = *self;
        let (phase, backlog) = (record.phase, self.backlog(record.phase));
        let (restarts, named) =
            (record.restart_only.contains(&user.name), record.without.contains(&user.name));
        let (on_source, closing) = (self.on_source(), record.closing.get(&user.name));
        let is_unfenced = self.restrictions.is_some_and(|restrictions| !restrictions.deny_append);
        let is_draining =
            user.consumer.is_some() && self.consumer_phase(phase) == ConsumerPhase::DrainingSource;
        let (kind, text) = match phase {
            _ if state == Unknown => return None,
            Phase::Idle if restarts && state == Offline => (Start, START),
            Phase::Idle if on_source && self.on_target && (user.is_module() || user.appends) => (
                Disconnection,
                "is still connected to the target; it leaves once its `.move` file is gone",
            ),
            Phase::Armed if user.is_module() || user.appends => match state {
                Source => (Arming, "has a process that has not connected to the target yet"),
                RestartOnly if !named => (Arming, "cannot switch live; name it in `--without`"),
                Offline if !named && user.is_module() => {
                    (Arming, "is offline; start it or name it in `--without`")
                }
                _ => return None,
            },
            Phase::Finishing if state == RestartOnly => (Stop, STOP),
            Phase::Finishing if on_source => (Disconnection, "is still connected to the source"),
            Phase::Idle | Phase::Arming | Phase::Armed | Phase::Finishing | Phase::Finished => {
                return None;
            }
            _ if closing
                .is_some_and(|names| names.iter().any(|name| self.connections.contains(name))) =>
            {
                (Disconnection, "has a connection that is closing; a frozen client takes 30 s")
            }
            Phase::RollingBack => match (backlog, self.on_target) {
                (1.., false) if restarts && on_source => (Stop, STOP),
                (1.., false) if !on_source => (Start, "has a backlog on the target; start it"),
                (1.., _) => (Backlog, "has not handled its backlog on the target yet"),
                (0, true) if restarts && may_stop => (Stop, STOP),
                _ if restarts && record.stopped && state == Offline => (Start, START),
                _ => return None,
            },
            _ if closing.is_some() && is_unfenced => {
                (Fence, "may publish on the source again; repeat `switch`")
            }
            _ if !record.stopped && !restarts => return None,
            _ if backlog > 0 && state == Offline => (
                Start,
                "has a backlog on the source; start it, or end the cutover with `finish --abandon`",
            ),
            _ if backlog > 0 || (record.stopped && is_draining) => {
                (Backlog, "has not been drained on the source yet")
            }
            _ if restarts && on_source && (may_stop || record.stopped) => (Stop, STOP),
            _ if restarts && record.stopped && state == Offline => (Start, START),
            _ if state == Source && !restarts && (user.is_module() || user.appends) => (
                Arming,
                "has a process that is fenced but not on the target; give it its target credential",
            ),
            _ => return None,
        };
        Some((kind, text))
    }
}
