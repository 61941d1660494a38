//! The standard topology and the helpers shared by the stream and administration cases.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::port::{
    Administration, AppendAck, Capability, Connection, ConsumeOptions, ConsumerState, Deliveries,
    Delivery, Drift,
};
use mesh_core::topology::{ConsumerRef, ConsumerSpec, DeliverFrom, StreamName, Topology};
use mesh_testkit::fixtures::{consumer, consumer_spec, event, message, node, with_stream};

use crate::adapter::context::{
    CaseResult, Context, Failure, Fixture, consumer_config, ensure_eq, ensure_unsupported,
    payload_text, with_caller_location,
};

impl Context<'_> {
    /// Starts a broker with the standard [`topology`] and an ack wait of one time unit.
    pub(super) async fn start_durable(&self) -> Result<Fixture, Failure> {
        self.start_durable_with(topology(self.time_unit())).await
    }

    /// Like [`start_durable`](Self::start_durable), with an ack wait that outlasts any case.
    pub(super) async fn start_durable_without_expiry(&self) -> Result<Fixture, Failure> {
        self.start_durable_with(topology(self.time_unit() * 100)).await
    }

    /// Like [`start_durable_without_expiry`](Self::start_durable_without_expiry), with the
    /// administration port.
    pub(super) async fn start_admin(&self) -> Result<Fixture, Failure> {
        self.start_admin_with(topology(self.time_unit() * 100)).await
    }
}

impl Fixture {
    /// Appends one `shop.sold` event per body.
    pub(super) async fn append_all(&self, bodies: &[&str]) -> CaseResult {
        for body in bodies {
            self.append_event(sold(body)).await?;
        }
        Ok(())
    }

    pub(super) async fn append_event(&self, message: Message) -> Result<AppendAck, Failure> {
        self.append(self.shop(), message).await
    }

    /// Appends a report of node `n1`.
    pub(super) async fn append_report(&self, body: &str) -> Result<AppendAck, Failure> {
        self.append(self.host(), report(body)).await
    }

    /// Consumes the events of `module` on a new connection.
    pub(super) async fn reader(&self, module: &str) -> Result<(Connection, Deliveries), Failure> {
        self.reader_with(module, ConsumeOptions::default()).await
    }

    pub(super) async fn reader_with(
        &self,
        module: &str,
        options: ConsumeOptions,
    ) -> Result<(Connection, Deliveries), Failure> {
        let connection = self.connect_module(module).await?;
        let consumer_ref = event_consumer(module);
        let deliveries = self.consume_with(&connection, &consumer_ref, options).await?;
        Ok((connection, deliveries))
    }

    /// Reads the controller's consumer of `stream`.
    pub(super) async fn controller_reader(
        &self,
        stream: StreamName,
    ) -> Result<(Connection, Deliveries), Failure> {
        let connection = self.controller().await?;
        let consumer_ref = consumer(stream, "controller");
        let deliveries = self.consume(&connection, &consumer_ref).await?;
        Ok((connection, deliveries))
    }

    pub(super) async fn administration(&self) -> Result<Arc<dyn Administration>, Failure> {
        let controller = self.controller().await?;
        Ok(Arc::clone(controller.administration()?))
    }

    /// Returns the next delivery, which must have this body.
    #[track_caller]
    pub(super) fn expect(
        &self,
        deliveries: &mut Deliveries,
        body: &str,
    ) -> impl Future<Output = Result<Delivery, Failure>> + Send {
        with_caller_location(async move {
            let delivery = self.receive(deliveries).await?;
            ensure_eq!(payload_text(delivery.message()), body, "the next delivery");
            Ok(delivery)
        })
    }

    /// Like [`expect`](Self::expect), while advancing time.
    #[track_caller]
    pub(super) fn expect_advancing_time(
        &self,
        deliveries: &mut Deliveries,
        body: &str,
    ) -> impl Future<Output = Result<Delivery, Failure>> + Send {
        with_caller_location(async move {
            let receiving = self.receive(deliveries);
            let delivery = self.await_advancing_time("a delivery", receiving).await??;
            ensure_eq!(payload_text(delivery.message()), body, "the next delivery");
            Ok(delivery)
        })
    }

    /// Expects these bodies in any order and acknowledges them.
    #[track_caller]
    pub(super) fn expect_all(
        &self,
        deliveries: &mut Deliveries,
        bodies: &[&str],
    ) -> impl Future<Output = CaseResult> + Send {
        with_caller_location(async move {
            let mut found = Vec::new();
            for _body in bodies {
                let delivery = self.receive(deliveries).await?;
                found.push(payload_text(delivery.message()));
                self.ack(delivery).await?;
            }
            found.sort_unstable();
            ensure_eq!(found, bodies, "the deliveries");
            Ok(())
        })
    }

    pub(super) async fn nak(&self, delivery: Delivery, delay: Option<Duration>) -> CaseResult {
        Ok(self.with_timeout("a nak", delivery.nak(delay)).await??)
    }

    /// Checks that nothing is pending: a message appended now must be the next delivery.
    #[track_caller]
    pub(super) fn expect_only_sentinel(
        &self,
        deliveries: &mut Deliveries,
    ) -> impl Future<Output = CaseResult> + Send {
        with_caller_location(async move {
            self.append_all(&["sentinel"]).await?;
            let delivery = self.expect(deliveries, "sentinel").await?;
            self.ack(delivery).await
        })
    }
}

pub(super) fn sold(body: &str) -> Message {
    Message::new(event("shop", "sold"), body.to_owned())
}

pub(super) fn shop_event(name: &str, body: &str) -> Message {
    Message::new(event("shop", name), body.to_owned())
}

pub(super) fn report(body: &str) -> Message {
    message("mesh.control.n1.report", body)
}

pub(super) fn event_consumer(module: &str) -> ConsumerRef {
    consumer(StreamName::Events, &format!("n1_{module}"))
}

/// Returns the standard topology: `mail` and `crm` consume the events of `shop` with three deliveries, and the
/// controller consumes dead letters.
pub(super) fn topology(ack_wait: Duration) -> Topology {
    let shop = ["mesh.events.shop.>"];
    let spec_for = |module| consumer_spec(event_consumer(module), &shop, ack_wait);
    let dead = consumer(StreamName::EventsDead, "controller");
    let dead = consumer_spec(dead, &["mesh.events.dead"], ack_wait);
    let topology = Topology::new()
        .with_node(&node("n1"))
        .with_node(&node("n2"))
        .with_consumer(spec_for("mail"))
        .with_consumer(spec_for("crm"))
        .with_consumer(dead);
    let work = topology.consumer(&consumer(StreamName::Control, "controller"));
    match work.cloned() {
        Some(mut spec) => {
            spec.config.ack_wait = ack_wait;
            topology.with_consumer(spec)
        }
        None => topology,
    }
}

/// Changes the consumer of `mail`.
pub(super) fn with_mail_consumer(
    topology: Topology,
    change: impl FnOnce(&mut ConsumerSpec),
) -> Topology {
    let shop = ["mesh.events.shop.>"];
    let mut spec = match topology.consumer(&event_consumer("mail")) {
        Some(spec) => spec.clone(),
        None => consumer_spec(event_consumer("mail"), &shop, Duration::from_secs(30)),
    };
    spec.deliver_from = DeliverFrom::All;
    change(&mut spec);
    topology.with_consumer(spec)
}

impl Fixture {
    pub(super) async fn reconcile(
        &self,
        topology: &Topology,
        selected: &[Drift],
    ) -> Result<Vec<Drift>, Failure> {
        let reconciling = self.admin().reconcile(topology, selected);
        Ok(self.with_timeout("reconcile", reconciling).await??)
    }

    /// Creates what is missing, and reconciles all drift.
    pub(super) async fn converge(&self, topology: &Topology) -> Result<Vec<Drift>, Failure> {
        self.reconcile(topology, &self.assert_topology(topology).await?).await
    }

    /// Waits until the consumer of `module` does or does not have a reader, if the broker reports that.
    pub(super) async fn wait_for_reader(&self, module: &str, expected: bool) -> CaseResult {
        let inspecting = async {
            loop {
                let state = self.consumer_state(module).await?;
                let state = state.ok_or_else(|| Failure::new("consumer not found"))?;
                if state.has_subscriber.is_none_or(|has_subscriber| has_subscriber == expected) {
                    return Ok(());
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let label = if expected { "a reader to attach" } else { "the reader to detach" };
        self.with_timeout(label, inspecting).await?
    }

    /// Checks the number of messages in the EVENTS stream. If the transport lacks the `Sequences`
    /// capability, checks instead that inspecting the stream returns `Unsupported`.
    pub(super) async fn ensure_event_count(&self, count: u64) -> CaseResult {
        if self.capabilities.contains(&Capability::Sequences) {
            ensure_eq!(self.message_count(StreamName::Events).await?, Some(count), "stored");
            return Ok(());
        }
        ensure_unsupported(self.try_message_count(StreamName::Events).await?, Capability::Sequences)
    }

    pub(super) async fn consumer_state(
        &self,
        module: &str,
    ) -> Result<Option<ConsumerState>, Failure> {
        let consumer_ref = event_consumer(module);
        let inspecting = self.admin().inspect_consumer(&consumer_ref);
        Ok(self.with_timeout("inspect", inspecting).await??)
    }

    /// Returns the pending count of a consumer without readers, or `None` if it does not exist.
    pub(super) async fn pending_count(&self, module: &str) -> Result<Option<u64>, Failure> {
        Ok(self.consumer_state(module).await?.map(|state| state.backlog()))
    }

    /// Waits until the consumer of `module` counts at least `count` unsettled messages. A broker with
    /// sequence numbers may confirm a message before its consumers count it.
    pub(super) async fn wait_until_counted(&self, module: &str, count: u64) -> CaseResult {
        if !self.capabilities.contains(&Capability::Sequences) {
            return Ok(());
        }
        let counting = async {
            while self.pending_count(module).await?.is_some_and(|found| found < count) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok(())
        };
        self.with_timeout("the consumer's count", counting).await?
    }

    /// Returns the pending count of a consumer. `in_flight` is used if the broker does not count
    /// deliveries in flight.
    pub(super) async fn pending_count_with_in_flight(
        &self,
        module: &str,
        in_flight: u64,
    ) -> Result<Option<u64>, Failure> {
        let state = self.consumer_state(module).await?;
        Ok(state.map(|state| state.pending + state.in_flight.unwrap_or(in_flight)))
    }

    pub(super) async fn retire(&self, module: &str) -> Result<bool, Failure> {
        let consumer_ref = event_consumer(module);
        let retiring = self.admin().retire(&consumer_ref);
        Ok(self.with_timeout("retire", retiring).await??)
    }

    /// Leaves `mail` with one acknowledged and one pending message.
    pub(super) async fn seed_acked_and_pending(&self) -> CaseResult {
        self.append_all(&["1"]).await?;
        let (mail, mut deliveries) = self.reader("mail").await?;
        self.expect_all(&mut deliveries, &["1"]).await?;
        self.close(&mail).await?;
        self.append_all(&["2"]).await?;
        self.wait_until_counted("mail", 1).await
    }

    /// Checks that the state from [`seed_acked_and_pending`](Self::seed_acked_and_pending) has
    /// survived.
    pub(super) async fn ensure_seeded_state(&self, topology: &Topology) -> CaseResult {
        self.ensure_event_count(2).await?;
        ensure_eq!(self.pending_count("mail").await?, Some(1), "pending count of mail");
        let options = consume_options(topology, "mail");
        let (_mail, mut deliveries) = self.reader_with("mail", options).await?;
        self.expect_all(&mut deliveries, &["2"]).await?;
        self.expect_only_sentinel(&mut deliveries).await
    }
}

/// Returns the options for reading the consumer of `module` after `topology` was asserted.
pub(super) fn consume_options(topology: &Topology, module: &str) -> ConsumeOptions {
    let config = consumer_config(topology, &event_consumer(module));
    ConsumeOptions { config, ..ConsumeOptions::default() }
}

/// Returns the standard topology with one stream field and one consumer field changed.
pub(super) fn drifted_topology(context: &Context<'_>) -> Topology {
    let stream = with_stream(topology(context.time_unit() * 100), StreamName::Control, |control| {
        control.max_bytes /= 2;
    });
    with_mail_consumer(stream, |mail| mail.config.max_deliver = Some(4))
}
