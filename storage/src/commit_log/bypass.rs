//! The commit log bypass: decides which staged batches are written straight to their segments, so that they
//! reach the device only once.
//!
//! Every batch is staged in the same way. When a commit is about to be submitted and most of the backlog
//! consists of large batches for a few logs, the sealed commits are held back as a *group*:
//!
//! 1. The whole blocks of those logs are written to their segments and synced (`writeback::bypass`).
//! 2. The commits are *abridged*: what the segments now hold is replaced by references (`reference`).
//! 3. The commits are written, synced and acknowledged as usual.
//!
//! A reference is therefore never on disk before its data. A crash before step 3 leaves bytes beyond the end of
//! the log, which nothing reads. If step 1 fails for a log, its batches simply stay in the commits.
//!
//! A group costs one sync per log. There is one group at a time, so the slower the device is, the more data
//! accumulates for each sync of the next one.
//!
//! While the disk's [bandwidth is the limit](crate::bandwidth_policy), almost every batch counts as large. Otherwise,
//! none does unless a threshold is configured. The verdict only selects the candidates for later groups, so it can
//! change at any time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::{Notify, Semaphore};

use super::reference::abridge;
use super::{CommitLog, InFlight, Inner, SealedCommit, State};
use crate::limits::{
    BLOCK, BYPASS_BACKLOG_FACTOR, BYPASS_BATCH_DIVISOR, BYPASS_GROUP_COMMITS_MAX, BYPASS_IDLE_TIMEOUT,
    BYPASS_JOIN_DIVISOR, BYPASS_LIMITED_BYTES_MIN, BYPASS_LOGS_MAX, HEAVY_BACKLOG_BYTES, SECTOR,
};
use crate::log_state::tail::LogPosition;
use crate::log_state::{Health, LogCell};
use crate::types::{LogId, SegmentId};

/// The state of a log that has recently received enough large batches to bypass the commit log.
pub(crate) struct BypassLog {
    pub(crate) cell: Rc<LogCell>,
    /// Held while a segment file of the log is written or synced. Writeback pads a partial block with zeros,
    /// which must not overwrite the data of a group.
    pub(crate) files: Semaphore,
    /// The segment that groups may write to. Its directory entry and all earlier segments are durable.
    pub(crate) prepared: Cell<Option<SegmentId>>,
    /// The block boundary up to which groups have synced the log. It may be beyond the flushed position.
    pub(crate) synced_to: Cell<Option<LogPosition>>,
    used_at: Cell<Instant>,
    /// How many more bytes may start a group although the log is below the threshold.
    credit_bytes: Cell<u64>,
}

impl BypassLog {
    /// Returns how many bytes of a segment groups have synced, as far as [`Self::synced_to`] tells.
    pub(crate) fn synced_bytes(&self, segment: SegmentId) -> u64 {
        self.synced_to.get().filter(|to| to.segment == segment).map_or(0, |to| to.position)
    }
}

/// The share of one log in a group.
pub(crate) struct Run {
    pub(crate) log: Rc<BypassLog>,
    /// The position after the last large batch.
    pub(crate) end: LogPosition,
    /// The total size of the large batches.
    pub(crate) bytes: u64,
}

/// A large batch, or a fragment of one, whose commit has been neither submitted nor held.
#[derive(Clone, Copy)]
struct Candidate {
    sequence: u64,
    log: LogId,
    end: LogPosition,
    bytes: u64,
    /// Whether enough of the log was waiting for the disk to justify a group.
    is_backlogged: bool,
}

/// The sizes from which the bypass is worth its syncs.
#[derive(Clone, Copy)]
struct Thresholds {
    /// The unflushed bytes of a log that justify a group.
    backlog_bytes: u64,
    /// The bytes with which a log joins a group.
    run_bytes: u64,
    /// The size from which a batch is large.
    batch_bytes: u64,
}

/// The bypass state of a commit log.
#[derive(Default)]
pub(super) struct Bypass {
    logs: RefCell<BTreeMap<LogId, Rc<BypassLog>>>,
    candidates: RefCell<VecDeque<Candidate>>,
    /// The logs that would have joined a group if their segment had been prepared.
    unprepared: RefCell<BTreeSet<LogId>>,
    has_unprepared: Notify,
    /// The runs of the current group, until the writer takes them.
    runs: Cell<Option<Vec<Run>>>,
    has_runs: Notify,
    /// The size of the commits of the current group, or 0 if there is none.
    held_bytes: Cell<usize>,
    /// The sequence of the last commit of the latest group.
    last_sequence: Cell<u64>,
}

impl Bypass {
    /// Returns whether commits are waiting for the segment writes of their group.
    pub(super) fn is_holding(&self) -> bool {
        self.held_bytes.get() > 0
    }

    /// Wakes the tasks that wait for work, after the committer has exited.
    pub(super) fn wake_tasks(&self) {
        self.has_runs.notify_one();
        self.has_unprepared.notify_one();
    }

    /// Returns the runs of the commits up to `last` if they are worth a group, given the total size of those
    /// commits. Also requests the preparation of segments.
    fn plan(&self, last: u64, total_bytes: usize, run_bytes_min: u64) -> Option<Vec<Run>> {
        let mut sums: BTreeMap<(LogId, SegmentId), Candidate> = BTreeMap::new();
        for next in self.candidates.borrow().iter().take_while(|candidate| candidate.sequence <= last) {
            let sum = sums.entry((next.log, next.end.segment)).or_insert(Candidate { bytes: 0, ..*next });
            sum.end = next.end;
            sum.bytes += next.bytes;
            sum.is_backlogged |= next.is_backlogged;
        }
        sums.retain(|_, sum| sum.bytes >= run_bytes_min);
        let bytes: u64 = sums.values().filter(|sum| sum.is_backlogged).map(|sum| sum.bytes).sum();
        if bytes < total_bytes as u64 / 2 {
            return None;
        }
        let (logs, mut unprepared) = (self.logs.borrow(), self.unprepared.borrow_mut());
        let mut runs = Vec::new();
        for ((id, segment), Candidate { end, bytes, .. }) in sums {
            if let Some(log) = logs.get(&id).filter(|log| log.prepared.get() == Some(segment)) {
                log.used_at.set(reactor::now());
                runs.push(Run { log: Rc::clone(log), end, bytes });
            } else if unprepared.len() < BYPASS_LOGS_MAX.count() {
                unprepared.insert(id);
                self.has_unprepared.notify_one();
            }
        }
        (!runs.is_empty()).then_some(runs)
    }

    /// Forgets the candidates of the commits up to `sequence`.
    pub(super) fn discard_candidates(&self, sequence: u64) {
        let mut candidates = self.candidates.borrow_mut();
        while candidates.front().is_some_and(|candidate| candidate.sequence <= sequence) {
            candidates.pop_front();
        }
    }
}

impl SealedCommit {
    /// Returns the number of bytes that the commit takes in the ring.
    pub(super) fn ring_bytes(&self) -> usize {
        self.abridged.as_ref().map_or(self.bytes.len(), Vec::len)
    }
}

impl Inner {
    /// Returns the current thresholds, or `None` if the bypass is disabled.
    fn bypass_thresholds(&self) -> Option<Thresholds> {
        let bytes = self.limits.bypass_bytes_min?;
        let (run_bytes, batch_bytes) = (bytes / BYPASS_JOIN_DIVISOR, bytes / BYPASS_BATCH_DIVISOR);
        Some(if self.rate.is_bandwidth_limited() {
            Thresholds {
                backlog_bytes: bytes.min(BYPASS_LIMITED_BYTES_MIN),
                run_bytes: run_bytes.min(BYPASS_LIMITED_BYTES_MIN),
                // A reference replaces at least a sector.
                batch_bytes: batch_bytes.min(SECTOR as u64),
            }
        } else {
            Thresholds { backlog_bytes: bytes, run_bytes, batch_bytes }
        })
    }

    /// Records that the commit `sequence` has `bytes` of a log that end at `end`.
    pub(super) fn add_bypass_candidate(&self, sequence: u64, cell: &LogCell, end: LogPosition, bytes: usize) {
        let bytes = bytes as u64;
        let Some(thresholds) = self.bypass_thresholds().filter(|min| bytes >= min.batch_bytes) else {
            return;
        };
        let bytes_min = thresholds.backlog_bytes;
        let mut is_backlogged = cell.core.borrow().unflushed_bytes() >= bytes_min;
        // The backlog of a producer vanishes for a moment whenever a group is acknowledged.
        if let Some(log) = self.bypass.logs.borrow().get(&cell.id) {
            let credit =
                if is_backlogged { Some(bytes_min) } else { log.credit_bytes.get().checked_sub(bytes) };
            log.credit_bytes.set(credit.unwrap_or(0));
            is_backlogged = credit.is_some();
        }
        let candidate = Candidate { sequence, log: cell.id, end, bytes, is_backlogged };
        self.bypass.candidates.borrow_mut().push_back(candidate);
    }

    /// Returns the staged bytes that are not being written yet.
    pub(super) fn backlog_bytes(&self, state: &State) -> usize {
        state.staged_bytes().saturating_sub(self.bypass.held_bytes.get())
    }

    /// Returns the backlog up to which a heavy append of `bytes` is staged. While a group is written, a longer
    /// backlog makes the next one more efficient, unless a low-volume producer would have to wait for it.
    pub(super) fn backlog_bytes_max(&self, bytes: usize) -> usize {
        let is_long = self.bypass.is_holding()
            && self.bypass_thresholds().is_some_and(|min| bytes as u64 >= min.batch_bytes)
            && !self.rate.has_light_producer(reactor::now());
        HEAVY_BACKLOG_BYTES.count() * if is_long { BYPASS_BACKLOG_FACTOR } else { 1 }
    }

    /// Starts a group with the oldest sealed commit if that is worthwhile. Returns whether that commit has to
    /// wait, for this group or for one that starts after the commits in flight.
    pub(super) fn hold_for_group(&self, state: &mut State) -> bool {
        let bypass = &self.bypass;
        let (Some(thresholds), Some(first)) = (self.bypass_thresholds(), state.sealed.front()) else {
            return false;
        };
        // A commit that has no large batch, or has been in a group, does not wait for later ones.
        let starts_large =
            bypass.candidates.borrow().front().is_some_and(|next| next.sequence == first.sequence);
        if !starts_large || self.no_space.get() {
            return false;
        }
        let last = first.sequence + BYPASS_GROUP_COMMITS_MAX.get() - 1;
        let sealed_bytes = |state: &State| -> usize {
            state
                .sealed
                .iter()
                .take_while(|sealed| sealed.sequence <= last)
                .map(SealedCommit::ring_bytes)
                .sum()
        };
        let open_bytes = if state.next_sequence <= last { state.buffer.len() } else { 0 };
        let Some(runs) = bypass.plan(last, sealed_bytes(state) + open_bytes, thresholds.run_bytes) else {
            return false;
        };
        let mean_bytes = runs.iter().map(|run| run.bytes).sum::<u64>() / runs.len() as u64;
        // Let a small group grow while the device is busy anyway.
        if mean_bytes < thresholds.backlog_bytes && !state.in_flight.is_empty() {
            return true;
        }
        if open_bytes > 0 {
            self.seal(state);
        }
        bypass.discard_candidates(last);
        bypass.last_sequence.set(last.min(state.next_sequence - 1));
        bypass.held_bytes.set(sealed_bytes(state));
        bypass.runs.set(Some(runs));
        bypass.has_runs.notify_one();
        true
    }

    /// Allocates ring space for the abridged commits that directly follow `first`, so that they share its write
    /// and sync. Returns the bytes to write, and those commits.
    pub(super) fn join_abridged(&self, state: &mut State, first: &[u8]) -> (Bytes, Vec<InFlight>) {
        let (mut joined, mut total) = (Vec::new(), first.len());
        while let Some(bytes) = state.sealed.front().and_then(|next| next.abridged.as_ref().map(Vec::len))
            && total + bytes <= self.limits.commit_bytes_max
            && state.ring.fits_current_file(bytes as u64)
            && let Some(sealed) = state.sealed.pop_front()
        {
            assert!(state.ring.allocate(bytes as u64, sealed.sequence).is_some());
            total += bytes;
            joined.push(InFlight { sealed, commit: None, started: reactor::now() });
        }
        let mut buffer = reactor::aligned(total);
        buffer.extend_from_slice(first);
        for abridged in joined.iter().filter_map(|next| next.sealed.abridged.as_ref()) {
            buffer.extend_from_slice(abridged);
        }
        (buffer.freeze(), joined)
    }

    /// Advances a log's synced position over the flushed bytes that groups have synced, so that writeback skips
    /// them. Must be called whenever the flushed position or [`BypassLog::synced_to`] has advanced.
    pub(super) fn apply_bypassed(&self, cell: &LogCell) {
        let Some(to) = self.bypass.logs.borrow().get(&cell.id).and_then(|log| log.synced_to.get()) else {
            return;
        };
        let mut core = cell.core.borrow_mut();
        let Some(segment) = core.segment(to.segment).filter(|_| core.health != Health::Gone) else { return };
        let synced = to.position.min(core.flushed_bytes(segment));
        let Some(segment) = core.segment_mut(to.segment).filter(|segment| segment.synced < synced) else {
            return;
        };
        segment.advance_synced(synced);
        segment.written = segment.written.max(synced / BLOCK * BLOCK);
        core.changed = true;
        let released = core.dirty_bytes.saturating_sub(core.unwritten_bytes());
        core.dirty_bytes -= released;
        drop(core);
        self.release_dirty(released);
    }
}

impl CommitLog {
    /// Returns the bypass state of a log, if it has one.
    pub(crate) fn bypass_log(&self, id: LogId) -> Option<Rc<BypassLog>> {
        self.inner.bypass.logs.borrow().get(&id).cloned()
    }

    /// Returns the bypass state of a log, creating it unless too many logs have one. The caller must hold the
    /// maintenance lock, so that no writeback of the log is in progress.
    pub(crate) fn add_bypass_log(&self, cell: &Rc<LogCell>) -> Option<Rc<BypassLog>> {
        let mut logs = self.inner.bypass.logs.borrow_mut();
        if logs.len() < BYPASS_LOGS_MAX.count() {
            logs.entry(cell.id).or_insert_with(|| {
                Rc::new(BypassLog {
                    cell: Rc::clone(cell),
                    files: Semaphore::new(1),
                    prepared: Cell::new(None),
                    synced_to: Cell::new(None),
                    used_at: Cell::new(reactor::now()),
                    credit_bytes: Cell::new(0),
                })
            });
        }
        logs.get(&cell.id).cloned()
    }

    /// Drops the bypass state of a log that was released, and may come back.
    pub(crate) fn remove_bypass_log(&self, id: LogId) {
        self.inner.bypass.logs.borrow_mut().remove(&id);
    }

    /// Drops the bypass state of logs that were deleted, or have not been in a group for a while.
    pub(crate) fn expire_bypass_logs(&self) {
        self.inner.bypass.logs.borrow_mut().retain(|_, log| {
            let core = log.cell.core.borrow();
            let is_ahead = |to: LogPosition| {
                core.segment(to.segment)
                    .is_some_and(|segment| segment.synced < to.position.min(segment.bytes))
            };
            let is_in_use = Rc::strong_count(log) > 1 || log.synced_to.get().is_some_and(is_ahead);
            core.health != Health::Gone && (is_in_use || log.used_at.get().elapsed() < BYPASS_IDLE_TIMEOUT)
        });
    }

    /// Waits for logs whose segment should be prepared. Returns `None` once the committer has exited.
    pub(crate) async fn next_unprepared(&self) -> Option<BTreeSet<LogId>> {
        let bypass = &self.inner.bypass;
        while !self.inner.ended.get() {
            if !bypass.unprepared.borrow().is_empty() {
                return Some(bypass.unprepared.take());
            }
            bypass.has_unprepared.notified().await;
        }
        None
    }

    /// Records that groups may write to a segment.
    pub(crate) fn on_prepared(&self, log: &BypassLog, segment: SegmentId) {
        log.prepared.set(Some(segment));
        self.inner.bypass.unprepared.borrow_mut().remove(&log.cell.id);
    }

    /// Waits for a group, which the caller must end with [`Self::finish_group`]. Returns `None` once the
    /// committer has exited.
    pub(crate) async fn next_group(&self) -> Option<Vec<Run>> {
        while !self.inner.ended.get() {
            if let Some(runs) = self.inner.bypass.runs.take() {
                return Some(runs);
            }
            self.inner.bypass.has_runs.notified().await;
        }
        None
    }

    /// Records that a group has synced a log up to `to`. The caller must still hold [`BypassLog::files`].
    pub(crate) fn on_run_synced(&self, log: &BypassLog, to: LogPosition) {
        assert!(to.position.is_multiple_of(BLOCK));
        log.synced_to.set(Some(to));
        if !is_injected(InjectedBug::WritebackIgnoresBypass) {
            self.inner.apply_bypassed(&log.cell);
        }
    }

    /// Abridges and releases the commits of the current group. Returns the number of bytes saved.
    pub(crate) async fn finish_group(&self) -> u64 {
        let (bypass, mut saved) = (&self.inner.bypass, 0);
        for index in 0.. {
            reactor::yield_if_needed().await;
            let state = &mut *self.inner.state.borrow_mut();
            let held =
                state.sealed.get_mut(index).filter(|sealed| sealed.sequence <= bypass.last_sequence.get());
            let Some(sealed) = held else { break };
            let logs = bypass.logs.borrow();
            sealed.abridged = abridge(&sealed.bytes, state.durable, |id| logs.get(&id)?.synced_to.get());
            let bytes = sealed.bytes.len() - sealed.ring_bytes();
            bypass.held_bytes.set(bypass.held_bytes.get() - bytes);
            saved += bytes as u64;
        }
        bypass.held_bytes.set(0);
        self.inner.wake.notify_one();
        saved
    }
}
