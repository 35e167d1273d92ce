//! What a shard counts, and what it tells when it is asked.
//!
//! Counters are plain cells of one thread: counting is an addition, and nothing is shared. Whoever wants to see them
//! sends an [`Ask`] to the shard, which answers with a [`ShardSnapshot`], a copy. Nothing here grows with the number of
//! partitions, connections or clients: series are per API, per error code and per name of a task.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use reactor::metrics::{Count, Level};
use storage::StoreStats;
use wire::kafka::ApiKey;
use wire::kafka::Str;

/// Buckets of a histogram: the n-th counts what is below 2^n and in no lower one, the last everything else.
pub const HISTOGRAM_BUCKETS: usize = 24;

/// Times by powers of two of a microsecond.
#[derive(Debug, Default)]
struct Histogram {
    sum_us: Count,
    buckets: [Count; HISTOGRAM_BUCKETS],
}

impl Histogram {
    fn observe(&self, time: Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.sum_us.add(us);
        self.buckets[bucket(us)].add(1);
    }

    fn copy(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            sum: self.sum_us.get(),
            buckets: std::array::from_fn(|at| self.buckets[at].get()),
        }
    }
}

/// The bucket that counts `value`.
fn bucket(value: u64) -> usize {
    (u64::BITS - value.leading_zeros()).min(HISTOGRAM_BUCKETS as u32 - 1) as usize
}

/// A histogram as it was when it was asked for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistogramSnapshot {
    /// Of all that was observed.
    pub sum: u64,
    /// See [`HISTOGRAM_BUCKETS`].
    pub buckets: [u64; HISTOGRAM_BUCKETS],
}

impl HistogramSnapshot {
    /// Adds another shard's.
    pub fn add(&mut self, other: &HistogramSnapshot) {
        self.sum = self.sum.wrapping_add(other.sum);
        for (mine, others) in self.buckets.iter_mut().zip(other.buckets) {
            *mine = mine.wrapping_add(others);
        }
    }
}

/// Why a connection was not served, or not any longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Closed {
    /// `max.connections.per.ip` was reached.
    ConnectionsPerIpMax,
    /// `connections.max.idle.ms` without a request.
    Idle,
    /// A request that began did not go on.
    Stuck,
    /// A frame or a request that no client sends.
    Malformed,
    /// Few descriptors were left, and its address had the most connections.
    Crowd,
    /// Its handshake of TLS has failed.
    Handshake,
    /// Its login has.
    Login,
    /// Its login was over, and not renewed.
    Expired,
    /// Its produces waited for replicas with memory that others needed.
    Backlog,
}

impl Closed {
    /// All reasons.
    pub const ALL: [Closed; 9] = [
        Closed::ConnectionsPerIpMax,
        Closed::Idle,
        Closed::Stuck,
        Closed::Malformed,
        Closed::Crowd,
        Closed::Handshake,
        Closed::Login,
        Closed::Expired,
        Closed::Backlog,
    ];

    /// The reason's label.
    pub fn name(self) -> &'static str {
        match self {
            Closed::ConnectionsPerIpMax => "max_connections_per_ip",
            Closed::Idle => "idle",
            Closed::Stuck => "stuck",
            Closed::Malformed => "malformed",
            Closed::Crowd => "crowd",
            Closed::Handshake => "tls",
            Closed::Login => "login",
            Closed::Expired => "login_expired",
            Closed::Backlog => "backlog",
        }
    }
}

reactor::metrics! {
    /// What one shard counts.
    #[derive(Debug, Default)]
    pub struct Metrics {
        hops: Count => Requests ByShard "corelane_mesh_calls_total"
            "calls that a `shard` sent to others: parts of its clients' requests for partitions, groups or counts that another shard owns"
            "with `listen=direct` it stands still, unless connections are limited ([two ways to listen](#two-ways-to-listen))";
        metadata_doubted: Level => Node Summed "corelane_shards_out_of_touch"
            "shards that have no controller of their cluster, old metadata, or a clock far ahead; there retention and compaction wait"
            "above 0 for ten seconds: page somebody. Most voters are down, or this node is cut off";
        leaderships: Count => Node Summed "corelane_leaderships_begun_total"
            "times that a replica here was elected; each step of a reassignment is an election too"
            "grows while no node comes or goes: `a node is silent` in the controller's log";
        elections_us: Count => Node Summed "corelane_elections_seconds_total"
            "how long these had been without a leader, from when that was known here; divided by their number it is the time of an election"
            "above a second each: a member's disk is slow, or a node is waited for";
        followers_lag: Level => Node Summed "corelane_followers_lag_records"
            "records that followers lack of the partitions that are led here, those that are down or being filled too"
            "grows while all nodes are up: a follower's disk or network is too slow";
        replicated_bytes: Count => Node Summed "corelane_replication_sent_bytes_total"
            "bytes of batches that were sent to followers"
            "";
        frames_answered: Count => Node Summed "corelane_replication_frames_total"
            "frames that followers have answered"
            "";
        frames_waited_us: Count => Node Summed "corelane_replication_frames_seconds_total"
            "how long that took; divided by their number it is the way there and back and a follower's sync"
            "far above this node's own syncs: a follower's disk or the network is slow";
        replication_waits: Count => Node Summed "corelane_replication_window_waits_total"
            "times that a stream had as much on its way as it may, and waited for its follower"
            "grows while no follower catches up: that one's disk or network is the limit";
        replication_refusals: Count => Node Summed "corelane_replication_reopenings_total"
            "times that a follower has refused, or could not be given, what was next, and was opened anew"
            "grows steadily: `a replica cannot follow its leader` in its log, or `records cannot be read for a follower` here";
        transactions_open: Level => Requests Summed "corelane_transactions_open"
            "transactions that are coordinated here and not complete"
            "stays above the number of producers: markers do not get through ([transactions.md](transactions.md))";
        transactions_committed: Count => Requests Summed "corelane_transactions_committed_total"
            "transactions that were committed, with all their markers"
            "";
        transactions_aborted: Count => Requests Summed "corelane_transactions_aborted_total"
            "those that were aborted"
            "";
        transactions_timed_out: Count => Requests Summed "corelane_transactions_timed_out_total"
            "those that were aborted because their time was over; `read_committed` consumers have waited for so long"
            "grows: producers die, or `transaction.timeout.ms` is too short";
        transactions_bytes: Level => Requests ByShard "corelane_transactions_bytes"
            "memory of the transactional ids of a `shard`"
            "above a fifth of `transactions.bytes`: idle ids are forgotten early";
        fetches_parked: Level => Requests Summed "corelane_fetches_parked"
            "fetches that wait for records"
            "";
        connections_accepted: Count => Connections Summed "corelane_connections_accepted_total"
            "connections that listeners took"
            "thousands a second: clients that connect for every request";
        logins: Count => Connections Summed "corelane_logins_total"
            "logins by SASL that have succeeded, renewed ones too"
            "";
        open_listeners: Level => Connections Summed "corelane_listeners_open"
            "listeners beyond loopback that ask for neither a login nor a certificate"
            "above 0 in a network that you do not trust: [security.md](security.md)";
        certificate_us: Level => Connections Summed "corelane_certificate_left_seconds"
            "time until the first certificate of a listener expires; 1 when it has, 0 without TLS"
            "below 14 days with TLS: replace its file";
        accept_throttle_us: Count => Connections Summed "corelane_accept_throttle_seconds_total"
            "how long accepting waited for `max.connections` or `max.connection.creation.rate`"
            "grows when nobody expects it";
        client_throttle_us: Count => Connections Summed "corelane_client_throttle_seconds_total"
            "how long clients were told to wait, and were not read, because of their quotas"
            "grows when nobody set a quota, or faster than expected: `corelane quota list` tells what is set";
        received_bytes: Count => Traffic Summed "corelane_received_bytes_total"
            "bytes of requests"
            "";
        sent_bytes: Count => Traffic Summed "corelane_sent_bytes_total"
            "bytes of answers"
            "";
        appended_batches: Count => Traffic Summed "corelane_appended_batches_total"
            "batches that clients appended"
            "";
        appended_records: Count => Traffic Summed "corelane_appended_records_total"
            "records that clients appended; records / batches is how well clients batch"
            "a few records a batch at a high rate: raise the clients' `linger.ms`";
        appended_bytes: Count => Traffic Summed "corelane_appended_bytes_total"
            "bytes that clients appended"
            "";
        /// Bytes given to fetches from memory.
        read_memory_bytes: Count;
        /// Bytes given to fetches from segment files.
        read_file_bytes: Count;
        /// Reads of a partition that memory answered alone.
        reads_memory: Count;
        /// Reads of a partition that needed a segment file.
        reads_file: Count;
    }
    also {
        latencies: Latencies,
        errors: RefCell<BTreeMap<(ApiKey, i16), u64>>,
        closed: [Count; Closed::ALL.len()],
    }
    /// [`Metrics`] as they were when they were asked for.
    #[derive(Debug, Clone, Default)]
    pub struct CountersSnapshot of (metrics: &Metrics) counted in *metrics, {
        /// Of the APIs that were asked.
        latencies: Vec<(ApiKey, HistogramSnapshot)> = metrics.latencies.copy();
        /// How often each code was in answers.
        errors: Vec<(ApiKey, i16, u64)> =
            metrics.errors.borrow().iter().map(|((key, code), count)| (*key, *code, *count)).collect();
        /// Connections, by [`Closed`].
        closed: [u64; Closed::ALL.len()] = metrics.closed.each_ref().map(Count::get);
    }
}

/// By API key; one that nobody asks for takes no histogram.
#[derive(Debug)]
struct Latencies(Vec<OnceCell<Box<Histogram>>>);

impl Default for Latencies {
    fn default() -> Self {
        let keys = ApiKey::ALL.last().map_or(0, |key| *key as usize + 1);
        Latencies((0..keys).map(|_| OnceCell::new()).collect())
    }
}

impl Latencies {
    fn copy(&self) -> Vec<(ApiKey, HistogramSnapshot)> {
        ApiKey::ALL.iter().filter_map(|key| Some((*key, self.0[*key as usize].get()?.copy()))).collect()
    }
}

/// How often each error code stands in an answer, which may have a million of a few kinds.
#[derive(Debug, Default)]
pub struct ErrorCounts(Vec<(i16, u64)>);

impl ErrorCounts {
    /// One more; 0 is no error.
    pub fn note(&mut self, code: i16) {
        match self.0.iter_mut().find(|(known, _)| *known == code) {
            Some((_, count)) => *count += 1,
            None if code != 0 => self.0.push((code, 1)),
            None => {}
        }
    }
}

impl Metrics {
    /// A request was answered, `time` after its last byte had come.
    pub fn answered(&self, key: ApiKey, time: Duration, errors: Option<&ErrorCounts>) {
        self.latencies.0[key as usize].get_or_init(Box::default).observe(time);
        for (code, count) in errors.iter().flat_map(|errors| &errors.0) {
            *self.errors.borrow_mut().entry((key, *code)).or_default() += count;
        }
    }

    /// A connection was closed by us, or not taken.
    pub fn closed(&self, reason: Closed) {
        self.closed[reason as usize].add(1);
    }

    /// A copy of the counters.
    pub fn copy(&self) -> CountersSnapshot {
        CountersSnapshot::of(self)
    }
}

/// Memory that requests in flight hold on a shard.
#[derive(Debug, Clone, Copy, Default)]
pub struct BudgetSnapshot {
    /// Bytes that may be held.
    pub limit_bytes: u64,
    /// Bytes that are.
    pub used_bytes: u64,
    /// Requests that wait for a part of it.
    pub waiters: u64,
    /// Connections closed because their requests stood still while others waited.
    pub evicted: u64,
}

/// Memory of one kind that a shard is charged with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryUse {
    /// What it is held for, as the metric's label has it.
    pub kind: &'static str,
    /// Bytes that are held.
    pub used_bytes: u64,
    /// Bytes that may be.
    pub limit_bytes: u64,
}

/// The lag of groups in topics.
#[derive(Debug, Default)]
pub struct Lags {
    /// Offsets, group and topic.
    pub largest: std::collections::BTreeSet<(u64, Str, Str)>,
    /// The others: smaller, not known, or of a group with too long an id.
    pub left_out: u64,
}

impl Lags {
    const GROUP_BYTES_MAX: usize = 255;

    /// One more, if it is one; the `most` largest are kept.
    pub fn add(&mut self, one: Option<(Option<u64>, Str, Str)>, most: usize) {
        let Some((lag, group, topic)) = one else { return };
        match lag.filter(|_| group.len() <= Self::GROUP_BYTES_MAX) {
            Some(lag) => _ = self.largest.insert((lag, group, topic)),
            None => self.left_out += 1,
        }
        if self.largest.len() > most {
            self.largest.pop_first();
            self.left_out += 1;
        }
    }
}

/// What one shard answers.
#[derive(Debug, Clone, Default)]
pub struct ShardSnapshot {
    /// What it counted.
    pub counters: CountersSnapshot,
    /// What its reactor counted.
    pub reactor: reactor::Stats,
    /// What its storage counted.
    pub store: StoreStats,
    /// Why its commit log has failed, if it has.
    pub poisoned: Option<String>,
    /// Other nodes may have newer metadata, of which it does not hear.
    pub is_cut_off: bool,
    /// Open connections.
    pub connections: u64,
    /// Calls of other shards that wait here.
    pub mesh_queued: u64,
    /// Memory of requests in flight.
    pub requests: BudgetSnapshot,
    /// Memory that clients can make the shard hold, by kind.
    pub memory: Vec<MemoryUse>,
    /// Partitions that live here.
    pub partitions: u64,
    /// Consumer groups that are coordinated here.
    pub groups: u64,
    /// Of these, some seconds ago.
    pub lags: std::sync::Arc<Lags>,
}

/// A question for a shard: where to put the answer.
pub type Ask = async_channel::Sender<Box<ShardSnapshot>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_counted_below_the_next_power_of_two() {
        assert_eq!([0, 1, 2, 3, 4, 1023, 1024].map(bucket), [0, 1, 2, 2, 3, 10, 11]);
        assert_eq!(bucket(u64::MAX), HISTOGRAM_BUCKETS - 1);
    }

    #[test]
    fn answers_are_counted_by_api_and_error() {
        let metrics = Metrics::default();
        metrics.answered(ApiKey::Produce, Duration::from_micros(100), None);
        let mut errors = ErrorCounts::default();
        for code in [3, 0, 6, 3] {
            errors.note(code);
        }
        metrics.answered(ApiKey::Produce, Duration::from_micros(300), Some(&errors));
        let copy = metrics.copy();
        assert_eq!(copy.errors, [(ApiKey::Produce, 3, 2), (ApiKey::Produce, 6, 1)]);
        let [(ApiKey::Produce, latency)] = copy.latencies[..] else { panic!("{copy:?}") };
        assert_eq!((latency.sum, latency.buckets[7], latency.buckets[9]), (400, 1, 1));
    }
}
