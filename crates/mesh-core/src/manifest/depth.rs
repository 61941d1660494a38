//! How deep a file is. toml limits brackets and the dots of a key, each by itself: together they are thousands
//! deep, and no stack holds who walks them.

use std::mem;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// How many lists and tables a value may lie in.
const MAX_DEPTH: usize = 128;

/// What is said of a file that had to be pruned.
pub(super) fn too_deep() -> String {
    format!("lists and tables lie in each other more than {MAX_DEPTH} deep")
}

/// Takes out all that lies deeper, and says where some of it stood.
pub(super) fn prune(table: &mut DeTable<'_>) -> Option<Range<usize>> {
    let mut deeper = Vec::new();
    table.iter_mut().for_each(|(_, value)| cut(value, 0, &mut deeper));
    let span = deeper.first().map(Spanned::span);
    // Piece by piece: to drop it is to walk it.
    while let Some(mut value) = deeper.pop() {
        cut(&mut value, 0, &mut deeper);
    }
    span
}

fn cut<'i>(value: &mut Spanned<DeValue<'i>>, depth: usize, deeper: &mut Vec<Spanned<DeValue<'i>>>) {
    if depth > MAX_DEPTH {
        let stand_in = Spanned::new(value.span(), DeValue::Boolean(true));
        deeper.push(mem::replace(value, stand_in));
        return;
    }
    let within = |inner| cut(inner, depth + 1, deeper);
    match value.get_mut() {
        DeValue::Table(table) => table.iter_mut().map(|(_, inner)| inner).for_each(within),
        DeValue::Array(items) => items.iter_mut().for_each(within),
        _ => {}
    }
}
