//! The effect of tiered storage on a plan. It is calculated, because profiles do not measure a bucket.

use crate::units::{format_duration, format_size};

/// The default `segment.bytes`. Local retention deletes whole segments, so a replica can keep one more.
const SEGMENT_BYTES: f64 = (1_u64 << 30) as f64;

/// The use of tiered storage by all topics.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tiering {
    /// How long records stay on the disks.
    pub(crate) local_retention_s: f64,
    /// The fraction of reads that are served from the bucket.
    pub(crate) read_share: f64,
}

impl Tiering {
    /// Returns the most that `replicas` keep on disk if they receive `bytes_per_s` together.
    pub(super) fn local_bytes(self, bytes_per_s: f64, replicas: f64, retention_s: f64) -> f64 {
        (bytes_per_s * self.local_retention_s + replicas * SEGMENT_BYTES).min(bytes_per_s * retention_s)
    }

    /// Describes the bucket, given the bytes per second that producers write and that consumers read.
    pub(super) fn describe_bucket(self, ingress: f64, egress: f64, retention_s: f64) -> String {
        format!(
            "The bucket holds {}, receives {}/s and serves {}/s.",
            format_size(ingress * retention_s),
            format_size(ingress),
            format_size(egress * self.read_share)
        )
    }

    /// Describes how long a node with `free_bytes` that receives `bytes_per_s` can do without the bucket.
    pub(super) fn describe_outage(self, free_bytes: f64, bytes_per_s: f64) -> String {
        // Records that were uploaded before the outage are still deleted when their local retention ends.
        let seconds = self.local_retention_s + free_bytes.max(0.0) / bytes_per_s;
        format!("If the bucket is unreachable, the disks are full after about {}.", format_duration(seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::compute_plan;
    use crate::plan::requirements::Requirements;
    use crate::plan::samples::{sample_requirements, truth};

    #[test]
    fn tiering_trades_disk_space_for_network_and_cpu() {
        let figures = |tiering| {
            let requirements = Requirements { tiering, ..sample_requirements() };
            let plan = compute_plan(&truth().profile(), &requirements).unwrap().json();
            move |name: &str| plan["figures"][name]["value"].as_f64().unwrap()
        };
        let (local, tiered) =
            (figures(None), figures(Some(Tiering { local_retention_s: 3600.0, read_share: 0.25 })));
        let segments_gb = sample_requirements().partitions() * SEGMENT_BYTES / 1e9;
        for (name, expected) in [
            ("disk_space_gb", 360.0 + segments_gb),
            ("bucket_gb", local("disk_space_gb")),
            ("network_out_mb_per_s", local("network_out_mb_per_s") + 100.0),
            ("network_in_mb_per_s", 125.0),
            ("disk_read_mb_per_s", 100.0),
        ] {
            assert!((tiered(name) - expected).abs() < 1e-6, "{name} is {}, not {expected}", tiered(name));
        }
        assert!(tiered("cpu_cores_busy") > local("cpu_cores_busy"));
    }
}
