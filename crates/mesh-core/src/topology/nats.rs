//! NATS-specific subjects: acknowledgements, advisories, buckets, seats and account exports.

use super::{AddressError, ConsumerRef, StreamName};
use crate::name::{ConsumerName, SeatName};
use crate::store::{BucketName, StoreKey};
use crate::subject::{Filter, Subject};

/// A JetStream acknowledgement address in either of its two forms.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AckAddress {
    /// The consumer of the delivery.
    pub consumer: ConsumerRef,
    /// The delivery attempt, counted from 1.
    pub delivered: u64,
    /// The stream sequence.
    pub stream_sequence: u64,
    /// The consumer sequence.
    pub consumer_sequence: u64,
    /// The number of pending messages.
    pub pending: u64,
}

impl AckAddress {
    /// Returns the filters that allow acknowledging for `consumer`. The token counts are exact,
    /// because a shorter pattern would allow acknowledging another stream's messages (protocol §4).
    #[must_use]
    pub fn filters(consumer: &ConsumerRef) -> [Filter; 2] {
        let ConsumerRef { stream, consumer } = consumer;
        [
            Filter::from_checked(format!("$JS.ACK.{stream}.{consumer}.*.*.*.*.*")),
            Filter::from_checked(format!("$JS.ACK.*.*.{stream}.{consumer}.*.*.*.*.>")),
        ]
    }

    /// Parses `$JS.ACK.<stream>.<consumer>.<delivered>.<sseq>.<cseq>.<time>.<pending>`, or the
    /// second form with `<domain>.<account hash>` after `ACK` and a random token at the end.
    ///
    /// # Errors
    /// Returns [`AddressError::NotAnAck`] for any other subject.
    pub fn parse(subject: &Subject) -> Result<Self, AddressError> {
        Self::read(subject).ok_or(AddressError::NotAnAck)
    }

    fn read(subject: &Subject) -> Option<Self> {
        let rest = subject.as_str().strip_prefix(ACK)?;
        let tokens = rest.split('.').count();
        let mut names = rest.split('.').skip(if tokens == FIRST_FORM { 0 } else { 2 });
        let consumer = ConsumerRef::new(
            StreamName::from_name(names.next()?)?,
            ConsumerName::new(names.next()?).ok()?,
        );
        let AckNumbers { delivered, stream_sequence, consumer_sequence, pending, .. } =
            AckPrefix::of(&consumer).read(subject.as_str())?;
        Some(Self { consumer, delivered, stream_sequence, consumer_sequence, pending })
    }

    /// Formats the first form. `time` is in Unix nanoseconds.
    #[must_use]
    pub fn to_subject(&self, time: u64) -> Subject {
        let ConsumerRef { stream, consumer } = &self.consumer;
        let Self { delivered, stream_sequence, consumer_sequence, pending, .. } = self;
        Subject::from_checked(format!(
            "$JS.ACK.{stream}.{consumer}.{delivered}.{stream_sequence}.{consumer_sequence}.{time}.{pending}"
        ))
    }
}

const ACK: &str = "$JS.ACK.";
/// The number of tokens after `$JS.ACK.` in the first form.
const FIRST_FORM: usize = 7;

/// The prefix of one consumer's acknowledgement addresses, used to reject forged deliveries
/// (protocol §4).
///
/// ```
/// use mesh_core::name::ConsumerName;
/// use mesh_core::topology::{AckPrefix, ConsumerRef, StreamName};
///
/// let mail = ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_mail")?);
/// let prefix = AckPrefix::of(&mail);
/// let numbers = prefix.read("$JS.ACK.EVENTS.n1_mail.2.17.9.1700000000000000000.0");
/// assert_eq!(numbers.map(|numbers| (numbers.delivered, numbers.stream_sequence)), Some((2, 17)));
/// assert!(prefix.read("$JS.ACK.EVENTS.n1_crm.2.17.9.1700000000000000000.0").is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AckPrefix(String);

/// The delivery metadata in an acknowledgement address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckNumbers {
    /// The delivery attempt, counted from 1.
    pub delivered: u64,
    /// The stream sequence.
    pub stream_sequence: u64,
    /// The consumer sequence.
    pub consumer_sequence: u64,
    /// The storage time in Unix nanoseconds. Distinguishes messages after a stream is recreated.
    pub time: u64,
    /// The number of pending messages.
    pub pending: u64,
}

impl AckPrefix {
    /// Returns the value for `consumer`.
    #[must_use]
    pub fn of(consumer: &ConsumerRef) -> Self {
        let ConsumerRef { stream, consumer } = consumer;
        Self(format!("{stream}.{consumer}."))
    }

    /// Returns an address for probing whether the consumer exists. It uses the highest sequence,
    /// which no message reaches, because the server ignores sequence 0.
    #[must_use]
    pub fn of_no_delivery(&self) -> Subject {
        Subject::from_checked(format!("{ACK}{}1.{}.0.0.0", self.0, i64::MAX))
    }

    /// Returns the address of a delivery known only by its sequences. The server always accepts the
    /// first form.
    #[must_use]
    pub fn of_unread(&self, stream_sequence: u64, consumer_sequence: u64) -> Subject {
        Subject::from_checked(format!("{ACK}{}1.{stream_sequence}.{consumer_sequence}.0.0", self.0))
    }

    /// Parses `address` in either form if it belongs to this consumer.
    #[must_use]
    pub fn read(&self, address: &str) -> Option<AckNumbers> {
        let rest = address.strip_prefix(ACK)?;
        // The second form has a domain and an account hash before the names. The number of
        // remaining tokens makes the two forms unambiguous.
        let first = rest.strip_prefix(self.0.as_str()).and_then(|rest| numbers(rest, false));
        first.or_else(|| {
            let (_domain, rest) = rest.split_once('.')?;
            let (_hash, rest) = rest.split_once('.')?;
            numbers(rest.strip_prefix(self.0.as_str())?, true)
        })
    }
}

/// Parses `<delivered>.<sseq>.<cseq>.<time>.<pending>`. `more` allows further tokens.
fn numbers(text: &str, more: bool) -> Option<AckNumbers> {
    let mut tokens = text.split('.');
    let mut number = || tokens.next()?.parse::<u64>().ok();
    let (delivered, stream_sequence, consumer_sequence) = (number()?, number()?, number()?);
    let (time, pending) = (number()?, number()?);
    let rest = tokens.next();
    let complete = if more { rest.is_none_or(|token| !token.is_empty()) } else { rest.is_none() };
    complete.then_some(AckNumbers { delivered, stream_sequence, consumer_sequence, time, pending })
}

/// The subject of a dead-letter advisory: `$JS.EVENT.ADVISORY.CONSUMER.<kind>.<stream>.<consumer>`.
/// Trust the consumer in the subject, not the one in the body.
///
/// ```
/// use mesh_core::subject::Subject;
/// use mesh_core::topology::{Advisory, AdvisoryKind};
///
/// let text = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.n1_mail";
/// let notice = Advisory::parse(&Subject::new(text)?)?;
/// assert_eq!(notice.kind, AdvisoryKind::MaxDeliveries);
/// assert_eq!(notice.consumer.to_string(), "EVENTS/n1_mail");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advisory {
    /// The cause of an advisory.
    pub kind: AdvisoryKind,
    /// The consumer of the delivery.
    pub consumer: ConsumerRef,
}

/// The cause of an advisory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AdvisoryKind {
    /// The maximum number of attempts was reached.
    MaxDeliveries,
    /// The consumer terminated the delivery.
    Terminated,
}

const ADVISORY: &str = "$JS.EVENT.ADVISORY.CONSUMER.";

impl AdvisoryKind {
    /// All variants.
    pub const ALL: [Self; 2] = [Self::MaxDeliveries, Self::Terminated];

    /// Returns the subject token.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::MaxDeliveries => "MAX_DELIVERIES",
            Self::Terminated => "MSG_TERMINATED",
        }
    }
}

impl Advisory {
    /// Parses an advisory subject for a mesh stream.
    ///
    /// # Errors
    /// Returns [`AddressError::NotANotice`] for any other subject.
    pub fn parse(subject: &Subject) -> Result<Self, AddressError> {
        Self::read(subject).ok_or(AddressError::NotANotice)
    }

    fn read(subject: &Subject) -> Option<Self> {
        let mut tokens = subject.as_str().strip_prefix(ADVISORY)?.split('.');
        let kind = tokens.next()?;
        let kind = AdvisoryKind::ALL.into_iter().find(|known| known.as_str() == kind)?;
        let stream = StreamName::from_name(tokens.next()?)?;
        let consumer = ConsumerName::new(tokens.next()?).ok()?;
        tokens.next().is_none().then(|| Self { kind, consumer: ConsumerRef::new(stream, consumer) })
    }

    /// Converts to a subject.
    #[must_use]
    pub fn to_subject(&self) -> Subject {
        let (kind, ConsumerRef { stream, consumer }) = (self.kind.as_str(), &self.consumer);
        Subject::from_checked(format!("{ADVISORY}{kind}.{stream}.{consumer}"))
    }
}

/// The NATS subjects of a [key-value bucket](crate::store::KeyValue). The stream has the standard
/// KV layout and republishes writes on read-only subjects, so watchers need no consumer.
///
/// ```
/// use mesh_core::store::{BucketName, StoreKey};
/// use mesh_core::topology::BucketAddress;
///
/// let marks = BucketAddress::of(BucketName::new("marks")?);
/// assert_eq!(marks.stream(), "KV_marks");
/// let key = StoreKey::new("a.1")?;
/// assert_eq!(marks.entry(&key).as_str(), "$KV.marks.a.1");
/// assert_eq!(marks.changes().as_str(), "mesh.state.marks.>");
/// assert_eq!(marks.key_of_change("mesh.state.marks.a.1"), Some(key));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketAddress {
    bucket: BucketName,
}

impl BucketAddress {
    /// Returns the subjects of `bucket`.
    #[must_use]
    pub const fn of(bucket: BucketName) -> Self {
        Self { bucket }
    }

    /// Returns the bucket name.
    #[must_use]
    pub fn bucket(&self) -> &BucketName {
        &self.bucket
    }

    /// Returns the stream name, `KV_<bucket>`.
    #[must_use]
    pub fn stream(&self) -> String {
        format!("KV_{}", self.bucket)
    }

    /// Returns the subject of an entry, `$KV.<bucket>.<key>`.
    #[must_use]
    pub fn entry(&self, key: &StoreKey) -> Subject {
        Subject::from_checked(format!("$KV.{}.{key}", self.bucket))
    }

    /// Returns the filter for all entries, `$KV.<bucket>.>`.
    #[must_use]
    pub fn entries(&self) -> Filter {
        Filter::from_checked(format!("$KV.{}.>", self.bucket))
    }

    /// Returns the filter for republished writes, `mesh.state.<bucket>.>`.
    #[must_use]
    pub fn changes(&self) -> Filter {
        Filter::from_checked(format!("mesh.state.{}.>", self.bucket))
    }

    /// Extracts the key from a subject in [`changes`](Self::changes).
    #[must_use]
    pub fn key_of_change(&self, subject: &str) -> Option<StoreKey> {
        self.key("mesh.state.", subject)
    }

    /// Extracts the key from a subject in [`entries`](Self::entries).
    #[must_use]
    pub fn key_of_entry(&self, subject: &str) -> Option<StoreKey> {
        self.key("$KV.", subject)
    }

    /// Returns the API subject for stream info.
    #[must_use]
    pub fn inspect(&self) -> Subject {
        self.api("INFO")
    }

    /// Returns the API subject for reading a message from the stream's leader.
    #[must_use]
    pub fn read(&self) -> Subject {
        self.api("MSG.GET")
    }

    /// Returns the API subject for creating the stream.
    #[must_use]
    pub fn create(&self) -> Subject {
        self.api("CREATE")
    }

    fn api(&self, verb: &str) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.{verb}.KV_{}", self.bucket))
    }

    fn key(&self, begin: &str, subject: &str) -> Option<StoreKey> {
        let rest = subject.strip_prefix(begin)?.strip_prefix(self.bucket.as_str())?;
        StoreKey::new(rest.strip_prefix('.')?).ok()
    }
}

/// The NATS subjects of a seat. The holder is stored in the description of an empty stream.
///
/// Creating the stream takes the seat, because the server rejects a second, different description.
///
/// ```
/// use mesh_core::name::SeatName;
/// use mesh_core::topology::SeatAddress;
///
/// let seat = SeatAddress::of(SeatName::broker());
/// assert_eq!(seat.stream(), "SEAT_mesh-broker");
/// assert_eq!(SeatAddress::of_stream("SEAT_mesh-broker"), Some(seat));
/// # Ok::<(), mesh_core::name::NameError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeatAddress {
    seat: SeatName,
}

const STREAM: &str = "SEAT_";

impl SeatAddress {
    /// Returns the subjects of `seat`.
    #[must_use]
    pub const fn of(seat: SeatName) -> Self {
        Self { seat }
    }

    /// The seat.
    #[must_use]
    pub const fn seat(&self) -> &SeatName {
        &self.seat
    }

    /// Returns the stream name.
    #[must_use]
    pub fn stream(&self) -> String {
        format!("{STREAM}{}", self.seat)
    }

    /// Parses a seat's stream name.
    #[must_use]
    pub fn of_stream(name: &str) -> Option<Self> {
        Some(Self::of(SeatName::new(name.strip_prefix(STREAM)?).ok()?))
    }

    /// Returns the stream's subject, to which no user may publish.
    #[must_use]
    pub fn subject(&self) -> Subject {
        Subject::from_checked(format!("mesh.seat.{}", self.seat))
    }

    /// Returns the API subject for creating the stream.
    #[must_use]
    pub fn create(&self) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.CREATE.{STREAM}{}", self.seat))
    }

    /// Returns the API subject for stream info.
    #[must_use]
    pub fn inspect(&self) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.INFO.{STREAM}{}", self.seat))
    }

    /// Returns the API subject for deleting the stream, which releases the seat.
    #[must_use]
    pub fn remove(&self) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.DELETE.{STREAM}{}", self.seat))
    }
}

/// A NATS account of the mesh (protocol §4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Account {
    /// BUS: the streams and the controller.
    Bus,
    /// EDGE: all other users.
    Edge,
    /// The single account of an unsplit mesh.
    Whole,
}

/// An export between the two accounts of a split mesh (protocol §4).
///
/// ```
/// use mesh_core::subject::Subject;
/// use mesh_core::topology::Passage;
///
/// let crosses = |text: &str| Subject::new(text).map(|subject| Passage::is_to_bus(&subject));
/// assert!(crosses("mesh.events.mail.sent")?);
/// assert!(!crosses("mesh.tools.mail.send")?);
/// # Ok::<(), mesh_core::subject::SubjectError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Passage {
    /// A service export, for publications from EDGE to BUS.
    Service(Filter),
    /// A stream export, for deliveries from BUS to EDGE.
    Stream(Filter),
}

/// The services other than acknowledgements. `mesh.control.enrol` and `mesh.control.built` use a
/// wildcard, because relayed messages pass a literal import but not a wildcard one.
const SERVICES: [&str; 4] =
    ["mesh.events.*.>", "mesh.control.*.report", "mesh.control.*", "mesh.control.*.alive"];

/// The streams with consumers in EDGE.
const READ: [StreamName; 3] = [StreamName::Events, StreamName::Nodes, StreamName::Builds];

impl Passage {
    /// Returns all exports in configuration order.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let fixed = |text: String| Filter::from_checked(text);
        let services = SERVICES.iter().map(|text| (*text).to_owned());
        let acks = READ.map(|stream| format!("$JS.ACK.{stream}.>"));
        let new_acks = READ.map(|stream| format!("$JS.ACK.*.*.{stream}.>"));
        let services = services.chain(acks).chain(new_acks).map(fixed).map(Self::Service);
        let deliveries = READ.map(|stream| format!("mesh.deliver.{stream}.*"));
        services.chain(deliveries.into_iter().map(fixed).map(Self::Stream)).collect()
    }

    /// Returns `true` if publishing `subject` in EDGE reaches BUS.
    #[must_use]
    pub fn is_to_bus(subject: &Subject) -> bool {
        Self::all().iter().any(|passage| match passage {
            Self::Service(filter) => filter.matches(subject),
            Self::Stream(_) => false,
        })
    }

    /// Returns `true` if publishing `subject` in BUS reaches EDGE.
    #[must_use]
    pub fn is_to_edge(subject: &Subject) -> bool {
        Self::all().iter().any(|passage| match passage {
            Self::Stream(filter) => filter.matches(subject),
            Self::Service(_) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Topology;

    #[test]
    fn notices_round_trip_and_event_notices_are_stored() {
        let topology = Topology::new();
        let subjects = &topology.stream(StreamName::Advisories).unwrap().subjects;
        for stream in StreamName::ALL {
            for kind in AdvisoryKind::ALL {
                let consumer = ConsumerRef::new(stream, ConsumerName::new("n1_mail").unwrap());
                let notice = Advisory { kind, consumer };
                let subject = notice.to_subject();
                assert_eq!(Advisory::parse(&subject), Ok(notice));
                let taken = subjects.iter().any(|filter| filter.matches(&subject));
                assert_eq!(taken, stream == StreamName::Events, "{subject}");
            }
        }
    }

    #[test]
    fn other_subjects_are_not_notices() {
        for text in [
            "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS",
            "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.n1_mail.x",
            "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.ORDERS.n1_mail",
            "$JS.EVENT.ADVISORY.CONSUMER.DELETED.EVENTS.n1_mail",
            "$JS.EVENT.ADVISORY.STREAM.MAX_DELIVERIES.EVENTS.n1_mail",
        ] {
            let subject = Subject::new(text).unwrap();
            assert_eq!(Advisory::parse(&subject), Err(AddressError::NotANotice), "{text}");
        }
    }

    #[test]
    fn tools_asks_answers_and_api_subjects_are_not_remapped() {
        let subject = |text: &str| Subject::new(text).unwrap();
        for text in [
            "mesh.control.enrol",
            "mesh.control.built",
            "mesh.control.n1.alive",
            "$JS.ACK.NODES.n1.1.1.1.1.0",
            "$JS.ACK._.hash.EVENTS.n1_mail.1.1.1.1.0.x",
        ] {
            assert!(Passage::is_to_bus(&subject(text)), "{text}");
            assert!(!Passage::is_to_edge(&subject(text)), "{text}");
        }
        for text in [
            "mesh.tools.mail.send",
            "mesh.ask.n1.credential",
            "mesh.events.dead",
            "mesh.replay.n1_mail.shop.sold",
            "mesh.node.n1.declare",
            "mesh.build.request",
            "$JS.API.STREAM.DELETE.EVENTS",
            "$JS.ACK.CONTROL.controller.1.1.1.1.0",
            "_INBOX.mail.n1.shop.00",
        ] {
            assert!(!Passage::is_to_bus(&subject(text)), "{text}");
            assert!(!Passage::is_to_edge(&subject(text)), "{text}");
        }
        assert!(Passage::is_to_edge(&subject("mesh.deliver.NODES.n1")));
        assert!(!Passage::is_to_edge(&subject("mesh.deliver.CONTROL.controller")));
    }
}
