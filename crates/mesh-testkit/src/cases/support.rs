//! The standard topology and the helpers shared by the stream and administration cases.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::port::{
    Administration, Appended, Capability, Connection, ConsumeOptions, ConsumerState, Deliveries,
    Delivery, Drift,
};
use mesh_core::topology::{ConsumerRef, ConsumerSpec, DeliverFrom, StreamName, Topology};

use crate::context::{
    CaseResult, Context, Failure, Fixture, ensure_eq, located, rules_of, text, unsupported,
};
use crate::fixtures::{consumer, consumer_spec, event, message, node, with_stream};

impl Context<'_> {
    /// Starts a broker with the standard [`topology`] and an ack wait of one span.
    pub(super) async fn durable(&self) -> Result<Fixture, Failure> {
        self.durable_with(topology(self.span())).await
    }

    /// Like [`durable`](Self::durable), with an ack wait that outlasts any case.
    pub(super) async fn durable_without_expiry(&self) -> Result<Fixture, Failure> {
        self.durable_with(topology(self.span() * 100)).await
    }

    /// Like [`durable_without_expiry`](Self::durable_without_expiry), with the administration port.
    pub(super) async fn admin(&self) -> Result<Fixture, Failure> {
        self.admin_with(topology(self.span() * 100)).await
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

    pub(super) async fn append_event(&self, message: Message) -> Result<Appended, Failure> {
        self.append(self.shop(), message).await
    }

    /// Appends a report of node `n1`.
    pub(super) async fn report(&self, body: &str) -> Result<Appended, Failure> {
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
        let connection = self.join(module).await?;
        let of = events_of(module);
        let deliveries = self.consume_with(&connection, &of, options).await?;
        Ok((connection, deliveries))
    }

    /// Reads the controller's consumer of `stream`.
    pub(super) async fn controllers(
        &self,
        stream: StreamName,
    ) -> Result<(Connection, Deliveries), Failure> {
        let connection = self.controller().await?;
        let of = consumer(stream, "controller");
        let deliveries = self.consume(&connection, &of).await?;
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
        reading: &mut Deliveries,
        body: &str,
    ) -> impl Future<Output = Result<Delivery, Failure>> + Send {
        located(async move {
            let delivery = self.receive(reading).await?;
            ensure_eq!(text(delivery.message()), body, "the next delivery");
            Ok(delivery)
        })
    }

    /// Like [`expect`](Self::expect), while advancing time.
    #[track_caller]
    pub(super) fn expect_passing(
        &self,
        reading: &mut Deliveries,
        body: &str,
    ) -> impl Future<Output = Result<Delivery, Failure>> + Send {
        located(async move {
            let hearing = self.receive(reading);
            let delivery = self.passing("a delivery", hearing).await??;
            ensure_eq!(text(delivery.message()), body, "the next delivery");
            Ok(delivery)
        })
    }

    /// Expects these bodies in any order and acknowledges them.
    #[track_caller]
    pub(super) fn expect_all(
        &self,
        reading: &mut Deliveries,
        bodies: &[&str],
    ) -> impl Future<Output = CaseResult> + Send {
        located(async move {
            let mut found = Vec::new();
            for _body in bodies {
                let delivery = self.receive(reading).await?;
                found.push(text(delivery.message()));
                self.ack(delivery).await?;
            }
            found.sort_unstable();
            ensure_eq!(found, bodies, "the deliveries");
            Ok(())
        })
    }

    pub(super) async fn nak(&self, delivery: Delivery, delay: Option<Duration>) -> CaseResult {
        Ok(self.within("a nak", delivery.nak(delay)).await??)
    }

    /// Proves that nothing is pending: a message appended now must be the next delivery.
    #[track_caller]
    pub(super) fn expect_only_the_sentinel(
        &self,
        reading: &mut Deliveries,
    ) -> impl Future<Output = CaseResult> + Send {
        located(async move {
            self.append_all(&["sentinel"]).await?;
            let delivery = self.expect(reading, "sentinel").await?;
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

pub(super) fn events_of(module: &str) -> ConsumerRef {
    consumer(StreamName::Events, &format!("n1_{module}"))
}

/// Returns the standard topology: `mail` and `crm` consume the events of `shop` with three attempts, and the
/// controller consumes dead letters.
pub(super) fn topology(ack_wait: Duration) -> Topology {
    let shop = ["mesh.events.shop.>"];
    let reading = |module| consumer_spec(events_of(module), &shop, ack_wait);
    let dead = consumer(StreamName::EventsDead, "controller");
    let dead = consumer_spec(dead, &["mesh.events.dead"], ack_wait);
    let topology = Topology::new()
        .with_node(&node("n1"))
        .with_node(&node("n2"))
        .with_consumer(reading("mail"))
        .with_consumer(reading("crm"))
        .with_consumer(dead);
    let work = topology.consumer(&consumer(StreamName::Control, "controller"));
    match work.cloned() {
        Some(mut spec) => {
            spec.rules.ack_wait = ack_wait;
            topology.with_consumer(spec)
        }
        None => topology,
    }
}

/// Changes the consumer of `mail`.
pub(super) fn with_mail(topology: Topology, change: impl FnOnce(&mut ConsumerSpec)) -> Topology {
    let shop = ["mesh.events.shop.>"];
    let mut spec = match topology.consumer(&events_of("mail")) {
        Some(spec) => spec.clone(),
        None => consumer_spec(events_of("mail"), &shop, Duration::from_secs(30)),
    };
    spec.deliver_from = DeliverFrom::All;
    change(&mut spec);
    topology.with_consumer(spec)
}

impl Fixture {
    pub(super) async fn mend(
        &self,
        topology: &Topology,
        chosen: &[Drift],
    ) -> Result<Vec<Drift>, Failure> {
        let mending = self.admin().mend(topology, chosen);
        Ok(self.within("mend", mending).await??)
    }

    /// Waits until the consumer of `module` does or does not have a reader, if the broker reports that.
    pub(super) async fn comes_to_be_read(&self, module: &str, expected: bool) -> CaseResult {
        let looking = async {
            loop {
                let state = self.state(module).await?;
                let state = state.ok_or_else(|| Failure::new("the consumer is not there"))?;
                if state.is_read.is_none_or(|is_read| is_read == expected) {
                    return Ok(());
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let what = if expected { "a reader to be seen" } else { "a reader to be gone" };
        self.within(what, looking).await?
    }

    /// Checks the size of EVENTS. Without sequences, inspecting it must be unsupported.
    pub(super) async fn keeps_events(&self, count: u64) -> CaseResult {
        if self.capabilities.contains(&Capability::Sequences) {
            ensure_eq!(self.stored(StreamName::Events).await?, Some(count), "stored");
            return Ok(());
        }
        unsupported(self.try_stored(StreamName::Events).await?, Capability::Sequences)
    }

    pub(super) async fn state(&self, module: &str) -> Result<Option<ConsumerState>, Failure> {
        let of = events_of(module);
        let inspecting = self.admin().inspect_consumer(&of);
        Ok(self.within("inspect", inspecting).await??)
    }

    /// Returns the pending count of a consumer without readers, or `None` if it does not exist.
    pub(super) async fn owed(&self, module: &str) -> Result<Option<u64>, Failure> {
        Ok(self.state(module).await?.map(|state| state.owed()))
    }

    /// Returns the pending count of a consumer whose reader has `held` deliveries in flight.
    pub(super) async fn owed_beside(
        &self,
        module: &str,
        held: u64,
    ) -> Result<Option<u64>, Failure> {
        let state = self.state(module).await?;
        Ok(state.map(|state| state.pending + state.in_flight.unwrap_or(held)))
    }

    pub(super) async fn retire(&self, module: &str) -> Result<bool, Failure> {
        let of = events_of(module);
        let retiring = self.admin().retire(&of);
        Ok(self.within("retire", retiring).await??)
    }

    /// Leaves `mail` with one acknowledged and one pending message.
    pub(super) async fn one_done_one_waiting(&self) -> CaseResult {
        self.append_all(&["1"]).await?;
        let (mail, mut reading) = self.reader("mail").await?;
        self.expect_all(&mut reading, &["1"]).await?;
        self.close(&mail).await?;
        self.append_all(&["2"]).await
    }

    /// Checks that the state from [`one_done_one_waiting`](Self::one_done_one_waiting) has survived.
    pub(super) async fn still_one_waiting(&self, topology: &Topology) -> CaseResult {
        self.keeps_events(2).await?;
        ensure_eq!(self.owed("mail").await?, Some(1), "owed to mail");
        let options = consume_options(topology, "mail");
        let (_mail, mut reading) = self.reader_with("mail", options).await?;
        self.expect_all(&mut reading, &["2"]).await?;
        self.expect_only_the_sentinel(&mut reading).await
    }
}

/// Returns the options for reading the consumer of `module` after `topology` was asserted.
pub(super) fn consume_options(topology: &Topology, module: &str) -> ConsumeOptions {
    let rules = rules_of(topology, &events_of(module));
    ConsumeOptions { rules, ..ConsumeOptions::default() }
}

/// Returns the standard topology with one stream field and one consumer field changed.
pub(super) fn drifted(context: &Context<'_>) -> Topology {
    let stream = with_stream(topology(context.span() * 100), StreamName::Control, |control| {
        control.max_bytes /= 2;
    });
    with_mail(stream, |mail| mail.rules.max_deliver = Some(4))
}
