//! NATS-specific subjects: acknowledgements, advisories, buckets, seats and account exports.

use super::{AddressError, ConsumerRef, StreamName};
use crate::dead_letter::FailureRecord;
use crate::name::{ConsumerName, SeatName};
use crate::store::{BucketName, StoreKey};
use crate::subject::{Filter, Subject};

/// A JetStream acknowledgement address, in either of the two forms described at
/// [`parse`](Self::parse).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AckAddress {
    /// The consumer of the delivery.
    pub consumer: ConsumerRef,
    /// The delivery count, starting at 1.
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
        Self::try_parse(subject).ok_or(AddressError::NotAnAck)
    }

    fn try_parse(subject: &Subject) -> Option<Self> {
        let rest = subject.as_str().strip_prefix(ACK)?;
        let tokens = rest.split('.').count();
        let mut names = rest.split('.').skip(if tokens == V1_TOKENS { 0 } else { 2 });
        let consumer = ConsumerRef::new(
            StreamName::from_name(names.next()?)?,
            ConsumerName::new(names.next()?).ok()?,
        );
        let AckMetadata { delivered, stream_sequence, consumer_sequence, pending, .. } =
            AckPrefix::new(&consumer).parse(subject.as_str())?;
        Some(Self { consumer, delivered, stream_sequence, consumer_sequence, pending })
    }

    /// Formats the address in the first form, without a domain and an account hash. `time` is in
    /// Unix nanoseconds.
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
/// The number of tokens after `$JS.ACK.` in an address without a domain and an account hash.
const V1_TOKENS: usize = 7;

/// The prefix of one consumer's acknowledgement addresses, used to reject forged deliveries
/// (protocol §4).
///
/// ```
/// use mesh_core::name::ConsumerName;
/// use mesh_core::topology::{AckPrefix, ConsumerRef, StreamName};
///
/// let mail = ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_mail")?);
/// let prefix = AckPrefix::new(&mail);
/// let metadata = prefix.parse("$JS.ACK.EVENTS.n1_mail.2.17.9.1700000000000000000.0").unwrap();
/// assert_eq!((metadata.delivered, metadata.stream_sequence), (2, 17));
/// assert!(prefix.parse("$JS.ACK.EVENTS.n1_crm.2.17.9.1700000000000000000.0").is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AckPrefix(String);

/// The delivery metadata in an acknowledgement address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckMetadata {
    /// The delivery count, starting at 1.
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
    /// Returns the prefix for `consumer`.
    #[must_use]
    pub fn new(consumer: &ConsumerRef) -> Self {
        let ConsumerRef { stream, consumer } = consumer;
        Self(format!("{stream}.{consumer}."))
    }

    /// Returns an address for probing whether the consumer exists. It names the highest possible
    /// stream sequence, so it cannot acknowledge a real message. Sequence 0 would not work, because
    /// the server ignores it.
    #[must_use]
    pub fn probe_address(&self) -> Subject {
        self.address(i64::MAX.cast_unsigned())
    }

    /// Returns an address that settles the message with this stream sequence, without its delivery.
    #[must_use]
    pub fn address(&self, sequence: u64) -> Subject {
        Subject::from_checked(format!("{ACK}{}1.{sequence}.0.0.0", self.0))
    }

    /// Parses `address` in either form if it belongs to this consumer.
    #[must_use]
    pub fn parse(&self, address: &str) -> Option<AckMetadata> {
        let rest = address.strip_prefix(ACK)?;
        // The second form has a domain and an account hash before the names. The number of
        // remaining tokens makes the two forms unambiguous.
        let first = rest.strip_prefix(self.0.as_str()).and_then(|rest| parse_metadata(rest, false));
        first.or_else(|| {
            let (_domain, rest) = rest.split_once('.')?;
            let (_hash, rest) = rest.split_once('.')?;
            parse_metadata(rest.strip_prefix(self.0.as_str())?, true)
        })
    }
}

/// Parses `<delivered>.<sseq>.<cseq>.<time>.<pending>`. `allow_extra` allows further tokens.
fn parse_metadata(text: &str, allow_extra: bool) -> Option<AckMetadata> {
    let mut tokens = text.split('.');
    let mut number = || tokens.next()?.parse::<u64>().ok();
    let delivered = number()?;
    let stream_sequence = number()?;
    let consumer_sequence = number()?;
    let time = number()?;
    let pending = number()?;
    let rest = tokens.next();
    let complete =
        if allow_extra { rest.is_none_or(|token| !token.is_empty()) } else { rest.is_none() };
    complete.then_some(AckMetadata { delivered, stream_sequence, consumer_sequence, time, pending })
}

/// The subjects to which a subscriber of an event consumer sends requests (protocol §4).
///
/// ```
/// use mesh_core::topology::PullSubjects;
///
/// let subjects = PullSubjects::new(&"n1_mail".parse()?);
/// assert_eq!(subjects.next.as_str(), "$JS.API.CONSUMER.MSG.NEXT.EVENTS.n1_mail");
/// assert_eq!(subjects.imported_info.as_str(), "mesh.info.n1_mail");
/// # Ok::<(), mesh_core::name::NameError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PullSubjects {
    /// Pulls events.
    pub next: Subject,
    /// Reads the consumer's settings and state, in the account that holds the streams.
    pub info: Subject,
    /// Replaces `info` in EDGE, where the server itself would answer that JetStream is disabled.
    pub imported_info: Subject,
}

impl PullSubjects {
    const NEXT: &str = "$JS.API.CONSUMER.MSG.NEXT.EVENTS";
    const INFO: &str = "$JS.API.CONSUMER.INFO.EVENTS";
    const IMPORTED_INFO: &str = "mesh.info";

    /// Returns the subjects of `consumer`.
    #[must_use]
    pub fn new(consumer: &ConsumerName) -> Self {
        let subject = |prefix| Subject::from_checked(format!("{prefix}.{consumer}"));
        Self {
            next: subject(Self::NEXT),
            info: subject(Self::INFO),
            imported_info: subject(Self::IMPORTED_INFO),
        }
    }
}

/// The subject of a dead-letter advisory: `$JS.EVENT.ADVISORY.CONSUMER.<kind>.<stream>.<consumer>`.
/// Trust the consumer in the subject, not the one in the body.
///
/// ```
/// use mesh_core::subject::Subject;
/// use mesh_core::topology::{Advisory, AdvisoryKind};
///
/// let text = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.n1_mail";
/// let advisory = Advisory::parse(&Subject::new(text)?)?;
/// assert_eq!(advisory.kind, AdvisoryKind::MaxDeliveries);
/// assert_eq!(advisory.consumer.to_string(), "EVENTS/n1_mail");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advisory {
    /// The cause of the advisory.
    pub kind: AdvisoryKind,
    /// The consumer of the delivery.
    pub consumer: ConsumerRef,
}

/// The cause of an advisory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AdvisoryKind {
    /// The delivery limit was reached.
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
    /// Returns [`AddressError::NotAnAdvisory`] for any other subject.
    pub fn parse(subject: &Subject) -> Result<Self, AddressError> {
        Self::try_parse(subject).ok_or(AddressError::NotAnAdvisory)
    }

    fn try_parse(subject: &Subject) -> Option<Self> {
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
        let kind = self.kind.as_str();
        let ConsumerRef { stream, consumer } = &self.consumer;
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
/// let bucket = BucketAddress::new(BucketName::new("leases")?);
/// assert_eq!(bucket.stream(), "KV_leases");
/// let key = StoreKey::new("a.1")?;
/// assert_eq!(bucket.entry(&key).as_str(), "$KV.leases.a.1");
/// assert_eq!(bucket.changes().as_str(), "mesh.state.leases.>");
/// assert_eq!(bucket.key_from_change("mesh.state.leases.a.1"), Some(key));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketAddress {
    bucket: BucketName,
}

impl BucketAddress {
    /// Returns the subjects of `bucket`.
    #[must_use]
    pub const fn new(bucket: BucketName) -> Self {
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
    pub fn key_from_change(&self, subject: &str) -> Option<StoreKey> {
        self.key("mesh.state.", subject)
    }

    /// Extracts the key from a subject in [`entries`](Self::entries).
    #[must_use]
    pub fn key_from_entry(&self, subject: &str) -> Option<StoreKey> {
        self.key("$KV.", subject)
    }

    /// Returns the API subject for stream info.
    #[must_use]
    pub fn info_subject(&self) -> Subject {
        self.api("INFO")
    }

    /// Returns the API subject for reading a message from the stream's leader.
    #[must_use]
    pub fn get_subject(&self) -> Subject {
        self.api("MSG.GET")
    }

    /// Returns the API subject for creating the stream.
    #[must_use]
    pub fn create_subject(&self) -> Subject {
        self.api("CREATE")
    }

    fn api(&self, verb: &str) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.{verb}.KV_{}", self.bucket))
    }

    fn key(&self, prefix: &str, subject: &str) -> Option<StoreKey> {
        let rest = subject.strip_prefix(prefix)?.strip_prefix(self.bucket.as_str())?;
        StoreKey::new(rest.strip_prefix('.')?).ok()
    }
}

/// The NATS subjects of a seat. The holder is stored in the description of an empty stream.
///
/// A seat is claimed by creating its stream. A competing claim fails, because the server refuses to
/// create the same stream with a different description.
///
/// ```
/// use mesh_core::name::SeatName;
/// use mesh_core::topology::SeatAddress;
///
/// let seat = SeatAddress::new(SeatName::broker());
/// assert_eq!(seat.stream(), "SEAT_mesh-broker");
/// assert_eq!(SeatAddress::from_stream_name("SEAT_mesh-broker"), Some(seat));
/// # Ok::<(), mesh_core::name::NameError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeatAddress {
    seat: SeatName,
}

const SEAT_STREAM_PREFIX: &str = "SEAT_";

impl SeatAddress {
    /// Returns the subjects of `seat`.
    #[must_use]
    pub const fn new(seat: SeatName) -> Self {
        Self { seat }
    }

    /// Returns the stream name.
    #[must_use]
    pub fn stream(&self) -> String {
        format!("{SEAT_STREAM_PREFIX}{}", self.seat)
    }

    /// Parses a seat's stream name.
    #[must_use]
    pub fn from_stream_name(name: &str) -> Option<Self> {
        Some(Self::new(SeatName::new(name.strip_prefix(SEAT_STREAM_PREFIX)?).ok()?))
    }

    /// Returns the stream's subject, to which no user may publish.
    #[must_use]
    pub fn subject(&self) -> Subject {
        Subject::from_checked(format!("mesh.seat.{}", self.seat))
    }

    /// Returns the API subject for creating the stream.
    #[must_use]
    pub fn create_subject(&self) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.CREATE.{SEAT_STREAM_PREFIX}{}", self.seat))
    }

    /// Returns the API subject for stream info.
    #[must_use]
    pub fn info_subject(&self) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.INFO.{SEAT_STREAM_PREFIX}{}", self.seat))
    }

    /// Returns the API subject for deleting the stream, which releases the seat.
    #[must_use]
    pub fn delete_subject(&self) -> Subject {
        Subject::from_checked(format!("$JS.API.STREAM.DELETE.{SEAT_STREAM_PREFIX}{}", self.seat))
    }
}

/// A NATS account of the mesh (protocol §4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Account {
    /// BUS: the streams and the controller.
    Bus,
    /// EDGE: all other users.
    Edge,
    /// The only account of a mesh that is not split into BUS and EDGE.
    Single,
}

/// An export between the NATS accounts BUS and EDGE (protocol §4).
///
/// ```
/// use mesh_core::subject::Subject;
/// use mesh_core::topology::Export;
///
/// let crosses = |text: &str| Subject::new(text).map(|subject| Export::reaches_bus(&subject));
/// assert!(crosses("mesh.events.mail.sent")?);
/// assert!(!crosses("mesh.tools.mail.send")?);
/// # Ok::<(), mesh_core::subject::SubjectError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Export {
    /// A service export, for publications from EDGE to BUS.
    Service(Filter),
    /// A service export that sends several responses to each request.
    StreamedService(Filter),
    /// A service export that EDGE imports under another subject.
    MappedService {
        /// The subject in BUS.
        subject: Filter,
        /// The subject in EDGE.
        to: Filter,
    },
    /// A stream export, for deliveries from BUS to EDGE.
    Stream(Filter),
}

/// The subjects of the service exports, other than acknowledgements. `mesh.control.enrol` and
/// `mesh.control.built` are exported together as `mesh.control.*`. An import without wildcards
/// would let a user redirect a message generated by the server, such as a publish acknowledgement,
/// into BUS (see `docs/security.md`).
const SERVICES: [&str; 5] = [
    "mesh.events.*.>",
    "mesh.control.*.report",
    "mesh.control.*",
    "mesh.control.*.alive",
    FailureRecord::SUBJECTS,
];

/// The streams with consumers in EDGE.
const EDGE_STREAMS: [StreamName; 3] = [StreamName::Events, StreamName::Nodes, StreamName::Builds];

impl Export {
    /// Returns all exports in configuration order.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let to_filter = |text: String| Filter::from_checked(text);
        let services = SERVICES.iter().map(|text| (*text).to_owned());
        let acks = EDGE_STREAMS.map(|stream| format!("$JS.ACK.{stream}.>"));
        let v2_acks = EDGE_STREAMS.map(|stream| format!("$JS.ACK.*.*.{stream}.>"));
        let services = services.chain(acks).chain(v2_acks).map(to_filter).map(Self::Service);
        let any_consumer = |prefix| to_filter(format!("{prefix}.*"));
        let pulls = [
            Self::StreamedService(any_consumer(PullSubjects::NEXT)),
            Self::MappedService {
                subject: any_consumer(PullSubjects::INFO),
                to: any_consumer(PullSubjects::IMPORTED_INFO),
            },
        ];
        let pushed = EDGE_STREAMS.into_iter().filter(|stream| !stream.is_pulled());
        let deliveries = pushed.map(|stream| to_filter(format!("mesh.deliver.{stream}.*")));
        services.chain(pulls).chain(deliveries.map(Self::Stream)).collect()
    }

    /// Returns the subject in EDGE of any kind of service, or `None` for a stream export.
    #[must_use]
    pub fn service(&self) -> Option<&Filter> {
        match self {
            Self::Service(filter) | Self::StreamedService(filter) => Some(filter),
            Self::MappedService { to, .. } => Some(to),
            Self::Stream(_) => None,
        }
    }

    /// Returns `true` if publishing `subject` in EDGE reaches BUS.
    #[must_use]
    pub fn reaches_bus(subject: &Subject) -> bool {
        Self::all().iter().filter_map(Self::service).any(|filter| filter.matches(subject))
    }

    /// Returns `true` if publishing `subject` in BUS reaches EDGE.
    #[must_use]
    pub fn reaches_edge(subject: &Subject) -> bool {
        Self::all().iter().any(|export| match export {
            Self::Stream(filter) => filter.matches(subject),
            _ => false,
        })
    }

    /// Returns the subject in EDGE on which the controller checks that the export works. No node,
    /// module or consumer has this subject.
    #[must_use]
    pub fn probe_subject(&self) -> Subject {
        let (Self::Service(filter)
        | Self::StreamedService(filter)
        | Self::MappedService { to: filter, .. }
        | Self::Stream(filter)) = self;
        Subject::from_checked(filter.as_str().replace(['*', '>'], "~probe"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Topology;

    #[test]
    fn advisories_round_trip_and_event_advisories_are_stored() {
        let topology = Topology::new();
        let subjects = &topology.stream(StreamName::Advisories).unwrap().subjects;
        for stream in StreamName::ALL {
            for kind in AdvisoryKind::ALL {
                let consumer = ConsumerRef::new(stream, ConsumerName::new("n1_mail").unwrap());
                let advisory = Advisory { kind, consumer };
                let subject = advisory.to_subject();
                assert_eq!(Advisory::parse(&subject), Ok(advisory));
                let is_stored = subjects.iter().any(|filter| filter.matches(&subject));
                assert_eq!(is_stored, stream == StreamName::Events, "{subject}");
            }
        }
    }

    #[test]
    fn other_subjects_are_not_advisories() {
        for text in [
            "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS",
            "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.n1_mail.x",
            "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.ORDERS.n1_mail",
            "$JS.EVENT.ADVISORY.CONSUMER.DELETED.EVENTS.n1_mail",
            "$JS.EVENT.ADVISORY.STREAM.MAX_DELIVERIES.EVENTS.n1_mail",
        ] {
            let subject = Subject::new(text).unwrap();
            assert_eq!(Advisory::parse(&subject), Err(AddressError::NotAnAdvisory), "{text}");
        }
    }

    #[test]
    fn only_exported_subjects_cross_accounts() {
        let subject = |text: &str| Subject::new(text).unwrap();
        for text in [
            "mesh.control.enrol",
            "mesh.control.built",
            "mesh.control.n1.alive",
            "mesh.failed.n1_mail",
            "$JS.ACK.NODES.n1.1.1.1.1.0",
            "$JS.ACK._.hash.EVENTS.n1_mail.1.1.1.1.0.x",
        ] {
            assert!(Export::reaches_bus(&subject(text)), "{text}");
            assert!(!Export::reaches_edge(&subject(text)), "{text}");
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
            assert!(!Export::reaches_bus(&subject(text)), "{text}");
            assert!(!Export::reaches_edge(&subject(text)), "{text}");
        }
        assert!(Export::reaches_edge(&subject("mesh.deliver.NODES.n1")));
        assert!(!Export::reaches_edge(&subject("mesh.deliver.CONTROL.controller")));
    }
}
