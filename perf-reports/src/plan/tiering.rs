//! The effect of tiered storage on a plan. It is calculated, because profiles do not measure a bucket.

use crate::units::{format_duration, format_size};

/// The default `segment.bytes`. Local retention deletes whole segments, so a replica can keep one more.
const SEGMENT_BYTES: f64 = (1_u64 << 30) as f64;

/// The use of tiered storage by all topics.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tiering {
    /// How long records stay on the disks.
    pub(super) local_retention_s: f64,
    /// The fraction of reads that are served from the bucket.
    pub(super) read_share: f64,
}

impl Tiering {
    /// Returns the most that `replicas` keep on disk if they receive `bytes_per_s` together.
    pub(super) fn local_bytes(self, bytes_per_s: f64, replicas: f64, retention_s: f64) -> f64 {
        (bytes_per_s * self.local_retention_s + replicas * SEGMENT_BYTES).min(bytes_per_s * retention_s)
    }

    /// Describes the bucket, given its size and the bytes per second that producers write and that consumers read.
    pub(super) fn describe_bucket(self, bytes: f64, ingress: f64, egress: f64) -> String {
        format!(
            "The bucket holds {}, receives {}/s and serves {}/s.",
            format_size(bytes),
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
