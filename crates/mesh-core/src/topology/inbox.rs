//! Inboxes, reply addresses and delivery subjects (protocol §4).

use std::fmt;

use super::subject::{Shape, shape};
use super::{ConsumerRef, StreamName};
use crate::catalog;
use crate::identity::{Principal, Responder};
use crate::name::{ConsumerName, ModuleName};
use crate::permissions::Rule;
use crate::port::QueueGroup;
use crate::provision::is_reserved_tool;
use crate::subject::{Filter, Subject};
use crate::text::parse_hex;

/// The error returned for an invalid address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// Not of the form `_INBOX.<kind>.<name>.<responder>.<random>`.
    #[error("not a reply address")]
    NotAReply,
    /// A reply address that names another responder.
    #[error("the reply address names another responder")]
    WrongResponder,
    /// A reply address of a caller that may not make this request.
    #[error("the reply address belongs to a caller that may not make this request")]
    WrongCaller,
    /// Not `$JS.ACK.…` in either form.
    #[error("not an acknowledgement address")]
    NotAnAck,
    /// Not a known kind of inbox address.
    #[error("not a mesh inbox address")]
    NotAnInbox,
    /// Not an advisory for a mesh consumer.
    #[error("not an advisory for a mesh consumer")]
    NotAnAdvisory,
    /// Not `mesh.deliver.<stream>.<consumer>`.
    #[error("not a delivery subject")]
    NotADelivery,
}

/// A principal's private inbox: `_INBOX.<kind>.<node or name>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inbox(String);

impl Inbox {
    /// Returns the inbox of `principal`.
    #[must_use]
    pub fn for_principal(principal: &Principal) -> Self {
        let (kind, name) = principal.inbox_tokens();
        Self(format!("_INBOX.{kind}.{name}"))
    }

    /// Returns the filter for the whole inbox.
    #[must_use]
    pub fn filter(&self) -> Filter {
        Filter::from_checked(format!("{}.>", self.0))
    }

    /// Returns the reply address for one request to `responder`. `random` makes it unguessable.
    #[must_use]
    pub fn reply(&self, responder: &Responder, random: u128) -> Subject {
        Subject::from_checked(format!("{}.{}.{random:032x}", self.0, responder.as_str()))
    }

    /// Returns an address for a publish acknowledgement or an API reply.
    #[must_use]
    pub fn confirmation(&self, random: u128) -> Subject {
        Subject::from_checked(format!("{}.ack.{random:032x}", self.0))
    }

    /// Returns an echo address, to which the inbox's owner publishes a message for itself. When
    /// that message arrives, the server has processed the owner's earlier messages.
    #[must_use]
    pub fn echo(&self, random: u128) -> Subject {
        Subject::from_checked(format!("{}.echo.{random:032x}", self.0))
    }

    /// Returns `true` for a [`confirmation`](Self::confirmation) or an [`echo`](Self::echo)
    /// address. Receivers must not reply to these.
    ///
    /// ```
    /// use mesh_core::subject::Subject;
    /// use mesh_core::topology::Inbox;
    ///
    /// assert!(Inbox::is_transport_address(&Subject::new("_INBOX.mail.n1.echo.0a")?));
    /// assert!(!Inbox::is_transport_address(&Subject::new("_INBOX.mail.n1.vault.0a")?));
    /// # Ok::<(), mesh_core::subject::SubjectError>(())
    /// ```
    #[must_use]
    pub fn is_transport_address(reply: &Subject) -> bool {
        let mut tokens = reply.tokens();
        tokens.next() == Some("_INBOX") && matches!(tokens.nth(2), Some("ack" | "echo"))
    }

    /// Returns `true` for a reply address reserved for the broker. A reply there would acknowledge
    /// a message or reach another account (protocol §4).
    ///
    /// ```
    /// use mesh_core::subject::Subject;
    /// use mesh_core::topology::Inbox;
    ///
    /// assert!(Inbox::is_reserved_reply(&Subject::new("$JS.ACK.EVENTS.n1_mail.1.1.1.0.0")?));
    /// assert!(!Inbox::is_reserved_reply(&Subject::new("_INBOX.mail.n1.vault.0a")?));
    /// # Ok::<(), mesh_core::subject::SubjectError>(())
    /// ```
    #[must_use]
    pub fn is_reserved_reply(reply: &Subject) -> bool {
        ["$JS.ACK.", "_R_."].iter().any(|prefix| reply.as_str().starts_with(prefix))
            || Self::is_cluster_gateway_subject(reply)
    }

    /// Returns `true` for a subject reserved for gateways between NATS clusters.
    #[must_use]
    pub(crate) fn is_cluster_gateway_subject(subject: &Subject) -> bool {
        ["_GR_.", "$GR."].iter().any(|prefix| subject.as_str().starts_with(prefix))
    }

    /// Returns the filter for all echo addresses.
    #[must_use]
    pub fn echo_filter(&self) -> Filter {
        Filter::from_checked(format!("{}.echo.>", self.0))
    }
}

impl fmt::Display for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A validated reply address: `_INBOX.<kind>.<node or name>.<responder>.<random>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplyAddress(Subject);

impl ReplyAddress {
    /// Checks that `reply` is an inbox address for `responder`. The reply to a node's request must
    /// go to that node's host, the reply to a provisioning call to the controller, and the
    /// catalogue's reply to a person. The address does not authenticate the caller.
    ///
    /// # Errors
    /// Returns [`AddressError::NotAReply`], [`AddressError::WrongResponder`] or
    /// [`AddressError::WrongCaller`].
    pub fn check(
        request: &Subject,
        reply: &Subject,
        responder: &Responder,
    ) -> Result<Self, AddressError> {
        let (caller, name, responder_token) =
            split_reply(reply.as_str()).ok_or(AddressError::NotAReply)?;
        if responder_token != responder.as_str() {
            return Err(AddressError::WrongResponder);
        }
        let is_authorised = match shape(request.as_str()) {
            Some(Shape::Ask(node, _)) => caller == "host" && name == node,
            Some(Shape::Tool(_, tool)) if is_reserved_tool(tool) => caller == "controller",
            Some(Shape::Tool(catalog::MODULE, _)) => caller == "person",
            _ => true,
        };
        if !is_authorised {
            return Err(AddressError::WrongCaller);
        }
        Ok(Self(reply.clone()))
    }

    /// Returns the filter for all addresses to which `responder` may reply.
    #[must_use]
    pub fn filter(responder: &Responder) -> Filter {
        Filter::from_checked(format!("_INBOX.*.*.{}.>", responder.as_str()))
    }

    /// Returns the address.
    #[must_use]
    pub fn subject(&self) -> &Subject {
        &self.0
    }
}

/// Splits a reply address into the caller's kind, the caller's name and the responder.
fn split_reply(text: &str) -> Option<(&str, &str, &str)> {
    let (names, random) = text.split_at_checked(text.len().checked_sub(32)?)?;
    let hex = parse_hex(random, 32).is_some();
    let (caller, rest) = names.strip_prefix("_INBOX.")?.split_once('.')?;
    let (name, responder_token) = rest.strip_suffix('.')?.split_once('.')?;
    let valid_names = is_label(caller) && is_label(name) && !responder_token.contains('.');
    (hex && valid_names && !matches!(responder_token, "ack" | "echo")).then_some((
        caller,
        name,
        responder_token,
    ))
}

fn is_label(token: &str) -> bool {
    !token.is_empty()
        && token.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

/// The delivery subject of a durable consumer: `mesh.deliver.<stream>.<consumer>`.
///
/// A push consumer delivers to this subject. The reply address of a pull request has further tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliverySubject(ConsumerRef);

impl DeliverySubject {
    /// Returns the delivery subject of `consumer`.
    #[must_use]
    pub fn new(consumer: ConsumerRef) -> Self {
        Self(consumer)
    }

    /// Parses a delivery subject, or the reply address of a pull.
    ///
    /// # Errors
    /// Returns [`AddressError::NotADelivery`] for any other subject.
    pub fn parse(subject: &Subject) -> Result<Self, AddressError> {
        let rest = subject.as_str().strip_prefix("mesh.deliver.");
        let parsed = rest.and_then(|rest| rest.split_once('.')).and_then(|(stream, consumer)| {
            let stream = StreamName::from_name(stream)?;
            let consumer = if stream.is_pulled() { consumer.split('.').next()? } else { consumer };
            Some(ConsumerRef::new(stream, ConsumerName::new(consumer).ok()?))
        });
        parsed.map(Self).ok_or(AddressError::NotADelivery)
    }

    /// Returns the subscribe permission that a subscriber of the consumer needs. A push consumer
    /// that is [`shared`](super::ConsumerConfig::shared) requires its queue group.
    #[must_use]
    pub fn rule(&self, shared: bool) -> Rule {
        if self.0.stream.is_pulled() {
            return Filter::from_checked(format!("{}.>", self.to_subject())).into();
        }
        let group = shared.then(|| QueueGroup::for_consumer(&self.0.consumer));
        Rule { filter: self.to_subject().into(), group }
    }

    /// Returns the consumer.
    #[must_use]
    pub fn consumer(&self) -> &ConsumerRef {
        &self.0
    }

    /// Converts to a subject.
    #[must_use]
    pub fn to_subject(&self) -> Subject {
        let ConsumerRef { stream, consumer } = &self.0;
        Subject::from_checked(format!("mesh.deliver.{stream}.{consumer}"))
    }
}

/// Returns the filter for the JetStream API, which [`Administration`](crate::port::Administration)
/// requires and only the controller may use (protocol §4).
#[must_use]
pub fn api_filter() -> Filter {
    Filter::from_checked("$JS.API.>".to_owned())
}

/// A parsed inbox address (protocol §4, §6).
///
/// ```
/// use mesh_core::subject::Subject;
/// use mesh_core::topology::{InboxAddress, InboxPurpose};
///
/// let text = "_INBOX.mail.n1.vault.0000000000000000000000000000002a";
/// let address = InboxAddress::parse(&Subject::new(text)?)?;
/// assert_eq!(address.owner.to_string(), "module mail on n1");
/// let InboxPurpose::Reply { responder, random } = address.purpose else { unreachable!() };
/// assert_eq!((responder.as_str(), random), ("vault", 42));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InboxAddress {
    /// The owner of the inbox.
    pub owner: Principal,
    /// The purpose of an inbox address.
    pub purpose: InboxPurpose,
}

/// The purpose of an inbox address.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum InboxPurpose {
    /// A reply to one request: `….<responder>.<32 hex digits>`.
    Reply {
        /// The only party allowed to reply.
        responder: Responder,
        /// The random suffix.
        random: u128,
    },
    /// A publish acknowledgement or API reply: `….ack.<32 hex digits>`, or `….ack` for an
    /// enrolment.
    Confirmation {
        /// The random suffix, absent for an enrolment.
        random: Option<u128>,
    },
    /// A message from the owner to itself: `….echo.<32 hex digits>`.
    Echo {
        /// The random suffix.
        random: u128,
    },
    /// The reply to an enrolment: `_INBOX.enrol.<token id>.reply`.
    EnrolmentReply,
}

impl InboxAddress {
    /// Parses an address created by [`Inbox`].
    ///
    /// # Errors
    /// Returns [`AddressError::NotAnInbox`] for any other subject.
    pub fn parse(subject: &Subject) -> Result<Self, AddressError> {
        Self::try_parse(subject).ok_or(AddressError::NotAnInbox)
    }

    fn try_parse(subject: &Subject) -> Option<Self> {
        let mut tokens = subject.as_str().strip_prefix("_INBOX.")?.split('.');
        let owner = Principal::from_inbox_tokens(tokens.next()?, tokens.next()?)?;
        let purpose_token = tokens.next()?;
        let random = tokens.next();
        if tokens.next().is_some() {
            return None;
        }
        let hex = |text| parse_hex(text, 32);
        let is_enrolment = matches!(owner, Principal::Enrolment { .. });
        let purpose = match (purpose_token, random) {
            ("reply", None) if is_enrolment => InboxPurpose::EnrolmentReply,
            ("ack", None) if is_enrolment => InboxPurpose::Confirmation { random: None },
            ("ack", Some(random)) => InboxPurpose::Confirmation { random: Some(hex(random)?) },
            ("echo", Some(random)) => InboxPurpose::Echo { random: hex(random)? },
            ("controller", Some(random)) => {
                InboxPurpose::Reply { responder: Responder::Controller, random: hex(random)? }
            }
            (module, Some(random)) => {
                let responder = Responder::Module(ModuleName::new(module).ok()?);
                InboxPurpose::Reply { responder, random: hex(random)? }
            }
            (_, None) => return None,
        };
        Some(Self { owner, purpose })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::{InstanceName, NodeName, PersonName, TokenId};

    fn parse(text: &str) -> Result<InboxAddress, AddressError> {
        InboxAddress::parse(&Subject::new(text).unwrap())
    }

    fn principals() -> Vec<Principal> {
        let node = || NodeName::new("n1").unwrap();
        let instance = || InstanceName::new("c1").unwrap();
        vec![
            Principal::Module { node: node(), module: ModuleName::new("mail").unwrap() },
            Principal::Host { node: node() },
            Principal::Builder { node: node() },
            Principal::Person { name: PersonName::new("ann").unwrap() },
            Principal::Controller { name: instance() },
            Principal::Enrolment { token: TokenId::new("t1").unwrap() },
            Principal::Gateway { name: instance() },
        ]
    }

    #[test]
    fn inbox_addresses_round_trip() {
        let vault = Responder::Module(ModuleName::new("vault").unwrap());
        for owner in principals() {
            let inbox = Inbox::for_principal(&owner);
            let tool = Subject::new("mesh.tools.vault.open").unwrap();
            assert!(ReplyAddress::check(&tool, &inbox.reply(&vault, 9), &vault).is_ok());
            let cases = [
                (
                    inbox.reply(&vault, 7),
                    InboxPurpose::Reply { responder: vault.clone(), random: 7 },
                ),
                (
                    inbox.reply(&Responder::Controller, u128::MAX),
                    InboxPurpose::Reply { responder: Responder::Controller, random: u128::MAX },
                ),
                (inbox.confirmation(0), InboxPurpose::Confirmation { random: Some(0) }),
                (inbox.echo(1), InboxPurpose::Echo { random: 1 }),
            ];
            for (subject, purpose) in cases {
                let parsed = InboxAddress::parse(&subject).unwrap();
                assert_eq!(parsed, InboxAddress { owner: owner.clone(), purpose }, "{subject}");
                assert_eq!(
                    Inbox::is_transport_address(&subject),
                    !matches!(parsed.purpose, InboxPurpose::Reply { .. })
                );
            }
        }
    }

    #[test]
    fn enrolment_has_two_fixed_addresses() {
        let token = TokenId::new("t1").unwrap();
        for (text, purpose) in [
            ("_INBOX.enrol.t1.reply", InboxPurpose::EnrolmentReply),
            ("_INBOX.enrol.t1.ack", InboxPurpose::Confirmation { random: None }),
        ] {
            let owner = Principal::Enrolment { token: token.clone() };
            assert_eq!(parse(text), Ok(InboxAddress { owner, purpose }));
        }
        assert!(parse("_INBOX.mail.n1.reply").is_err());
        assert!(parse("_INBOX.mail.n1.ack").is_err());
    }

    #[test]
    fn other_subjects_are_not_inbox_addresses() {
        for text in [
            "_INBOX.mail",
            "_INBOX.mail.n1",
            "_INBOX.mail.n1.vault",
            "_INBOX.mail.n1.vault.0a",
            "_INBOX.mail.n1.vault.0000000000000000000000000000002A",
            "_INBOX.mail.n1.vault.+000000000000000000000000000002a",
            "_INBOX.mail.n1.vault.0000000000000000000000000000002a.x",
            "_INBOX.Mail.n1.vault.0000000000000000000000000000002a",
            "_INBOX.mail.n1.person.0000000000000000000000000000002a",
            "_INBOX.jBkPOv0QHTDDN2GDHRmdcV",
            "mesh.tools.mail.send",
        ] {
            assert_eq!(parse(text), Err(AddressError::NotAnInbox), "{text}");
        }
    }
}
