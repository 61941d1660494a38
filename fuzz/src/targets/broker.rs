//! Runs sequences of operations on the in-memory durable broker and compares it with the model.

use mesh_conformance::adapter::differential::Target;
use mesh_conformance::adapter::memory::DurableHarness;
use mesh_conformance::adapter::model::{self, Operation};
use mesh_core::dead_letter::DeadLetterReason;

/// Decodes every three bytes as one operation.
pub(super) fn broker(input: &[u8]) {
    let operations: Vec<Operation> = input.as_chunks().0.iter().take(80).map(operation).collect();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().expect("a runtime");
    let result = runtime.block_on(model::check(&DurableHarness, &operations));
    if let Err(difference) = result {
        panic!("{difference}\nin {operations:#?}");
    }
}

/// Decodes an operation from a selector and two arguments.
fn operation(&[selector, first, second]: &[u8; 3]) -> Operation {
    let delay = [None, Some(1), Some(7), Some(40)][usize::from(second % 4)];
    let id = (second % 5 < 3).then_some(second % 5);
    let to = [Target::Sold, Target::Left, Target::Report][usize::from(first % 3)];
    match selector % 16 {
        0..=3 => Operation::Append { to, id, last: None, restricted: false },
        4 | 5 => Operation::Attach { consumer: first % 3 },
        6 => Operation::Detach { consumer: first, keep: second % 2 == 1 },
        7 => Operation::Close { consumer: first },
        8 => Operation::Ack { held: first },
        9 | 10 => Operation::Nak { held: first, delay },
        11 => Operation::Terminate { held: first, reason: DeadLetterReason::Rejected },
        12 => Operation::Progress { held: first },
        13 => Operation::Drop { held: first },
        14 => Operation::Advance { seconds: [1, 7, 29, 61][usize::from(first % 4)] },
        // Retire consumers rarely, because a retired consumer receives nothing afterwards.
        _ if second % 4 == 0 => Operation::Retire { consumer: first % 3 },
        _ => Operation::Advance { seconds: second % 64 },
    }
}
