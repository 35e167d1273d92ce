//! Metrics that are not a plain per-shard number: node and process metrics, histograms, and series with extra
//! labels. All others are declared where they are counted (see [`reactor::metrics`](mod@reactor::metrics)).

use std::collections::BTreeMap;
use std::time::Duration;

use broker_controller::PublishedState;
use broker_metrics::process::ProcessStats;
use broker_metrics::{
    CloseReason, ConsumerLags, CountersSnapshot, HISTOGRAM_BUCKETS, HistogramSnapshot, MemoryUse,
    ShardSnapshot,
};
use reactor::metrics::{Metric, Section};
use reactor::{LongPolls, SlowPath};
use storage::{CommitStats, ReadSource};
use wire::kafka::{ApiKey, ErrorCode};

use super::cluster_families::TopicSeries;
use super::timer_families::TimerSeries;
use crate::observer::ShardView;

/// The data collected for one scrape.
#[derive(Debug)]
pub(super) struct Scrape {
    pub(super) uptime: Duration,
    pub(super) shards: Vec<ShardView>,
    pub(super) published: PublishedState,
    pub(super) is_ready: bool,
    pub(super) process: ProcessStats,
    pub(super) lags: ConsumerLags,
    pub(super) topics: TopicSeries,
    pub(super) timers: TimerSeries,
}

pub(super) type Labels = Vec<(&'static str, String)>;

/// The labeled series of one metric family.
pub(super) type Series<V> = Vec<(Labels, V)>;

/// A metric family and the function that reads its series.
pub(super) struct Family {
    pub(super) metric: Metric,
    pub(super) read: Reader,
}

/// Reads a family's series from a scrape. For `_seconds` metrics, integers and histograms are in
/// microseconds.
pub(super) enum Reader {
    /// Times are in microseconds.
    Integer(fn(&Scrape) -> Series<u64>),
    Float(fn(&Scrape) -> Series<f64>),
    Histogram(fn(&Scrape) -> Series<HistogramSnapshot>),
    Info(fn() -> Labels),
}

pub(super) const FAMILIES: &[Family] = &[
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_ready",
            help: "1 while `/health/ready` returns 200",
            alert_hint: "0 for a minute: page the on-call engineer",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.is_ready.into())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_build_info",
            help: "broker version",
            alert_hint: "",
        },
        read: Reader::Info(|| vec![("version", env!("CARGO_PKG_VERSION").to_owned())]),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_io_backend_info",
            help: "the I/O backend in use, as `backend`: `io_uring` or `epoll`",
            alert_hint: "",
        },
        read: Reader::Info(|| vec![("backend", reactor::Backend::process_default().to_string())]),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_slow_path",
            help: "1 if the host has forced a slower way of doing I/O since the broker started, by `path`",
            alert_hint: "1: see [slow paths](../operate/slow-paths.md)",
        },
        read: Reader::Integer(|_| {
            SlowPath::ALL
                .map(|path| (vec![("path", path.name().to_owned())], path.reason().is_some().into()))
                .into()
        }),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_uptime_seconds",
            help: "time since the broker started",
            alert_hint: "decreases: the broker restarted",
        },
        read: Reader::Float(|scrape| unlabeled(scrape.uptime.as_secs_f64())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_protection_rejections_total",
            help: "deletions and changes that deletion protection has rejected",
            alert_hint: "grows: the [audit log](../operate/logs.md) names the user",
        },
        read: Reader::Integer(|_| unlabeled(broker_metadata::access::audit::protection_refusals())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_topics",
            help: "number of topics",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.published.image.topic_count() as u64)),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_partitions",
            help: "number of partitions",
            alert_hint: "near `corelane_partitions_limit`: further partitions are rejected with \
             POLICY_VIOLATION; see [too many topics](../troubleshoot/policy-violation.md#the-partition-limit-is-reached)",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.published.image.partition_count() as u64)),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_partitions_limit",
            help: "number of partitions up to which this node creates more",
            alert_hint: "",
        },
        read: Reader::Integer(|Scrape { published, .. }| unlabeled(published.partitions_max())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_nodes_fenced",
            help: "cluster nodes that the controller has fenced; stale while there is no controller",
            alert_hint: "above 0 for longer than a restart takes: run `corelane cluster status`",
        },
        read: Reader::Integer(|scrape| {
            unlabeled(scrape.published.image.nodes().filter(|node| node.is_fenced).count() as u64)
        }),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_metadata_bytes",
            help: "memory charged for topic names, topic and group configuration, and quotas: four times \
             each string, plus 1,200 bytes per distinct set of overrides",
            alert_hint: "near `corelane_metadata_limit_bytes`: further changes are rejected with POLICY_VIOLATION. \
             A client is creating topics with large configurations; see [too many topics](../troubleshoot/policy-violation.md#the-partition-limit-is-reached)",
        },
        read: Reader::Integer(|Scrape { published, .. }| unlabeled(published.image.accounted_bytes())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_metadata_limit_bytes",
            help: "current limit on `corelane_metadata_bytes`",
            alert_hint: "",
        },
        read: Reader::Integer(|Scrape { published, .. }| unlabeled(published.metadata_bytes_max())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_groups",
            help: "number of consumer groups",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| unlabeled(sum(scrape, |shard| shard.groups))),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_group_lag_records",
            help: "consumer lag by `group` and `topic`, reported by the group's coordinator and a few \
             seconds old; only the largest `metrics.lag.series.max` series",
            alert_hint: "keeps growing: run `corelane group describe`",
        },
        read: Reader::Integer(|scrape| {
            let largest = scrape.lags.largest.iter();
            // A group that is moving may be reported by two shards.
            let series = largest.map(|(lag, _, group, topic)| (group_and_topic(group, topic), *lag));
            series.collect::<BTreeMap<_, _>>().into_iter().collect()
        }),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_group_lag_seconds",
            help: "age of the oldest record in `corelane_group_lag_records`, by `group` and `topic`",
            alert_hint: "exceeds the delay that the application tolerates: run `corelane group describe`",
        },
        read: Reader::Integer(|scrape| {
            let largest = scrape.lags.largest.iter();
            let series = largest.map(|(_, seconds, group, topic)| {
                (group_and_topic(group, topic), seconds.saturating_mul(1_000_000))
            });
            series.collect::<BTreeMap<_, _>>().into_iter().collect()
        }),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_group_lag_series_omitted",
            help: "group and topic pairs without a lag series: over the series limit, with an unresponsive \
             partition leader, or with an id longer than 255 bytes",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.lags.omitted)),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_metadata_version",
            help: "version of the metadata image; increases with every change",
            alert_hint: "grows steadily: a client is creating topics in a loop",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.published.image.version())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_metadata_log_failed",
            help: "1 if the last metadata change could not be persisted",
            alert_hint: "1",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.published.log_failed.into())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_shard_up",
            help: "1 if the shard responded to this scrape within a second; otherwise its metrics are from \
             an earlier scrape",
            alert_hint: "0 twice in a row",
        },
        read: Reader::Integer(|scrape| by_shard(scrape, |shard| shard.responded.into())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_shard_scrape_timeouts_total",
            help: "scrapes and health checks that the shard did not respond to in time",
            alert_hint: "grows",
        },
        read: Reader::Integer(|scrape| by_shard(scrape, |shard| shard.timeouts)),
    },
    Family {
        metric: Metric {
            section: Section::Requests,
            name: "corelane_request_latency_seconds",
            help: "histogram by `api` of the time from a request's last byte to its response. Produce \
             includes the disk sync; Fetch includes waiting for records, up to the client's \
             `fetch.max.wait.ms`; JoinGroup includes waiting for the rebalance",
            alert_hint: "Produce p99 exceeds the disk's sync time (`corelane_commit_latency_seconds`)",
        },
        read: Reader::Histogram(latencies),
    },
    Family {
        metric: Metric {
            section: Section::Requests,
            name: "corelane_request_errors_total",
            help: "error codes in responses, by `api` and `error`",
            alert_hint: "any KAFKA_STORAGE_ERROR; persistent NOT_LEADER_OR_FOLLOWER or UNKNOWN_TOPIC_OR_PARTITION",
        },
        read: Reader::Integer(errors),
    },
    Family {
        metric: Metric {
            section: Section::Requests,
            name: "corelane_mesh_queued",
            help: "cross-shard calls queued at this shard",
            alert_hint: "in the hundreds: this core is the bottleneck",
        },
        read: Reader::Integer(|scrape| by_shard(scrape, |shard| shard.last.mesh_queued)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_connections",
            help: "open connections",
            alert_hint: "approaches `max.connections` or LimitNOFILE",
        },
        read: Reader::Integer(|scrape| by_shard(scrape, |shard| shard.last.connections)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_connections_closed_total",
            help: "connections closed by the broker, by `reason`: `max_connections_per_ip`; `idle` (no \
             traffic for `connections.max.idle.ms`); `stuck` (a partial request made no progress for \
             a minute); `malformed` (invalid Kafka protocol); `tls`, `login`, `login_expired` (the \
             log gives the reason); `crowd` (file descriptors ran low, and its address held the most, \
             at least an eighth); `backlog` (too many of its batches were waiting for replicas); \
             `revoked` (its user was disabled or deleted)",
            alert_hint: "`backlog` grows: look for a slow node. `crowd` grows: raise LimitNOFILE or set \
             `max.connections.per.ip`. `malformed` or `stuck` grows: find the peer in the log, which \
             has at most ten such lines per second and shard and counts the suppressed ones",
        },
        read: Reader::Integer(closed),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_memory_limit_bytes",
            help: "limit on the memory that a `shard` holds for clients, by `kind`",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| memory(scrape, |usage| usage.limit_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_memory_used_bytes",
            help: "memory that a `shard` holds for clients, by `kind`",
            alert_hint: "at the limit for several seconds: see [memory by kind](memory.md)",
        },
        read: Reader::Integer(|scrape| memory(scrape, |usage| usage.used_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_request_memory_waiters",
            help: "connections whose reads are paused until memory is available",
            alert_hint: "above 0 for several seconds: producers send faster than the disk can write",
        },
        read: Reader::Integer(|scrape| by_shard(scrape, |shard| shard.last.requests.waiters)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_request_memory_evictions_total",
            help: "connections closed because of a stalled partial request or unread responses while others \
             were waiting for memory",
            alert_hint: "grows: slow networks or a hostile client; the log names the peers. Multi-megabyte \
             requests over slow links are evicted first: lower `max.request.size` on those clients",
        },
        read: Reader::Integer(|scrape| by_shard(scrape, |shard| shard.last.requests.evicted)),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_fetch_reads_total",
            help: "partition reads that were returned to fetch requests, by the slowest `source` of their bytes",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| by_source(scrape, |counters| counters.fetch_reads)),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_fetch_read_bytes_total",
            help: "bytes returned to fetch requests, by `source`: `tail` (the broker's memory), `page_cache`, `disk` \
             (direct I/O, or a read with pages that were neither resident nor read ahead) or `remote` (tiered \
             storage)",
            alert_hint: "the proportion of `disk` grows: consumers lag by more than the \
             [page cache](../operate/tuning.md#the-tail-cache-and-the-page-cache) holds, or read records \
             that a busy shard wrote past it",
        },
        read: Reader::Integer(|scrape| by_source(scrape, |counters| counters.fetch_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::CommitLog,
            name: "corelane_commit_latency_seconds",
            help: "histogram of the time from writing a commit until it is durable",
            alert_hint: "p99 rises: the disk is slow, which delays every acks=all produce",
        },
        read: Reader::Histogram(|scrape| {
            commits(scrape, |commits| (commits.latency_us_sum, commits.latency_us_log2))
        }),
    },
    Family {
        metric: Metric {
            section: Section::CommitLog,
            name: "corelane_commit_size_bytes",
            help: "histogram of commit sizes; the count is the number of commits and the sum is the bytes \
             written",
            alert_hint: "",
        },
        read: Reader::Histogram(|scrape| commits(scrape, |commits| (commits.bytes, commits.bytes_log2))),
    },
    Family {
        metric: Metric {
            section: Section::CommitLog,
            name: "corelane_commit_entries_total",
            help: "appends in commits; entries per commit shows how well group commit batches them",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| by_shard(scrape, |shard| shard.last.store.commits.entries)),
    },
    Family {
        metric: Metric {
            section: Section::Storage,
            name: "corelane_disk_size_bytes",
            help: "total size of each data directory's file system; with several `log.dirs`, `disk` is its position, \
             from 0",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| by_disk(scrape, |shard| shard.last.store.disk_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Storage,
            name: "corelane_disk_free_bytes",
            help: "free space on each data directory's file system",
            alert_hint: "near `free.bytes.min`: the disk is almost full; see [A disk that is \
             full](../troubleshoot/disk-full.md)",
        },
        read: Reader::Integer(|scrape| by_disk(scrape, |shard| shard.last.store.disk_free_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Storage,
            name: "corelane_disk_offline",
            help: "1 if the disk of a data directory has failed, is hung or is missing",
            alert_hint: "1: see [Respond to an offline disk](../operate/disks.md#respond-to-an-offline-disk)",
        },
        read: Reader::Integer(|scrape| by_disk(scrape, |shard| shard.last.store.poisoned.into())),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_long_polls_total",
            help: "polls that used more than 1 ms of the thread's CPU time and so stalled the shard, by \
             `task`. `ring` is kernel time in io_uring, `timers` is timeouts that expire together, \
             `memory` is returning large buffers to the kernel",
            alert_hint: "grows steadily: report a bug with the task name",
        },
        read: Reader::Integer(|scrape| by_task(scrape, |polls| polls.count)),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_preempted_polls_total",
            help: "polls that took more than 1 ms of wall time but less CPU time, because the thread was \
             preempted",
            alert_hint: "grows: another process is using the cores; see deploy/tune.sh",
        },
        read: Reader::Integer(|scrape| by_task(scrape, |polls| polls.preempted)),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_longest_poll_seconds",
            help: "CPU time of the longest poll since startup, by `task`",
            alert_hint: "above 0.005",
        },
        read: Reader::Float(|scrape| by_task(scrape, |polls| polls.longest.as_secs_f64())),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_queue_overflows_total",
            help: "times that an io_uring queue was full",
            alert_hint: "grows",
        },
        read: Reader::Integer(overflows),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_cpu_seconds_total",
            help: "CPU time of all threads",
            alert_hint: "its rate approaches the number of shards",
        },
        read: Reader::Float(|scrape| unlabeled(scrape.process.cpu_seconds)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_threads",
            help: "threads: shards, control and signal handling, plus one each on demand for syncing file \
             systems, creating files and reading directories",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.process.threads)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_resident_memory_bytes",
            help: "resident memory",
            alert_hint: "above [the limit that follows from the configuration](memory.md)",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.process.resident_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_virtual_memory_bytes",
            help: "virtual address space",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.process.virtual_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_open_fds",
            help: "open file descriptors",
            alert_hint: "approaches `process_max_fds`",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.process.open_files)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_max_fds",
            help: "limit on open file descriptors",
            alert_hint: "below 100,000 in production",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.process.open_files_max)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_start_time_seconds",
            help: "start time of the process since the Unix epoch",
            alert_hint: "changes: the broker restarted",
        },
        read: Reader::Float(|scrape| unlabeled(scrape.process.started_at)),
    },
];

/// Returns a single series without labels.
pub(super) fn unlabeled<V>(value: V) -> Series<V> {
    vec![(Labels::new(), value)]
}

pub(super) fn by_shard<V>(scrape: &Scrape, value: impl Fn(&ShardView) -> V) -> Series<V> {
    scrape.shards.iter().map(|shard| (vec![label(shard)], value(shard))).collect()
}

pub(super) fn sum(scrape: &Scrape, value: impl Fn(&ShardSnapshot) -> u64) -> u64 {
    scrape.shards.iter().map(|shard| value(&shard.last)).fold(0, u64::wrapping_add)
}

fn label(shard: &ShardView) -> (&'static str, String) {
    ("shard", shard.index.to_string())
}

fn latencies(scrape: &Scrape) -> Series<HistogramSnapshot> {
    let mut merged: BTreeMap<ApiKey, HistogramSnapshot> = BTreeMap::new();
    for (key, latency) in scrape.shards.iter().flat_map(|shard| &shard.last.counters.latencies) {
        merged.entry(*key).or_default().add(latency);
    }
    merged.into_iter().map(|(key, latency)| (vec![("api", key.name().to_owned())], latency)).collect()
}

fn errors(scrape: &Scrape) -> Series<u64> {
    let mut totals: BTreeMap<(ApiKey, i16), u64> = BTreeMap::new();
    for (key, code, count) in scrape.shards.iter().flat_map(|shard| &shard.last.counters.errors) {
        *totals.entry((*key, *code)).or_default() += count;
    }
    let labels =
        |(key, code): (ApiKey, i16)| vec![("api", key.name().to_owned()), ("error", error_name(code))];
    totals.into_iter().map(|(key, count)| (labels(key), count)).collect()
}

/// Returns Kafka's name for an error code, such as `NOT_LEADER_OR_FOLLOWER`.
fn error_name(code: i16) -> String {
    let Some(error) = ErrorCode::from_code(code) else { return code.to_string() };
    let mut name = String::new();
    for char in format!("{error:?}").chars() {
        if char.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(char.to_ascii_uppercase());
    }
    name
}

fn closed(scrape: &Scrape) -> Series<u64> {
    let count = |reason: CloseReason| sum(scrape, |shard| shard.counters.closed[reason as usize]);
    CloseReason::ALL.map(|reason| (vec![("reason", reason.name().to_owned())], count(reason))).into()
}

/// Returns the labels for a group and a topic.
pub(super) fn group_and_topic(group: &str, topic: &str) -> Labels {
    vec![("group", escape(group)), ("topic", topic.to_owned())]
}

/// Escapes a label value that can contain any character, because the encoder escapes none.
pub(super) fn escape(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n")
}

/// Returns one series per shard and memory kind.
fn memory(scrape: &Scrape, value: fn(&MemoryUse) -> u64) -> Series<u64> {
    let usages =
        scrape.shards.iter().flat_map(|shard| shard.last.memory.iter().map(move |usage| (shard, usage)));
    usages.map(|(shard, usage)| (vec![label(shard), ("kind", usage.kind.to_owned())], value(usage))).collect()
}

/// Returns the `memory` and `file` series from a pair of counters.
fn by_source(scrape: &Scrape, values: fn(&CountersSnapshot) -> [u64; ReadSource::ALL.len()]) -> Series<u64> {
    let count = |source: ReadSource| sum(scrape, |shard| values(&shard.counters)[source as usize]);
    ReadSource::ALL
        .into_iter()
        .map(|source| (vec![("source", source.name().to_owned())], count(source)))
        .collect()
}

/// Returns one histogram per shard, built from a sum and its buckets.
fn commits(
    scrape: &Scrape,
    parts: fn(&CommitStats) -> (u64, [u64; HISTOGRAM_BUCKETS]),
) -> Series<HistogramSnapshot> {
    by_shard(scrape, |shard| {
        let (sum, buckets) = parts(&shard.last.store.commits);
        HistogramSnapshot { sum, buckets }
    })
}

/// Returns one series per disk, which has no label if there is only one. The value is that of one of the disk's
/// shards, preferably a failed one or else a fresh one.
fn by_disk(scrape: &Scrape, value: fn(&ShardView) -> u64) -> Series<u64> {
    let last = scrape.shards.iter().map(|shard| shard.last.disk).max().unwrap_or(0);
    let series = |disk: usize| {
        let shards = scrape.shards.iter().filter(|shard| shard.last.disk == disk);
        let shard = shards.min_by_key(|shard| (!shard.last.store.poisoned, !shard.responded))?;
        Some((Vec::from_iter((last > 0).then(|| ("disk", disk.to_string()))), value(shard)))
    };
    (0..=last).filter_map(series).collect()
}

/// Returns one series per shard and task name for polls longer than a millisecond.
fn by_task<V>(scrape: &Scrape, value: fn(&LongPolls) -> V) -> Series<V> {
    let long_polls = scrape
        .shards
        .iter()
        .flat_map(|shard| shard.last.reactor.long_polls.iter().map(move |polls| (shard, polls)));
    long_polls
        .map(|(shard, polls)| (vec![label(shard), ("task", polls.name.to_owned())], value(polls)))
        .collect()
}

fn overflows(scrape: &Scrape) -> Series<u64> {
    by_shard(scrape, |shard| {
        shard.last.reactor.submit_queue_full + shard.last.reactor.completion_queue_overflows
    })
}
