//! Proptest strategies that generate operations for model checking and differential testing.

use mesh_core::dead_letter::DeadLetterReason;
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use crate::adapter::differential::{
    CoreOperation, ExpectedLast, Operation, PublishMode, ResponderMode, Target,
};

fn event() -> impl Strategy<Value = Target> {
    prop_oneof![2 => Just(Target::Sold), 1 => Just(Target::Left)]
}

fn target() -> impl Strategy<Value = Target> {
    prop_oneof![8 => event(), 2 => Just(Target::Replay), 3 => Just(Target::Report), 2 => Just(Target::Declare)]
}

fn append(to: Target, restricted: bool) -> Operation {
    Operation::Append { to, id: None, last: None, restricted }
}

/// Generates operations on readers and deliveries. They work both against the model and when
/// comparing two brokers.
fn consumer_operation() -> impl Strategy<Value = Operation> {
    let reason = select(
        &[
            DeadLetterReason::Rejected,
            DeadLetterReason::Undecodable,
            DeadLetterReason::Unverifiable,
        ][..],
    );
    let delay = weighted(0.4, select(&[1_u8, 7, 40][..]));
    // Half of the operations select the oldest delivery, so that some messages use up their
    // deliveries.
    let held = || prop_oneof![Just(0), any::<u8>()];
    prop_oneof![
        7 => any::<u8>().prop_map(|consumer| Operation::Attach { consumer }),
        3 => any::<(u8, bool)>().prop_map(|(consumer, keep)| Operation::Detach { consumer, keep }),
        2 => any::<u8>().prop_map(|consumer| Operation::Close { consumer }),
        4 => held().prop_map(|held| Operation::Ack { held }),
        5 => (held(), delay).prop_map(|(held, delay)| Operation::Nak { held, delay }),
        2 => (held(), reason).prop_map(|(held, reason)| Operation::Terminate { held, reason }),
        1 => held().prop_map(|held| Operation::Progress { held }),
        2 => held().prop_map(|held| Operation::Drop { held }),
    ]
}

/// Generates up to `max` operations. Sometimes retires a consumer, and possibly recreates it later.
fn with_retirement(
    operation: impl Strategy<Value = Operation>,
    max: usize,
) -> impl Strategy<Value = Vec<Operation>> {
    let retirement = weighted(0.2, (any::<(Index, u8)>(), weighted(0.6, any::<Index>())));
    (vec(operation, 1..=max), retirement).prop_map(|(mut all, retirement)| {
        if let Some(((at, consumer), recreate)) = retirement {
            let at = at.index(all.len() + 1);
            all.insert(at, Operation::Retire { consumer });
            if let Some(later) = recreate {
                all.insert(at + 1 + later.index(all.len() - at), Operation::Assert);
            }
        }
        all
    })
}

/// Generates up to roughly `max` operations for [`model::check`](crate::adapter::model::check).
pub fn model_operations(max: usize) -> impl Strategy<Value = Vec<Operation>> {
    let to = select(&[Target::Sold, Target::Left, Target::Report][..]);
    let operation = prop_oneof![
        6 => (to, weighted(0.4, 0..3_u8))
            .prop_map(|(to, id)| Operation::Append { to, id, last: None, restricted: false }),
        13 => consumer_operation(),
        // Shorter and longer than the ack wait and the deduplication window.
        3 => select(&[1_u8, 7, 29, 61][..]).prop_map(|seconds| Operation::Advance { seconds }),
    ];
    with_retirement(operation, max)
}

fn differential_operation() -> impl Strategy<Value = Operation> {
    use ExpectedLast::{Current, Wrong, Zero};
    let last = weighted(0.2, select(&[Current, Current, Current, Zero, Wrong][..]));
    let rejected = prop_oneof![
        8 => event().prop_map(|to| append(to, true)),
        2 => Just(Operation::AppendOversized),
        2 => Just(Operation::AppendForged),
        1 => Just(append(Target::Unbound, false)),
        4 => any::<u8>().prop_map(|consumer| Operation::AttachForeign { consumer }),
    ];
    prop_oneof![
        12 => (target(), weighted(0.3, 0..3_u8), last)
            .prop_map(|(to, id, last)| Operation::Append { to, id, last, restricted: false }),
        2 => rejected,
        2 => prop_oneof![4 => event(), 1 => Just(Target::Report)].prop_map(|to| Operation::Publish { to }),
        1 => (target(), any::<Option<u8>>()).prop_map(|(from, sequence)| Operation::Read { from, sequence }),
        26 => consumer_operation(),
        2 => Just(Operation::Wait),
    ]
}

/// Generates up to roughly `max` operations for [`compare`](crate::adapter::differential::compare).
pub fn durable_operations(max: usize) -> impl Strategy<Value = Vec<Operation>> {
    with_retirement(differential_operation(), max)
}

/// Like [`durable_operations`], with one or two [`Operation::Expire`]. Each takes two seconds on a
/// real broker.
pub fn expiring_operations(max: usize) -> impl Strategy<Value = Vec<Operation>> {
    (vec(differential_operation(), 1..=max), vec(any::<Index>(), 1..=2)).prop_map(
        |(mut all, positions)| {
            for position in positions {
                all.insert(position.index(all.len() + 1), Operation::Expire);
            }
            all
        },
    )
}

/// Generates up to `max` operations for [`compare_core`](crate::adapter::differential::compare_core).
pub fn core_operations(max: usize) -> impl Strategy<Value = Vec<CoreOperation>> {
    use PublishMode::{Oversized, ReplyAndRequireReceiver, ReservedHeader, ReservedReply};
    let mode = prop_oneof![
        5 => Just(PublishMode::Plain),
        2 => Just(PublishMode::RequireReceiver),
        1 => Just(PublishMode::Reply),
        2 => select(&[ReplyAndRequireReceiver, ReservedReply, ReservedHeader, Oversized][..]),
    ];
    let reply = prop_oneof![
        2 => Just(ResponderMode::Reply),
        1 => select(&[ResponderMode::Ignore, ResponderMode::Late, ResponderMode::Oversized][..]),
    ];
    let index = any::<u8>;
    let operation = prop_oneof![
        8 => any::<(u8, u8, Option<u8>)>()
            .prop_map(|(by, filter, group)| CoreOperation::Subscribe { by, filter, group }),
        4 => (index(), index()).prop_map(|(by, tool)| CoreOperation::Serve { by, tool }),
        3 => index().prop_map(|open| CoreOperation::Drop { open }),
        14 => (index(), index(), mode).prop_map(|(by, to, mode)| CoreOperation::Publish { by, to, mode }),
        6 => (index(), index(), reply).prop_map(|(by, tool, reply)| CoreOperation::Request { by, tool, reply }),
        1 => index().prop_map(|by| CoreOperation::Close { by }),
        2 => index().prop_map(|by| CoreOperation::Reconnect { by }),
    ];
    vec(operation, 1..=max)
}
