//! Conversions between mesh messages and async-nats messages.

use async_nats::HeaderMap;
use async_nats::message::OutboundMessage;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message, MessageParts, is_reserved};
use mesh_core::port::{ReceiveError, RefusalReason};
use mesh_core::subject::{Filter, Subject};

/// Converts a message that has passed [`Message::check`], so no header name is repeated.
pub(crate) fn to_nats(message: &Message) -> OutboundMessage {
    let mut headers = HeaderMap::new();
    // `insert` panics on an invalid name. Every valid `HeaderName` is also valid in async-nats.
    for (name, value) in message.headers().entries() {
        match name.as_static() {
            Some(name) => headers.insert(async_nats::HeaderName::from_static(name), value.as_str()),
            None => headers.insert(name.as_str(), value.as_str()),
        }
    }
    OutboundMessage {
        subject: message.subject().as_str().into(),
        reply: message.reply().map(|reply| reply.as_str().into()),
        payload: message.payload().clone(),
        headers: (!headers.is_empty()).then_some(headers),
    }
}

pub(crate) fn is_ack_subject(subject: &str) -> bool {
    subject.starts_with("$JS.ACK.")
}

/// Returns whether a consumer sent this message. A module can direct its pulls to any subject, so
/// other subscriptions must drop such a message (protocol §4).
pub(crate) fn is_delivery(message: &async_nats::Message) -> bool {
    message.reply.as_deref().is_some_and(is_ack_subject)
}

/// Converts the messages of one subscription.
#[derive(Default)]
pub(crate) struct Decoder {
    filter: Option<Filter>,
    /// Reused while consecutive messages have the same subject.
    last_subject: Option<Subject>,
}

impl Decoder {
    /// Returns a decoder that rejects subjects outside `filter`.
    pub(crate) fn for_filter(filter: &Filter) -> Self {
        Self { filter: Some(filter.clone()), last_subject: None }
    }

    pub(crate) fn decode(&mut self, message: async_nats::Message) -> Result<Message, ReceiveError> {
        if is_delivery(&message) {
            return Err(refused(&message.subject, RefusalReason::ForeignReply));
        }
        let malformed = || refused(&message.subject, RefusalReason::Malformed);
        let subject = match &self.last_subject {
            Some(last) if last.as_str() == message.subject.as_str() => last.clone(),
            _ => {
                let subject = Subject::new(message.subject.as_str()).map_err(|_| malformed())?;
                if self.filter.as_ref().is_some_and(|filter| !filter.matches(&subject)) {
                    return Err(malformed());
                }
                self.last_subject.insert(subject).clone()
            }
        };
        let reply = message.reply.as_deref().map(Subject::new).transpose();
        let reply = reply.map_err(|_| malformed())?;
        let map = message.headers.as_ref();
        let mut headers = Headers::with_capacity(map.map_or(0, HeaderMap::len));
        for (name, values) in map.into_iter().flat_map(HeaderMap::iter) {
            for value in values {
                append_header(&mut headers, name.as_ref(), value.as_str());
            }
        }
        Ok(MessageParts { subject, reply, headers, payload: message.payload }.into())
    }
}

/// Returns the error for a rejected message. A message with an invalid subject counts as lost.
pub(crate) fn refused(subject: &str, reason: RefusalReason) -> ReceiveError {
    match Subject::new(subject) {
        Ok(subject) => ReceiveError::Refused { subject, reason },
        Err(_) => ReceiveError::Lagged { lost: 1 },
    }
}

/// Appends a received header unless it is reserved for the broker or invalid. An invalid header must
/// not make the whole message unreadable.
pub(crate) fn append_header(headers: &mut Headers, name: &str, value: &str) {
    let name = match HeaderName::known(name) {
        Some(name) => Ok(name),
        None if is_reserved(name) => return,
        None => HeaderName::new(name.to_owned()),
    };
    match name.and_then(|name| Ok((HeaderValue::received(&name, value.to_owned())?, name))) {
        Ok((value, name)) => headers.append(name, value),
        Err(error) => tracing::debug!(%error, "skipped an invalid header"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// async-nats panics on an invalid header name and replaces line breaks in values.
    #[test]
    fn valid_headers_are_valid_in_async_nats() {
        for text in ('\0'..='\u{ff}').map(|c| format!("a{c}b")) {
            if HeaderName::new(text.clone()).is_ok() {
                assert!(text.parse::<async_nats::HeaderName>().is_ok(), "{text:?}");
            }
            if HeaderValue::new(text.clone()).is_ok() {
                assert!(text.parse::<async_nats::HeaderValue>().is_ok(), "{text:?}");
            }
        }
    }
}
