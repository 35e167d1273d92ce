//! Derives the timers of a replica from its committed records, on leaders and followers alike.
//!
//! Committed records are truncated only after an unclean election. The replay detects that by the log's leader
//! epochs, and then starts over, as it does when a file of its index is lost.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use broker_ledger::{Budget, Charge};
use broker_server::context::Context;
use broker_shard::batch_codec::RECORDS_PER_YIELD;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Instant, YieldBudget};
use storage::types::Offset;
use tracing::warn;
use wire::kafka::hidden::{Mark, first_offset, origin_offset};
use wire::kafka::marker::TransactionResult;
use wire::kafka::record_batch::Batch;

use super::copy_space::CopySpace;
use super::index::TimerIndex;
use super::snapshot::{FILES, Snapshot};
use super::state::TimerState;
use super::{ReplicaTimers, Timers, needs_timers, now_ms};
use crate::Features;
use crate::limits;
use crate::record_features::log_cache::{self, ReplayPosition};

/// The size of one read of the log.
const READ_BYTES: usize = 512 << 10;
/// The time after which a snapshot is written even if little was replayed since the last one.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after a failure to read the log or the index, or to write a run.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest sleep while timers are pending, which bounds their lateness if the clock is set forward.
const SLEEP_MS_MAX: i64 = 1_000;
/// The shortest time between two rounds of due timers. Timers that are closer together share a batch and a commit.
const ROUND_MS_MIN: i64 = 10;
/// The longest sleep while no timer is pending.
const IDLE_SLEEP: Duration = Duration::from_secs(30);

/// The index of a replay that has ended, and the age of its snapshot.
pub(super) struct Files {
    index: TimerIndex,
    bytes_since_snapshot: u64,
    snapshot_at: Instant,
    snapshot_offset: i64,
}

/// The state that only the replaying task uses.
struct Replay<'a> {
    timers: &'a ReplicaTimers,
    context: &'a Context,
    shard: &'a Timers,
    dir: PathBuf,
    index: TimerIndex,
    /// The memory of the timers that `index` buffers.
    memory: Charge,
    /// The log start offset that the state has been trimmed to.
    log_start: i64,
    /// The time of the last round that has found due timers.
    round_ms: i64,
    next_spill: Instant,
    bytes_since_snapshot: u64,
    snapshot_at: Instant,
    snapshot_offset: i64,
    copy_space: CopySpace<'a>,
}

impl ReplicaTimers {
    /// Returns the offset below which the state reflects the log.
    pub fn replayed_offset(&self) -> i64 {
        let position = self.position.get();
        if position.is_in(&self.partition.log) { position.offset } else { 0 }
    }

    /// Logs that hidden records keep the log from being compacted as configured. Returns whether it did.
    fn warn_if_not_compacted(&self, context: &Context) -> bool {
        let log = &self.partition.log;
        let Some(flagged) = log.flagged_offsets().filter(|_| log.config().compaction.is_some()) else {
            return false;
        };
        if !context.shard.log_limiter.allows() {
            return false;
        }
        warn!(partition = %log.name(), below = %flagged.end, "the partition is not compacted while it has hidden records");
        true
    }

    /// Follows the log for as long as the replica needs timers and stays on this shard. It continues with the `files` of
    /// the previous shard, if there are any.
    pub(super) async fn replay(&self, features: &Features, files: Option<Files>) -> Files {
        let context = &features.context;
        let mut replay = Replay {
            timers: self,
            context,
            shard: &features.timers,
            dir: self.partition.log.dir(),
            index: TimerIndex::default(),
            memory: context
                .shard
                .ledger
                .pool(Budget::Timers)
                .empty_charge(&context.shard.memory_owner(self.partition.id)),
            log_start: 0,
            round_ms: 0,
            next_spill: reactor::now(),
            bytes_since_snapshot: 0,
            snapshot_at: reactor::now(),
            snapshot_offset: 0,
            copy_space: CopySpace::new(&self.partition.log),
        };
        if let Some(Files { index, bytes_since_snapshot, snapshot_at, snapshot_offset }) = files {
            replay = Replay { index, bytes_since_snapshot, snapshot_at, snapshot_offset, ..replay };
        } else if let Err(error) = replay.load().await {
            replay.start_over(&error);
        }
        self.partition.watch(&self.watch, 0);
        let mut has_warned = false;
        while needs_timers(&self.partition)
            && !self.partition.log.is_gone()
            && self.successor.borrow().is_none()
        {
            has_warned = has_warned || self.warn_if_not_compacted(context);
            let pause = replay.step().await;
            self.forget_replayed_outcomes();
            self.changed.notify_all();
            if pause.is_zero() {
                reactor::yield_if_needed().await;
            } else {
                let _ = reactor::timeout(pause, self.watch.grown()).await;
            }
        }
        let Replay { index, bytes_since_snapshot, snapshot_at, snapshot_offset, .. } = replay;
        Files { index, bytes_since_snapshot, snapshot_at, snapshot_offset }
    }
}

impl Replay<'_> {
    /// Restores the last snapshot, if there is one that matches the log.
    async fn load(&mut self) -> io::Result<()> {
        let log = &self.timers.partition.log;
        if log.flagged_offsets().is_none() {
            return Ok(());
        }
        let Some(Snapshot { position, state, index }) = FILES.read_snapshot(&self.dir).await? else {
            return Ok(());
        };
        let state = TimerState::restore(state).ok_or_else(log_cache::corrupt_snapshot)?;
        self.index = TimerIndex::restore(&self.dir, index).await?;
        self.timers.state.replace(state);
        self.timers.position.set(position);
        self.snapshot_offset = position.offset;
        Ok(())
    }

    /// Discards everything that was derived from the log.
    fn start_over(&mut self, cause: &dyn std::fmt::Display) {
        self.context.shard.metrics.timer_index_rebuilds.add(1);
        if self.context.shard.log_limiter.allows() {
            warn!(partition = %self.timers.partition.log.name(), %cause, "rebuilding the timer index from the log");
        }
        self.timers.state.take();
        self.timers.position.take();
        self.timers.due.take();
        self.timers.require_replay();
        (self.index, self.log_start, self.snapshot_offset) = (TimerIndex::default(), 0, 0);
    }

    /// Does a bounded amount of work, and returns how long to wait for the log before the next step.
    async fn step(&mut self) -> Duration {
        let log = &self.timers.partition.log;
        if !self.timers.position.get().is_in(log) {
            self.start_over(&"committed records were truncated");
        }
        let has_gap = self.timers.position.get().offset < log.start_offset().0;
        if has_gap {
            // A relocated record must not inherit the state of a deleted one, whose transaction may seem to be open.
            self.follow_log_start(has_gap);
        }
        let is_readable = self.apply_next_read().await;
        self.follow_log_start(has_gap);
        if let Err(error) = self.take_due_timers().await {
            if log_cache::is_lost(&error) && !log.is_gone() {
                self.start_over(&error);
                // If this fails, the next start finds the same fault and rebuilds again.
                let _ = FILES.remove_snapshot(&self.dir).await;
            }
            reactor::sleep(RETRY_DELAY).await;
            return Duration::ZERO;
        }
        let replayed = self.timers.replayed_offset();
        let unresolved = self.timers.state.borrow().oldest_unresolved();
        let unresolved = unresolved.filter(|_| !is_injected(InjectedBug::RetentionDeletesPending));
        log.set_retention_limit(Offset(unresolved.map_or(replayed, |offset| offset.min(replayed))));
        self.copy_space.update(&self.timers.state.borrow(), None);
        self.write_files().await;
        if !is_readable {
            RETRY_DELAY
        } else if replayed < log.high_watermark().0 {
            Duration::ZERO
        } else {
            self.time_until_due()
        }
    }

    /// Applies the next batches below the high watermark. Returns `false` if they cannot be read.
    async fn apply_next_read(&mut self) -> bool {
        let (partition, log) = (&self.timers.partition, &self.timers.partition.log);
        let (from, committed) =
            (self.timers.position.get().offset.max(log.start_offset().0), log.high_watermark().0);
        if from > committed || self.timers.position.get().offset == committed {
            return true;
        }
        let witness = ReplayPosition::at_high_watermark(log).witness;
        let advance_to = |offset| self.timers.position.set(ReplayPosition { offset, witness });
        // Only flagged batches matter, and the markers of their transactions.
        let next_flagged = log.flagged_offsets().filter(|flagged| from < flagged.end.0);
        let next_flagged = next_flagged.map_or(committed, |flagged| flagged.start.0.clamp(from, committed));
        if from == committed || (from < next_flagged && !self.timers.state.borrow().has_open_transactions()) {
            advance_to(next_flagged);
            return true;
        }
        let _permit = self.shard.replay_permits.0.acquire(1).await;
        // A failure is logged by the partition.
        let batches = partition.read_raw(from, READ_BYTES).await.unwrap_or_default();
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        for batch in batches.iter().take_while(|batch| batch.header.base_offset < committed) {
            // From here on, the state may depend on any record up to the witness.
            advance_to(self.timers.position.get().offset);
            self.copy_space.update(&self.timers.state.borrow(), None);
            self.apply(batch, &mut budget).await;
            self.copy_space.update(&self.timers.state.borrow(), Some(&batch.header));
            self.bytes_since_snapshot += batch.bytes.len() as u64;
            advance_to(batch.header.next_offset());
            budget.step().await;
        }
        !batches.is_empty()
    }

    async fn apply(&mut self, batch: &Batch, budget: &mut YieldBudget) {
        let (header, state) = (&batch.header, &self.timers.state);
        if let Some(result) = TransactionResult::from_marker(header, &batch.bytes) {
            let overdue = state.borrow_mut().apply_marker(header.producer_id, result);
            for timer in overdue {
                self.index.push(timer);
                budget.step().await;
            }
        }
        if !header.attributes.is_flagged() {
            return;
        }
        // The broker has encoded this batch itself and its CRC is verified, so it is not malformed.
        let Ok(decoded) = self.timers.partition.decode(batch).await else { return };
        let transaction = header.attributes.is_transactional().then_some(header.producer_id);
        for record in decoded.records().flatten() {
            if let Some(mark) = Mark::of(header, &record) {
                let timer = match (mark, first_offset(header, &record)) {
                    (Mark::Delayed { due_ms }, first) if first != record.offset => {
                        state.borrow_mut().apply_relocated(record.offset, first, due_ms)
                    }
                    _ => state.borrow_mut().apply_hidden(record.offset, mark, transaction),
                };
                if let Some(timer) = timer {
                    self.index.push(timer);
                }
            } else if let Some(origin) = origin_offset(header, &record) {
                state.borrow_mut().apply_copy(record.offset, origin);
            }
            budget.step().await;
        }
    }

    /// Drops the timers of deleted records. Only `DeleteRecords` deletes records that are unresolved.
    ///
    /// `has_gap` says whether records were deleted before they were replayed. They may include copies and commands.
    fn follow_log_start(&mut self, has_gap: bool) {
        let log = &self.timers.partition.log;
        let (log_start, mut state) = (log.start_offset().0, self.timers.state.borrow_mut());
        // The first batch of the log may start below the log start offset.
        if log_start == self.log_start && state.oldest_unresolved().is_none_or(|offset| offset >= log_start) {
            return;
        }
        self.log_start = log_start;
        let records = state.remove_below(log_start);
        // After a restart, a snapshot lists records that were delivered and then deleted.
        if records > 0 && !has_gap && self.timers.is_up_to_date() {
            self.timers.report_deleted(self.context, records);
        }
    }

    /// Updates the list of due timers from the state and the index.
    async fn take_due_timers(&mut self) -> io::Result<()> {
        let ReplicaTimers { state, due, .. } = self.timers;
        let now_ms = now_ms();
        due.borrow_mut().retain(|timer| {
            let is_pending = state.borrow().is_pending(timer.offset);
            // The timer was postponed, or the clock was set back.
            if is_pending && timer.due_ms >= now_ms {
                self.index.push(*timer);
            }
            is_pending && timer.due_ms < now_ms
        });
        let is_same_round = (self.round_ms..self.round_ms + ROUND_MS_MIN).contains(&now_ms);
        let round_ms = if is_same_round { self.round_ms } else { now_ms };
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        while let Some(timer) = self.index.peek() {
            let is_pending = state.borrow().is_pending(timer.offset);
            if is_pending
                && (timer.due_ms >= round_ms || due.borrow().len() >= limits::DUE_TIMERS_MAX.count())
            {
                break;
            }
            self.index.pop(&self.dir).await?;
            if is_pending && !state.borrow_mut().hold(timer) {
                due.borrow_mut().push_back(timer);
                self.round_ms = round_ms;
            }
            budget.step().await;
        }
        if due.borrow().is_empty() {
            due.take();
        }
        self.timers.next_due_ms.set(self.index.peek().map(|timer| timer.due_ms));
        Ok(())
    }

    fn time_until_due(&self) -> Duration {
        let due = self.timers.due.borrow().len();
        // A full list makes room only when copies are replayed or its timers are postponed.
        let next = self.index.peek().filter(|_| due < limits::DUE_TIMERS_MAX.count());
        let round_at = |due_ms: i64| {
            if due_ms < self.round_ms {
                due_ms + 1
            } else {
                due_ms.saturating_add(1).max(self.round_ms + ROUND_MS_MIN)
            }
        };
        match next.map(|timer| round_at(timer.due_ms).saturating_sub(now_ms())) {
            None if due == 0 => IDLE_SLEEP,
            left_ms => Duration::from_millis(left_ms.unwrap_or(SLEEP_MS_MAX).clamp(0, SLEEP_MS_MAX) as u64),
        }
    }

    /// Writes a run or a snapshot if one is due. A failure costs only memory or a longer replay. It is normal on a
    /// full disk, and before the log has a directory.
    async fn write_files(&mut self) {
        let ReplicaTimers { state, due, position, .. } = self.timers;
        self.charge_buffered();
        let is_shard_full = !self.memory.pool().has_room();
        let run_timers = limits::TIMERS_PER_RUN.count() / if is_shard_full { 32 } else { 1 };
        if self.index.buffered() >= run_timers.max(1) && reactor::now() >= self.next_spill {
            if self.index.spill(&self.dir, |offset| state.borrow().is_pending(offset)).await.is_err() {
                self.next_spill = reactor::now() + RETRY_DELAY;
            }
            self.charge_buffered();
        }
        let is_stale =
            position.get().offset != self.snapshot_offset && self.snapshot_at.elapsed() >= SNAPSHOT_INTERVAL;
        if self.bytes_since_snapshot < limits::TIMER_SNAPSHOT_AFTER_BYTES.get() && !is_stale {
            return;
        }
        (self.bytes_since_snapshot, self.snapshot_at) = (0, reactor::now());
        self.snapshot_offset = position.get().offset;
        self.index.drop_resolved_runs(|offsets| state.borrow().has_pending_in(offsets));
        let written = if self.timers.partition.log.flagged_offsets().is_none() {
            FILES.remove_snapshot(&self.dir).await
        } else {
            let forgets_due = is_injected(InjectedBug::SnapshotOmitsDueTimers);
            let index = self.index.store(due.borrow().iter().copied().filter(|_| !forgets_due));
            let state = state.borrow().store();
            FILES.write_snapshot(&self.dir, Snapshot { position: position.get(), state, index }).await
        };
        if written.is_ok() {
            let _ = self.index.remove_unused_files(&self.dir).await;
        }
    }

    fn charge_buffered(&mut self) {
        self.memory.resize(self.index.buffered() * limits::BUFFERED_TIMER_BYTES);
    }
}
