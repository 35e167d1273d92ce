//! Background work of a transaction runtime: loading, transaction timeouts, ID expiration and log trimming.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::types::Offset;
use tracing::{error, info};
use wire::kafka::{ErrorCode, Str};

use super::limits::{ABORT_RETRY_MS, ID_BYTES, LARGE_TRANSACTION_BYTES, RETENTION_MS_MIN, SWEEP_INTERVAL_MS};
use super::records::{self, Record};
use super::runtime::{TransactionEntry, TransactionRuntime, monotonic_ms};
use super::state::TxnRequest;
use crate::limits::{LOAD_ATTEMPTS_BEFORE_SKIP, SNAPSHOT_APPENDED_MIN};
use crate::load::{self, LOAD_RETRY_DELAY, OnIoError, REPAIR_SNAPSHOT_BACKOFF};

/// The memory usage, in thousandths, at which IDs start to expire early and at which retention reaches its
/// minimum.
///
/// A single client can use up to 375 thousandths.
const MEMORY_PRESSURE_PERMILLE: (i64, i64) = (200, 350);
/// An address that uses less than the budget divided by this value is exempt from early expiration.
const SMALL_CLIENT_DIVISOR: usize = 64;
/// The factor by which the minimum snapshot threshold shrinks while the disk is full.
const FULL_DISK_DIVISOR: usize = 16;

impl TransactionRuntime {
    /// Loads the log and runs maintenance until the runtime stops.
    ///
    /// First waits for metadata `version`, which has all the topics that the previous coordinator knew.
    pub(super) async fn run(self: Rc<Self>, version: u64) {
        self.shared.shard.wait_for_image(version).await;
        if let Some(can_trim) = self.load().await.filter(|_| !self.is_stopped()) {
            self.partition.mark_loaded(self.epoch);
            // Uncommitted records may still be truncated, so wait before serving.
            if self.wait_for_commit(self.partition.log.end_offset()).await.is_ok() {
                self.open().await;
                join(self.run_timers(), self.run_trimming(can_trim)).await;
            }
        }
        self.unload().await;
    }

    /// Returns whether the log has grown enough, relative to its live records, to need a snapshot.
    pub(super) fn wants_snapshot(&self) -> bool {
        self.appended_bytes.get() >= self.snapshot_threshold()
    }

    /// Returns whether requests for `id` must wait for an overdue snapshot.
    ///
    /// A tiny request rewrites a large transaction in full, and only a snapshot lets the log shrink.
    /// Addresses that have written the most are throttled first.
    pub(super) fn is_throttled(&self, id: &Str) -> bool {
        let (appended, threshold) = (self.appended_bytes.get(), self.snapshot_threshold());
        let is_heavy = |entry: &TransactionEntry| {
            let address_bytes = self
                .appended_by_address
                .borrow()
                .get(&entry.client_key.client_buckets().1)
                .copied()
                .unwrap_or(0);
            id.len() + entry.state.bytes() > LARGE_TRANSACTION_BYTES
                && (address_bytes >= threshold / 8 || appended >= 3 * threshold)
        };
        appended >= threshold / 2 * 3 && self.entries.borrow().get(id).is_some_and(is_heavy)
    }

    fn snapshot_threshold(&self) -> usize {
        // All transaction logs together must fit in the space reserved for a full disk.
        let divisor = if self.shared.shard.store.is_full() { FULL_DISK_DIVISOR } else { 1 };
        2 * self.live_bytes.get().max(SNAPSHOT_APPENDED_MIN.count().div_ceil(2 * divisor) * ID_BYTES)
    }

    /// Loads the log, retrying as needed. Returns `None` if the runtime stops first.
    ///
    /// Returns `Some(false)` if data was skipped that may be readable later, in which case the log must not
    /// be trimmed.
    async fn load(&self) -> Option<bool> {
        let (log, mut attempts) = (&self.partition.log, 0);
        while !self.is_stopped() {
            attempts += 1;
            let on_io_error =
                if attempts <= LOAD_ATTEMPTS_BEFORE_SKIP { OnIoError::Fail } else { OnIoError::Skip };
            let apply = |(id, state): Record| {
                _ = self.apply_record(&id, state.map(|state| (state, ClientKey::UNKNOWN)));
            };
            let read = match log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await {
                Ok(()) => {
                    load::read(&log.with_uncommitted(), on_io_error, records::decode_batch, apply).await
                }
                Err(_) => Err("failed to flush the end of the log".to_owned()),
            };
            match read {
                _ if self.is_stopped() => break,
                Ok(stats) if !stats.is_corrupt => return Some(true),
                Ok(stats) => {
                    load::wait_for_failover(&self.partition, || self.is_stopped()).await;
                    if !self.is_stopped() {
                        error!(partition = %log.name(), "loaded transactions from a corrupt log; some may hang or complete only partially");
                    }
                    if log.is_replicated() {
                        // Force a snapshot: followers cannot be rebuilt until the log starts after the
                        // corruption.
                        self.appended_bytes.set(4 * self.snapshot_threshold());
                    }
                    return Some(!stats.had_io_errors);
                }
                Err(cause) => {
                    error!(partition = %log.name(), %cause, "failed to load transactions; their producers are blocked until a retry succeeds");
                }
            }
            self.unavailable.set(Some(ErrorCode::CoordinatorNotAvailable));
            if attempts > 1 && log.is_replicated() {
                self.partition.record_corruption();
            }
            self.unload().await;
            reactor::sleep(LOAD_RETRY_DELAY).await;
        }
        None
    }

    /// Starts serving, and resumes timeouts and markers of open transactions before any request is handled.
    async fn open(self: &Rc<Self>) {
        let (_guard, mut after) = (self.write_lock.acquire(ClientKey::UNKNOWN).await, None);
        if self.is_stopped() {
            return;
        }
        self.unavailable.set(None);
        let now_ms = self.partition.log.age_clock().now().0;
        let resume = |id: &Str, TransactionEntry { state, .. }: &TransactionEntry| {
            let timeout_ms = i64::from(state.timeout_ms);
            self.on_status_changed(
                id,
                state.status,
                timeout_ms - now_ms.saturating_sub(state.start_ms).clamp(0, timeout_ms),
            );
        };
        while self.scan_chunk(&mut after, resume) {
            reactor::yield_if_needed().await;
        }
        self.changed.notify_all();
    }

    async fn unload(&self) {
        let first = || self.entries.borrow().keys().next().cloned();
        while let Some(id) = first() {
            self.apply_record(&id, None);
            reactor::yield_if_needed().await;
        }
    }

    async fn run_timers(self: &Rc<Self>) {
        let interval_ms = self.shared.expiration_ms.clamp(ABORT_RETRY_MS, SWEEP_INTERVAL_MS);
        let mut next_sweep_ms = monotonic_ms() + interval_ms;
        while !self.is_stopped() {
            self.next_wake_ms
                .set(self.timeouts.borrow().next().map_or(next_sweep_ms, |next| next.min(next_sweep_ms)));
            if let remaining_ms @ 1.. = self.next_wake_ms.get() - monotonic_ms() {
                let _ = reactor::timeout(
                    Duration::from_millis(remaining_ms as u64),
                    self.wake_maintenance.notified(),
                )
                .await;
            } else if self.next_wake_ms.get() == next_sweep_ms {
                // If an append fails, the next sweep finds those IDs again.
                let _ = self.expire_idle_ids().await;
                next_sweep_ms = monotonic_ms() + interval_ms;
            } else {
                self.abort_next_timed_out().await;
                reactor::yield_if_needed().await;
            }
        }
    }

    async fn abort_next_timed_out(self: &Rc<Self>) {
        // Take the lock first, because the ID may start another transaction during the wait.
        let _guard = self.write_lock.acquire(ClientKey::UNKNOWN).await;
        let Some(id) = self.timeouts.borrow_mut().take_due(monotonic_ms()) else { return };
        if self.transition(&id, &TxnRequest::TimeOut, ClientKey::UNKNOWN).await.is_err() {
            return self.timeouts.borrow_mut().set(id, monotonic_ms() + ABORT_RETRY_MS);
        }
        self.shared.shard.metrics.transactions_timed_out.add(1);
        if self.shared.shard.log_limiter.allows() {
            info!(transactional_id = ?id.as_str(), "aborted transaction that timed out");
        }
    }

    async fn expire_idle_ids(&self) -> Result<(), ErrorCode> {
        let (mut after, expiration_ms) = (None, self.shared.expiration_ms);
        // Use the memory usage from the start of the sweep, so that the scan order does not matter.
        let memory = self.shared.memory.clone();
        let retention_ms = |client_key| {
            let used = if memory.held_by_address(client_key) < memory.limit() / SMALL_CLIENT_DIVISOR {
                0
            } else {
                memory.used()
            };
            let pressure = ((used * 1000 / memory.limit()) as i64)
                .clamp(MEMORY_PRESSURE_PERMILLE.0, MEMORY_PRESSURE_PERMILLE.1)
                - MEMORY_PRESSURE_PERMILLE.0;
            expiration_ms
                - (expiration_ms - RETENTION_MS_MIN).max(0) * pressure
                    / (MEMORY_PRESSURE_PERMILLE.1 - MEMORY_PRESSURE_PERMILLE.0)
        };
        while let Some(now) = self.partition.log.expiry_time() {
            let (guard, mut idle) = (self.write_lock.acquire(ClientKey::UNKNOWN).await, Vec::new());
            let is_idle = |entry: &TransactionEntry| {
                !entry.state.status.is_open()
                    && now.0.saturating_sub(entry.state.last_update_ms) >= retention_ms(entry.client_key)
            };
            if !self.scan_chunk(&mut after, |id, entry| idle.extend(is_idle(entry).then(|| id.clone()))) {
                break;
            }
            if !idle.is_empty() {
                self.stage(records::encode_batch(idle.iter().map(|id| (id, None)), self.now_ms())).await?;
                for id in &idle {
                    self.apply_record(id, None);
                }
            }
            drop(guard);
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Writes snapshots and trims the log to the previous one, so that the log always holds two copies of
    /// each ID.
    async fn run_trimming(&self, can_trim: bool) {
        // A leader epoch may be too short for two snapshots, so write both now if the loaded log is unusually
        // large.
        let (mut previous, expected_bytes) = (None, 3 * self.snapshot_threshold());
        let mut required = if self.appended_bytes.take() > expected_bytes { 2_u8 } else { 0 };
        let mut backoff = REPAIR_SNAPSHOT_BACKOFF.0;
        while !self.is_stopped() {
            if required == 0 && !self.wants_snapshot() {
                self.wake_maintenance.notified().await;
                continue;
            }
            self.appended_bytes.set(0);
            self.appended_by_address.take();
            let trim = async {
                let Some(previous) = previous.replace(self.snapshot().await?) else { return Ok(()) };
                self.partition.delete_records(previous.0).await.map(drop)
            };
            // A failed snapshot is normally made up for by the next. Required ones are retried, because
            // followers may depend on them.
            if can_trim
                && trim.await.is_err()
                && required > 0
                && !is_injected(InjectedBug::SnapshotNotRetried)
            {
                let until = reactor::now() + backoff;
                while !self.is_stopped() && reactor::now() < until {
                    let _ =
                        reactor::timeout(until.since(reactor::now()), self.wake_maintenance.notified()).await;
                }
                backoff = (2 * backoff).min(REPAIR_SNAPSHOT_BACKOFF.1);
            } else {
                required = required.saturating_sub(1);
            }
        }
    }

    /// Writes a snapshot of all entries and returns its start offset once it is committed.
    async fn snapshot(&self) -> Result<Offset, ErrorCode> {
        let (log, mut after) = (&self.partition.log, None);
        log.roll_segment().await;
        let start = log.end_offset();
        loop {
            self.wait_for_commit(log.end_offset()).await?;
            let (guard, mut chunk) = (self.write_lock.acquire(ClientKey::UNKNOWN).await, Vec::new());
            if !self.scan_chunk(&mut after, |id, entry| chunk.push((id.clone(), entry.state.clone()))) {
                drop(guard);
                // Also wait for the tombstones of IDs that expired before the scan reached them.
                return self.wait_for_commit(log.end_offset()).await.map(|()| start);
            }
            self.stage(records::encode_batch(
                chunk.iter().map(|(id, state)| (id, Some(state))),
                self.now_ms(),
            ))
            .await?;
        }
    }
}
