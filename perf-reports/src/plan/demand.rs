//! The load for which a cluster is sized, and how unevenly it falls on the nodes.

use super::range::Scenario;
use super::tiering::Tiering;
use super::workload::Workload;

/// The load on the whole cluster. It has at least one topic, and all agree in their protocol, replicas and TLS.
#[derive(Clone, Debug)]
pub(super) struct Demand {
    pub(super) topics: Vec<Topic>,
    /// The fraction of reads that are served from disk rather than memory.
    pub(super) cold_share: f64,
    pub(super) tiering: Option<Tiering>,
    /// The round-trip time of the network.
    pub(super) round_trip_s: f64,
    pub(super) scenario: Scenario,
}

/// The load on a topic or on several equal ones, on a set of AMQP queues, or on MQTT sessions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Topic {
    pub(super) workload: Workload,
    /// Whether the number of producers is given. Otherwise, there are as few as can send the ingress.
    pub(super) has_fixed_producers: bool,
    /// Payload bytes per second from producers.
    pub(super) ingress: f64,
    pub(super) retention_s: f64,
}

impl Topic {
    /// Returns the bytes per second that consumers read.
    pub(super) fn egress(&self) -> f64 {
        self.ingress * (self.workload.fan_out + self.workload.queue_groups)
    }
}

impl Demand {
    /// Returns the workload of the first topic, for what all topics have in common.
    pub(super) fn workload(&self) -> &Workload {
        &self.topics[0].workload
    }

    pub(super) fn in_scenario(&self, scenario: Scenario) -> Self {
        Self { scenario, ..self.clone() }
    }

    /// Returns the demand with a change to each topic.
    pub(super) fn changed(&self, change: impl Fn(&mut Topic)) -> Self {
        let mut demand = self.clone();
        demand.topics.iter_mut().for_each(change);
        demand
    }

    /// Returns a topic at `factor` times its rate, with each transfer to or from the bucket as one more consumer.
    pub(super) fn modeled(&self, topic: &Topic, factor: f64) -> Topic {
        let transfers =
            self.tiering.map_or(0.0, |tiering| 1.0 + topic.egress() / topic.ingress * tiering.read_share);
        let workload = Workload { fan_out: topic.workload.fan_out + transfers, ..topic.workload };
        Topic { workload, ingress: topic.ingress * factor, ..*topic }
    }

    pub(super) fn total(&self, amount: impl Fn(&Topic) -> f64) -> f64 {
        self.topics.iter().map(amount).sum()
    }

    pub(super) fn ingress(&self) -> f64 {
        self.total(|topic| topic.ingress)
    }

    pub(super) fn partitions(&self) -> f64 {
        self.total(|topic| topic.workload.all_partitions())
    }

    /// Returns the total number of partition replicas.
    pub(super) fn replicas(&self) -> f64 {
        self.total(|topic| topic.workload.all_replicas())
    }

    /// Returns the part of a total `amount` that falls on the busiest of `nodes`, if all replicas share it.
    pub(super) fn busiest(&self, nodes: f64, amount: impl Fn(&Topic) -> f64) -> f64 {
        self.divided(nodes, amount, Workload::all_replicas)
    }

    /// Returns the part of a total `amount` that falls on the busiest of `nodes`, if only leaders share it.
    pub(super) fn busiest_leader(&self, nodes: f64, amount: impl Fn(&Topic) -> f64) -> f64 {
        self.divided(nodes, amount, Workload::all_partitions)
    }

    /// Returns an even part of `amount`, and the largest excess that the indivisible `units` of one topic leave.
    fn divided(&self, nodes: f64, amount: impl Fn(&Topic) -> f64, units: fn(&Workload) -> f64) -> f64 {
        let nodes = nodes.min(self.total(|topic| units(&topic.workload)));
        let excess = |topic: &Topic| {
            let units = units(&topic.workload);
            amount(topic) * ((units / nodes).ceil() / units - 1.0 / nodes)
        };
        self.total(&amount) / nodes + self.topics.iter().map(excess).fold(0.0, f64::max)
    }

    /// Returns how many disks of a `capacity` the busiest of `nodes` needs for `used`, which is distributed over the
    /// replicas like `amount`. A replica is on one disk, so the result is infinite if the largest exceeds that.
    pub(super) fn disks(&self, nodes: f64, used: f64, capacity: f64, amount: impl Fn(&Topic) -> f64) -> f64 {
        let each = self.topics.iter().map(|topic| amount(topic) / topic.workload.all_replicas());
        let largest = each.fold(0.0, f64::max);
        if largest == 0.0 {
            return 1.0;
        }
        // The node's load as a number of the largest replicas. Rounding must not add a replica.
        let replicas = self.busiest(nodes, amount) / largest;
        ((replicas - 1e-9) / (replicas * capacity / used).floor()).ceil()
    }
}
