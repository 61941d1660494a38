//! The mesh's subjects, streams and consumers, and their NATS and AMQP forms (protocol §2, §4, §7).
//! Adapters take all subjects from here.
//!
//! ```
//! use mesh_core::name::{EventName, ModuleName};
//! use mesh_core::subject::Subject;
//! use mesh_core::topology::MeshSubject;
//!
//! let event = MeshSubject::Event {
//!     module: ModuleName::new("mail")?,
//!     event: EventName::new("letter.sent")?,
//! };
//! assert_eq!(event.to_subject()?.as_str(), "mesh.events.mail.letter.sent");
//! let text = Subject::new("mesh.events.mail.letter.sent")?;
//! assert_eq!(MeshSubject::parse(&text)?, event);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod amqp;
mod inbox;
mod nats;
mod streams;
mod subject;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use amqp::{
    AmqpArgument, AmqpExchange, AmqpQueue, AmqpQueueKind, AmqpRoute, DurableQueue,
    DurableQueueError, is_lavinmq,
};
pub use inbox::{AddressError, Inbox, ReplyAddress, api_filter};
#[doc(hidden)]
pub use inbox::{DeliverySubject, InboxAddress, InboxPurpose};
pub use nats::Account;
#[doc(hidden)]
pub use nats::{
    AckAddress, AckMetadata, AckPrefix, Advisory, AdvisoryKind, BucketAddress, Export,
    PullSubjects, SeatAddress,
};
#[doc(hidden)]
pub use streams::ModuleConsumers;
pub use streams::{
    ConsumerConfig, ConsumerRef, ConsumerSpec, DeliverFrom, EventLimits, Retention, StreamName,
    StreamSpec, Topology,
};
pub use subject::{MeshSubject, MeshSubjectError};
