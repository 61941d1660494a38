use std::time::Duration;

use async_trait::async_trait;
use mesh_core::event::EventId;
use mesh_core::identity::{Instance, Principal};
use mesh_core::message::{Message, names};
use mesh_core::name::EventName;
use mesh_core::port::{
    AppendOptions, Appended, ConsumeOptions, Deliveries, Incoming, Operation, Streams,
    TransportError,
};
use mesh_core::topology::{ConsumerRef, MeshSubject};

use super::Wire;
use super::deliveries::Watched;
use crate::{EventKey, Happening};

#[async_trait]
impl Streams for Wire {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<Appended, TransportError> {
        let emitted = self.emitted(&message);
        self.append_known(message, options, emitted).await
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        Ok(Incoming::new(self.watch(consumer, options).await?))
    }
}

/// An event that its module's process sends.
pub(crate) struct Emitted {
    pub(crate) by: Instance,
    pub(crate) event: EventName,
    pub(crate) key: EventKey,
    /// When it should have been sent, where an input says so.
    pub(crate) due: Option<Duration>,
}

impl Wire {
    /// An append of what is known to be that event, or none.
    pub(crate) async fn append_known(
        &self,
        message: Message,
        options: AppendOptions,
        emitted: Option<Emitted>,
    ) -> Result<Appended, TransportError> {
        let way = self.go(Operation::Append).await?;
        let subject = message.subject().clone();
        if let Some(emitted) = &emitted {
            self.world.emitting(emitted);
        }
        let appended = way.connection.streams()?.append(message, options).await;
        match &appended {
            Ok(_) => {
                let by = self.principal.clone();
                self.world.tell(Happening::Said { by, subject });
            }
            Err(error) => self.denied(error, &subject),
        }
        let heard = match self.back(&way, Operation::Append).await {
            Ok(()) => appended.map_err(|error| self.seen(error)),
            Err(error) => Err(error),
        };
        if let Some(Emitted { key, .. }) = emitted {
            match &heard {
                Ok(appended) => self.world.kept(key, appended.duplicate),
                Err(error) => self.world.tell(Happening::NotKept { key, why: error.kind() }),
            }
        }
        heard
    }

    /// The deliveries of a consumer.
    pub(crate) async fn watch(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Watched, TransportError> {
        let way = self.go(Operation::Consume).await?;
        let name = consumer.consumer.clone();
        let consumed = way.connection.streams()?.consume(consumer.clone(), options).await;
        if let Err(error) = &consumed {
            self.denied(error, &consumer);
        }
        self.back(&way, Operation::Consume).await?;
        let consumed = consumed.map_err(|error| self.seen(error))?;
        Ok(Watched::new(self.me(Operation::Consume)?, way, name, consumed))
    }

    /// Which event of this process's module that is, if it is one.
    fn emitted(&self, message: &Message) -> Option<Emitted> {
        let Principal::Module { node, module } = &self.principal else {
            return None;
        };
        let Some(MeshSubject::Event { event, .. }) = self.world.meaning(message.subject()) else {
            return None;
        };
        let id = id_of(message)?;
        let by = Instance { node: node.clone(), module: module.clone() };
        Some(Emitted { by, event, key: EventKey::new(module.clone(), id), due: None })
    }
}

/// The id that an event's headers say.
pub(crate) fn id_of(message: &Message) -> Option<EventId> {
    let value = message.headers().value(names::EVENT_ID.as_str())?;
    EventId::from_header(mesh_core::event::EVENT_ID, value).ok()
}
