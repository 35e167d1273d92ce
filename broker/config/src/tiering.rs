//! The settings that control how tiered topics are uploaded and how their objects are deleted.

use crate::definition::{Check, settings};

settings! {
    /// Tiered storage settings.
    pub struct TieringSettings in TIERING {
        /// The size at which a tiered partition's records are uploaded as one object. Less is uploaded when a segment
        /// is rolled or local retention is due. A low memory.bytes lowers this size.
        "remote.log.object.bytes" => object_bytes: u64 = Some("33554432"), check: Check::Between(1024, 33_554_432);
        /// How often leaders check their tiered partitions for records to upload, expire or delete locally.
        "remote.log.manager.task.interval.ms" => task_interval_ms: u64 = Some("1000"), check: Check::Between(10, DAY_MS);
        /// How often the cluster verifies that it owns its bucket, and records its uploads there in a claim. Local
        /// records are deleted only after a claim covers them.
        "remote.log.claim.interval.ms" => claim_interval_ms: u64 = Some("10000"), check: Check::Between(10, DAY_MS);
        /// The minimum time for which an object is kept after it is no longer referenced, so that reads can finish.
        /// It is usually deleted within twice this time.
        "remote.log.delete.delay.ms" => delete_delay_ms: u64 = Some("3600000"), check: Check::Between(10, 7 * DAY_MS);
    }
}

const DAY_MS: i64 = 86_400_000;
