//! The user's capacity requirements, with defaults for omitted values.

use super::tiering::Tiering;
use super::workload::{Client, MQTT_PARTITIONS_MAX, Protocol, Workload};
use crate::number::compact;
use crate::units::{format_duration, format_size};

const DEFAULT_RECORD_BYTES: f64 = 1024.0;
const DEFAULT_PARTITIONS: f64 = 48.0;

/// The default `batch.size` and `linger.ms` of Kafka's Java producer.
const DEFAULT_BATCH_BYTES: f64 = 16_384.0;
const DEFAULT_LINGER_MS: f64 = 5.0;

/// The workload and constraints to plan for. Byte counts refer to the payload after any producer compression.
#[derive(Clone, Debug)]
pub(crate) struct Requirements {
    pub(crate) ingress_bytes_per_s: f64,
    pub(crate) protocol: Protocol,
    /// The number of consumer groups or MQTT subscribers that receive each record.
    pub(crate) fan_out: f64,
    /// The number of share groups that consume each byte.
    pub(crate) queue_groups: f64,
    /// Whether all traffic is encrypted.
    pub(crate) tls: bool,
    /// The fraction of reads that are served from disk rather than memory.
    pub(crate) cold_share: f64,
    pub(crate) record_bytes: Option<f64>,
    pub(crate) producers: Option<f64>,
    pub(crate) in_flight: Option<f64>,
    pub(crate) batch_bytes: Option<f64>,
    pub(crate) linger_ms: Option<f64>,
    pub(crate) keyed: bool,
    pub(crate) partitions: Option<f64>,
    /// The number of consumers in each group.
    pub(crate) consumers: Option<f64>,
    pub(crate) queues: Option<f64>,
    /// The number of connected MQTT clients.
    pub(crate) sessions: Option<f64>,
    pub(crate) retention_s: f64,
    pub(crate) tiering: Option<Tiering>,
    /// The replication factor.
    pub(crate) replication: u32,
    /// Annual growth of the ingress as a fraction: 0.4 means 40%.
    pub(crate) growth: f64,
    /// The number of years of growth to plan for.
    pub(crate) years: f64,
    pub(crate) node_cores: Option<f64>,
    pub(crate) disk_bytes: Option<f64>,
    pub(crate) disk_bytes_per_s: Option<f64>,
    /// The maximum number of disks per node.
    pub(crate) disks_max: u32,
    pub(crate) nic_bytes_per_s: Option<f64>,
    /// The round-trip time from a client to a node, and between nodes.
    pub(crate) round_trip_ms: f64,
    /// The maximum planned utilization, as a fraction of saturation.
    pub(crate) load_max: f64,
    /// The number of node failures to tolerate. Defaults to 1 with replication and to 0 without.
    pub(crate) spare_nodes: Option<u32>,
}

impl Requirements {
    /// Returns the ingress after growth, in bytes per second.
    pub(super) fn ingress(&self) -> f64 {
        self.ingress_bytes_per_s * (1.0 + self.growth).powf(self.years)
    }

    /// Returns the workload, with one producer if their number was not given.
    pub(super) fn workload(&self) -> Workload {
        let (in_flight, client, partitions) = match self.protocol {
            Protocol::Kafka => (5.0, Client::Java, self.partitions),
            Protocol::Amqp => (100.0, Client::Java, self.queues),
            Protocol::Mqtt => (1.0, Client::MqttLoad, Some(MQTT_PARTITIONS_MAX)),
        };
        Workload {
            protocol: self.protocol,
            client,
            record_bytes: self.record_bytes.unwrap_or(DEFAULT_RECORD_BYTES),
            producers: self.producers.unwrap_or(1.0),
            in_flight: self.in_flight.unwrap_or(in_flight),
            batch_bytes: self.batch_bytes.unwrap_or(DEFAULT_BATCH_BYTES),
            linger_ms: self.linger_ms.unwrap_or(DEFAULT_LINGER_MS),
            keyed: self.keyed,
            partitions: partitions.unwrap_or(DEFAULT_PARTITIONS),
            fan_out: self.fan_out,
            queue_groups: self.queue_groups,
            consumers: self.consumers.unwrap_or(1.0),
            replicas: f64::from(self.replication),
            tls: self.tls,
        }
    }

    pub(super) fn spare_nodes(&self) -> u32 {
        self.spare_nodes.unwrap_or(u32::from(self.replication > 1))
    }

    /// Returns the disk size, or an error that asks for it. It has no default, because the profiled machine's
    /// disk says nothing about the planned machines.
    pub(super) fn disk_bytes(&self) -> Result<f64, String> {
        let retention_s = self.tiering.map_or(self.retention_s, |tiering| tiering.local_retention_s);
        let total = format_size(self.ingress() * retention_s * f64::from(self.replication));
        self.disk_bytes.ok_or(format!(
            "the workload stores {total} in total; specify the disk size per machine, for example \
             --disk 8TB"
        ))
    }

    /// Checks that the options agree with the protocol and with each other.
    pub(super) fn check(&self) -> Result<(), String> {
        let specific = [
            ("--batch", self.batch_bytes.is_some(), Protocol::Kafka),
            ("--linger", self.linger_ms.is_some(), Protocol::Kafka),
            ("--keyed", self.keyed, Protocol::Kafka),
            ("--partitions", self.partitions.is_some(), Protocol::Kafka),
            ("--consumers", self.consumers.is_some(), Protocol::Kafka),
            ("--queue-groups", self.queue_groups > 0.0, Protocol::Kafka),
            ("--local-retention", self.tiering.is_some(), Protocol::Kafka),
            ("--queues", self.queues.is_some(), Protocol::Amqp),
            ("--sessions", self.sessions.is_some(), Protocol::Mqtt),
        ];
        for (option, is_given, protocol) in specific {
            if is_given && protocol != self.protocol {
                return Err(format!("{option} applies only to {}; see --protocol", protocol.name()));
            }
        }
        if self.protocol == Protocol::Amqp && (self.fan_out - 1.0).abs() > f64::EPSILON {
            return Err(
                "an AMQP queue delivers each message once; instead of --fan-out, count the copy for \
                        each queue in --ingress"
                    .to_owned(),
            );
        }
        match self.tiering {
            Some(tiering) if tiering.local_retention_s > self.retention_s => {
                Err("specify a --local-retention that is not longer than --retention".to_owned())
            }
            Some(tiering) if tiering.read_share + self.cold_share > 1.0 + f64::EPSILON => {
                Err("specify --cold and --remote-reads that add up to at most 100".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Describes the client settings of `workload`: the given ones if `are_given`, and otherwise the defaults.
    pub(super) fn client_settings(&self, workload: &Workload, are_given: bool) -> Vec<String> {
        let (kafka, amqp) = (self.protocol == Protocol::Kafka, self.protocol == Protocol::Amqp);
        let settings = [
            ("--record", true, self.record_bytes, workload.record_bytes),
            ("--producers", true, self.producers, workload.producers),
            ("--in-flight", true, self.in_flight, workload.in_flight),
            ("--batch", kafka, self.batch_bytes, workload.batch_bytes),
            ("--linger", kafka, self.linger_ms, workload.linger_ms),
            ("--partitions", kafka, self.partitions, workload.partitions),
            ("--consumers", kafka, self.consumers, workload.consumers),
            ("--queues", amqp, self.queues, workload.partitions),
            ("--sessions", !kafka && !amqp, self.sessions, self.sessions.unwrap_or(workload.producers)),
        ];
        let chosen =
            settings.into_iter().filter(|(_, applies, given, _)| *applies && given.is_some() == are_given);
        chosen.map(|(option, _, _, value)| format!("{option} {value}")).collect()
    }

    /// Describes the requirements that the user specified.
    pub(super) fn describe(&self) -> String {
        let mut parts = vec![format!("{}/s over {}", format_size(self.ingress()), self.protocol.name())];
        if self.growth > 0.0 {
            let (from, growth) = (format_size(self.ingress_bytes_per_s), compact(self.growth * 100.0));
            parts.push(format!("grown from {from}/s by {growth} % per year until year {}", self.years));
        }
        parts.push(format!("retention {}", format_duration(self.retention_s)));
        parts.extend(
            self.tiering
                .map(|tiering| format!("local retention {}", format_duration(tiering.local_retention_s))),
        );
        parts.push(format!("fan-out {}", compact(self.fan_out)));
        parts.push(format!("{} replica{}", self.replication, if self.replication == 1 { "" } else { "s" }));
        parts.extend(
            (self.queue_groups > 0.0).then(|| format!("queue fan-out {}", compact(self.queue_groups))),
        );
        parts.extend(self.tls.then(|| "TLS".to_owned()));
        parts.extend(self.keyed.then(|| "keyed records".to_owned()));
        parts.extend(self.client_settings(&self.workload(), true));
        match self.spare_nodes() {
            0 => {}
            1 => parts.push("with one machine down".to_owned()),
            spare => parts.push(format!("with {spare} machines down")),
        }
        parts.join(", ")
    }
}
