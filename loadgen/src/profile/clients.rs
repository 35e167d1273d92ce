//! Builds the client command lines of a workload, and searches for the client concurrency that saturates the
//! broker.

use super::harness::WorkloadCommands;
use super::plan::{Flow, Workload};
use crate::limits::THREADS_MAX;

/// Linger time in open loops. Workloads with one record per batch do not linger.
const LINGER_MS: f64 = 1.0;

/// An effectively unlimited duration, for consumers that are stopped when the producer finishes.
const UNTIL_STOPPED_S: u64 = 100_000_000;

/// Client concurrency: the number of threads and the in-flight requests per thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Concurrency {
    pub(crate) threads: usize,
    pub(crate) in_flight: usize,
}

/// In-flight requests per thread at successive search steps. The final step uses [`IN_FLIGHT_MAX`].
const IN_FLIGHT: [usize; 3] = [5, 10, 20];
const IN_FLIGHT_MAX: usize = 60;

/// Maximum client threads per core of this machine.
const THREADS_PER_CORE: usize = 4;

/// A step is an improvement if its throughput exceeds the best so far by this factor.
const IMPROVEMENT_FACTOR: f64 = 1.1;

/// The search ends after this many consecutive steps without improvement.
const STEPS_WITHOUT_IMPROVEMENT_MAX: usize = 2;

/// A throughput of at least this fraction of the best counts as equal to it.
const NEAR_BEST_FRACTION: f64 = 0.9;

/// A search through increasing client concurrency, which records the throughput of each step.
#[derive(Clone, Debug)]
pub(crate) struct SaturationSearch {
    levels: Vec<Concurrency>,
    rates: Vec<f64>,
}

/// The result of a [`SaturationSearch`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Saturation {
    pub(crate) clients: Concurrency,
    pub(crate) records_per_s: f64,
    /// Whether throughput stopped improving. If `false`, the search ran out of steps first.
    pub(crate) saturates: bool,
}

impl SaturationSearch {
    /// Creates a search that raises threads and in-flight requests together, because either one may be the
    /// bottleneck.
    pub(crate) fn new(workload: &Workload, cores: usize) -> Self {
        let threads_max = (cores * THREADS_PER_CORE).clamp(1, THREADS_MAX);
        let threads = std::iter::successors(Some(1), |threads| Some(threads * 2));
        let steps = threads.take_while(|threads| *threads <= threads_max).enumerate();
        let mut candidates: Vec<Concurrency> = steps
            .map(|(step, threads)| Concurrency {
                threads,
                in_flight: IN_FLIGHT[step.min(IN_FLIGHT.len() - 1)],
            })
            .collect();
        candidates.push(Concurrency { threads: threads_max, in_flight: IN_FLIGHT_MAX });
        let mut levels: Vec<Concurrency> = Vec::new();
        for level in candidates {
            // Each thread needs at least one partition, and a consumer has only one request in flight.
            let threads = level.threads.min(workload.partitions as usize);
            let in_flight = if workload.flow == Flow::Read { 1 } else { level.in_flight };
            let level = Concurrency { threads, in_flight };
            if !levels.contains(&level) {
                levels.push(level);
            }
        }
        Self { levels, rates: Vec::new() }
    }

    /// Returns the concurrency to try next, or `None` if the search is complete.
    pub(crate) fn next(&self) -> Option<Concurrency> {
        if self.steps_since_improvement() >= STEPS_WITHOUT_IMPROVEMENT_MAX {
            None
        } else {
            self.levels.get(self.rates.len()).copied()
        }
    }

    /// Records the throughput of the concurrency last returned by [`SaturationSearch::next`].
    pub(crate) fn record(&mut self, records_per_s: f64) {
        self.rates.push(records_per_s);
    }

    /// Returns the highest concurrency whose throughput is close to the best, or `None` if no step had any
    /// throughput.
    ///
    /// A lower concurrency might suffice now, but would become the bottleneck as soon as latency rises
    /// slightly.
    pub(crate) fn saturation(&self) -> Option<Saturation> {
        let best = self.rates.iter().copied().fold(0.0, f64::max);
        let index = self.rates.iter().rposition(|rate| *rate > 0.0 && *rate >= best * NEAR_BEST_FRACTION)?;
        // A single level (one partition, one consumer) cannot be exceeded, so it counts as saturated.
        let saturates = self.levels.len() == 1 || self.steps_since_improvement() > 0;
        Some(Saturation { clients: self.levels[index], records_per_s: best, saturates })
    }

    /// Returns the number of steps since the last improvement.
    fn steps_since_improvement(&self) -> usize {
        let mut best = 0.0;
        let mut since = 0;
        for rate in &self.rates {
            since = if *rate > best * IMPROVEMENT_FACTOR { 0 } else { since + 1 };
            best = f64::max(best, *rate);
        }
        since
    }
}

/// The broker and topic to run against.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) bootstrap: String,
    pub(crate) timeout_ms: u128,
    pub(crate) topic: String,
}

/// The intensity and duration of one run of a workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadParams {
    pub(crate) clients: Concurrency,
    /// Records per second in an open loop, or `None` for maximum throughput.
    pub(crate) rate: Option<f64>,
    pub(crate) seconds: f64,
    pub(crate) records_max: u64,
}

impl Workload {
    /// Returns the linger time to use in an open loop.
    pub(crate) fn linger_ms(&self) -> f64 {
        if self.batch_bytes > self.record_bytes { LINGER_MS } else { 0.0 }
    }

    pub(crate) fn readers(&self) -> u32 {
        match self.flow {
            Flow::Write { readers } => readers,
            Flow::Read => 0,
        }
    }

    /// Returns the commands that run this workload.
    pub(crate) fn commands(&self, target: &Target, params: &LoadParams) -> WorkloadCommands {
        match self.flow {
            Flow::Write { readers } => {
                let reader = || {
                    format!(
                        "consume {} --from end --seconds {UNTIL_STOPPED_S}",
                        target.common_args(params.clients.threads)
                    )
                };
                WorkloadCommands::Write {
                    writer: self.produce_command(target, params),
                    readers: (0..readers).map(|_| reader()).collect(),
                }
            }
            Flow::Read => {
                let reader =
                    format!("consume {} --from beginning", target.common_args(params.clients.threads));
                WorkloadCommands::Read { reader, seconds: params.seconds }
            }
        }
    }

    /// Returns the commands that produce this workload's records without consuming them.
    pub(crate) fn prefill_commands(&self, target: &Target, params: &LoadParams) -> WorkloadCommands {
        WorkloadCommands::Write { writer: self.produce_command(target, params), readers: Vec::new() }
    }

    /// Returns the command that produces a backlog of this workload's records and drains it with a share group.
    pub(crate) fn queue_commands(&self, target: &Target, params: &LoadParams) -> WorkloadCommands {
        let params = LoadParams { clients: Concurrency { threads: 1, in_flight: 5 }, ..*params };
        WorkloadCommands::Drain {
            consumer: format!("queue --backlog {}", self.producer_args(target, &params)),
        }
    }

    fn produce_command(&self, target: &Target, params: &LoadParams) -> String {
        format!("produce {}", self.producer_args(target, params))
    }

    fn producer_args(&self, target: &Target, params: &LoadParams) -> String {
        let LoadParams { clients, rate, seconds, records_max } = params;
        let arrivals = match rate {
            Some(rate) => format!("--arrivals poisson --rate {rate:.3} --linger-ms {}", self.linger_ms()),
            None => String::new(),
        };
        format!(
            "{} --size fixed:{} --batch-bytes {} --in-flight {} --seconds {seconds} --records {records_max} {arrivals}",
            target.common_args(clients.threads),
            self.record_bytes,
            self.batch_bytes,
            clients.in_flight,
        )
    }
}

impl Target {
    fn common_args(&self, threads: usize) -> String {
        let Self { bootstrap, timeout_ms, topic } = self;
        format!("--server {bootstrap} --timeout-ms {timeout_ms} --topic {topic} --threads {threads}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::plan::{ProfileSize, steps};

    fn workload(partitions: u32) -> Workload {
        let workloads = steps(ProfileSize::Full, 1).into_iter().map(|step| step.case.workload);
        let mut found =
            workloads.into_iter().find(|workload| workload.flow == Flow::Write { readers: 0 }).unwrap();
        found.partitions = partitions;
        found
    }

    fn clients(threads: usize, in_flight: usize) -> Concurrency {
        Concurrency { threads, in_flight }
    }

    /// Runs a search for two cores with the given throughputs. Returns the number of steps tried and the
    /// result.
    fn search(partitions: u32, rates: &[f64]) -> (usize, Saturation) {
        let mut search = SaturationSearch::new(&workload(partitions), 2);
        for rate in rates {
            if search.next().is_none() {
                break;
            }
            search.record(*rate);
        }
        (search.rates.len(), search.saturation().unwrap())
    }

    #[test]
    fn search_stops_after_two_steps_without_improvement() {
        let (tried, saturation) = search(100, &[100.0, 150.0, 155.0, 100.0, 400.0]);
        assert_eq!(tried, 4);
        assert_eq!((saturation.clients, saturation.saturates), (clients(4, 20), true));
        assert!((saturation.records_per_s - 155.0).abs() < 1e-9);
    }

    #[test]
    fn one_slow_step_does_not_stop_search() {
        let (tried, saturation) = search(100, &[100.0, 90.0, 150.0, 150.0, 150.0]);
        assert_eq!((tried, saturation.clients), (5, clients(8, 60)));
    }

    #[test]
    fn growth_at_last_step_is_not_saturated() {
        let (tried, saturation) = search(100, &[100.0, 200.0, 300.0, 400.0, 500.0, 600.0]);
        assert_eq!((tried, saturation.clients, saturation.saturates), (5, clients(8, 60), false));
    }

    #[test]
    fn levels_are_distinct_and_capped_by_partitions() {
        let levels = SaturationSearch::new(&workload(1), 2).levels;
        assert_eq!(levels, [clients(1, 5), clients(1, 10), clients(1, 20), clients(1, 60)]);
        let reading = |partitions| Workload { flow: Flow::Read, ..workload(partitions) };
        assert_eq!(SaturationSearch::new(&reading(1), 2).levels.len(), 1);
        assert_eq!(SaturationSearch::new(&reading(6), 2).levels.len(), 4);
    }

    #[test]
    fn consumers_start_at_end_and_only_open_loops_have_rate() {
        let target = Target { bootstrap: "b:1".into(), timeout_ms: 5, topic: "t".into() };
        let params = LoadParams { clients: clients(2, 10), rate: None, seconds: 2.0, records_max: 9 };
        let two = Workload { flow: Flow::Write { readers: 2 }, ..workload(6) };
        let WorkloadCommands::Write { writer, readers } = two.commands(&target, &params) else {
            panic!("expected a write workload")
        };
        assert!(!writer.contains("--rate") && writer.contains("--records 9"), "{writer}");
        assert!(readers.len() == 2 && readers.iter().all(|reader| reader.contains("--from end")));
        let open = LoadParams { rate: Some(1234.5), ..params };
        let WorkloadCommands::Write { writer, .. } = two.commands(&target, &open) else {
            panic!("expected a write workload")
        };
        assert!(writer.contains("--arrivals poisson --rate 1234.500"), "{writer}");
        let reading = Workload { flow: Flow::Read, ..two };
        assert!(matches!(reading.commands(&target, &params), WorkloadCommands::Read { .. }));
    }
}
