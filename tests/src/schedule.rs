//! Decides which tests of a binary run at the same time.
//!
//! The test runner starts more tests than the machine can run. Each test then waits for its
//! [`Weight`] in permits from one semaphore, whose [`capacity`] depends on the number of cores.
//! Cargo runs one binary at a time, so the semaphore covers the whole run.
//!
//! The fixtures that start a broker or the CLI [`declare`] a normal weight, so most tests need to do
//! nothing. A test that starts no process has no weight, and only occupies a thread.

use std::cell::OnceCell;
use std::num::NonZero;
use std::sync::LazyLock;
use std::{env, thread};

use libtest_mimic::{Arguments, Conclusion, Trial};
use parking_lot::{Condvar, FairMutex, Mutex};

const PERMITS_PER_CORE: usize = 6;
/// Beyond this, the shared RabbitMQ node and the limit on open files are the bottlenecks.
const MAX_CORES: usize = 6;

static SEMAPHORE: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(capacity()));

/// The share of the machine that a test needs.
#[derive(Debug, Clone, Copy)]
pub enum Weight {
    /// Mostly waits. Six such tests share a core.
    Light,
    /// Alternates between working and waiting. Three such tests share a core.
    Normal,
    /// Keeps a mesh under load, which takes more than one core.
    Heavy,
    /// Saturates the machine, or measures the whole process.
    Exclusive,
}

impl Weight {
    fn permits(self) -> usize {
        match self {
            Self::Light => 1,
            Self::Normal => 2,
            Self::Heavy => PERMITS_PER_CORE + 2,
            Self::Exclusive => usize::MAX,
        }
    }
}

/// Returns the number of permits, which is also the number of test threads that can use them.
pub fn capacity() -> usize {
    PERMITS_PER_CORE * thread::available_parallelism().map_or(1, NonZero::get).min(MAX_CORES)
}

/// Blocks until the calling `#[test]` may run, and holds its permits until it ends.
///
/// Only a test's first call counts, so no test waits while it holds permits. That call can block for
/// minutes, so it must come before any timeout starts or any lock is taken.
///
/// Does nothing on other threads, or if the tests run one at a time.
pub fn declare(weight: Weight) {
    thread_local!(static HELD: OnceCell<Permit<'static>> = const { OnceCell::new() });

    // libtest gives each test a thread with the test's name.
    let is_test = |name: &str| name != "main" && !name.starts_with("tokio-");
    if thread::current().name().is_some_and(is_test) {
        HELD.with(|held| _ = held.get_or_init(|| acquire(weight)));
    }
}

/// Like [`declare`], for a [`Trial`], whose thread goes on to run other trials.
pub fn acquire(weight: Weight) -> Permit<'static> {
    SEMAPHORE.acquire(weight.permits())
}

/// Runs the trials of a binary with `harness = false`, on as many threads as there is room for
/// tests of normal weight. Like libtest, it accepts several filters after `--`.
pub fn run_trials(mut trials: Vec<Trial>) -> Conclusion {
    let mut words = env::args();
    let mut arguments = Arguments::from_iter(words.by_ref().take_while(|word| word != "--"));
    let filters = Vec::from_iter(words);
    if !filters.is_empty() {
        trials.retain(|trial| filters.iter().any(|filter| trial.name().contains(filter)));
    }
    arguments.test_threads.get_or_insert(capacity() / Weight::Normal.permits());
    libtest_mimic::run(&arguments, trials)
}

/// A fair semaphore that blocks its thread. Tokio's cannot do that inside a test's runtime.
struct Semaphore {
    capacity: usize,
    /// Held by the first waiter, so that light tests cannot keep a heavy one waiting.
    queue: FairMutex<()>,
    used: Mutex<usize>,
    released: Condvar,
}

impl Semaphore {
    fn new(capacity: usize) -> Self {
        Self { capacity, queue: FairMutex::new(()), used: Mutex::new(0), released: Condvar::new() }
    }

    fn acquire(&self, count: usize) -> Permit<'_> {
        let count = count.min(self.capacity);
        let _first = self.queue.lock();
        let mut used = self.used.lock();
        self.released.wait_while(&mut used, |used| *used + count > self.capacity);
        *used += count;
        Permit { semaphore: self, count }
    }
}

/// Returns its permits when it is dropped.
#[must_use]
pub struct Permit<'a> {
    semaphore: &'a Semaphore,
    count: usize,
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        *self.semaphore.used.lock() -= self.count;
        self.semaphore.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::block_until;

    #[test]
    fn exclusive_waiter_runs_after_earlier_holders_and_before_later_ones() {
        let semaphore = Semaphore::new(4);
        let order = Mutex::new(Vec::new());
        let run = |name, count| {
            let _permit = semaphore.acquire(count);
            order.lock().push((name, *semaphore.used.lock()));
        };
        thread::scope(|scope| {
            let _earlier = [semaphore.acquire(1), semaphore.acquire(2)];
            scope.spawn(|| run("exclusive", usize::MAX));
            block_until(|| semaphore.queue.is_locked());
            scope.spawn(|| run("later", 1));
        });
        assert_eq!(*order.lock(), [("exclusive", 4), ("later", 1)]);
    }

    #[test]
    fn first_declaration_is_held_until_the_test_ends() {
        let test = thread::Builder::new().name("a_test".to_owned()).spawn(|| {
            declare(Weight::Exclusive);
            declare(Weight::Normal);
            // A test's workers must not wait for the test.
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(runtime.spawn(async { declare(Weight::Normal) })).unwrap();
            assert_eq!(*SEMAPHORE.used.lock(), capacity());
        });
        let test = test.unwrap();
        block_until(|| test.is_finished());
        test.join().unwrap();
        block_until(|| *SEMAPHORE.used.lock() == 0);
    }
}
