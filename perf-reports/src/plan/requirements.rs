//! The user's capacity requirements, with defaults for omitted values.

use super::tiering::Tiering;
use crate::number::compact;
use crate::units::{format_duration, format_size};

const DEFAULT_RECORD_BYTES: f64 = 1024.0;

/// The default `batch.size` of Kafka's producer.
const DEFAULT_BATCH_BYTES: f64 = 16_384.0;

const DEFAULT_PARTITIONS: f64 = 100.0;

/// The workload and constraints to plan for. Byte counts refer to batches as stored in the log, after any
/// producer compression.
#[derive(Clone, Debug)]
pub(crate) struct Requirements {
    pub(crate) ingress_bytes_per_s: f64,
    /// The number of consumer groups that read each byte.
    pub(crate) fan_out: f64,
    /// The number of share groups that consume each byte.
    pub(crate) queue_groups: f64,
    /// Whether all traffic is encrypted.
    pub(crate) tls: bool,
    /// The fraction of reads that are served from disk rather than memory.
    pub(crate) cold_share: f64,
    pub(crate) record_bytes: Option<f64>,
    pub(crate) batch_bytes: Option<f64>,
    pub(crate) partitions: Option<f64>,
    pub(crate) retention_s: f64,
    pub(crate) tiering: Option<Tiering>,
    /// The replication factor.
    pub(crate) replication: u32,
    /// The target for the p99 produce latency.
    pub(crate) p99_ms: f64,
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
    /// The round-trip time between nodes.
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

    pub(super) fn record_bytes(&self) -> f64 {
        self.record_bytes.unwrap_or(DEFAULT_RECORD_BYTES)
    }

    pub(super) fn batch_bytes(&self) -> f64 {
        self.batch_bytes.unwrap_or(DEFAULT_BATCH_BYTES).max(self.record_bytes())
    }

    pub(super) fn partitions(&self) -> f64 {
        self.partitions.unwrap_or(DEFAULT_PARTITIONS)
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

    /// Checks that the options for tiered storage agree with the others.
    pub(super) fn check_tiering(&self) -> Result<(), String> {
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

    /// Describes each default that was used, with the option that overrides it.
    pub(super) fn assumptions(&self) -> Vec<String> {
        let defaults = [
            (self.record_bytes, format!("records of {} B (--record)", compact(self.record_bytes()))),
            (self.batch_bytes, format!("batches of {} B (--batch)", compact(self.batch_bytes()))),
            (self.partitions, format!("{} partitions (--partitions)", compact(self.partitions()))),
        ];
        defaults.into_iter().filter(|(given, _)| given.is_none()).map(|(_, text)| text).collect()
    }

    /// Describes the requirements that the user specified.
    pub(super) fn describe(&self) -> String {
        let mut parts = vec![format!("{}/s", format_size(self.ingress()))];
        if self.growth > 0.0 {
            let (from, growth) = (format_size(self.ingress_bytes_per_s), compact(self.growth * 100.0));
            parts.push(format!("grown from {from}/s by {growth} % per year until year {}", self.years));
        }
        parts.push(format!("retention {}", format_duration(self.retention_s)));
        parts.extend(
            self.tiering
                .map(|tiering| format!("local retention {}", format_duration(tiering.local_retention_s))),
        );
        parts.push(format!("p99 {} ms", compact(self.p99_ms)));
        parts.push(format!("fan-out {}", compact(self.fan_out)));
        parts.push(format!("{} replica{}", self.replication, if self.replication == 1 { "" } else { "s" }));
        parts.extend(
            (self.queue_groups > 0.0).then(|| format!("queue fan-out {}", compact(self.queue_groups))),
        );
        parts.extend(self.tls.then(|| "TLS".to_owned()));
        parts.extend(self.record_bytes.map(|bytes| format!("records of {} B", compact(bytes))));
        parts.extend(self.batch_bytes.map(|_| format!("batches of {} B", compact(self.batch_bytes()))));
        parts.extend(self.partitions.map(|count| format!("{} partitions", compact(count))));
        match self.spare_nodes() {
            0 => {}
            1 => parts.push("with one machine down".to_owned()),
            spare => parts.push(format!("with {spare} machines down")),
        }
        parts.join(", ")
    }
}
