//! A shard's metrics and their snapshots, and the [`activity`] and [`health`] of the cluster.
//!
//! Counters are plain thread-local cells, so counting is an addition and nothing is shared. To read them,
//! another thread sends a [`SnapshotRequest`] to the shard, which responds with a [`ShardSnapshot`].
//! Cardinality does not grow with the number of partitions, connections or clients: series are per API, per
//! error code and per task name.
#![forbid(unsafe_code)]

pub mod activity;
pub mod attention;
pub mod clients;
pub mod discards;
pub mod health;
pub mod process;
pub mod protocols;
pub mod queues;
pub mod timers;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use reactor::metrics::{Aggregation, Counter, Gauge, Metric, ShardMetric};
use storage::{ReadOrigin, ReadSource, StoreStats};
use wire::kafka::ApiKey;
use wire::kafka::Str;

use crate::activity::{ClusterReport, PartitionScan};
use crate::protocols::{ByProtocol, ClientProtocol, ProtocolTraffic};

/// The number of histogram buckets. Bucket `n` counts the values below `2^n` that no lower bucket counts, and
/// the last bucket counts the rest.
pub const HISTOGRAM_BUCKETS: usize = 24;

/// The length of the longest group ID that is exported as a label.
const GROUP_LABEL_BYTES_MAX: usize = 255;

/// A histogram of durations in microseconds, with power-of-two buckets.
#[derive(Debug, Default)]
struct Histogram {
    sum_us: Counter,
    buckets: [Counter; HISTOGRAM_BUCKETS],
}

impl Histogram {
    fn observe(&self, time: Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.sum_us.add(us);
        self.buckets[bucket(us)].add(1);
    }

    fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            sum: self.sum_us.get(),
            buckets: std::array::from_fn(|index| self.buckets[index].get()),
        }
    }
}

/// Returns the index of the bucket that counts `value`.
fn bucket(value: u64) -> usize {
    (u64::BITS - value.leading_zeros()).min(HISTOGRAM_BUCKETS as u32 - 1) as usize
}

/// A point-in-time copy of a histogram.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistogramSnapshot {
    /// The sum of all observed values.
    pub sum: u64,
    /// The count for each bucket. See [`HISTOGRAM_BUCKETS`].
    pub buckets: [u64; HISTOGRAM_BUCKETS],
}

impl HistogramSnapshot {
    /// Merges another shard's histogram into this one.
    pub fn add(&mut self, other: &HistogramSnapshot) {
        self.sum = self.sum.wrapping_add(other.sum);
        for (count, other_count) in self.buckets.iter_mut().zip(other.buckets) {
            *count = count.wrapping_add(other_count);
        }
    }
}

/// The reason why the broker rejected or closed a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CloseReason {
    /// `max.connections.per.ip` was reached.
    ConnectionsPerIpMax,
    /// The connection was idle for `connections.max.idle.ms`.
    Idle,
    /// The client stalled in the middle of a request.
    Stuck,
    /// The client sent an invalid frame or request.
    Malformed,
    /// The connection was evicted to free a file descriptor or a connection slot.
    Evicted,
    /// The TLS handshake failed.
    Handshake,
    /// SASL authentication failed.
    Authentication,
    /// The SASL session expired without re-authentication.
    Expired,
    /// The connection's produce requests waited for replicas while holding memory that others needed.
    Backlog,
    /// The connection's user was disabled or deleted.
    Revoked,
}

impl CloseReason {
    /// All close reasons.
    pub const ALL: [CloseReason; 10] = [
        CloseReason::ConnectionsPerIpMax,
        CloseReason::Idle,
        CloseReason::Stuck,
        CloseReason::Malformed,
        CloseReason::Evicted,
        CloseReason::Handshake,
        CloseReason::Authentication,
        CloseReason::Expired,
        CloseReason::Backlog,
        CloseReason::Revoked,
    ];

    /// Returns the metric label for this reason.
    pub fn name(self) -> &'static str {
        match self {
            CloseReason::ConnectionsPerIpMax => "max_connections_per_ip",
            CloseReason::Idle => "idle",
            CloseReason::Stuck => "stuck",
            CloseReason::Malformed => "malformed",
            CloseReason::Evicted => "crowd",
            CloseReason::Handshake => "tls",
            CloseReason::Authentication => "login",
            CloseReason::Expired => "login_expired",
            CloseReason::Backlog => "backlog",
            CloseReason::Revoked => "revoked",
        }
    }
}

/// How the move of a replica between shards has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The replica is on the target, and its requests were held for this long.
    Moved(Duration),
    /// The move was refused before anything changed.
    Refused,
    /// The move had begun, but the replica continues on the source.
    Abandoned,
}

reactor::metrics! {
    /// The metrics of one shard.
    #[derive(Debug, Default)]
    pub struct Metrics {
        hops: Counter => Requests ByShard "corelane_mesh_calls_total"
            "calls that a `shard` sent to other shards on behalf of its clients, for partitions, \
             groups or counters that they own"
            "stays constant with `listen=direct`, unless connection limits are set ([two ways to \
             listen](../operate/tuning.md#choose-a-listen-mode))";
        produce_pipelined: Counter => Requests Summed "corelane_produce_pipelined_total"
            "for each Produce request, the earlier ones of its connection that were unfinished when it was read"
            "near 0 under load: producers wait for each response, so the sync time limits their throughput";
        metadata_stale: Gauge => Node Summed "corelane_shards_stale"
            "shards that have no controller, stale metadata or a clock that is far ahead; retention \
             and compaction are paused on them"
            "above 0 for ten seconds: page the on-call engineer. A majority of the voters is down, or \
             this node is isolated";
        leader_elections: Counter => Node Summed "corelane_leader_elections_total"
            "times that a replica on this node was elected leader, including each step of a reassignment"
            "grows while no node joins or leaves: check the controller's log for fenced nodes";
        elections_us: Counter => Node Summed "corelane_elections_seconds_total"
            "time that partitions were leaderless before these elections, measured from when this \
             node learned of it; divide by the election count for the average"
            "above one second per election: an ISR member's disk is slow, or the election is waiting \
             for a node";
        followers_lag: Gauge => Node Summed "corelane_followers_lag_records"
            "records by which followers lag on the partitions that this node leads, including \
             followers that are down or being rebuilt"
            "grows while all nodes are up: a follower's disk or network is too slow";
        replicated_bytes: Counter => Node Summed "corelane_replication_sent_bytes_total"
            "bytes of record batches sent to followers"
            "";
        frames_acknowledged: Counter => Node Summed "corelane_replication_frames_total"
            "replication frames that followers have acknowledged"
            "";
        frames_waited_us: Counter => Node Summed "corelane_replication_frames_seconds_total"
            "time spent waiting for those acknowledgements; divided by the frame count, it is the \
             round trip plus the follower's sync"
            "far above this node's own sync time: a follower's disk or the network is slow";
        replication_waits: Counter => Node Summed "corelane_replication_window_waits_total"
            "times that a replication stream filled its window and waited for the follower"
            "grows while no follower is catching up: a follower's disk or network is the bottleneck";
        replication_reopenings: Counter => Node Summed "corelane_replication_reopenings_total"
            "times that a replication session was reopened because the follower rejected the next \
             records or the leader could not read them"
            "grows steadily: check the follower's log for replication errors, and this node's log for \
             read errors";
        transactions_open: Gauge => Requests Summed "corelane_transactions_open"
            "open transactions that this node coordinates"
            "stays above the number of producers: transaction markers are not being delivered \
             ([open-transactions.md](../develop/kafka/open-transactions.md))";
        transactions_committed: Counter => Requests Summed "corelane_transactions_committed_total"
            "transactions committed, with all their markers written"
            "";
        transactions_aborted: Counter => Requests Summed "corelane_transactions_aborted_total"
            "transactions aborted"
            "";
        transactions_timed_out: Counter => Requests Summed "corelane_transactions_timed_out_total"
            "transactions aborted because they timed out; they blocked `read_committed` consumers \
             until then"
            "grows: producers are crashing, or `transaction.timeout.ms` is too short";
        transactions_bytes: Gauge => Requests ByShard "corelane_transactions_bytes"
            "memory used by the transactional IDs of a `shard`"
            "above a fifth of `transactions.bytes`: idle IDs are expired early";
        half_checks: Counter => Timers Summed "corelane_half_checks_total"
            "check-backs written to `__half_checks` for undecided half messages"
            "grows steadily: producers crash before they decide, or take longer than `half.check.after.ms`";
        half_parked: Counter => Timers Summed "corelane_half_parked_total"
            "half messages that the broker parked because they were undecided after `half.check.max` check-backs"
            "grows: no checker is running; start one and [redrive \
             them](../develop/undecided-half-messages.md#redrive-parked-half-messages)";
        fetches_parked: Gauge => Requests Summed "corelane_fetches_parked"
            "fetch requests that are waiting for records"
            "";
        connections_accepted: Counter => Connections Summed "corelane_connections_accepted_total"
            "connections accepted by the listeners"
            "thousands per second: clients are reconnecting for every request";
        logins: Counter => Connections Summed "corelane_logins_total"
            "successful SASL authentications, including re-authentications"
            "";
        old_password_logins: Counter => Connections Summed "corelane_old_password_logins_total"
            "authentications with a password that a rotation has replaced"
            "grows: a client still lacks the [new password](../operate/users.md#rotate-a-password)";
        open_listeners: Gauge => Connections Summed "corelane_listeners_open"
            "non-loopback listeners that require neither SASL nor a client certificate"
            "above 0 on an untrusted network: see [security.md](../operate/security.md)";
        certificate_us: Gauge => Connections Summed "corelane_certificate_expiry_seconds"
            "time until the first listener certificate expires; 1 if it has expired, 0 without TLS"
            "below 14 days with TLS: replace the certificate file";
        accept_throttle_us: Counter => Connections Summed "corelane_accept_throttle_seconds_total"
            "time that new connections waited because of `max.connections` or \
             `max.connection.creation.rate`"
            "grows unexpectedly: one of these limits is being reached";
        client_throttle_us: Counter => Connections Summed "corelane_client_throttle_seconds_total"
            "time that clients were throttled for exceeding their byte rate quotas"
            "grows unexpectedly: `corelane connection top` shows the throttled clients";
        request_throttle_us: Counter => Connections Summed "corelane_request_throttle_seconds_total"
            "time that clients were throttled for exceeding `request_percentage`"
            "grows unexpectedly: `corelane connection top` shows the throttled clients";
        mutation_throttle_us: Counter => Connections Summed "corelane_mutation_throttle_seconds_total"
            "time that clients were throttled for exceeding `controller_mutation_rate`"
            "grows unexpectedly: `corelane connection top` shows the throttled clients";
        async_batches: Counter => Storage Summed "corelane_async_batches_total"
            "batches of asynchronous topics and queues that could be acknowledged \
             before their sync" "";
        async_waited_batches: Counter => Storage Summed "corelane_async_waited_batches_total"
            "batches of asynchronous topics and queues that waited for their sync, because too much was unsynced"
            "grows steadily: the disk limits the producers";
        async_sequence_gaps: Counter => Storage Summed "corelane_async_sequence_gaps_total"
            "gaps in the sequence numbers of idempotent producers that asynchronous topics have accepted"
            "any increase: acknowledged records were lost. The log names the partition";
        async_unclean_stop: Gauge => Storage Summed "corelane_async_unclean_stop"
            "data directories that were not closed cleanly before this start, after early acknowledgements"
            "above 0: [acknowledged records may be lost](../develop/async-durability.md#after-a-crash)";
        async_replication_batches: Counter => Storage Summed "corelane_async_replication_batches_total"
            "batches with `replication=async` that did not wait for the followers" "";
        async_replication_waited_batches: Counter => Storage Summed "corelane_async_replication_waited_batches_total"
            "batches with `replication=async` that waited for the followers, because too much was unreplicated or the \
             leader was stepping down"
            "grows steadily: the followers limit the publishers";
        key_index_bytes: Gauge => Storage Summed "corelane_key_index_bytes"
            "size of the files of the key indexes of this node's replicas"
            "";
        key_index_backlog: Gauge => Storage Summed "corelane_key_index_backlog_records"
            "committed records on this node that are not in their key index yet; queries scan them"
            "stays high: the shards are saturated, the disk is full, or a log cannot be read";
        key_scanned_records: Counter => Storage Summed "corelane_key_lookup_scanned_records_total"
            "records that queries by key or message ID read because no key index covered them"
            "grows quickly: set `index.keys=true` on the queried topics, or check the backlog";
        key_index_rebuilds: Counter => Storage Summed "corelane_key_index_rebuilds_total"
            "times that a key index was discarded because a file was missing or corrupt, or committed \
             records were truncated"
            "grows: the warning in the log names the partition and the cause";
        received_bytes: Counter => Traffic Summed "corelane_received_bytes_total"
            "request bytes received"
            "";
        sent_bytes: Counter => Traffic Summed "corelane_sent_bytes_total"
            "response bytes sent"
            "";
        zero_copy_bytes: Counter => Traffic Summed "corelane_fetch_zero_copy_bytes_total"
            "fetched bytes that were sent from the page cache with `sendfile` or `splice`, which TLS rules out"
            "";
        appended_batches: Counter => Traffic Summed "corelane_appended_batches_total"
            "record batches appended by clients"
            "";
        appended_records: Counter => Traffic Summed "corelane_appended_records_total"
            "records appended by clients; divide by the batch count for the average batch size"
            "few records per batch at a high rate: raise the clients' `linger.ms`";
        appended_bytes: Counter => Traffic Summed "corelane_appended_bytes_total"
            "bytes appended by clients"
            "";
        timers_scheduled: Counter => Timers Summed "corelane_timers_scheduled_total"
            "delayed records that were appended, and half messages that were committed"
            "";
        timers_delivered: Counter => Timers Summed "corelane_timers_delivered_total"
            "delayed records and committed half messages that were delivered"
            "";
        timers_relocated: Counter => Timers Summed "corelane_timers_relocated_total"
            "pending delayed records that were appended again, so that retention can delete their segments"
            "";
        timer_index_rebuilds: Counter => Timers Summed "corelane_timer_index_rebuilds_total"
            "times that a replica discarded a damaged or outdated timer index and rebuilt it from its log"
            "grows: check the disk. The log gives the cause";
        invalid_header_batches: Counter => Timers Summed "corelane_invalid_header_batches_total"
            "produced batches that were rejected because of a delay, half message or command that is invalid, or that the topic does not allow"
            "grows: the producer's error names the [header](headers.md). Late cancellations count too";
        message_ids: Gauge => Timers ByShard "corelane_dedup_message_ids"
            "message IDs that a `shard` holds in memory for deduplication"
            "their mean over the shards is near 4194304: windows are about to be [shortened](../develop/deduplication.md#limits)";
        dedup_windows_shortened: Counter => Timers Summed "corelane_dedup_windows_shortened_total"
            "times that a partition forgot message IDs early, because there were too many to hold or to load"
            "any increase: duplicates may be delivered. Lower `dedup.window.ms`, or spread the topic over more shards";
        tiered_bytes: Gauge => Storage Summed "corelane_tiering_remote_bytes"
            "size of the objects of the tiered partitions that this node leads" "";
        tiering_backlog_bytes: Gauge => Storage Summed "corelane_tiering_backlog_bytes"
            "approximate size of the records that this node has yet to upload"
            "keeps growing: the bucket is too slow, or a transaction stays open";
        nearly_full_groups: Gauge => Storage Summed "corelane_nearly_full_groups"
            "share, POP and consumer groups at 80% or more of the limit of their backlog, once for each partition"
            "above 0: `corelane status` names them; start their consumers or delete them";
        tiering_uploaded_bytes: Counter => Storage Summed "corelane_tiering_uploaded_bytes_total"
            "size of the objects that were uploaded for tiered partitions" "";
        tiering_deleted_objects: Counter => Storage Summed "corelane_tiering_deleted_objects_total"
            "unreferenced objects and manifests that were deleted from the bucket" "";
        tiering_stalled: Gauge => Storage Summed "corelane_tiering_stalled_partitions"
            "tiered partitions that this node leads and whose last upload or other step failed"
            "above 0 for ten minutes: `corelane remote status` shows the reason";
        tiering_unavailable: Gauge => Storage Summed "corelane_tiering_bucket_unavailable"
            "1 if this node cannot verify the claim of its cluster in the bucket"
            "1 for ten minutes: tiered topics fill the local disks. `corelane remote status` shows the reason";
        tiering_fenced: Gauge => Storage Summed "corelane_tiering_fenced"
            "1 if this node may not write to the bucket, because another copy of the cluster may own it"
            "1 for five minutes: [adopt the bucket](../operate/adopt-bucket.md), unless this is a trial copy";
        tiering_divergences: Counter => Storage Summed "corelane_tiering_divergences_total"
            "times that a leader and the bucket had different records at the same offsets"
            "any increase: see [unclean elections](../operate/tiered-storage.md#unclean-elections)";
        filter_scanned_bytes: Counter => Timers Summed "corelane_filtered_read_scanned_bytes_total"
            "stored bytes that were read through memory in order to apply a filter or to remove hidden records"
            "far above the returned bytes on a busy node: give the records that consumers select their own topic";
        filter_returned_bytes: Counter => Timers Summed "corelane_filtered_read_returned_bytes_total"
            "bytes that remained of those reads"
            "";
        remote_read_bytes: Counter => Node Summed "corelane_remote_read_bytes_total"
            "bytes of tiered records that were read for consumers and queues"
            "";
        remote_downloads: Counter => Node Summed "corelane_remote_downloads_total"
            "requests that downloaded tiered records into the cache"
            "";
        remote_downloaded_bytes: Counter => Node Summed "corelane_remote_downloaded_bytes_total"
            "bytes of tiered records that were downloaded into the cache"
            "far above the bytes that were read: raise `remote.log.cache.bytes`";
        remote_cache_bytes: Gauge => Node Summed "corelane_remote_cache_bytes"
            "memory that cached tiered records use"
            "";
        remote_read_errors: Counter => Node Summed "corelane_remote_read_errors_total"
            "failed reads from object storage"
            "grows for five minutes: consumers of old records are stalled. The log has the cause";
        remote_corrupt_reads: Counter => Node Summed "corelane_remote_corrupt_reads_total"
            "reads that found a missing or corrupt object"
            "any increase: run `corelane remote check`, and restore an earlier version of the object";
    }
    also {
        latencies: Latencies,
        errors: RefCell<BTreeMap<(ApiKey, i16), u64>>,
        closed: [Counter; CloseReason::ALL.len()],
        moves: RefCell<BTreeMap<(&'static str, &'static str), u64>>,
        move_pauses: Histogram,
        protocols: ByProtocol<ProtocolTraffic<Counter>>,
        fetch_reads: [Counter; ReadSource::ALL.len()],
        fetch_bytes: [Counter; ReadSource::ALL.len()],
    }
    /// A point-in-time copy of [`Metrics`].
    #[derive(Debug, Clone, Default)]
    pub struct CountersSnapshot of (metrics: &Metrics) counted in *metrics, {
        /// The request latencies of the APIs that have been used.
        latencies: Vec<(ApiKey, HistogramSnapshot)> = metrics.latencies.snapshot();
        /// The number of occurrences of each error code in responses, per API.
        errors: Vec<(ApiKey, i16, u64)> =
            metrics.errors.borrow().iter().map(|((key, code), count)| (*key, *code, *count)).collect();
        /// The number of closed connections, indexed by [`CloseReason`].
        closed: [u64; CloseReason::ALL.len()] = metrics.closed.each_ref().map(Counter::get);
        /// The number of moves between shards, by reason and outcome.
        moves: BTreeMap<(&'static str, &'static str), u64> = metrics.moves.borrow().clone();
        /// The pauses of the completed moves.
        move_pauses: HistogramSnapshot = metrics.move_pauses.snapshot();
        /// The traffic of each protocol.
        protocols: ByProtocol<ProtocolTraffic<u64>> = metrics.traffic_by_protocol();
        /// The partition reads that were returned to fetches, indexed by their slowest [`ReadSource`].
        fetch_reads: [u64; ReadSource::ALL.len()] = metrics.fetch_reads.each_ref().map(Counter::get);
        /// The bytes that were returned to fetches, indexed by [`ReadSource`].
        fetch_bytes: [u64; ReadSource::ALL.len()] = metrics.fetch_bytes.each_ref().map(Counter::get);
    }
}

/// Latency histograms, indexed by [`ApiKey::index`]. Each is allocated on first use.
#[derive(Debug)]
struct Latencies(Vec<OnceCell<Box<Histogram>>>);

impl Default for Latencies {
    fn default() -> Self {
        Latencies(ApiKey::ALL.iter().map(|_| OnceCell::new()).collect())
    }
}

impl Latencies {
    fn snapshot(&self) -> Vec<(ApiKey, HistogramSnapshot)> {
        ApiKey::ALL.iter().filter_map(|key| Some((*key, self.0[key.index()].get()?.snapshot()))).collect()
    }
}

/// The number of occurrences of each error code in one response, which can have a million errors but only a
/// few distinct codes.
#[derive(Debug, Default)]
pub struct ErrorCounts(Vec<(i16, u64)>);

impl ErrorCounts {
    /// Counts one occurrence of `code`. Code 0 is ignored.
    pub fn record(&mut self, code: i16) {
        match self.0.iter_mut().find(|(existing, _)| *existing == code) {
            Some((_, count)) => *count += 1,
            None if code != 0 => self.0.push((code, 1)),
            None => {}
        }
    }
}

impl Metrics {
    /// Records a completed request. `time` is measured from the arrival of its last byte.
    pub fn record_request(&self, key: ApiKey, time: Duration, errors: Option<&ErrorCounts>) {
        self.latencies.0[key.index()].get_or_init(Box::default).observe(time);
        for (code, count) in errors.iter().flat_map(|errors| &errors.0) {
            *self.errors.borrow_mut().entry((key, *code)).or_default() += count;
        }
    }

    /// Records that the broker rejected or closed a connection.
    pub fn record_close(&self, reason: CloseReason) {
        self.closed[reason as usize].add(1);
    }

    /// Records the end of a replica's move between shards. Only one shard of a node may call this.
    pub fn record_move(&self, reason: &'static str, outcome: MoveOutcome) {
        let outcome = match outcome {
            MoveOutcome::Moved(pause) => {
                self.move_pauses.observe(pause);
                "moved"
            }
            MoveOutcome::Refused => "refused",
            MoveOutcome::Abandoned => "abandoned",
        };
        *self.moves.borrow_mut().entry((reason, outcome)).or_default() += 1;
    }

    /// Records that a fetch returns `bytes` bytes of one partition. An empty read does not count.
    pub fn record_fetched(&self, origin: ReadOrigin, bytes: usize) {
        if bytes > 0 {
            self.fetch_reads[origin.source_at(0) as usize].add(1);
            for (source, bytes) in origin.split(bytes) {
                self.fetch_bytes[source as usize].add(bytes as u64);
            }
        }
    }

    /// Returns the traffic counters of a protocol.
    #[inline]
    pub fn traffic(&self, protocol: ClientProtocol) -> &ProtocolTraffic<Counter> {
        &self.protocols[protocol as usize]
    }

    fn traffic_by_protocol(&self) -> ByProtocol<ProtocolTraffic<u64>> {
        let mut totals = self.protocols.each_ref().map(ProtocolTraffic::snapshot);
        totals[ClientProtocol::Kafka as usize].bytes_out =
            self.fetch_bytes.iter().map(Counter::get).fold(0, u64::wrapping_add);
        totals
    }

    /// Returns a snapshot of the counters.
    pub fn snapshot(&self) -> CountersSnapshot {
        CountersSnapshot::of(self)
    }
}

/// The usage of a shard's request frame memory.
#[derive(Debug, Clone, Copy, Default)]
pub struct BudgetSnapshot {
    /// The total capacity in bytes.
    pub limit_bytes: u64,
    /// The bytes in use.
    pub used_bytes: u64,
    /// The number of requests that are waiting for memory.
    pub waiters: u64,
    /// The number of connections that were closed because their frames stalled while others waited.
    pub evicted: u64,
}

/// The usage of one of a shard's memory accounts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryUse {
    /// The account's name, which is used as the metric label.
    pub kind: &'static str,
    /// The bytes in use.
    pub used_bytes: u64,
    /// The account's limit in bytes.
    pub limit_bytes: u64,
}

/// The largest consumer lags, per group and topic.
#[derive(Debug, Default)]
pub struct ConsumerLags {
    /// The reported entries, as lag in offsets, lag in seconds, group ID and topic.
    pub largest: std::collections::BTreeSet<(u64, u64, Str, Str)>,
    /// The number of entries that were omitted because their lag is smaller or unknown, or their group ID is
    /// too long.
    pub omitted: u64,
}

impl ConsumerLags {
    /// Adds a lag in offsets and in seconds, if it is known, keeping only the `limit` largest.
    pub fn add(&mut self, lag: Option<(u64, u64)>, group: Str, topic: Str, limit: usize) {
        match lag.filter(|_| group.len() <= GROUP_LABEL_BYTES_MAX) {
            Some((offsets, seconds)) => _ = self.largest.insert((offsets, seconds, group, topic)),
            None => self.omitted += 1,
        }
        if self.largest.len() > limit {
            self.largest.pop_first();
            self.omitted += 1;
        }
    }
}

/// One shard's value of a metric, with its declaration. It lets the admin port export the metrics of crates
/// that it does not depend on.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The description of the metric.
    pub metric: &'static Metric,
    /// How the values of the shards are combined.
    pub aggregation: Aggregation,
    /// The value, in the unit of [`ShardMetric::read`].
    pub value: u64,
}

impl Sample {
    /// Reads each of `metrics` from `snapshot`.
    pub fn read_all<C>(metrics: &'static [ShardMetric<C>], snapshot: &C) -> Vec<Self> {
        metrics
            .iter()
            .map(|ShardMetric { metric, aggregation, read }| Self {
                metric,
                aggregation: *aggregation,
                value: read(snapshot),
            })
            .collect()
    }
}

/// A snapshot of one shard's metrics and state.
#[derive(Debug, Clone, Default)]
pub struct ShardSnapshot {
    /// The shard's own counters.
    pub counters: CountersSnapshot,
    /// The messages that the shard has discarded.
    pub discards: discards::DiscardsSnapshot,
    /// The statistics of the shard's reactor.
    pub reactor: reactor::Stats,
    /// The statistics of the shard's storage.
    pub store: StoreStats,
    /// The error that poisoned the shard's commit log, if any.
    pub poisoned: Option<String>,
    /// The position of the shard's directory in `log.dirs`.
    pub disk: usize,
    /// Whether other nodes may have newer metadata that this node is not receiving.
    pub is_isolated: bool,
    /// The number of open connections.
    pub connections: u64,
    /// The counters of the clients with the most traffic, as sampled a few seconds ago.
    pub clients: std::sync::Arc<[clients::ClientTotals]>,
    /// The number of calls from other shards that are queued here.
    pub mesh_queued: u64,
    /// The usage of request frame memory.
    pub requests: BudgetSnapshot,
    /// The usage of the other memory accounts.
    pub memory: Vec<MemoryUse>,
    /// The number of partitions on the shard.
    pub partitions: u64,
    /// The number of consumer groups that the shard coordinates.
    pub groups: u64,
    /// The lags of those groups, as computed a few seconds ago.
    pub lags: std::sync::Arc<ConsumerLags>,
    /// The series of all queues on the node, as computed a few seconds ago. Only one shard has them.
    pub queues: Option<std::sync::Arc<queues::QueueSeries>>,
    /// Like `queues`, for AMQP queues.
    pub amqp_queues: Option<std::sync::Arc<queues::QueueSeries>>,
    /// The metrics that features declare in their own crates, in the same order on every shard. Empty until the
    /// shard has started.
    pub features: Vec<Sample>,
    /// The timers of the partitions that the shard leads, as measured a few seconds ago.
    pub timers: std::sync::Arc<timers::TimersByTopic>,
    /// The bytes that each namespace stores in the cluster, by prefix.
    pub namespace_storage: std::sync::Arc<std::collections::BTreeMap<String, u64>>,
    /// The sizes and traffic of the shard's partitions, as scanned a few seconds ago.
    pub partition_scan: std::sync::Arc<PartitionScan>,
    /// The node's view of the cluster. Only one shard has it.
    pub cluster: Option<std::sync::Arc<ClusterReport>>,
}

/// A request for a shard's snapshot: the channel on which to send it.
pub type SnapshotRequest = async_channel::Sender<Box<ShardSnapshot>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_bucketed_by_power_of_two() {
        assert_eq!([0, 1, 2, 3, 4, 1023, 1024].map(bucket), [0, 1, 2, 2, 3, 10, 11]);
        assert_eq!(bucket(u64::MAX), HISTOGRAM_BUCKETS - 1);
    }

    #[test]
    fn requests_are_counted_by_api_and_error_code() {
        let metrics = Metrics::default();
        metrics.record_request(ApiKey::Produce, Duration::from_micros(100), None);
        let mut errors = ErrorCounts::default();
        for code in [3, 0, 6, 3] {
            errors.record(code);
        }
        metrics.record_request(ApiKey::Produce, Duration::from_micros(300), Some(&errors));
        let snapshot = metrics.snapshot();
        assert_eq!(snapshot.errors, [(ApiKey::Produce, 3, 2), (ApiKey::Produce, 6, 1)]);
        let [(ApiKey::Produce, latency)] = snapshot.latencies[..] else { panic!("{snapshot:?}") };
        assert_eq!((latency.sum, latency.buckets[7], latency.buckets[9]), (400, 1, 1));
    }
}
