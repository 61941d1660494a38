//! Reading the state of a cutover from the brokers.

use std::collections::BTreeMap;

use futures_util::future::{BoxFuture, join};
use mesh_core::identity::Principal;
use mesh_core::port::{ConsumerState, ErrorKind, Operation, Restrictions, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName};

use crate::observation::Observation;
use crate::{
    ACCOUNTS, Command, ConsumerStatus, Cutover, CutoverError, Finding, Load, Phase, Record, Result,
    SOURCE, Status, TARGET, User, UserState, UserStatus, Waiting, WaitingKind, all, blocked,
    broker,
};

const CLIENTS: &str = "listing the target broker's clients";

pub(crate) const UNORDERED: &str = "order is given up: new events can overtake those that are still on the target. This takes \
     effect in each process when its new `.move` file arrives";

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
                let message = format!(
                    "{} is down, so the source is not checked for unread reports and build requests",
                    stopped_nodes.join(", ")
                );
                status.warnings.push(Finding::new("source-node-down", message));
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
        let processes = &self.request(ACCOUNTS, accounts.processes()).await?;
        let reads = all(users.iter_mut().map(|seen| async move {
            seen.processes = processes.get(&seen.user.principal).copied().unwrap_or_default();
            seen.restrictions = self.restrictions(seen.user).await?;
            seen.connections = self.connections(seen.user).await?;
            Ok(())
        }));
        reads.await?;
        let nodes = self.request(ACCOUNTS, accounts.stopped_nodes()).await?;
        Ok(nodes.iter().map(|node| node.escape_debug().to_string()).collect())
    }

    /// Finds the processes that are connected to the target.
    async fn read_processes(&self, record: &Record, users: &mut [Observation<'_>]) -> Result<()> {
        // A process does not answer if it is frozen, or has only its target credential.
        let list_clients = || self.request(CLIENTS, self.ports.clients.clients());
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
        let admin = self.source()?.administration().map_err(broker(SOURCE))?;
        for stream in [StreamName::Control, StreamName::Builds] {
            let state = self.request(SOURCE, admin.inspect(stream)).await?;
            status
                .waiting_for
                .extend(state.and_then(|state| unread(stream, state.messages, "source")));
        }
        Ok(())
    }

    /// Returns a warning if the broker that carries no events has dead letters.
    async fn dead_letters_on_idle_broker(&self, phase: Phase) -> Option<Finding> {
        let (connection, step, code, text) = match phase {
            Phase::Switched => {
                (self.source(), SOURCE, "old-dead-letters", "on the source, which `finish` moves")
            }
            Phase::Idle => {
                (self.target(), TARGET, "target-dead-letters", "that stay on the target")
            }
            _ => return None,
        };
        let admin = connection.ok()?.administration().ok()?;
        let count = self.request(step, admin.inspect(StreamName::EventsDead)).await.ok()??.messages;
        (count > 0).then(|| Finding::new(code, format!("dead letters {text}: {count}")))
    }

    async fn check_target(
        &self,
        record: &Record,
        users: &[Observation<'_>],
        status: &mut Status,
    ) -> Result<()> {
        let admin = self.target_admin()?;
        if record.phase == Phase::RollingBack {
            let state = self.request(TARGET, admin.inspect(StreamName::Control)).await?;
            status.waiting_for.extend(
                state.and_then(|state| unread(StreamName::Control, state.messages, "target")),
            );
        }
        if record.phase == Phase::Switched && !self.is_target_in_use().await? {
            let message = "the target is closed or has lost the marker; repeat `switch`".to_owned();
            status.waiting_for.push(Waiting { kind: WaitingKind::Fence, user: None, message });
            status.next = Some(Command::Switch);
        }
        let unread = users
            .iter()
            .filter(|seen| !seen.on_target() && seen.target.is_some_and(|state| state.pending > 0))
            .count();
        if unread > 0
            && record.phase == Phase::Switching
            && let Some(events) = self.request(TARGET, admin.inspect(StreamName::Events)).await?
        {
            let limits = self.mesh.bus().events;
            let expiry = Timestamp::from_millis(record.switched_at).saturating_add(limits.max_age);
            let free = events
                .max_bytes
                .unwrap_or(limits.max_bytes)
                .saturating_sub(events.bytes.unwrap_or(0));
            let message = format!(
                "modules that do not read the target yet: {unread}. Their events start to expire at \
                 {expiry}. EVENTS has {} MiB left, and refuses all publishers when it is full; \
                 its size in `[bus.events]` may be raised during a cutover",
                free >> 20
            );
            status.warnings.push(Finding::new("unread-backlog", message));
        }
        Ok(())
    }

    pub(crate) async fn restrictions(&self, user: &User) -> Result<Option<Restrictions>> {
        self.request(ACCOUNTS, self.ports.accounts.restrictions(&user.principal)).await
    }

    pub(crate) async fn connections(&self, user: &User) -> Result<Vec<String>> {
        self.request(ACCOUNTS, self.ports.accounts.connections(&user.principal)).await
    }

    /// Returns the state of a queue. A queue that does not exist is empty, and one that does not
    /// answer is an error.
    async fn source_state(
        &self,
        consumer: &ConsumerRef,
        stopped_nodes: &[String],
    ) -> Result<ConsumerState> {
        let admin = self.source()?.administration().map_err(broker(SOURCE))?;
        let unavailable = || {
            let mut detail = format!("queue {} does not answer", consumer.amqp_queues().concat());
            if !stopped_nodes.is_empty() {
                detail += &format!(" while {} is down", stopped_nodes.join(", "));
            }
            let error = TransportError::new(ErrorKind::Unavailable, Operation::Inspect);
            broker(SOURCE)(error.with_detail(detail))
        };
        let started = self.ports.clock.monotonic();
        match self.limit(SOURCE, admin.inspect_consumer(consumer)).await? {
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
            Err(error) => return Err(broker(SOURCE)(error)),
        }
        // AMQP also reports a queue as missing while its node is down.
        if self.request(ACCOUNTS, self.ports.accounts.queue(consumer)).await?.is_some() {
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
        self.request(TARGET, self.target_admin()?.inspect_consumer(consumer)).await
    }
}

/// Returns the way forward if one of the brokers does not return.
fn outage_advice(
    record: &Record,
    source: Option<&CutoverError>,
    target: Option<&CutoverError>,
) -> Option<Finding> {
    let phase = record.phase;
    let message = match (source, target) {
        // Giving up the whole source would also give up its other queues.
        (Some(CutoverError::Broker { source, .. }), None)
            if source.kind() == ErrorKind::Unavailable =>
        {
            "start the queue's nodes; if they are permanently lost, `rabbitmqctl delete_queue` \
             gives up its events"
        }
        (Some(_), None) if phase == Phase::Switching => {
            "ordered modules that are not handed over wait for the source; if it is permanently \
             lost, use `finish --source-lost`"
        }
        (Some(_), None) if phase.is_active() => {
            "if the source is permanently lost, use `finish --source-lost`"
        }
        (None, Some(_)) if matches!(phase, Phase::Switching | Phase::Switched) => {
            "if the target stays down, `rollback --unordered` restores the service, and gives \
             up the order of events"
        }
        (None, Some(_)) if phase == Phase::RollingBack && !record.unordered => {
            "ordered modules may be waiting for the target; repeat `rollback` when it is back, or \
             give up the order of events with `rollback --unordered`"
        }
        (None, Some(_)) if phase == Phase::RollingBack => {
            "the source accepts new events; when the target is back, repeat `rollback` to drain it"
        }
        _ => return None,
    };
    Some(Finding::new("outage", message))
}

fn unread(stream: StreamName, messages: u64, side: &str) -> Option<Waiting> {
    let message = format!("{stream} has {messages} messages on the {side}; process or purge them");
    (messages > 0).then_some(Waiting { kind: WaitingKind::Backlog, user: None, message })
}

/// Adds up the consumers of one broker, unless none of them could be read.
fn load(
    users: &[Observation<'_>],
    state: fn(&Observation<'_>) -> Option<ConsumerState>,
) -> Option<Load> {
    let states = users.iter().filter_map(|seen| Some((seen.user.consumer.as_ref()?, state(seen)?)));
    let states: BTreeMap<&ConsumerRef, ConsumerState> = states.collect();
    (!states.is_empty()).then(|| Load {
        backlog: states.values().map(ConsumerState::backlog).sum(),
        deliveries: states.values().map(|state| state.deliveries).sum(),
    })
}

/// Adds each unreachable broker to the status, with advice for its phase.
fn add_outages(
    status: &mut Status,
    record: &Record,
    source: Option<&CutoverError>,
    target: Option<&CutoverError>,
) {
    for (code, error) in [("source-unreachable", source), ("target-unreachable", target)] {
        let message = match error {
            Some(CutoverError::Broker { step, source }) => format!("{step} failed: {source}"),
            Some(error @ CutoverError::TimedOut { .. }) => error.to_string(),
            _ => continue,
        };
        status.errors.push(Finding::new(code, &message));
        status.waiting_for.push(Waiting { kind: WaitingKind::Broker, user: None, message });
    }
    if !status.errors.is_empty() {
        status.next = Some(Command::Status);
        status.warnings.extend(outage_advice(record, source, target));
    }
}

fn summarise(record: &Record, users: &[Observation<'_>], target_address: &str) -> Status {
    let mut status = Status {
        complete: false,
        phase: record.phase,
        users: Vec::new(),
        consumers: Vec::new(),
        source: load(users, |seen| seen.source),
        target: load(users, |seen| seen.target),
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
        if let Some((kind, condition)) = seen.condition(record, may_stop, target_address) {
            if record.phase == Phase::Switched && status.next != Some(Command::Switch) {
                // `switch` does not wait for a process of a user in `--without`.
                let needs_operator = kind == WaitingKind::Arming && !seen.owes_phase(record);
                status.next = Some(if needs_operator { Command::Status } else { Command::Switch });
            }
            let message = format!("{user} {condition}");
            status.waiting_for.push(Waiting { kind, user: Some(user.clone()), message });
        }
        if seen.user.consumer.is_some() {
            status.consumers.push(ConsumerStatus {
                user: user.clone(),
                state: seen.consumer_phase(record),
                source_backlog: seen.source.map(|state| state.pending),
                source_unacknowledged: (seen.answers.on_source() > 0)
                    .then(|| seen.answers.unsettled()),
                target_backlog: seen.target.map(|state| state.backlog()),
            });
        }
        let is_person = matches!(seen.user.principal, Principal::Person { .. });
        let loses_access = seen.restrictions.is_some() && !record.staged.contains(&user);
        if is_person && loses_access && record.phase.is_active() {
            let message = format!(
                "{user} has no `.move` file, and needs the new credential that `finish` writes"
            );
            status.warnings.push(Finding::new("missing-credential", message));
        }
        let fenced = seen.restrictions.map(|restrictions| restrictions.deny_append);
        status.users.push(UserStatus { user, state: seen.state, fenced });
    }
    add_warnings(&mut status, record, users);
    status
}

/// Adds the warnings about a rollback that holds modules, and about what the operator has given up.
fn add_warnings(status: &mut Status, record: &Record, users: &[Observation<'_>]) {
    let is_held = |seen: &Observation<'_>| seen.restrictions.is_some_and(|it| it.deny_consume);
    if record.phase == Phase::RollingBack && !record.is_returning && users.iter().any(is_held) {
        let message = "ordered modules receive no new events, and are unhealthy, until the restart-only \
            publishers are stopped and `rollback` is repeated; `--unordered` releases them now";
        status.warnings.push(Finding::new("ordered-modules-held", message));
    }
    if record.phase == Phase::RollingBack && record.unordered {
        status.warnings.push(Finding::new("order-given-up", UNORDERED));
    }
    let abandoned = users.iter().map(|seen| seen.user).filter(|user| user.is_ordered);
    for user in abandoned.filter(|user| record.abandoned.contains(&user.name)) {
        let fate = if record.source_lost { "lost" } else { "dead letters" };
        let message = format!("any older events of {} on the source are {fate}", user.name);
        status.warnings.push(Finding::new("order-given-up", message));
    }
    if record.source_lost {
        let message = "the source's dead letters and control messages were not recovered, and the \
            mesh's users were not removed from it";
        status.warnings.push(Finding::new("source-lost", message));
        status.next.take_if(|next| *next == Command::Retire);
    }
    if record.was_unarmed {
        let absent =
            users.iter().filter(|it| !it.on_target() && record.staged.contains(&it.user.name));
        status.warnings.extend(absent.filter_map(|seen| delivery_step(seen.user)));
    }
    if let Some(count @ 1..) = record.left_behind {
        let message = format!(
            "{count} messages are too large or unreadable, and remain in the source broker's \
             queues; inspect them before you remove the broker"
        );
        status.warnings.push(Finding::new("left-behind", message));
    }
}

/// Says how a user that was never armed gets its target credential.
fn delivery_step(User { principal, name, .. }: &User) -> Option<Finding> {
    Some(match principal {
        Principal::Host { node } => Finding::new(
            "enrol-again",
            format!(
                "if the host of {node} stays quiet, restart its `mesh up`; on another machine, first \
                 enrol it again with `mesh node token {node} --replace`"
            ),
        ),
        // Its host delivers the credential.
        Principal::Builder { .. } => return None,
        _ => Finding::new(
            "deliver-credential",
            format!(
                "unless a host runs it, {name} needs the new {name}.json; restart it if it stays offline"
            ),
        ),
    })
}
