//! A module on the ports alone: a reader that does of the SDK what a plain handler needs.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::{Event, EventId};
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message, PublishId};
use mesh_core::name::EventName;
use mesh_core::port::{
    AppendOptions, Clock as _, ConsumeOptions, Delivery, ErrorKind, Operation, Reason,
    ReceiveError, TransportError, Verdict,
};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use mesh_sdk::{Broker, RetryPolicy};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::handler::{self, Hands};
use super::{AGAIN, Module, Todo};
use crate::draw::seed_of;
use crate::recent::Recent;
use crate::wire::{Emitted, InHand, Watched, Wire};
use crate::{Behaviour, Draw, Ends, EventKey, Given, SimulationError};

/// How long a publisher goes on trying.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long one try waits for the broker's word.
const ATTEMPT: Duration = Duration::from_secs(2);
/// The pause between two tries.
const PAUSE: Duration = Duration::from_millis(100);

/// What was handled, each by 64 bits, for as long as a store of the SDK must remember it: as in a file, crashes
/// don't touch it.
pub(super) struct Handled(Mutex<Recent>);

impl Default for Handled {
    fn default() -> Self {
        Self(Mutex::new(Recent::of(RetryPolicy::SPAN)))
    }
}

impl Handled {
    fn contains(&self, event: u64) -> bool {
        self.0.lock().contains(event)
    }

    fn insert(&self, now: Duration, event: u64) {
        self.0.lock().insert(now, event);
    }
}

struct Process {
    module: Arc<Module>,
    wire: Arc<Wire>,
    every: Filter,
}

/// Runs until it is dropped.
pub(super) async fn run(
    module: &Arc<Module>,
    wire: &Arc<Wire>,
    tasks: &mut JoinSet<()>,
) -> Result<(), SimulationError> {
    let every = Filter::new(">")?;
    let process = Arc::new(Process { module: Arc::clone(module), wire: Arc::clone(wire), every });
    if !module.manifest.consumes.is_empty() {
        let deliveries = process.open().await?;
        tasks.spawn(Arc::clone(&process).read(deliveries));
    }
    module.started(wire);
    loop {
        let (number, todo) = module.agenda.next(&module.world.clock).await;
        if let Todo::Publish(input) = todo {
            let told = module.world.unconfirmed(number);
            let id = input.id.unwrap_or_else(|| {
                let seed = module.world.settings.seed;
                let bits = [seed_of(seed, number), seed_of(!seed, number)].map(u64::to_le_bytes);
                let mut random = [0; 10];
                random.iter_mut().zip(bits.concat()).for_each(|(to, from)| *to = from);
                EventId::v7(module.world.clock.now(), random)
            });
            let said = emit(module, wire, input.event, id, input.body, Some(input.at)).await;
            told.end(said.map_err(|error| (error.kind(), error.to_string())));
        }
    }
}

/// Publishes an event, as often as that takes within a time.
pub(super) async fn emit(
    module: &Module,
    wire: &Wire,
    event: EventName,
    id: EventId,
    body: JsonText,
    due: Option<Duration>,
) -> Result<(), TransportError> {
    let key = EventKey::new(module.instance.module.clone(), id.clone());
    let (message, publish_id) = message(module, &event, id, body)?;
    let clock = &module.world.clock;
    let until = clock.monotonic() + PATIENCE;
    loop {
        let options = AppendOptions { id: Some(publish_id.clone()), ..AppendOptions::default() };
        let (by, event, key) = (module.instance.clone(), event.clone(), key.clone());
        let appending =
            wire.append_known(message.clone(), options, Some(Emitted { by, event, key, due }));
        let appended = tokio::select! {
            biased;
            appended = appending => appended,
            // Not made before it is waited for.
            () = async { clock.sleep(ATTEMPT).await } => {
                Err(TransportError::new(ErrorKind::TimedOut, Operation::Append))
            }
        };
        let again = |error: &TransportError| {
            matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::TimedOut)
                && clock.monotonic() + PAUSE < until
        };
        match appended {
            Ok(_) => return Ok(()),
            Err(error) if again(&error) => clock.sleep(PAUSE).await,
            Err(error) => return Err(error),
        }
    }
}

/// The message of an event, with the id of its publish.
fn message(
    module: &Module,
    event: &EventName,
    id: EventId,
    body: JsonText,
) -> Result<(Message, PublishId), TransportError> {
    let invalid =
        |error: String| TransportError::new(ErrorKind::Invalid, Operation::Append).detail(error);
    let me = &module.instance;
    let subject = module.subject_of(event).map_err(|error| invalid(error.to_string()))?;
    let now = module.world.clock_on(Some(&me.node)).now();
    let event = Event::new(id, me.module.clone(), me.node.clone(), now, body);
    let publish_id = event.publish_id().map_err(|error| invalid(error.to_string()))?;
    let mut headers = Headers::default();
    for (name, value) in event.headers() {
        let header = HeaderName::new(name).and_then(|name| Ok((name, HeaderValue::new(value)?)));
        let (name, value) = header.map_err(|error| invalid(error.to_string()))?;
        headers.append(name, value);
    }
    let message = Message::new(subject, event.data().as_bytes().clone()).with_headers(headers);
    Ok((message, publish_id))
}

impl Process {
    async fn open(&self) -> Result<Watched, TransportError> {
        let consumer = ConsumerRef::new(StreamName::Events, self.module.consumer.clone());
        self.wire.watch(consumer, ConsumeOptions::default()).await
    }

    async fn read(self: Arc<Self>, mut deliveries: Watched) {
        let mut running = JoinSet::new();
        loop {
            match deliveries.next().await {
                Some(Ok(delivery)) => match self.module.behaviour() {
                    None => self.handle(delivery, None).await,
                    Some(behaviour) => {
                        let process = Arc::clone(&self);
                        running
                            .spawn(async move { process.handle(delivery, Some(behaviour)).await });
                        while running.try_join_next().is_some() {}
                        if running.len() >= Broker::DEFAULT_CONCURRENCY {
                            running.join_next().await;
                        }
                    }
                },
                Some(Err(ReceiveError::Ended(_))) | None => {
                    // Its claims are over with it; the handlers' work is not.
                    deliveries = loop {
                        self.module.world.clock.sleep(AGAIN).await;
                        match self.open().await {
                            Ok(opened) => break opened,
                            Err(_) if self.wire.is_over() => return,
                            Err(_) => {}
                        }
                    };
                }
                Some(Err(_)) => {}
            }
        }
    }

    async fn handle(&self, delivery: InHand, behaviour: Option<Behaviour>) {
        let Some(verdict) = self.verdict(&delivery, behaviour).await else { return };
        if !self.wire.is_over()
            && let Err(error) = delivery.settle(verdict).await
        {
            tracing::debug!(%error, "it will come again");
        }
    }

    async fn verdict(&self, held: &InHand, behaviour: Option<Behaviour>) -> Option<Verdict> {
        let (delivery, key) = held.delivery()?;
        let (module, info) = (&self.module, delivery.info());
        let Some(key) = key else {
            return Some(Verdict::Terminate(Reason::undecodable("it is no event")));
        };
        let number = key.number();
        if module.once.contains(number) {
            return Some(Verdict::Ack);
        }
        let ends = match behaviour {
            None => Ends::Well,
            Some(behaviour) => match self.react(key, delivery, &behaviour).await {
                Ok(ends) => ends,
                Err(reason) => return Some(Verdict::Terminate(Reason::undecodable(reason))),
            },
        };
        Some(match handler::end(self, self.every.clone(), key.clone(), ends) {
            Ok(()) => {
                module.once.insert(module.world.now(), number);
                Verdict::Ack
            }
            Err(error) if error.is_retry() && !info.is_last_attempt() => {
                Verdict::Nak { delay: Some(module.world.settings.retry.after(info.attempt)) }
            }
            Err(error) => Verdict::Terminate(Reason::new(error.to_string())),
        })
    }

    async fn react(
        &self,
        key: &EventKey,
        delivery: &Delivery,
        behaviour: &Behaviour,
    ) -> Result<Ends, String> {
        let event = match self.module.world.meaning(delivery.message().subject()) {
            Some(MeshSubject::Event { event, .. } | MeshSubject::Replay { event, .. }) => event,
            _ => return Err("it is no event".to_owned()),
        };
        let body = JsonText::new(delivery.message().payload().clone());
        let body = body.map_err(|error| error.to_string())?;
        let attempt = delivery.info().attempt;
        let which = (self.module.consumer.as_str(), key.number(), attempt);
        let mut draw = Draw::of(self.module.world.settings.seed, which);
        let given = Given::Event { module: key.module().clone(), event, body, attempt };
        let reaction = behaviour.react(&given, &mut draw);
        self.pass(reaction.takes).await;
        for (number, (event, body)) in reaction.emits.iter().enumerate() {
            // The same for each try, so that what was published already is known to the broker.
            let id =
                format!("{:016x}-{number}", seed_of(key.number(), self.module.consumer.as_str()));
            let id = EventId::new(id).map_err(|error| error.to_string())?;
            if emit(&self.module, &self.wire, event.clone(), id, body.clone(), None).await.is_err()
            {
                return Ok(Ends::Failing);
            }
        }
        Ok(reaction.ends)
    }
}

impl Hands for Process {
    fn module(&self) -> &Module {
        &self.module
    }

    fn wire(&self) -> &Wire {
        &self.wire
    }
}
