//! A shard's deadlines for failure detection, and the measurement of its disk that extends them while the
//! disks of most nodes are slow.

use std::rc::Rc;
use std::time::Duration;

use broker_config::cluster_timeouts::ClusterTimeouts;
use broker_shard::shard::Shard;
use reactor::Instant;
use storage::Store;

/// The timeouts for failure detection on one shard.
#[derive(Clone)]
pub struct ShardTimeouts {
    /// The timeouts without the disk allowance, for waits that involve no disk.
    pub(crate) configured: ClusterTimeouts,
    pub(crate) shard: Rc<Shard>,
}

impl ShardTimeouts {
    /// Applies [`ClusterTimeouts::scale`] and [`Shard::disk_timeout`] to a deadline.
    pub fn scale(&self, deadline: Duration) -> Duration {
        self.shard.disk_timeout(self.configured.scale(deadline))
    }
}

/// Measures the time from staging to durability by polling, so that appends pay nothing for it.
#[derive(Default)]
pub(crate) struct CommitProbe {
    /// The sequence of the commit that is being timed, and when it was first seen.
    timed: (u64, Instant),
}

impl CommitProbe {
    /// Returns how long a commit has been pending, or `None` if the commit log is idle or has failed.
    pub(crate) fn sample(&mut self, store: &Store) -> Option<Duration> {
        let pending = store.pending_commits().filter(|pending| {
            let has_new_commits = *pending.end() != self.timed.0;
            has_new_commits || !pending.is_empty()
        })?;
        if !pending.contains(&self.timed.0) {
            self.timed = (*pending.end(), reactor::now());
        }
        Some(self.timed.1.elapsed())
    }
}
