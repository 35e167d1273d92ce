//! Derives what a broker has to do from the description of a workload: requests, batches, commits and fetches.
//!
//! Producers first collect records into requests. The broker then serves requests in *rounds*: the requests that
//! arrive during one sync share the next commit of each shard, and the next write to each consumer.

use super::workload::{MQTT_PARTITIONS_MAX, MQTT_PARTITIONS_MIN, Protocol, Workload};

pub(super) const BATCH_HEADER_BYTES: f64 = 61.0;
pub(super) const RECORD_HEADER_BYTES: f64 = 9.0;
/// The default `max.request.size` of Kafka's producer, which is also the size of the largest commit.
const REQUEST_BYTES_MAX: f64 = 1_048_576.0;
/// The size to which commits are padded.
const BLOCK_BYTES: f64 = 4096.0;
/// The replicas of a topic that a node packs onto one shard.
const PACKED_REPLICAS_MAX: f64 = 64.0;

/// How full the batches of keyed records are on average when the first of them is full.
const KEYED_BATCH_FILL: f64 = 0.75;
/// How often a full batch without keys is sent together with the start of the next partition's batch.
const STICKY_SPLIT_SHARE: f64 = 0.7;
/// At saturation, a round has `in_flight` and `producers` to these powers of requests. They are empirical: the
/// requests of one connection tend to stay together, and those of different connections drift apart.
const IN_FLIGHT_EXPONENT: f64 = 0.75;
const PRODUCERS_EXPONENT: f64 = 0.4;

/// The brokers that serve a workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    pub(super) nodes: f64,
    /// The shards of each node.
    pub(super) shards: f64,
    /// The disks of each node.
    pub(super) disks: f64,
}

/// How fast the producers send.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    /// Records arrive at random, and a round takes `round_s`.
    Steady { records_per_s: f64, round_s: f64 },
    /// The producers always have a backlog. The traffic is that of one record per second.
    Saturated,
}

/// The work per second of all nodes, without that of followers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    /// Produce requests, or published messages.
    pub(super) requests: f64,
    /// The most requests that can be in flight.
    pub(super) window: f64,
    /// Reads from the connections of producers, each with the requests of one round.
    pub(super) receives: f64,
    /// Kafka's record batches.
    pub(super) batches: f64,
    /// Records that are stored. MQTT stores a message once in each partition that has a subscriber.
    pub(super) stored_records: f64,
    pub(super) stored_bytes: f64,
    pub(super) commits: f64,
    pub(super) padding_bytes: f64,
    /// Writes to the connections of consumers, each with the records of one round.
    pub(super) sends: f64,
    pub(super) sent_bytes: f64,
    /// Deliveries to MQTT sessions, whose state is stored.
    pub(super) deliveries: f64,
    /// The shards of the whole cluster that commit.
    pub(super) shards: f64,
}

impl Traffic {
    /// Computes the traffic while a topic is packed, or once it is spread. AMQP and MQTT are always spread.
    pub(super) fn new(workload: &Workload, cluster: Cluster, pace: Pace, is_spread: bool) -> Self {
        let Workload { producers, in_flight, partitions, fan_out, record_bytes, .. } = *workload;
        let rate = match pace {
            Pace::Steady { records_per_s, .. } => records_per_s,
            Pace::Saturated => 1.0,
        };
        let all_shards = cluster.nodes * cluster.shards;
        let mut traffic = Self { requests: rate, stored_records: rate, ..Self::default() };
        // A Kafka producer has a connection to each leader, and each leader has its own rounds. A request reaches
        // `targets` partitions, and a group of consumers has `consumers` connections to a leader.
        let (mut leaders, mut targets) = (1.0, 1.0);
        let consumers = match workload.protocol {
            Protocol::Kafka => {
                leaders = cluster.nodes.min(partitions);
                let (records, batches) = request_size(workload, leaders, pace);
                (traffic.requests, traffic.batches, targets) =
                    (rate / records, rate / records * batches, batches);
                traffic.stored_bytes = rate * RECORD_HEADER_BYTES + traffic.batches * BATCH_HEADER_BYTES;
                traffic.shards = leaders * topic_shards(workload, cluster, leaders, is_spread);
                workload.consumers.min(partitions / leaders)
            }
            Protocol::Amqp => {
                traffic.shards = all_shards.min(partitions);
                partitions
            }
            Protocol::Mqtt => {
                let coordinators = all_shards.clamp(MQTT_PARTITIONS_MIN, MQTT_PARTITIONS_MAX);
                traffic.stored_records = rate * distinct(coordinators, fan_out.max(1.0));
                (traffic.deliveries, traffic.shards) = (rate * fan_out, all_shards.min(coordinators));
                targets = fan_out.max(1.0);
                producers
            }
        };
        traffic.stored_bytes += traffic.stored_records * record_bytes;
        traffic.sent_bytes = rate * record_bytes * fan_out;
        traffic.window = producers * in_flight * leaders;

        let shared = match pace {
            Pace::Steady { round_s, .. } => {
                group_size(traffic.requests / leaders * round_s).min(producers * in_flight)
            }
            Pace::Saturated => in_flight.powf(IN_FLIGHT_EXPONENT) * producers.powf(PRODUCERS_EXPONENT),
        };
        let shared = shared.min(REQUEST_BYTES_MAX * traffic.requests / traffic.stored_bytes).max(1.0);
        let rounds = traffic.requests / shared;
        traffic.receives = rounds * distinct(producers, shared);
        traffic.commits = rounds * distinct(traffic.shards / leaders, shared * targets);
        let streams = if workload.protocol == Protocol::Kafka { shared * targets } else { shared };
        traffic.sends = rounds * fan_out * distinct(consumers, streams);
        // A commit of random size wastes half a block, and a small one the rest of its block.
        traffic.padding_bytes =
            (traffic.commits * BLOCK_BYTES - traffic.stored_bytes).max(traffic.commits * BLOCK_BYTES / 2.0);
        traffic
    }
}

/// Returns the records and the batches in a Produce request of Kafka's Java producer.
fn request_size(workload: &Workload, leaders: f64, pace: Pace) -> (f64, f64) {
    let partitions = workload.partitions / leaders;
    let record_bytes = workload.record_bytes + RECORD_HEADER_BYTES;
    let batch_records = ((workload.batch_bytes - BATCH_HEADER_BYTES) / record_bytes).floor().max(1.0);
    // A request has at most one batch of each partition.
    let batches_max = (REQUEST_BYTES_MAX / (batch_records * record_bytes + BATCH_HEADER_BYTES))
        .floor()
        .clamp(1.0, partitions);
    let Pace::Steady { records_per_s, round_s } = pace else {
        return (batch_records * batches_max, batches_max);
    };

    // A request leaves when its linger time ends or a batch is full. Records without keys fill one batch at a time.
    let (producer_rate, linger_s) = (records_per_s / workload.producers, workload.linger_ms / 1e3);
    let ready = if workload.keyed {
        (1.0 + producer_rate / leaders * linger_s).min(partitions * batch_records * KEYED_BATCH_FILL).max(1.0)
    } else {
        (1.0 + producer_rate * linger_s).min(batch_records)
    };
    // It grows while all requests are in flight, each of which waits for the current round and then for its own.
    let slot_s = 2.0 * round_s / workload.in_flight;
    let records =
        (ready * group_size(producer_rate / leaders / ready * slot_s)).min(batch_records * batches_max);
    let batches = if workload.keyed {
        distinct(partitions, records)
    } else {
        (1.0 + (records - 1.0) / batch_records * STICKY_SPLIT_SHARE).min(partitions)
    };
    (records, batches.max(records / batch_records))
}

/// Returns the shards of one node that lead partitions of a topic.
fn topic_shards(workload: &Workload, cluster: Cluster, leaders: f64, is_spread: bool) -> f64 {
    let partitions = (workload.partitions / leaders).ceil();
    let packed =
        cluster.disks * (partitions * workload.replicas / cluster.disks / PACKED_REPLICAS_MAX).ceil();
    cluster.shards.min(partitions).min(if is_spread { f64::INFINITY } else { packed })
}

/// Returns the mean size of a group whose turn sees this many random arrivals. It is a smooth maximum of them and 1.
fn group_size(arrivals: f64) -> f64 {
    (1.0 + arrivals.powi(3)).cbrt()
}

/// Returns how many of `choices` are expected to be hit by `draws` random draws. Both are at least 1.
fn distinct(choices: f64, draws: f64) -> f64 {
    choices * (1.0 - (1.0 - 1.0 / choices).powf(draws))
}
