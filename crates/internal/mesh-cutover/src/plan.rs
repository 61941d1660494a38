//! The read-only assessment of a cutover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_admin::genesis::{Genesis, Mode};
use mesh_core::identity::Principal;
use mesh_core::port::QueueInfo;
use mesh_core::topology::{AmqpExchange, ConsumerSpec, StreamName, Topology, is_lavinmq};
use mesh_manifest::{BrokerKind, Sdk, SyncInterval};

use crate::observation::Observation;
use crate::{
    Cutover, Finding, Phase, Plan, Record, RequestKind, Result, UserState, WaitingKind, all, broker,
};

/// The prefixes of the mesh's queues for tools, replies, locks and at-most-once subscriptions.
const QUEUE_PREFIXES: [&str; 5] = ["serve.", "reply.", "lock.", "live.", "amq.gen-"];
/// A delivery limit that a few forced closes and retries can reach.
const LOW_DELIVERY_LIMIT: u64 = 10;

/// Findings, each with the names that it applies to.
#[derive(Default)]
struct Findings(BTreeMap<(&'static str, String), BTreeSet<String>>);

impl Findings {
    fn add(&mut self, code: &'static str, name: &str, text: impl Into<String>) {
        self.0.entry((code, text.into())).or_default().insert(name.escape_debug().to_string());
    }

    /// Returns the findings, each with at most `max_names` names.
    fn into_list(self, max_names: usize) -> Vec<Finding> {
        let findings = self.0.into_iter().map(|((code, text), names)| {
            let more = names.len().saturating_sub(max_names);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            let names: Vec<_> = names.into_iter().take(max_names).collect();
            Finding::new(code, format!("{}{more}: {text}", names.join(", ")))
        });
        findings.collect()
    }
}

#[derive(Default)]
struct Assessment {
    blockers: Findings,
    warnings: Findings,
    changes: Findings,
}

impl Cutover {
    /// Lists the blockers, the risks and the changes in behaviour. It changes nothing.
    ///
    /// # Errors
    /// Fails after `finish`, or if the source or the journal cannot be read. An unreachable target is
    /// a blocker.
    pub async fn plan(&self) -> Result<Plan> {
        self.assess(&self.start().await?).await
    }

    pub(crate) async fn assess(&self, record: &Record) -> Result<Plan> {
        let topology = self.topology()?;
        if record.phase == Phase::Finished {
            return Err(super::blocked("finished", "the cutover has already finished"));
        }
        let mut survey = self.survey(record).await;
        survey.source_error.take().map_or(Ok(()), Err)?;
        let mut found = Assessment::default();
        for seen in &survey.users {
            self.assess_user(seen, record, &mut found).await;
        }
        let consumers: Vec<_> = self.consumers().collect();
        let queues = consumers.iter().map(|(_, consumer)| self.ports.accounts.queue(consumer));
        let queues = all(queues.map(|queue| self.request(RequestKind::Accounts, queue))).await?;
        for ((user, consumer), queue) in consumers.into_iter().zip(queues) {
            match queue.zip(topology.consumer(consumer)) {
                Some((queue, spec)) => self.assess_queue(&user.name, &queue, spec, &mut found),
                None => found.warnings.add("missing-queue", &user.name, "has no event queue"),
            }
        }
        self.assess_source(&topology, &mut found).await?;
        if let Some(error) = survey.status.errors.first() {
            let text = format!("{}; start it with `mesh up`", error.message);
            found.blockers.add("target-not-ready", "target", text);
        } else {
            self.assess_target(&topology, &mut found).await?;
        }
        for waiting in &survey.status.waiting_for {
            if waiting.kind == WaitingKind::Backlog && waiting.user.is_none() {
                found.blockers.add("control-backlog", "source", &waiting.message);
            } else if waiting.kind == WaitingKind::Controller && record.phase == Phase::Idle {
                found.blockers.add("controller-not-ready", "mesh", &waiting.message);
            }
        }
        Ok(Plan {
            users: survey.status.users,
            consumers: survey.status.consumers,
            blockers: found.blockers.into_list(usize::MAX),
            warnings: [survey.status.warnings, found.warnings.into_list(20)].concat(),
            changes: found.changes.into_list(5),
        })
    }

    async fn assess_user(&self, seen: &Observation<'_>, record: &Record, found: &mut Assessment) {
        let phase = record.phase;
        self.assess_sdk(seen, found);
        let user = seen.user;
        let name = &seen.user.name;
        let Assessment { blockers, warnings, .. } = found;
        if let Principal::Module { module, .. } = &user.principal {
            if self.mesh.file().legacy_modules().contains(module) {
                let text = "speaks only AMQP; replace its runtime and remove `legacy`";
                blockers.add("legacy-module", name, text);
            }
            if seen.restrictions.is_none() {
                let text = "has no account of its own on the source; if it is revoked, rotate its \
                    credential or remove it from the mesh file, and otherwise run `mesh apply`";
                blockers.add("no-account", name, text);
            }
            if seen.state == UserState::Offline {
                let text = "is offline; start it or name it in `switch --without`";
                warnings.add("offline", name, text);
            }
        }
        if seen.state == UserState::RestartOnly && (user.is_module() || user.appends) {
            if self.restart_only.contains(name)
                || phase.is_active() && record.restart_only.contains(name)
            {
                warnings.add("restart-only", name, "must be restarted during `switch`");
            } else {
                let text = "cannot switch live, and may speak only AMQP; relink it, or name it in \
                    `--restart-only` if it works with a NATS credential";
                blockers.add("unknown-client", name, text);
            }
        }
        if phase == Phase::Idle && seen.target.is_some_and(|state| state.backlog() > 0) {
            let text = "already has events on the target; handle them or delete the consumer";
            blockers.add("target-backlog", name, text);
        }
        if (user.is_module() || seen.restrictions.is_some())
            && let Some(reason) = self.ports.credentials.check(&user.principal).await
        {
            let list = if user.is_module() || seen.on_source() { blockers } else { warnings };
            let can_leave = !user.is_module() && seen.on_source();
            let other_way = if can_leave { ", or disconnect it until `finish`" } else { "" };
            list.add("missing-credential", name, format!("{reason}{other_way}"));
        }
    }

    /// Checks that a module's SDK has passed on NATS. Neither `--restart-only` nor `--without` lifts
    /// the blocker, because the module has only NATS to connect to after `finish`.
    fn assess_sdk(&self, seen: &Observation<'_>, found: &mut Assessment) {
        let Some(entry) = self.sdk_entry(&seen.user.principal) else { return };
        if entry.brokers.contains(&BrokerKind::Nats) {
            return;
        }
        let name = &seen.user.name;
        let sdk = &entry.name;
        let next_step = "pass `mesh conformance run` on NATS, add \"nats\" to `brokers` in the SDK's \
            `sdks` entry, and run `mesh apply`";
        if entry.brokers.is_empty() {
            let text = format!("its SDK {sdk} is not known to have passed on NATS; {next_step}");
            found.warnings.add("sdk-brokers-unknown", name, text);
        } else {
            let text = format!("its SDK {sdk} has not passed on NATS; {next_step}");
            found.blockers.add("sdk-not-passed", name, text);
        }
    }

    /// Returns the `sdks` entry of a module's SDK. There is none if the manifest names no SDK, or a
    /// built-in one, which has passed on both brokers.
    fn sdk_entry(&self, principal: &Principal) -> Option<&Sdk> {
        let Principal::Module { module, .. } = principal else { return None };
        let sdk = self.mesh.module(module)?.manifest.sdk.as_ref()?;
        self.mesh.file().sdk_entry(sdk)
    }

    fn assess_queue(
        &self,
        name: &str,
        old: &QueueInfo,
        new: &ConsumerSpec,
        found: &mut Assessment,
    ) {
        let Assessment { blockers, warnings, changes } = found;
        for other in old.subscribers.iter().filter(|other| *other != name) {
            let text = format!("its queue is read by user {other:?}; use the module's own account");
            blockers.add("shared-queue", name, text);
        }
        if let Ok(target) = self.target()
            && let limit = target.transport().capabilities().limits().max_payload as u64
            && let Some(mean) = old.bytes.checked_div(old.messages).filter(|mean| *mean > limit)
        {
            let text = format!("its events average {mean} bytes; publish at most {limit}");
            blockers.add("message-too-large", name, text);
        }
        if old.classic {
            let text = "its queue can lose a message while dead-lettering it";
            warnings.add("classic-queue", name, text);
        }
        if let Some(limit) = old.delivery_limit.filter(|limit| *limit < LOW_DELIVERY_LIMIT) {
            let text =
                format!("its queue allows {limit} redeliveries, and each lost connection uses one");
            warnings.add("low-delivery-limit", name, text);
        }
        if old.dead_letter_exchange.as_deref() != Some(AmqpExchange::EventsDead.as_str()) {
            let text = "its rejected events do not reach `mesh.events.dead`, and are not moved";
            warnings.add("no-dead-letter-exchange", name, text);
        }
        let mut compare = |code, limit: &str, old: Option<String>, new: Option<String>| {
            let [old, new] = [old, new].map(|value| value.unwrap_or_else(|| "none".to_owned()));
            if old != new {
                changes.add(code, name, format!("the {limit} changes from {old} to {new}"));
            }
        };
        let events = self.mesh.bus().events;
        let config = new.config;
        let shared = format!("{} MiB for all consumers together", events.max_bytes >> 20);
        let separate = old.max_bytes.map(|max| format!("{} MiB per queue", max >> 20));
        compare("size-limit", "size limit", separate, Some(shared));
        let hours = |age: Duration| format!("{} h", age.as_secs_f64() / 3600.0);
        compare("retention", "maximum age", old.max_age.map(hours), Some(hours(events.max_age)));
        let before = old.delivery_limit.map(|limit| limit.saturating_add(1).to_string());
        let after = config.max_deliver.map(|limit| limit.to_string());
        compare("delivery-limit", "delivery limit", before, after);
        let text = format!("a crashed reader's events return after {:?}", config.ack_wait);
        changes.add("ack-wait", name, text + ", not when its connection closes");
        if config.ordered {
            let text = "without a shared store, each ordering key handles one event per round trip";
            changes.add("key-rate", name, text);
        }
    }

    async fn assess_source(&self, topology: &Topology, found: &mut Assessment) -> Result<()> {
        let Assessment { blockers, warnings, .. } = found;
        let inventory =
            self.request(RequestKind::Accounts, self.ports.accounts.inventory()).await?;
        if inventory.lacks_statistics {
            let text = "its statistics are off, so the connected processes cannot be counted; set \
                `management_agent.disable_metrics_collector` and `management.disable_stats` to \
                false, and restart it";
            blockers.add("no-statistics", "source", text);
        }
        if is_lavinmq(&inventory.broker) {
            let text = "LavinMQ does not enforce `emits` or `calls`, but the target denies what they \
                omit; check that every manifest is complete before `arm`";
            warnings.add("unenforced-manifests", "source", text);
        }
        for publisher in &inventory.publishers {
            let name = &publisher.user;
            let is_controller =
                matches!(Principal::from_amqp_user(name), Some(Principal::Controller { .. }));
            let list = if publisher.connected { &mut *blockers } else { &mut *warnings };
            let user = self.users.iter().find(|user| user.name == *name);
            if !is_controller && user.is_none() {
                let text = "is not in the mesh but may publish events; remove that permission";
                list.add("foreign-publisher", name, text);
            } else if user.is_some_and(|user| !user.appends) {
                // The fence would not close its connections, and the target would deny its events.
                let text =
                    "may publish events but has no `emits`; add them or remove that permission";
                list.add("undeclared-publisher", name, text);
            }
        }
        let queues = topology.amqp_queues().unwrap_or_default();
        for binding in &inventory.bindings {
            let name = &binding.destination;
            let source = &binding.source;
            let is_known = queues.iter().any(|known| known.queue.name == *name)
                || QUEUE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            if binding.to_exchange || !is_known {
                let text = format!("its binding to {source:?} is not part of the mesh; remove it");
                blockers.add("foreign-binding", name, text);
            }
        }
        let admin = self.source()?.administration().map_err(broker(RequestKind::Source))?;
        let dead = self.request(RequestKind::Source, admin.inspect(StreamName::EventsDead)).await?;
        if let Some(count @ 1..) = dead.map(|dead| dead.messages) {
            let text = format!(
                "has dead letters ({count}), which cannot be replayed from `arm` until `finish`"
            );
            warnings.add("old-dead-letters", "source", text);
        }
        let text =
            "if it imports definitions at boot, turn that off: a restart would undo the fences";
        warnings.add("boot-definitions", "source", text);
        Ok(())
    }

    async fn assess_target(&self, topology: &Topology, found: &mut Assessment) -> Result<()> {
        let genesis = Genesis::new(topology).with_fence(true);
        let report =
            self.limit(RequestKind::Target, genesis.run(self.target()?, Mode::DryRun)).await?;
        let drift = report.drift.iter().map(|drift| {
            format!("{} of {} differs from the mesh files", drift.field, drift.object)
        });
        for problem in drift.chain(report.error.iter().map(ToString::to_string)) {
            found.blockers.add(
                "target-not-ready",
                "target",
                format!("{problem}; see `mesh status`"),
            );
        }
        let [old, new] =
            [self.source()?, self.target()?].map(|side| side.transport().capabilities());
        let mut change = |code, text: String| found.changes.add(code, "mesh", text);
        let from = old.limits().max_payload;
        let to = new.limits().max_payload;
        if from != to {
            change("payload-limit", format!("the payload limit changes from {from} to {to} bytes"));
        }
        change("caller-identity", "the broker no longer verifies who calls a tool".into());
        let bus = self.mesh.bus();
        let count = bus.events.max_messages_per_subject;
        change(
            "subject-limit",
            format!("the target refuses an event type that has {count} stored events"),
        );
        change("expiry", "an expired event is deleted, and cannot be replayed".into());
        let sync = match bus.sync_interval {
            SyncInterval::Always => "before it confirms each event".to_owned(),
            SyncInterval::Every(interval) => {
                format!("every {interval:?}, so a power failure can lose confirmed events")
            }
        };
        let durability = if bus.adopted.is_some() {
            "the target's owner decides when it syncs events to disk; by default, a power failure \
             of all its replicas can lose confirmed events"
                .to_owned()
        } else if bus.servers.is_empty() {
            format!("one server stores the events without replicas, and syncs them to disk {sync}")
        } else {
            format!("three servers store the events, and sync them to disk {sync}")
        };
        change("durability", durability);
        Ok(())
    }
}
