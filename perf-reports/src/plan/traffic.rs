//! Derives what a cluster has to do from the description of its loads: requests, batches, commits and fetches.
//!
//! Producers first collect records into requests. The broker then works in *rounds*: what arrives at a shard during
//! one round shares a commit, and what becomes ready for a connection shares a write.

use super::workload::{Load, MQTT_PARTITIONS_MAX, MQTT_PARTITIONS_MIN, Protocol, Workload};

pub(super) const BATCH_HEADER_BYTES: f64 = 61.0;
pub(super) const RECORD_HEADER_BYTES: f64 = 9.0;
/// The default `max.request.size` of Kafka's producer, which is also the size of the largest commit.
const REQUEST_BYTES_MAX: f64 = 1_048_576.0;
/// The size to which commits are padded.
const BLOCK_BYTES: f64 = 4096.0;
/// The replicas of a topic that a node packs onto one shard.
const PACKED_REPLICAS_MAX: f64 = 64.0;
/// The write rate above which a shard skips the page cache.
const BUSY_SHARD_BYTES_PER_S: f64 = 16.0 * 1_048_576.0;

/// The bytes and the time after which a shard has written back each replica that had new batches. They are empirical.
const WRITEBACK_PASS_BYTES: f64 = 32e6;
const WRITEBACK_PASS_S_MAX: f64 = 1.0;
/// How full the batches of keyed records are on average when the first of them is full.
const KEYED_BATCH_FILL: f64 = 0.75;
/// How often a full batch without keys is sent together with the start of the next partition's batch.
const STICKY_SPLIT_SHARE: f64 = 0.7;
/// At saturation, a round has `in_flight` and `producers` to these powers of requests. They are empirical: the
/// requests of one connection tend to stay together, and those of different connections drift apart.
const IN_FLIGHT_EXPONENT: f64 = 0.75;
const PRODUCERS_EXPONENT: f64 = 0.4;

/// The brokers that serve a load, and where their clients run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    pub(super) nodes: f64,
    /// The shards of each node.
    pub(super) shards: f64,
    /// The disks of each node.
    pub(super) disks: f64,
    /// The cores of the one machine that runs all nodes and their clients, if there is one. The nodes then also
    /// share their disks.
    pub(super) shared_cores: Option<f64>,
    /// The cores that all clients can use.
    pub(super) client_cores: f64,
    /// The throughput of one disk, if it differs from the measured one.
    pub(super) disk_bytes_per_s: Option<f64>,
    /// The round-trip time that the network adds to the measured one.
    pub(super) round_trip_s: f64,
    /// The shards of a node up to which its throughput grows linearly.
    pub(super) linear_shards: f64,
    /// The factor by which a node's share of the leaders exceeds its share of the replicas.
    pub(super) leader_skew: f64,
}

impl Cluster {
    /// Returns nodes that each have their own machine, with one disk.
    pub(super) const fn new(nodes: f64, shards: f64) -> Self {
        Self {
            nodes,
            shards,
            disks: 1.0,
            shared_cores: None,
            client_cores: f64::INFINITY,
            disk_bytes_per_s: None,
            round_trip_s: 0.0,
            linear_shards: f64::INFINITY,
            leader_skew: 1.0,
        }
    }

    /// Returns the cores that all nodes can use.
    pub(super) fn cores(&self) -> f64 {
        (self.nodes * self.shards).min(self.shared_cores.unwrap_or(f64::INFINITY))
    }

    /// Returns the disks of all nodes.
    pub(super) fn all_disks(&self) -> f64 {
        self.disks * if self.shared_cores.is_some() { 1.0 } else { self.nodes }
    }
}

/// How fast the producers send.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    /// Records arrive at random, and a round takes `round_s`.
    Steady { round_s: f64 },
    /// The producers always have a backlog. The traffic is proportional to the rate.
    Saturated,
}

/// A load, and whether its topics are spread over all shards or still packed. AMQP and MQTT are always spread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed {
    pub(super) load: Load,
    pub(super) is_spread: bool,
}

/// The work per second of all nodes. What is stored counts once for each replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    /// The nodes, for the work that does not depend on the load.
    pub(super) nodes: f64,
    /// Kafka's records.
    pub(super) records: f64,
    pub(super) keyed_records: f64,
    pub(super) received_bytes: f64,
    /// Produce requests, or published messages.
    pub(super) requests: f64,
    /// The most requests that can be in flight.
    pub(super) window: f64,
    /// Reads from the connections of producers, each with the requests of one round.
    pub(super) receives: f64,
    /// Kafka's record batches that are stored.
    pub(super) batches: f64,
    /// AMQP and MQTT messages that leaders store. MQTT stores one in each partition that has a subscriber.
    pub(super) messages: f64,
    pub(super) stored_messages: f64,
    pub(super) stored_bytes: f64,
    /// The stored bytes that are copied into the page cache.
    pub(super) cached_bytes: f64,
    /// Writebacks of one replica to its segment.
    pub(super) segment_writes: f64,
    pub(super) commits: f64,
    pub(super) padding_bytes: f64,
    /// Writes from a leader's shard to a follower's, each with the batches of one commit.
    pub(super) pushes: f64,
    pub(super) pushed_bytes: f64,
    /// Writes to the connections of consumers, each with the records of one round.
    pub(super) sends: f64,
    pub(super) sent_bytes: f64,
    /// The partitions that all fetches name.
    pub(super) fetched_partitions: f64,
    /// Deliveries to MQTT sessions, and the updates of their state that are stored.
    pub(super) deliveries: f64,
    pub(super) stored_deliveries: f64,
    /// The bytes and the transfers that the nodes encrypt or decrypt.
    pub(super) encrypted_bytes: f64,
    pub(super) encrypted_transfers: f64,
    /// The data that share groups consume, and the rounds in which they do.
    pub(super) queued_bytes: f64,
    pub(super) queued_batches: f64,
    pub(super) queue_rounds: f64,
    /// The shards of the whole cluster that commit.
    pub(super) shards: f64,
}

/// The appends at the leaders of all loads. Loads that share a shard also share its commits.
#[derive(Default)]
struct Appends {
    /// Requests, each counted once for every shard that it reaches.
    arrivals: f64,
    batches: f64,
    /// The batches, each counted once for every follower.
    copies: f64,
    partitions: f64,
    /// The shards that lead partitions.
    shards: f64,
    round_s: f64,
}

impl Traffic {
    /// Computes the traffic of loads that run together. They agree in their use of TLS.
    pub(super) fn new(loads: &[Placed], cluster: &Cluster, pace: Pace) -> Self {
        let (mut traffic, mut appends) = (Self::default(), Appends::default());
        for placed in loads {
            traffic.add(placed, cluster, pace, &mut appends);
        }
        let all_shards = cluster.nodes * cluster.shards;
        traffic.shards = traffic.shards.min(all_shards);
        let leader_shards = appends.shards.min(all_shards);
        let leader_commits = grouped(appends.arrivals, leader_shards, appends.round_s);
        if appends.copies > 0.0 {
            // A commit is pushed to each node that follows one of its partitions.
            let partitions = distinct(appends.partitions / leader_shards, appends.batches / leader_commits);
            let (others, followers) = (cluster.nodes - 1.0, appends.copies / appends.batches);
            let missed = (1.0 - followers / others).max(0.0).powf(partitions);
            traffic.pushes = leader_commits * others * (1.0 - missed);
        }
        traffic.commits = grouped(appends.arrivals + traffic.pushes, traffic.shards, appends.round_s)
            .max(traffic.stored_bytes / REQUEST_BYTES_MAX);
        // A commit of random size wastes half a block, and a small one the rest of its block.
        traffic.padding_bytes =
            (traffic.commits * BLOCK_BYTES - traffic.stored_bytes).max(traffic.commits * BLOCK_BYTES / 2.0);
        if let Pace::Steady { .. } = pace {
            traffic.nodes = cluster.nodes;
            if traffic.stored_bytes + traffic.padding_bytes < BUSY_SHARD_BYTES_PER_S * traffic.shards {
                traffic.cached_bytes = traffic.stored_bytes;
            }
        }
        if loads.iter().any(|placed| placed.load.workload.tls) {
            // Both the leader and the follower handle what is pushed.
            traffic.encrypted_bytes = traffic.received_bytes
                + traffic.sent_bytes
                + traffic.queued_bytes
                + 2.0 * traffic.pushed_bytes;
            traffic.encrypted_transfers =
                traffic.receives + traffic.sends + traffic.queue_rounds + 2.0 * traffic.pushes;
        }
        traffic
    }

    /// Returns the CPU work that only leaders do. It includes half of each push, as the follower does the rest.
    pub(super) fn of_leaders(&self) -> Self {
        Self {
            nodes: 0.0,
            batches: 0.0,
            stored_bytes: 0.0,
            cached_bytes: 0.0,
            segment_writes: 0.0,
            commits: 0.0,
            pushes: self.pushes / 2.0,
            pushed_bytes: self.pushed_bytes / 2.0,
            encrypted_bytes: (self.encrypted_bytes - self.pushed_bytes).max(0.0),
            encrypted_transfers: (self.encrypted_transfers - self.pushes).max(0.0),
            ..*self
        }
    }

    /// Adds the part of a load's traffic that does not depend on other loads.
    fn add(&mut self, placed: &Placed, cluster: &Cluster, pace: Pace, appends: &mut Appends) {
        let Load { workload, records_per_s: rate } = placed.load;
        let Workload { topics, producers, in_flight, fan_out, replicas, record_bytes, .. } = workload;
        let all_shards = cluster.nodes * cluster.shards;
        // A Kafka producer has a connection to each leader. A request has `targets` batches, for the `shards` of one
        // leader, and a group of consumers has `consumers` connections to a leader.
        let (mut leaders, mut partitions, mut requests, mut targets) = (1.0, workload.partitions, rate, 1.0);
        let (shards, consumers, bytes) = match workload.protocol {
            Protocol::Kafka => {
                leaders = cluster.nodes.min(partitions);
                let (records, batches) = request_size(&workload, rate / topics, leaders, pace);
                (requests, targets) = (rate / records, batches);
                self.records += rate;
                self.keyed_records += rate * f64::from(workload.keyed);
                self.batches += requests * batches * replicas;
                self.queued_batches += requests * batches * workload.queue_groups;
                let nodes = cluster.nodes.min(partitions * replicas);
                let shards = topic_shards(partitions * replicas / nodes, cluster, placed.is_spread);
                self.shards += topics * nodes * shards;
                let bytes =
                    rate * (record_bytes + RECORD_HEADER_BYTES) + requests * batches * BATCH_HEADER_BYTES;
                (shards.min(partitions / leaders), workload.consumers.min(partitions / leaders), bytes)
            }
            Protocol::Amqp | Protocol::Mqtt => {
                let (mut consumers, mut deliveries) = (partitions, 0.0);
                if workload.protocol == Protocol::Mqtt {
                    partitions = all_shards.clamp(MQTT_PARTITIONS_MIN, MQTT_PARTITIONS_MAX);
                    (consumers, deliveries) = (producers, rate * fan_out);
                    targets = distinct(partitions, fan_out.max(1.0));
                }
                self.messages += rate * targets;
                self.stored_messages += rate * targets * replicas;
                self.deliveries += deliveries;
                self.stored_deliveries += deliveries * replicas;
                self.shards += topics * partitions * replicas;
                (all_shards.min(partitions), consumers, rate * targets * record_bytes)
            }
        };
        let round_s = match pace {
            Pace::Steady { round_s } => round_s,
            Pace::Saturated => {
                let shared = in_flight.powf(IN_FLIGHT_EXPONENT) * producers.powf(PRODUCERS_EXPONENT);
                shared.min(REQUEST_BYTES_MAX * requests / bytes) * topics * leaders / requests
            }
        };
        // Writeback visits each replica that has new batches, whenever its shard has collected enough bytes.
        let mut pass_s =
            WRITEBACK_PASS_BYTES * (topics * leaders * shards).min(all_shards) / (bytes * replicas);
        if let Pace::Steady { .. } = pace {
            pass_s = pass_s.min(WRITEBACK_PASS_S_MAX);
        }
        self.segment_writes += grouped(requests * targets, topics * partitions, pass_s) * replicas;
        self.requests += requests;
        self.window += topics * producers * leaders * in_flight;
        self.receives += grouped(requests, topics * producers * leaders, round_s);
        self.received_bytes += rate * record_bytes;
        self.stored_bytes += bytes * replicas;
        self.pushed_bytes += bytes * (replicas - 1.0);
        if workload.has_lagging_readers {
            self.cached_bytes += bytes * replicas;
        }
        let reached = if workload.protocol == Protocol::Kafka { distinct(consumers, targets) } else { 1.0 };
        let sends = grouped(requests * reached, topics * leaders * consumers, round_s);
        self.sends += sends * fan_out;
        self.sent_bytes += rate * record_bytes * fan_out;
        if workload.protocol == Protocol::Kafka {
            self.fetched_partitions += sends * fan_out * partitions / leaders / consumers;
        }
        self.queue_rounds += sends * workload.queue_groups;
        self.queued_bytes += bytes * workload.queue_groups;

        appends.arrivals += requests * distinct(shards, targets);
        appends.batches += requests * targets;
        appends.copies += requests * targets * (replicas - 1.0);
        appends.partitions += topics * partitions;
        appends.shards += topics * leaders * shards;
        appends.round_s = round_s;
    }
}

/// Returns the records and the batches in a Produce request of Kafka's Java producer.
fn request_size(workload: &Workload, records_per_s: f64, leaders: f64, pace: Pace) -> (f64, f64) {
    let partitions = workload.partitions / leaders;
    let record_bytes = workload.record_bytes + RECORD_HEADER_BYTES;
    let batch_records = ((workload.batch_bytes - BATCH_HEADER_BYTES) / record_bytes).floor().max(1.0);
    // A request has at most one batch of each partition.
    let batches_max = (REQUEST_BYTES_MAX / (batch_records * record_bytes + BATCH_HEADER_BYTES))
        .floor()
        .clamp(1.0, partitions);
    let Pace::Steady { round_s } = pace else {
        // The buffer holds the requests in flight and the next one, and may be too small for full batches.
        let buffered = (workload.buffer_bytes / record_bytes / leaders / (workload.in_flight + 1.0)).max(1.0);
        let records = buffered.min(batch_records * batches_max);
        let is_scattered = workload.keyed && records < batch_records * batches_max;
        return (
            records,
            (records / batch_records).max(if is_scattered { distinct(partitions, records) } else { 1.0 }),
        );
    };

    // A request leaves when its linger time ends or a batch is full. Records without keys fill one batch at a time.
    let (producer_rate, linger_s) = (records_per_s / workload.producers, workload.linger_ms / 1e3);
    let ready = if workload.keyed {
        (1.0 + producer_rate / leaders * linger_s).min(partitions * batch_records * KEYED_BATCH_FILL).max(1.0)
    } else {
        (1.0 + producer_rate * linger_s).min(batch_records)
    };
    // It grows while all requests are in flight, each of which waits for the current round and then for its own.
    // Followers take as long again.
    let slot_s = 2.0 * round_s * workload.replicas.min(2.0) / workload.in_flight;
    let records =
        (ready * group_size(producer_rate / leaders / ready * slot_s)).min(batch_records * batches_max);
    let batches = if workload.keyed {
        distinct(partitions, records)
    } else {
        (1.0 + (records - 1.0) / batch_records * STICKY_SPLIT_SHARE).min(partitions)
    };
    (records, batches.max(records / batch_records))
}

/// Returns the shards on which a node has its `replicas` of a topic.
fn topic_shards(replicas: f64, cluster: &Cluster, is_spread: bool) -> f64 {
    let packed = cluster.disks * (replicas / cluster.disks / PACKED_REPLICAS_MAX).ceil();
    cluster.shards.min(replicas.ceil()).min(if is_spread { f64::INFINITY } else { packed })
}

/// Returns the groups per second that `events` form, if each of `queues` serves one group in a round.
fn grouped(events: f64, queues: f64, round_s: f64) -> f64 {
    events / group_size(events / queues * round_s)
}

/// Returns the mean size of a group whose turn sees this many random arrivals. It is a smooth maximum of them and 1.
fn group_size(arrivals: f64) -> f64 {
    (1.0 + arrivals.powi(3)).cbrt()
}

/// Returns how many of `choices` are expected to be hit by `draws` random draws. Both are at least 1.
fn distinct(choices: f64, draws: f64) -> f64 {
    choices * (1.0 - (1.0 - 1.0 / choices).powf(draws))
}
