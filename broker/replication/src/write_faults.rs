//! Detects that this shard cannot store records, so that its leaders step down.
//!
//! The shard samples its store instead of waiting for an append to fail, because an append may be rejected before
//! it reaches the log, or may wait for admission forever.

use std::time::Duration;

use reactor::Instant;
use storage::WriteStatus;
use storage::types::LogId;
use tracing::{info, warn};

use crate::ReplicaManager;
use crate::limits::{WRITE_FAILURE_TIMEOUT, WRITEBACK_STALL_TIMEOUT};

/// Tells lasting write faults from brief ones.
#[derive(Default)]
pub(crate) struct WriteFaultDetector {
    failing_since: Option<Instant>,
    /// Since when appends have waited for writeback without any progress, and the progress count at that time.
    stalled_since: Option<(Instant, u64)>,
    /// The fault as of the last sample.
    cause: Option<&'static str>,
}

impl WriteFaultDetector {
    /// Records a sample, and returns the cause of the fault if there is one.
    fn sample(&mut self, status: WriteStatus, now: Instant, stall_timeout: Duration) -> Option<&'static str> {
        self.failing_since = self.failing_since.or(Some(now)).filter(|_| status.is_failing);
        // Only progress ends a stall. The appends stop waiting as soon as their leaders have stepped down.
        self.stalled_since = self
            .stalled_since
            .filter(|(_, progress)| *progress == status.progress)
            .or(status.has_blocked_appends.then_some((now, status.progress)));
        self.cause = if status.rejects_appends {
            Some("the disk is full or has failed")
        } else if self.failing_since.is_some_and(|since| now.since(since) >= WRITE_FAILURE_TIMEOUT) {
            Some("files cannot be created or written")
        } else if self.stalled_since.is_some_and(|(since, _)| now.since(since) >= stall_timeout) {
            Some("writes to segments do not complete")
        } else {
            None
        };
        self.cause
    }
}

impl ReplicaManager {
    /// Returns whether this shard cannot store records, so that other replicas should lead.
    pub(crate) fn has_write_fault(&self) -> bool {
        self.shard.store.is_full() || self.write_faults.borrow().cause.is_some()
    }

    /// Returns whether so many followers of a log report a write fault that fewer than `min.insync.replicas` remain.
    ///
    /// Followers with full disks keep some space for forwarded records, but cannot skip a producer's batch to
    /// reach them. The leader must therefore stop its producers.
    pub fn lacks_writable_followers(&self, log: LogId) -> bool {
        let has_fault = |peer| self.stream(peer).is_some_and(|stream| stream.writable_for().is_none());
        self.leader(log).is_some_and(|leader| {
            let faulty = leader.followers.iter().filter(|follower| has_fault(follower.peer.get())).count();
            faulty > 0 && 1 + leader.followers.len() - faulty < leader.min_isr.get()
        })
    }

    /// Returns whether this shard leads any replicated partition.
    pub fn has_leaders(&self) -> bool {
        self.outgoing.borrow().values().any(|stream| stream.follower_count() > 0)
    }

    /// Samples the store. When a fault begins, ISR maintenance starts checking the idle leaders too.
    pub(crate) async fn check_write_faults(&self) {
        let (shard, before) = (self.shard.index.0, self.write_faults.borrow().cause);
        let cause = self.write_faults.borrow_mut().sample(
            self.shard.store.write_status(),
            reactor::now(),
            self.timeouts.scale(WRITEBACK_STALL_TIMEOUT),
        );
        match (before, cause) {
            (None, Some(cause)) => {
                warn!(shard, cause, "cannot store records; handing leaderships to replicas that can");
                let streams: Vec<_> = self.outgoing.borrow().values().cloned().collect();
                for stream in streams {
                    stream
                        .for_each(|leader, _| {
                            self.check_after_stream_change(&stream, leader.partition.log.id());
                        })
                        .await;
                }
            }
            (Some(_), None) => info!(shard, "records can be stored again"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: WriteStatus =
        WriteStatus { rejects_appends: false, is_failing: false, has_blocked_appends: false, progress: 0 };

    /// Returns whether there is a fault after each sample, given with its time in seconds.
    fn faults<const N: usize>(samples: [(u64, WriteStatus); N]) -> [bool; N] {
        let mut detector = WriteFaultDetector::default();
        samples.map(|(seconds, status)| {
            let now = Instant::default() + Duration::from_secs(seconds);
            detector.sample(status, now, WRITEBACK_STALL_TIMEOUT).is_some()
        })
    }

    #[test]
    fn only_uninterrupted_failures_are_a_fault() {
        let failing = WriteStatus { is_failing: true, ..HEALTHY };
        let samples = [(0, failing), (4, HEALTHY), (6, failing), (11, failing), (12, HEALTHY)];
        assert_eq!(faults(samples), [false, false, false, true, false]);
    }

    #[test]
    fn slow_or_unneeded_writeback_is_no_fault() {
        let blocked = |progress| WriteStatus { has_blocked_appends: true, progress, ..HEALTHY };
        assert_eq!(faults([(0, HEALTHY), (60, HEALTHY), (80, blocked(1)), (120, blocked(2))]), [false; 4]);
    }

    #[test]
    fn stalled_writeback_is_a_fault_until_it_makes_progress() {
        let blocked = WriteStatus { has_blocked_appends: true, ..HEALTHY };
        let samples =
            [(0, blocked), (30, blocked), (60, HEALTHY), (61, WriteStatus { progress: 1, ..HEALTHY })];
        assert_eq!(faults(samples), [false, true, true, false]);
    }
}
