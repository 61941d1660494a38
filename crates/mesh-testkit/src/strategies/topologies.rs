use mesh_core::topology::{ConsumerRef, StreamName};
use proptest::prelude::*;

use super::consumer_name;

/// Generates stream names.
fn stream_name() -> impl Strategy<Value = StreamName> {
    prop::sample::select(&StreamName::ALL[..])
}

/// Generates references to any consumer of any stream.
pub fn consumer_ref() -> impl Strategy<Value = ConsumerRef> {
    (stream_name(), consumer_name())
        .prop_map(|(stream, consumer)| ConsumerRef::new(stream, consumer))
}
