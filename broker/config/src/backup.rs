//! The settings of cluster backups.

use crate::definition::{Check, Scope, settings};

settings! {
    /// The settings of cluster backups.
    pub struct BackupSettings in BACKUP {
        /// The time from the end of one cluster backup to the start of the next; 0 disables scheduled backups. A
        /// failed backup is repeated after five minutes at most. Requires remote.log.storage.url.
        "backup.interval.ms" => interval_ms: i64 = Some("0"), scope: Scope::ClusterWide, check: Check::AtLeast(0);
        /// The number of scheduled cluster backups to keep. Older ones are deleted after each successful backup.
        /// Backups that a user has created stay until a user deletes them.
        "backup.keep" => keep: i32 = Some("7"), scope: Scope::ClusterWide, check: Check::Between(1, 1_000);
    }
}

/// Returns whether a broker setting schedules backups, and therefore requires an object store.
pub fn enables_schedule(name: &str, value: &str) -> bool {
    name == "backup.interval.ms" && value.trim().parse::<i64>().is_ok_and(|interval_ms| interval_ms > 0)
}
