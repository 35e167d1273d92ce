//! The size rule for the backlogs of subscribers.
//!
//! A backlog may occupy as much space as it leaves free, on its disk and in the quota of its namespace. The largest
//! backlog thus reaches its bound first, whichever shard it is on, while smaller ones still have room (Choudhury and
//! Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998). The rule applies to temporary
//! queues, MQTT sessions, durable subscriptions, and the groups that hold back the retention of a topic.

use std::io;
use std::path::Path;

use broker_metadata::namespaces::NamespaceQuota;
use reactor::fs::DiskSpace;
use storage::limits::INODE_RESERVE;

use crate::context::Context;

/// The percentage of its limit from which a backlog counts as nearly full.
pub const NEAR_LIMIT_PERCENT: usize = 80;
/// The size below which a subscriber misses no message, however little space is free.
const BACKLOG_BYTES_MIN: u64 = 16 << 20;
/// That size is at most 1/N of the disk or the storage quota.
const BACKLOG_MIN_DIVISOR: u64 = 16;
/// It is N times smaller for a stalled MQTT session, while the sessions together take half of their quota.
const CROWDED_BACKLOG_DIVISOR: u64 = 64;

/// The part of a disk or a storage quota that backlogs can use.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    /// The unused part, in bytes.
    pub free_bytes: u64,
    total_bytes: u64,
    /// Whether the backlogs of MQTT sessions together take half of it.
    is_crowded: bool,
}

/// The sizes in bytes from which a subscriber misses messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// The bound of a subscriber that keeps acknowledging.
    pub active: u64,
    /// The bound of any other. It is lower only if many backlogs have filled a quota together.
    pub stalled: u64,
}

impl Bounds {
    /// Returns the bounds of a backlog that takes from all of `spaces`.
    pub fn within(spaces: impl IntoIterator<Item = Space>) -> Self {
        let unbounded = Self { active: u64::MAX, stalled: u64::MAX };
        spaces.into_iter().map(Space::bounds).fold(unbounded, |lowest, next| Self {
            active: lowest.active.min(next.active),
            stalled: lowest.stalled.min(next.stalled),
        })
    }
}

impl Space {
    /// Measures the shard's disk at `data_dir`, and leaves a margin to the point at which publishers are blocked.
    pub fn of_disk(context: &Context, data_dir: &Path) -> io::Result<Self> {
        if context.is_disk_offline() {
            return Err(io::Error::other("the disk is offline"));
        }
        let DiskSpace { free_bytes, total_bytes, free_files } = reactor::fs::space(data_dir)?;
        let promised_bytes = context.shard.store.promised_bytes();
        let margin_bytes =
            context.config.store.free_bytes_min.saturating_mul(2).saturating_add(promised_bytes);
        Ok(Self {
            free_bytes: if free_files < 2 * INODE_RESERVE {
                0
            } else {
                free_bytes.saturating_sub(margin_bytes)
            },
            total_bytes: total_bytes.max(free_bytes),
            is_crowded: false,
        })
    }

    /// Returns the tightest storage quota that covers `name`, if any does. `overflow_bytes` returns what the namespace
    /// with a prefix occupies outside its topics.
    pub fn of_quota(context: &Context, name: &str, overflow_bytes: impl Fn(&str) -> u64) -> Option<Self> {
        let (image, stored) = (context.shard.image(), context.namespace_storage.totals());
        let spaces = image.namespaces().containing(name).filter_map(|namespace| {
            let total_bytes = namespace.settings.quota(NamespaceQuota::StorageBytes)?;
            let prefix = namespace.prefix.as_str();
            let used_bytes = overflow_bytes(prefix) + stored.get(prefix).copied().unwrap_or(0);
            let is_crowded = context.namespace_storage.backlog_bytes(prefix) >= total_bytes / 2;
            Some(Self { free_bytes: total_bytes.saturating_sub(used_bytes), total_bytes, is_crowded })
        });
        spaces.min_by_key(|space| space.free_bytes)
    }

    /// Returns the space as it is once a backlog of `bytes` has shrunk to the size of the free space.
    #[must_use]
    pub fn balanced_with(self, bytes: u64) -> Self {
        Self { free_bytes: self.free_bytes.max(self.free_bytes.midpoint(bytes)), ..self }
    }

    fn bounds(self) -> Bounds {
        // The usage of a namespace is measured with a delay, during which a backlog must not take all of it.
        let bytes_min = BACKLOG_BYTES_MIN.min(self.total_bytes / BACKLOG_MIN_DIVISOR);
        let stalled_bytes_min = if self.is_crowded { bytes_min / CROWDED_BACKLOG_DIVISOR } else { bytes_min };
        let bound = |bytes_min| self.free_bytes.clamp(bytes_min, self.total_bytes / 2).max(1);
        Bounds { active: bound(bytes_min), stalled: bound(stalled_bytes_min) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_follows_the_free_space_between_a_minimum_and_half_of_the_total() {
        let bound =
            |free_bytes, total_bytes| Space { free_bytes, total_bytes, is_crowded: false }.bounds().stalled;
        assert_eq!(bound(100 << 30, 1 << 40), 100 << 30);
        assert_eq!(bound(1 << 40, 1 << 40), 1 << 39);
        assert_eq!(bound(0, 1 << 40), BACKLOG_BYTES_MIN);
        assert_eq!(bound(0, 16 << 20), 1 << 20);
        let full = Space { free_bytes: 0, total_bytes: 1 << 40, is_crowded: false };
        assert_eq!(full.balanced_with(100 << 30).bounds().active, 50 << 30);
        let crowded = Space { free_bytes: 0, total_bytes: 1 << 40, is_crowded: true };
        assert_eq!(crowded.bounds(), Bounds { active: 16 << 20, stalled: 256 << 10 });
    }
}
