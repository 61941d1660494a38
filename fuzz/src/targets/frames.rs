//! Data that brokers send. The parsers are private, so the checks are in the transport crates.

use mesh_transport_amqp::fuzzing as amqp;
use mesh_transport_nats::fuzzing as nats;

/// The first byte selects the parser.
pub(super) fn frames(input: &[u8]) {
    let Some((selector, rest)) = input.split_first() else { return };
    match (selector % 5, rest) {
        (0, _) => amqp::content_header(rest),
        (1, _) => amqp::method(rest),
        (2, [read_size, frames @ ..]) => amqp::stream(frames, usize::from(*read_size) + 1),
        (3, _) => nats::header_block(rest),
        _ => nats::server_error(&String::from_utf8_lossy(rest)),
    }
}
