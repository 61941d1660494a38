//! The message that every client sends, and the loop that measures a client.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::Result;
use crate::usage::Process;

/// The usual number of operations in flight while throughput is measured.
pub(crate) const IN_FLIGHT: usize = 64;
const WARM_UP: Duration = Duration::from_millis(500);
/// How long an operation may take before it fails the benchmark.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The publishers that wait for a handler to receive their event, by order number.
static UNHANDLED: Mutex<BTreeMap<u64, oneshot::Sender<()>>> = Mutex::new(BTreeMap::new());

/// The size of this process's orders, if it is not [`Size::Usual`].
pub(crate) static SIZE: OnceLock<Size> = OnceLock::new();

/// The size of an order as JSON. The value is its number of lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Size {
    /// 100 B
    Small = 1,
    /// 1 KiB
    Usual = 15,
    /// 100 KiB
    Large = 1480,
}

/// When operations start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Pace {
    /// This many callers each start one when their last has ended.
    InFlight(usize),
    /// This many start each second, at random times.
    Arrivals(u32),
}

/// The data of every event, request and reply.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    number: u64,
    customer: String,
    lines: Vec<Line>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Line {
    article: String,
    quantity: u32,
    price: f64,
    gift: bool,
}

impl Order {
    fn random() -> Self {
        let line =
            |quantity| Line { article: "lamp-0012345".into(), quantity, price: 19.99, gift: false };
        let lines = (0..*SIZE.get().unwrap_or(&Size::Usual) as u32).map(line).collect();
        Self { number: rand::random(), customer: "Ada Smith".into(), lines }
    }

    /// Completes the operation that published this order. Event handlers call this.
    pub(crate) fn handled(&self) {
        if let Some(publisher) = UNHANDLED.lock().remove(&self.number) {
            let _ = publisher.send(());
        }
    }
}

/// A sender whose event handler and tool are running in this process.
#[async_trait]
pub(crate) trait Client: Send + Sync {
    /// Publishes an event and waits until the broker has stored it.
    async fn publish(&self, order: &Order) -> Result;

    /// Calls a tool that returns its argument.
    async fn call(&self, _: &Order) -> Result<Order> {
        Err("this client has no tool".into())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Workload {
    Events,
    /// Events with the same ordering key.
    OrderedEvents,
    Calls,
}

impl Workload {
    /// Publishes one event and waits for its handler, or makes one call.
    async fn run_once(self, client: &dyn Client) -> Result {
        let order = Order::random();
        match self {
            Self::Events | Self::OrderedEvents => {
                let (sender, handled) = oneshot::channel();
                UNHANDLED.lock().insert(order.number, sender);
                client.publish(&order).await?;
                Ok(handled.await?)
            }
            Self::Calls if client.call(&order).await?.number == order.number => Ok(()),
            Self::Calls => Err("the reply belongs to another request".into()),
        }
    }

    /// Runs operations for `duration`, and returns their sorted latencies.
    async fn run_for(
        self,
        client: &Arc<dyn Client>,
        pace: Pace,
        duration: Duration,
    ) -> Result<Vec<Duration>> {
        let end = Instant::now() + duration;
        let mut senders = JoinSet::<Result<_>>::new();
        let mut start_caller = |end| {
            let client = Arc::clone(client);
            senders.spawn(async move {
                let mut latencies = Vec::new();
                loop {
                    let start = Instant::now();
                    self.run_once(&*client).await?;
                    latencies.push(start.elapsed());
                    if Instant::now() >= end {
                        return Ok(latencies);
                    }
                }
            });
        };
        match pace {
            Pace::InFlight(callers) => (0..callers).for_each(|_| start_caller(end)),
            // Tokio's timers would round each arrival to a millisecond.
            Pace::Arrivals(rate) => tokio::task::block_in_place(|| {
                let mut next = Instant::now();
                while next < end {
                    std::thread::sleep(next.saturating_duration_since(Instant::now()));
                    start_caller(next);
                    let gap = -(1.0 - rand::random::<f64>()).ln() / f64::from(rate);
                    next += Duration::from_secs_f64(gap);
                }
            }),
        }
        let results = timeout(duration + TIMEOUT, senders.join_all()).await;
        let results = results.map_err(|_| format!("an operation took more than {TIMEOUT:?}"))?;
        let mut latencies = results.into_iter().collect::<Result<Vec<_>>>()?.concat();
        latencies.sort_unstable();
        Ok(latencies)
    }

    /// Measures sequential operations, and then concurrent ones for `duration`.
    pub(crate) async fn measure(
        self,
        client: &Arc<dyn Client>,
        brokers: &[Process],
        pace: Pace,
        duration: Duration,
    ) -> Result<Sample> {
        let cpu_times = || -> Result<_> {
            let brokers = brokers.iter().map(|broker| broker.cpu_time());
            Ok((Process::current().cpu_time()?, brokers.sum::<Result<Duration>>()?))
        };
        self.run_for(client, pace, WARM_UP).await?;
        let sequential = self.run_for(client, Pace::InFlight(1), WARM_UP).await?;
        let before = cpu_times()?;
        let start = Instant::now();
        let latencies = self.run_for(client, pace, duration).await?;
        let elapsed = start.elapsed();
        let after = cpu_times()?;
        let count = latencies.len() as f64;
        // Lets the last acknowledgements reach the broker.
        sleep(Duration::from_millis(100)).await;
        Ok(Sample {
            rate: count / elapsed.as_secs_f64(),
            p50: percentile(&latencies, 50),
            p99: percentile(&latencies, 99),
            sequential: percentile(&sequential, 50),
            client_cpu: (after.0 - before.0).as_secs_f64() * 1e6 / count,
            broker_cpu: (after.1 - before.1).as_secs_f64() * 1e6 / count,
            memory: Process::current().peak_memory()?,
        })
    }
}

/// Returns a percentile of sorted latencies, in milliseconds.
pub(crate) fn percentile(latencies: &[Duration], percent: usize) -> f64 {
    latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// Operations per second.
    pub(crate) rate: f64,
    /// The median latency, in milliseconds.
    pub(crate) p50: f64,
    /// The 99th percentile of the latency, in milliseconds.
    pub(crate) p99: f64,
    /// The median latency with one operation in flight, in milliseconds.
    pub(crate) sequential: f64,
    /// The CPU time of sender and receiver for each operation, in microseconds.
    pub(crate) client_cpu: f64,
    /// The CPU time of the broker for each operation, in microseconds.
    pub(crate) broker_cpu: f64,
    /// The peak resident memory of sender and receiver, in MB.
    pub(crate) memory: f64,
}
