//! The size rule for the backlogs of subscribers.
//!
//! A backlog may occupy as much space as it leaves free, on its disk and in the quota of its namespace. The largest
//! backlog thus reaches its bound first, whichever shard it is on, while smaller ones still have room (Choudhury and
//! Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998). The rule applies to temporary
//! queues, MQTT sessions and durable subscriptions.

use std::cell::Cell;
use std::io;

use broker_metadata::namespaces::NamespaceQuota;
use reactor::Instant;
use reactor::fs::DiskSpace;
use storage::limits::INODE_RESERVE;

use crate::Messaging;
use crate::limits::{BACKLOG_BYTES_MIN, BACKLOG_MIN_DIVISOR, CROWDED_BACKLOG_DIVISOR, FREE_SPACE_CACHE_TIME};

/// The part of a disk or a storage quota that backlogs can use, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(crate) free_bytes: u64,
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

/// The latest measurement of a shard's disk, with its time.
#[derive(Default)]
pub(crate) struct DiskSample(Cell<Option<(Instant, Space)>>);

/// Returns the bounds of an MQTT session or a durable subscription on this shard.
///
/// A small backlog is never at its bound. If other data has filled the disk, its publishers wait instead.
pub fn bounds(messaging: &Messaging, vhost: &str) -> Bounds {
    let sample = &messaging.disk_sample.0;
    if sample.get().is_none_or(|(measured_at, _)| measured_at.elapsed() >= FREE_SPACE_CACHE_TIME) {
        sample.set(disk_space(messaging).ok().map(|space| (reactor::now(), space)));
    }
    let spaces = sample.get().map(|(_, space)| space).into_iter().chain(quota_space(messaging, vhost));
    spaces.map(Space::bounds).fold(Bounds { active: u64::MAX, stalled: u64::MAX }, |lowest, next| Bounds {
        active: lowest.active.min(next.active),
        stalled: lowest.stalled.min(next.stalled),
    })
}

/// Measures the shard's disk, and leaves a margin to the point at which publishers are blocked.
pub(crate) fn disk_space(messaging: &Messaging) -> io::Result<Space> {
    if messaging.context.is_disk_offline() {
        return Err(io::Error::other("the disk is offline"));
    }
    let DiskSpace { free_bytes, total_bytes, free_files } =
        reactor::fs::space(messaging.temporary_stores.data_dir())?;
    let (context, promised_bytes) = (&messaging.context, messaging.context.shard.store.promised_bytes());
    let margin_bytes = context.config.store.free_bytes_min.saturating_mul(2).saturating_add(promised_bytes);
    Ok(Space {
        free_bytes: if free_files < 2 * INODE_RESERVE { 0 } else { free_bytes.saturating_sub(margin_bytes) },
        total_bytes: total_bytes.max(free_bytes),
        is_crowded: false,
    })
}

/// Returns the tightest storage quota that covers a virtual host, if any does.
///
/// The overflow of temporary queues counts here, but not in the usage at which a namespace's publishers are blocked.
pub(crate) fn quota_space(messaging: &Messaging, vhost: &str) -> Option<Space> {
    let (image, stored) = (messaging.context.shard.image(), messaging.context.namespace_storage.totals());
    let prefix_of = |vhost: &str| image.messaging().vhost(vhost).map(|vhost| vhost.prefix.as_str());
    let spaces = image.namespaces().containing(prefix_of(vhost)?).filter_map(|namespace| {
        let (total_bytes, prefix) =
            (namespace.settings.quota(NamespaceQuota::StorageBytes)?, namespace.prefix.as_str());
        let is_inside = |vhost: &str| prefix_of(vhost).is_some_and(|own| own.starts_with(prefix));
        let used_bytes =
            messaging.temporary_stores.cluster_overflow(is_inside) + stored.get(prefix).copied().unwrap_or(0);
        let is_crowded = messaging.context.namespace_storage.backlog_bytes(prefix) >= total_bytes / 2;
        Some(Space { free_bytes: total_bytes.saturating_sub(used_bytes), total_bytes, is_crowded })
    });
    spaces.min_by_key(|space| space.free_bytes)
}

impl Space {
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
        let crowded = Space { free_bytes: 0, total_bytes: 1 << 40, is_crowded: true };
        assert_eq!(crowded.bounds(), Bounds { active: 16 << 20, stalled: 256 << 10 });
    }
}
