//! The outcomes of inspecting a stream or consumer that do not end the inspection of the bus.

use mesh_core::port::{ErrorKind, TransportError};

/// What the broker has said about a stream or consumer. Only AMQP gives the last two.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reading<T> {
    Found(T),
    Missing,
    /// The broker keeps no such state.
    Unsupported,
    /// The queue exists, but its node is down or it has no leader. The status has an alarm for that.
    Unanswered,
}

impl<T> Reading<T> {
    pub(super) fn of(result: Result<Option<T>, TransportError>) -> Result<Self, TransportError> {
        match result {
            Ok(state) => Ok(state.map_or(Self::Missing, Self::Found)),
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(Self::Unsupported),
            Err(error) if error.kind() == ErrorKind::Unavailable => Ok(Self::Unanswered),
            Err(error) => Err(error),
        }
    }

    pub(super) fn found(self) -> Option<T> {
        match self {
            Self::Found(state) => Some(state),
            Self::Missing | Self::Unsupported | Self::Unanswered => None,
        }
    }
}
