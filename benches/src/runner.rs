//! Runs the variants of a benchmark in alternation, and compares their throughput, latency and
//! client and server CPU time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use rustix::time::{ClockId, clock_gettime};

/// The process ID of the server, or 0 if there is none.
static SERVER_PID: AtomicU32 = AtomicU32::new(0);

/// Sets the server process whose CPU time is measured.
pub fn set_server_pid(pid: u32) {
    SERVER_PID.store(pid, Ordering::Relaxed);
}

/// Measures one sample from [`start`](Self::start) to [`stop`](Self::stop), which excludes setup
/// and cleanup.
#[derive(Debug)]
pub struct Stopwatch {
    started_at: Instant,
    cpu: Duration,
    server: Duration,
}

/// The measurements of one run of a variant.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// The elapsed wall-clock time.
    pub wall: Duration,
    /// The CPU time of all threads of this process.
    pub cpu: Duration,
    /// The CPU time of the server, or zero if the operating system does not report it.
    pub server: Duration,
    /// The latency of each item, if the benchmark records it.
    pub latencies: Vec<Duration>,
}

impl Stopwatch {
    /// Starts measuring.
    #[must_use]
    pub fn start() -> Self {
        Self { server: server_cpu(), cpu: cpu(), started_at: Instant::now() }
    }

    /// Stops measuring and returns the sample.
    #[must_use]
    pub fn stop(self) -> Sample {
        let wall = self.started_at.elapsed();
        let cpu = cpu().saturating_sub(self.cpu);
        let server = server_cpu().saturating_sub(self.server);
        Sample { wall, cpu, server, latencies: Vec::new() }
    }
}

/// Returns the CPU time of the server's threads on Linux. Threads that have exited are not counted.
fn server_cpu() -> Duration {
    let pid = SERVER_PID.load(Ordering::Relaxed);
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let cpu_time = threads.filter_map(|thread| {
        let schedstat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        schedstat.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(cpu_time.sum())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn cpu() -> Duration {
    let cpu_time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(
        u64::try_from(cpu_time.tv_sec).unwrap_or_default(),
        u32::try_from(cpu_time.tv_nsec).unwrap_or_default(),
    )
}

impl Sample {
    fn quantile(&self, quantile: f64) -> f64 {
        let mut sorted = self.latencies.clone();
        sorted.sort_unstable();
        let last = sorted.len().saturating_sub(1) as f64;
        sorted.get((last * quantile) as usize).map_or(f64::NAN, |found| found.as_secs_f64() * 1e6)
    }
}

/// One implementation of a benchmark's workload.
pub struct Variant<'a> {
    name: &'static str,
    run: Box<dyn FnMut() -> Sample + 'a>,
}

impl<'a> Variant<'a> {
    /// Creates a variant. `run` performs the workload once.
    pub fn new(name: &'static str, run: impl FnMut() -> Sample + 'a) -> Self {
        Self { name, run: Box::new(run) }
    }
}

impl fmt::Debug for Variant<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Variant").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A comparison of the mesh adapter with one or more baselines.
#[derive(Debug)]
pub struct Benchmark {
    name: &'static str,
    items: u32,
    rounds: usize,
    only: Option<String>,
}

impl Benchmark {
    /// Creates a benchmark whose workload processes `items` items.
    ///
    /// `MESH_BENCH_ROUNDS` sets the number of rounds. Default: 21. For profiling,
    /// `MESH_BENCH_FILTER` selects benchmarks by name prefix, and `MESH_BENCH_ONLY` selects one
    /// variant.
    #[must_use]
    pub fn new(name: &'static str, items: u32) -> Self {
        let rounds = std::env::var("MESH_BENCH_ROUNDS").ok().and_then(|text| text.parse().ok());
        let only = std::env::var("MESH_BENCH_ONLY").ok();
        Self { name, items, rounds: rounds.unwrap_or(21).max(1), only }
    }

    /// Runs one warm-up round and then the measured rounds, rotating the order of the variants.
    ///
    /// The first variant must be the mesh adapter. Returns its comparison with each of the others.
    pub fn run(&self, variants: &mut [Variant<'_>]) -> Vec<Comparison> {
        let prefix = std::env::var("MESH_BENCH_FILTER").unwrap_or_default();
        if !self.name.starts_with(&prefix) {
            return Vec::new();
        }
        let mut samples: Vec<Vec<Sample>> = vec![Vec::new(); variants.len()];
        for round in 0..=self.rounds {
            for offset in 0..variants.len() {
                let index = (offset + round) % variants.len();
                let variant = &mut variants[index];
                if self.only.as_ref().is_some_and(|only| only != variant.name) {
                    continue;
                }
                let sample = (variant.run)();
                if round > 0 {
                    samples[index].push(sample);
                }
            }
        }
        let Some((mesh, others)) = samples.split_first() else { return Vec::new() };
        let names = variants.iter().skip(1).map(|variant| variant.name);
        let pairs = others.iter().zip(names);
        pairs
            .map(|(baseline, baseline_name)| self.compare_samples(baseline_name, mesh, baseline))
            .collect()
    }

    fn compare_samples(
        &self,
        baseline_name: &'static str,
        mesh: &[Sample],
        baseline: &[Sample],
    ) -> Comparison {
        let items = f64::from(self.items);
        let rate = |sample: &Sample| items / sample.wall.as_secs_f64();
        let cpu = |sample: &Sample| sample.cpu.as_secs_f64() * 1e5 / items;
        let server = |sample: &Sample| sample.server.as_secs_f64() * 1e5 / items;
        let compare =
            |metric: &dyn Fn(&Sample) -> f64| Metric::from_samples(mesh, baseline, metric);
        let has_latencies = mesh.iter().any(|sample| !sample.latencies.is_empty());
        Comparison {
            name: self.name,
            baseline_name,
            rate: compare(&rate),
            cpu: compare(&cpu),
            server: compare(&server),
            latency: has_latencies.then(|| {
                [compare(&|sample| sample.quantile(0.5)), compare(&|sample| sample.quantile(0.99))]
            }),
        }
    }
}

/// One metric for the mesh adapter and a baseline.
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    /// The median for the mesh adapter.
    pub mesh: f64,
    /// The median for the baseline.
    pub baseline: f64,
    /// The median of the per-round ratios, mesh divided by baseline.
    pub ratio: f64,
    /// The first and third quartiles of the per-round ratios.
    pub quartiles: (f64, f64),
}

impl Metric {
    fn from_samples(mesh: &[Sample], baseline: &[Sample], metric: &dyn Fn(&Sample) -> f64) -> Self {
        let all = |samples: &[Sample]| samples.iter().map(metric).collect::<Vec<_>>();
        let (mesh, baseline) = (all(mesh), all(baseline));
        let mut ratios: Vec<f64> = mesh.iter().zip(&baseline).map(|(a, b)| a / b).collect();
        ratios.sort_by(f64::total_cmp);
        let quartile =
            |quarter: usize| ratios.get(ratios.len() * quarter / 4).copied().unwrap_or(f64::NAN);
        Self {
            quartiles: (quartile(1), quartile(3)),
            ratio: median(ratios.clone()),
            mesh: median(mesh),
            baseline: median(baseline),
        }
    }
}

/// The results of the mesh adapter and one baseline.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    /// The name of the benchmark.
    pub name: &'static str,
    /// The name of the baseline.
    pub baseline_name: &'static str,
    /// Items per second. A ratio above 1 means that the mesh adapter is faster.
    pub rate: Metric,
    /// Client CPU seconds per 100,000 items. A ratio below 1 means that the mesh adapter uses less.
    pub cpu: Metric,
    /// Server CPU seconds per 100,000 items.
    pub server: Metric,
    /// The median and 99th percentile latency, in microseconds.
    pub latency: Option<[Metric; 2]>,
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, baseline_name, rate, cpu, server, latency } = self;
        write!(f, "{name:<30} {baseline_name:<20}")?;
        let mut show = |title: &str, unit: f64, metric: &Metric| {
            let Metric { mesh, baseline, ratio, quartiles } = metric;
            let (mesh, baseline) = (mesh * unit, baseline * unit);
            let (low, high) = quartiles;
            write!(f, "  {title} {mesh:.2} : {baseline:.2} = {ratio:.3} ({low:.3} to {high:.3})")
        };
        show("k/s", 1e-3, rate)?;
        show("CPU s/10^5", 1.0, cpu)?;
        show("server", 1.0, server)?;
        if let Some([p50, p99]) = latency {
            show("p50 us", 1.0, p50)?;
            show("p99 us", 1.0, p99)?;
        }
        Ok(())
    }
}
