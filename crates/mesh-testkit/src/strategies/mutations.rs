use proptest::prelude::*;
use proptest::sample::{Index, select};

/// Bytes that have a special meaning to parsers.
const SPECIAL_BYTES: &[u8] = b"\"\\{}[]:,./%*>#-+0e \n\0\x7f\x80\xc3\xed\xff";

/// One change to a byte string.
#[derive(Debug, Clone)]
enum Mutation {
    Flip(Index, u8),
    Overwrite(Index, u8),
    Insert(Index, u8),
    Remove(Index),
    Truncate(Index),
    Repeat(Index, Index),
}

fn mutation() -> impl Strategy<Value = Mutation> {
    let index = any::<Index>;
    let byte = || prop_oneof![3 => select(SPECIAL_BYTES), 1 => any::<u8>()];
    prop_oneof![
        3 => (index(), 0..8_u8).prop_map(|(position, bit)| Mutation::Flip(position, bit)),
        3 => (index(), byte()).prop_map(|(position, byte)| Mutation::Overwrite(position, byte)),
        3 => (index(), byte()).prop_map(|(position, byte)| Mutation::Insert(position, byte)),
        2 => index().prop_map(Mutation::Remove),
        1 => index().prop_map(Mutation::Truncate),
        1 => (index(), index()).prop_map(|(from, to)| Mutation::Repeat(from, to)),
    ]
}

/// Applies one to four mutations to the bytes of `input`. A mutation flips a bit, overwrites,
/// inserts or removes a byte, truncates the input, or repeats a range.
pub fn mutated_bytes(input: impl Strategy<Value = Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    (input, prop::collection::vec(mutation(), 1..=4)).prop_map(|(mut bytes, mutations)| {
        for mutation in mutations {
            apply(&mut bytes, &mutation);
        }
        bytes
    })
}

fn apply(bytes: &mut Vec<u8>, mutation: &Mutation) {
    if bytes.is_empty() {
        return;
    }
    let length = bytes.len();
    match mutation {
        Mutation::Flip(position, bit) => bytes[position.index(length)] ^= 1 << bit,
        Mutation::Overwrite(position, byte) => bytes[position.index(length)] = *byte,
        Mutation::Insert(position, byte) => bytes.insert(position.index(length + 1), *byte),
        Mutation::Remove(position) => drop(bytes.remove(position.index(length))),
        Mutation::Truncate(position) => bytes.truncate(position.index(length)),
        Mutation::Repeat(from, to) => {
            let from = from.index(length);
            let to = to.index(length);
            let range = bytes[from.min(to)..from.max(to)].to_vec();
            let position = from.max(to);
            bytes.splice(position..position, range);
        }
    }
}
