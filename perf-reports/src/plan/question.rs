//! A question of capacity, and what is assumed where it says nothing.

use crate::number::brief;
use crate::units::{size_words, time_words};

const RECORD_BYTES: f64 = 1024.0;

/// `batch.size` of Kafka's producer.
const BATCH_BYTES: f64 = 16_384.0;

const PARTITIONS: f64 = 100.0;

/// What is asked. Bytes are those of batches as they lie in the log: compressed, if producers compress.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    pub(crate) ingress_bytes_per_s: f64,
    pub(crate) fan_out: f64,
    /// Share of what is read that is no longer in memory.
    pub(crate) cold_share: f64,
    pub(crate) record_bytes: Option<f64>,
    pub(crate) batch_bytes: Option<f64>,
    pub(crate) partitions: Option<f64>,
    pub(crate) retention_s: f64,
    pub(crate) replication: u32,
    pub(crate) p99_ms: f64,
    /// Growth of the ingress a year: 0.4 for 40 %.
    pub(crate) growth: f64,
    pub(crate) years: f64,
    pub(crate) node_cores: Option<f64>,
    pub(crate) disk_bytes: Option<f64>,
    pub(crate) disk_bytes_per_s: Option<f64>,
    pub(crate) disks_max: u32,
    pub(crate) nic_bytes_per_s: Option<f64>,
    pub(crate) round_trip_ms: f64,
    pub(crate) load_max: f64,
    /// Nodes that may be gone; one if there are copies, else none.
    pub(crate) spare_nodes: Option<u32>,
}

impl Question {
    /// Bytes a second, when it has grown.
    pub(super) fn ingress(&self) -> f64 {
        self.ingress_bytes_per_s * (1.0 + self.growth).powf(self.years)
    }

    pub(super) fn record_bytes(&self) -> f64 {
        self.record_bytes.unwrap_or(RECORD_BYTES)
    }

    pub(super) fn batch_bytes(&self) -> f64 {
        self.batch_bytes.unwrap_or(BATCH_BYTES).max(self.record_bytes())
    }

    pub(super) fn partitions(&self) -> f64 {
        self.partitions.unwrap_or(PARTITIONS)
    }

    pub(super) fn spare_nodes(&self) -> u32 {
        self.spare_nodes.unwrap_or(u32::from(self.replication > 1))
    }

    /// The size of a disk, or the question for it: that of the profiled machine says nothing of those to come.
    pub(super) fn disk_bytes(&self) -> Result<f64, String> {
        let kept = size_words(self.ingress() * self.retention_s * f64::from(self.replication));
        self.disk_bytes.ok_or(format!(
            "{kept} are to be kept in all: how much disk can one machine have? Say it as --disk 8TB"
        ))
    }

    /// What was not said, each with the option that says it.
    pub(super) fn assumed(&self) -> Vec<String> {
        let all = [
            (self.record_bytes, format!("records of {} B (--record)", brief(self.record_bytes()))),
            (self.batch_bytes, format!("batches of {} B (--batch)", brief(self.batch_bytes()))),
            (self.partitions, format!("{} partitions (--partitions)", brief(self.partitions()))),
        ];
        all.into_iter().filter(|(given, _)| given.is_none()).map(|(_, words)| words).collect()
    }

    /// What was said.
    pub(super) fn words(&self) -> String {
        let mut said = vec![format!("{}/s", size_words(self.ingress()))];
        if self.growth > 0.0 {
            let (from, growth) = (size_words(self.ingress_bytes_per_s), brief(self.growth * 100.0));
            said.push(format!("grown from {from}/s by {growth} % a year until year {}", self.years));
        }
        said.push(format!("kept for {}", time_words(self.retention_s)));
        said.push(format!("p99 {} ms", brief(self.p99_ms)));
        said.push(format!("fan-out {}", brief(self.fan_out)));
        said.push(format!("{} replica{}", self.replication, if self.replication == 1 { "" } else { "s" }));
        said.extend(self.record_bytes.map(|bytes| format!("records of {} B", brief(bytes))));
        said.extend(self.batch_bytes.map(|_| format!("batches of {} B", brief(self.batch_bytes()))));
        said.extend(self.partitions.map(|count| format!("{} partitions", brief(count))));
        match self.spare_nodes() {
            0 => {}
            1 => said.push("with one machine gone".to_owned()),
            spare => said.push(format!("with {spare} machines gone")),
        }
        said.join(", ")
    }
}
