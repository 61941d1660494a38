//! Serde helpers that represent values by their `Display` text.

use std::fmt::Display;

use mesh_core::port::Resource;
use mesh_core::topology::{ConsumerRef, StreamName};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

/// The inverse of `Display`.
pub(super) trait FromText: Sized {
    fn from_text(text: &str) -> Option<Self>;
}

impl FromText for StreamName {
    fn from_text(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|stream| stream.as_str() == text)
    }
}

impl FromText for ConsumerRef {
    fn from_text(text: &str) -> Option<Self> {
        let (stream, consumer) = text.split_once('/')?;
        Some(Self::new(StreamName::from_text(stream)?, consumer.parse().ok()?))
    }
}

impl FromText for Resource {
    fn from_text(text: &str) -> Option<Self> {
        let stream = StreamName::from_text(text).map(Self::Stream);
        let consumer = ConsumerRef::from_text(text).map(Self::Consumer);
        stream.or(consumer).or_else(|| Some(Self::Other(text.to_owned())))
    }
}

pub(super) fn deserialize<'de, T: FromText, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::from_text(&String::deserialize(deserializer)?)
        .ok_or_else(|| D::Error::custom("invalid name"))
}

pub(super) fn serialize<S: Serializer>(
    value: &impl Display,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

pub(super) fn optional<S: Serializer>(
    value: &Option<impl Display>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value.as_ref().map(ToString::to_string).serialize(serializer)
}

pub(super) fn list<S: Serializer>(
    values: &[impl Display],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(values.iter().map(ToString::to_string))
}

pub(super) fn resources<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Resource>, D::Error> {
    let names = Vec::<String>::deserialize(deserializer)?;
    Ok(names.iter().filter_map(|name| Resource::from_text(name)).collect())
}
