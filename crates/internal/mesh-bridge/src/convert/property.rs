//! The properties of a message, by their names in the AMQP specification.

use std::mem::take;

use lapin::BasicProperties;
use lapin::types::ShortString;

use crate::rabbitmq::short;

/// The longest expiration that RabbitMQ accepts, which is ten years.
const MAX_EXPIRATION_MS: u64 = 315_360_000_000;
const TEXT: &str = "at most 255 bytes, without NUL";

#[derive(Debug)]
pub(crate) struct Property {
    pub(crate) name: &'static str,
    expected: &'static str,
    get: fn(&BasicProperties) -> Option<String>,
    set: fn(&mut BasicProperties, &str) -> Option<()>,
}

#[derive(Debug, thiserror::Error)]
#[error("the property {} must be {}", .0.name, .0.expected)]
pub(crate) struct InvalidProperty(&'static Property);

macro_rules! properties {
    ($($name:literal: $get:ident, $set:ident, $parse:expr, $expected:expr;)*) => {
        &[$(Property {
            name: $name,
            expected: $expected,
            get: |all| all.$get().as_ref().map(ToString::to_string),
            set: |all, text| $parse(text).map(|value| *all = take(all).$set(value)),
        }),*]
    };
}

/// All properties but `delivery-mode`, which only tells the broker how to store a message.
pub(super) const PROPERTIES: &[Property] = properties! {
    "app-id": app_id, with_app_id, short, TEXT;
    "cluster-id": cluster_id, with_cluster_id, short, TEXT;
    "content-encoding": content_encoding, with_content_encoding, short, TEXT;
    "content-type": content_type, with_content_type, short, TEXT;
    "correlation-id": correlation_id, with_correlation_id, short, TEXT;
    "expiration": expiration, with_expiration, milliseconds, "milliseconds, up to ten years";
    "message-id": message_id, with_message_id, short, TEXT;
    "priority": priority, with_priority, number, "a number from 0 to 255";
    "reply-to": reply_to, with_reply_to, reply_address, "a queue's name";
    "timestamp": timestamp, with_timestamp, number, "whole seconds since 1970";
    "type": kind, with_type, short, TEXT;
    "user-id": user_id, with_user_id, short, TEXT;
};

impl Property {
    pub(crate) fn find(name: &str) -> Result<&'static Self, String> {
        PROPERTIES.iter().find(|property| property.name == name).ok_or_else(|| {
            let known = Vec::from_iter(PROPERTIES.iter().map(|property| property.name));
            format!("unknown property `{name}`, expected one of {}", known.join(", "))
        })
    }

    pub(super) fn get(&self, properties: &BasicProperties) -> Option<String> {
        (self.get)(properties)
    }

    pub(crate) fn set(
        &'static self,
        properties: &mut BasicProperties,
        text: &str,
    ) -> Result<(), InvalidProperty> {
        (self.set)(properties, text).ok_or(InvalidProperty(self))
    }
}

/// RabbitMQ refuses its name for direct replies from a channel that does not consume them.
fn reply_address(text: &str) -> Option<ShortString> {
    short(text).filter(|_| text != "amq.rabbitmq.reply-to")
}

fn number<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

fn milliseconds(text: &str) -> Option<ShortString> {
    short(&number::<u64>(text).filter(|it| *it <= MAX_EXPIRATION_MS)?.to_string())
}
