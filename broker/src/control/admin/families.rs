//! Metrics that are not one number of each shard: of the node and the process, histograms, and series with labels of their own. The
//! others are declared where they are counted ([`reactor::metrics`](mod@reactor::metrics)).

use std::collections::BTreeMap;
use std::time::Duration;

use reactor::LongPolls;
use reactor::metrics::{Metric, Section};
use storage::CommitStats;
use wire::kafka::{ApiKey, ErrorCode};

use super::Published;
use super::observer::ShardView;
use super::process::Process;

use crate::metadata::image::MetadataImage;
use crate::metadata::partition::Partition;
use crate::metrics::{
    Closed, CountersSnapshot, HISTOGRAM_BUCKETS, HistogramSnapshot, Lags, MemoryUse, ShardSnapshot,
};

/// What is seen of the node at one moment.
#[derive(Debug)]
pub(super) struct Scrape {
    pub(super) uptime: Duration,
    pub(super) shards: Vec<ShardView>,
    pub(super) published: Published,
    pub(super) is_ready: bool,
    pub(super) process: Process,
    pub(super) lags: Lags,
}

pub(super) type Labels = Vec<(&'static str, String)>;

/// The series of one name.
pub(super) type Series<V> = Vec<(Labels, V)>;

/// A name, and how its series are read.
pub(super) struct Family {
    pub(super) metric: Metric,
    pub(super) read: Read,
}

/// Whole numbers and histograms of `_seconds` are in microseconds.
pub(super) enum Read {
    Whole(fn(&Scrape) -> Series<u64>),
    Real(fn(&Scrape) -> Series<f64>),
    Histogram(fn(&Scrape) -> Series<HistogramSnapshot>),
    Info(fn() -> Labels),
}

pub(super) const FAMILIES: &[Family] = &[
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_ready",
            meaning: "1 while `/health/ready` is 200",
            worry: "0 for a minute: page somebody",
        },
        read: Read::Whole(|scrape| one(scrape.is_ready.into())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_build_info",
            meaning: "version of the broker",
            worry: "",
        },
        read: Read::Info(|| vec![("version", env!("CARGO_PKG_VERSION").to_owned())]),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_uptime_seconds",
            meaning: "time since the start",
            worry: "falls: it restarted",
        },
        read: Read::Real(|scrape| one(scrape.uptime.as_secs_f64())),
    },
    Family {
        metric: Metric { section: Section::Node, name: "corelane_topics", meaning: "topics", worry: "" },
        read: Read::Whole(|scrape| one(scrape.published.image.topic_count() as u64)),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_partitions",
            meaning: "partitions",
            worry: "near `shard.partitions.max` for each shard, or 1000000: more are refused with POLICY_VIOLATION: [too many topics](#too-many-topics)",
        },
        read: Read::Whole(|scrape| one(scrape.published.image.partition_count() as u64)),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_nodes_fenced",
            meaning: "nodes of the cluster that count as down",
            worry: "above 0 for longer than a restart takes: `corelane cluster status`",
        },
        read: Read::Whole(|scrape| {
            one(scrape.published.image.nodes().filter(|node| node.is_fenced).count() as u64)
        }),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_partitions_under_replicated",
            meaning: "partitions of the cluster with a replica that is down or not in sync",
            worry: "above 0 while no node is down or has just come back: a slow disk or network",
        },
        read: Read::Whole(|scrape| {
            of_cluster(scrape, |image, partition| {
                !partition
                    .replicas
                    .iter()
                    .all(|each| each.growing || (each.in_sync && image.is_live(each.node)))
            })
        }),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_partitions_leaderless",
            meaning: "partitions of the cluster that nobody serves",
            worry: "above 0 for ten seconds: page somebody, and start the nodes that are down",
        },
        read: Read::Whole(|scrape| of_cluster(scrape, |image, partition| image.serving(partition).is_none())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_metadata_bytes",
            meaning: "what names of topics, settings of topics and groups, and quotas are counted as: a text four times, a topic with settings of its own 1,200 more",
            worry: "near 268435456 (256 MiB): more is refused with POLICY_VIOLATION. Somebody makes topics with long settings: [too many topics](#too-many-topics)",
        },
        read: Read::Whole(|scrape| one(scrape.published.image.said_bytes())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_groups",
            meaning: "consumer groups",
            worry: "",
        },
        read: Read::Whole(|scrape| one(sum(scrape, |shard| shard.groups))),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_group_lag_records",
            meaning: "offsets that a `group` has yet to commit in a `topic`, told by the node that coordinates it, as of some seconds ago; the largest `metrics.lag.series.max`",
            worry: "grows for long: `corelane group describe`",
        },
        read: Read::Whole(|scrape| {
            let escaped = |text: &str| text.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
            let all = scrape.lags.largest.iter();
            // A group that moves may be told by two shards.
            let all = all.map(|(lag, group, topic)| {
                (vec![("group", escaped(group)), ("topic", escaped(topic))], *lag)
            });
            all.collect::<BTreeMap<_, _>>().into_iter().collect()
        }),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_group_lags_left_out",
            meaning: "pairs of group and topic that have no such series: beyond that number, with a partition whose leader does not answer, or with an id above 255 bytes",
            worry: "",
        },
        read: Read::Whole(|scrape| one(scrape.lags.left_out)),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_metadata_version",
            meaning: "version of the metadata; grows with every change",
            worry: "grows steadily: somebody creates topics in a loop",
        },
        read: Read::Whole(|scrape| one(scrape.published.image.version())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_metadata_log_failed",
            meaning: "1 when the last change of metadata could not be made durable",
            worry: "1",
        },
        read: Read::Whole(|scrape| one(scrape.published.log_failed.into())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_shard_up",
            meaning: "1 if the shard answered this scrape within a second; else its figures are those of before",
            worry: "0 twice in a row",
        },
        read: Read::Whole(|scrape| by_shard(scrape, |shard| shard.answered.into())),
    },
    Family {
        metric: Metric {
            section: Section::Node,
            name: "corelane_shard_unanswered_total",
            meaning: "scrapes and probes that the shard did not answer",
            worry: "grows",
        },
        read: Read::Whole(|scrape| by_shard(scrape, |shard| shard.unanswered)),
    },
    Family {
        metric: Metric {
            section: Section::Requests,
            name: "corelane_request_latency_seconds",
            meaning: "histogram by `api`: from a request's last byte to its answer. Produce includes the sync of the disk; Fetch includes waiting for records, so its upper end is the clients' `fetch.max.wait.ms`; JoinGroup includes waiting for the group",
            worry: "p99 of Produce above what the disk's syncs take (`corelane_commit_latency_seconds`)",
        },
        read: Read::Histogram(latencies),
    },
    Family {
        metric: Metric {
            section: Section::Requests,
            name: "corelane_request_errors_total",
            meaning: "error codes in answers, by `api` and `error`",
            worry: "KAFKA_STORAGE_ERROR at all; NOT_LEADER_OR_FOLLOWER and UNKNOWN_TOPIC_OR_PARTITION for long",
        },
        read: Read::Whole(errors),
    },
    Family {
        metric: Metric {
            section: Section::Requests,
            name: "corelane_mesh_queued",
            meaning: "calls of other shards that wait at this one",
            worry: "hundreds: this core is the bottleneck",
        },
        read: Read::Whole(|scrape| by_shard(scrape, |shard| shard.last.mesh_queued)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_connections",
            meaning: "open connections",
            worry: "nears `max.connections` or LimitNOFILE",
        },
        read: Read::Whole(|scrape| by_shard(scrape, |shard| shard.last.connections)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_connections_closed_total",
            meaning: "connections closed by us, by `reason`: `max_connections_per_ip`; `idle` (nothing was received or sent for `connections.max.idle.ms`); `stuck` (a request that began, and no byte of it came for a minute); `malformed` (what no Kafka client sends); `tls`, `login`, `login_expired` (`client turned away` in the log says why); `crowd` (few descriptors were left, and its address had the most, and an eighth of them at least); `backlog` (too many of its batches waited for replicas)",
            worry: "`backlog` grows: look for a slow node. `crowd` grows: raise LimitNOFILE, or set `max.connections.per.ip`. `malformed` or `stuck` grow: look at the peer in the log, which has ten such lines a second and shard at most and says how many were left out",
        },
        read: Read::Whole(closed),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_memory_limit_bytes",
            meaning: "memory that clients may make a `shard` hold, by `kind`",
            worry: "",
        },
        read: Read::Whole(|scrape| memory(scrape, |held| held.limit_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_memory_used_bytes",
            meaning: "memory that a `shard` holds for clients, by `kind`",
            worry: "at the limit for seconds: [memory by kind](#memory-by-kind)",
        },
        read: Read::Whole(|scrape| memory(scrape, |held| held.used_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_request_memory_waiters",
            meaning: "connections that are not read until memory is free",
            worry: "above 0 for seconds: producers send more than the disk takes",
        },
        read: Read::Whole(|scrape| by_shard(scrape, |shard| shard.last.requests.waiters)),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_request_memory_evictions_total",
            meaning: "connections closed because their half-sent requests stood still, or their answers were left unread, while others waited for the memory",
            worry: "grows: slow networks, or somebody hostile; the log names the peers. Requests of many megabytes over slow lines are closed first: lower `max.request.size` there",
        },
        read: Read::Whole(|scrape| by_shard(scrape, |shard| shard.last.requests.evicted)),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_fetch_reads_total",
            meaning: "reads by `source`: `memory` (the newest records) or `file`",
            worry: "the share of `file` grows: consumers fall behind, or raise `tail.bytes`",
        },
        read: Read::Whole(|scrape| {
            by_source(scrape, |counters| [counters.reads_memory, counters.reads_file])
        }),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_fetch_read_bytes_total",
            meaning: "bytes given to fetches, by `source`",
            worry: "",
        },
        read: Read::Whole(|scrape| {
            by_source(scrape, |counters| [counters.read_memory_bytes, counters.read_file_bytes])
        }),
    },
    Family {
        metric: Metric {
            section: Section::CommitLog,
            name: "corelane_commit_latency_seconds",
            meaning: "histogram: from the write of a commit until it is durable",
            worry: "p99 rises: the disk; every acks=all produce waits for it",
        },
        read: Read::Histogram(|scrape| {
            commits(scrape, |commits| (commits.latency_us_sum, commits.latency_us_log2))
        }),
    },
    Family {
        metric: Metric {
            section: Section::CommitLog,
            name: "corelane_commit_size_bytes",
            meaning: "histogram of bytes of a commit; the count is the number of commits, the sum the bytes written",
            worry: "",
        },
        read: Read::Histogram(|scrape| commits(scrape, |commits| (commits.bytes, commits.bytes_log2))),
    },
    Family {
        metric: Metric {
            section: Section::CommitLog,
            name: "corelane_commit_entries_total",
            meaning: "appends in commits; entries / commits is how well commits are shared",
            worry: "",
        },
        read: Read::Whole(|scrape| by_shard(scrape, |shard| shard.last.store.commits.entries)),
    },
    Family {
        metric: Metric {
            section: Section::Storage,
            name: "corelane_disk_size_bytes",
            meaning: "all bytes of the data folder's file system",
            worry: "",
        },
        read: Read::Whole(|scrape| {
            one(scrape.shards.iter().map(|shard| shard.last.store.disk_bytes).max().unwrap_or(0))
        }),
    },
    Family {
        metric: Metric {
            section: Section::Storage,
            name: "corelane_disk_free_bytes",
            meaning: "free bytes of the data folder's file system",
            worry: "near `free.bytes.min`: [A disk that is full](#a-disk-that-is-full) comes",
        },
        read: Read::Whole(disk_free),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_long_polls_total",
            meaning: "polls that used the core for over 1 ms of the thread's own CPU time, by `task`: everybody on the shard waited. `ring` is the kernel's part of a turn, `timers` are time-outs that come together, `memory` is large buffers that go back to the kernel",
            worry: "grows steadily: report it with the task's name",
        },
        read: Read::Whole(|scrape| by_task(scrape, |polls| polls.count)),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_preempted_polls_total",
            meaning: "polls that took over 1 ms on the clock and used the core for less: others had it",
            worry: "grows: something else uses the cores, see deploy/tune.sh",
        },
        read: Read::Whole(|scrape| by_task(scrape, |polls| polls.preempted)),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_longest_poll_seconds",
            meaning: "CPU time of the longest poll since the start, by `task`",
            worry: "above 0.005",
        },
        read: Read::Real(|scrape| by_task(scrape, |polls| polls.longest.as_secs_f64())),
    },
    Family {
        metric: Metric {
            section: Section::Cores,
            name: "corelane_reactor_queue_overflows_total",
            meaning: "times a queue of the ring was full",
            worry: "grows",
        },
        read: Read::Whole(overflows),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_cpu_seconds_total",
            meaning: "CPU time of all threads",
            worry: "its rate nears the number of shards",
        },
        read: Read::Real(|scrape| one(scrape.process.cpu_seconds)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_threads",
            meaning: "threads: shards, control, signals, and once needed one that syncs file systems, one that makes files and one that reads folders",
            worry: "",
        },
        read: Read::Whole(|scrape| one(scrape.process.threads)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_resident_memory_bytes",
            meaning: "memory in use",
            worry: "above [what the settings allow](#how-much-memory)",
        },
        read: Read::Whole(|scrape| one(scrape.process.resident_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_virtual_memory_bytes",
            meaning: "address space",
            worry: "",
        },
        read: Read::Whole(|scrape| one(scrape.process.virtual_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_open_fds",
            meaning: "open descriptors",
            worry: "nears the next",
        },
        read: Read::Whole(|scrape| one(scrape.process.open_files)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_max_fds",
            meaning: "descriptors that may be open",
            worry: "below 100,000 in production",
        },
        read: Read::Whole(|scrape| one(scrape.process.open_files_max)),
    },
    Family {
        metric: Metric {
            section: Section::Process,
            name: "process_start_time_seconds",
            meaning: "when the process started, since 1970",
            worry: "changes: it restarted",
        },
        read: Read::Real(|scrape| one(scrape.process.started_at)),
    },
];

/// How many partitions are so. A node that is alone has no need to look at each.
fn of_cluster(scrape: &Scrape, so: fn(&MetadataImage, &Partition) -> bool) -> Series<u64> {
    let image = &scrape.published.image;
    if image.nodes().len() < 2 {
        return one(0);
    }
    one(image.topics().flat_map(|topic| &topic.partitions).filter(|each| so(image, each)).count() as u64)
}

/// The one series of a name without labels.
pub(super) fn one<V>(value: V) -> Series<V> {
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
    let mut all: BTreeMap<ApiKey, HistogramSnapshot> = BTreeMap::new();
    for (key, latency) in scrape.shards.iter().flat_map(|shard| &shard.last.counters.latencies) {
        all.entry(*key).or_default().add(latency);
    }
    all.into_iter().map(|(key, latency)| (vec![("api", key.name().to_owned())], latency)).collect()
}

fn errors(scrape: &Scrape) -> Series<u64> {
    let mut all: BTreeMap<(ApiKey, i16), u64> = BTreeMap::new();
    for (key, code, count) in scrape.shards.iter().flat_map(|shard| &shard.last.counters.errors) {
        *all.entry((*key, *code)).or_default() += count;
    }
    let labels =
        |(key, code): (ApiKey, i16)| vec![("api", key.name().to_owned()), ("error", error_name(code))];
    all.into_iter().map(|(which, count)| (labels(which), count)).collect()
}

/// A code as Kafka writes it: `NOT_LEADER_OR_FOLLOWER`.
fn error_name(code: i16) -> String {
    let Some(known) = ErrorCode::from_code(code) else { return code.to_string() };
    let mut name = String::new();
    for char in format!("{known:?}").chars() {
        if char.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(char.to_ascii_uppercase());
    }
    name
}

fn closed(scrape: &Scrape) -> Series<u64> {
    let count = |reason: Closed| sum(scrape, |shard| shard.counters.closed[reason as usize]);
    Closed::ALL.map(|reason| (vec![("reason", reason.name().to_owned())], count(reason))).into()
}

/// By shard and kind of memory.
fn memory(scrape: &Scrape, value: fn(&MemoryUse) -> u64) -> Series<u64> {
    let all = scrape.shards.iter().flat_map(|shard| shard.last.memory.iter().map(move |held| (shard, held)));
    all.map(|(shard, held)| (vec![label(shard), ("kind", held.kind.to_owned())], value(held))).collect()
}

/// Of memory, and of files.
fn by_source(scrape: &Scrape, values: fn(&CountersSnapshot) -> [u64; 2]) -> Series<u64> {
    let count = |index: usize| sum(scrape, |shard| values(&shard.counters)[index]);
    let sources = ["memory", "file"].into_iter().enumerate();
    sources.map(|(index, source)| (vec![("source", source.to_owned())], count(index))).collect()
}

/// By shard, from a sum and buckets.
fn commits(
    scrape: &Scrape,
    parts: fn(&CommitStats) -> (u64, [u64; HISTOGRAM_BUCKETS]),
) -> Series<HistogramSnapshot> {
    by_shard(scrape, |shard| {
        let (sum, buckets) = parts(&shard.last.store.commits);
        HistogramSnapshot { sum, buckets }
    })
}

/// All shards have one disk.
fn disk_free(scrape: &Scrape) -> Series<u64> {
    let fresh = scrape.shards.iter().find(|shard| shard.answered).or(scrape.shards.first());
    fresh.map(|shard| one(shard.last.store.disk_free_bytes)).unwrap_or_default()
}

/// Of polls over a millisecond, by shard and name of the task.
fn by_task<V>(scrape: &Scrape, value: fn(&LongPolls) -> V) -> Series<V> {
    let all = scrape
        .shards
        .iter()
        .flat_map(|shard| shard.last.reactor.long_polls.iter().map(move |polls| (shard, polls)));
    all.map(|(shard, polls)| (vec![label(shard), ("task", polls.name.to_owned())], value(polls))).collect()
}

fn overflows(scrape: &Scrape) -> Series<u64> {
    by_shard(scrape, |shard| {
        shard.last.reactor.submit_queue_full + shard.last.reactor.completion_queue_overflows
    })
}
