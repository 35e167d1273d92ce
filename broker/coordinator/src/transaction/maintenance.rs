//! Background work of a transaction runtime: transaction timeouts, ID expiration, and its part in loads and
//! snapshots.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::resource::ClientKey;
use tracing::{error, info};
use wire::kafka::{ErrorCode, Str};

use super::limits::{ABORT_RETRY_MS, LARGE_TRANSACTION_BYTES, RETENTION_MS_MIN, SWEEP_INTERVAL_MS};
use super::records::{self, Record};
use super::runtime::{TransactionEntry, TransactionRuntime, monotonic_ms};
use super::state::TxnRequest;
use crate::log_runtime::{Coordinator, CoordinatorLog};

/// The memory usage, in thousandths, at which IDs start to expire early and at which retention reaches its
/// minimum.
///
/// A single client can use up to 375 thousandths.
const MEMORY_PRESSURE_PERMILLE: (i64, i64) = (200, 350);
/// An address that uses less than the budget divided by this value is exempt from early expiration.
const SMALL_CLIENT_DIVISOR: usize = 64;

impl Coordinator for TransactionRuntime {
    const TASK_NAME: &'static str = "transactions";

    type Record = Record;
    type Cursor = Option<Str>;

    fn log(&self) -> &CoordinatorLog {
        &self.log
    }

    fn decode(key: Bytes, value: Option<Bytes>) -> Option<Record> {
        records::decode(key, value)
    }

    fn replay(&self, (id, state): Record) {
        self.apply_record(&id, state.map(|state| (state, ClientKey::UNKNOWN)));
    }

    fn report_corrupt_load(&self) {
        let partition = self.log.partition.log.name();
        error!(%partition, "loaded transactions from a corrupt log; some may hang or complete only partially");
    }

    fn report_failed_load(&self, cause: &str) {
        let partition = self.log.partition.log.name();
        error!(%partition, %cause, "failed to load transactions; their producers are blocked until a retry succeeds");
    }

    /// Resumes the timeouts and markers of open transactions.
    async fn resume(self: &Rc<Self>) {
        let mut after = None;
        let now_ms = self.log.partition.log.age_clock().now().0;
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
                    self.log.wake_maintenance.notified(),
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

    fn on_snapshot_due(&self) {
        self.appended_by_address.take();
    }

    async fn stage_snapshot_chunk(&self, after: &mut Option<Str>) -> Result<bool, ErrorCode> {
        let mut chunk = Vec::new();
        if !self.scan_chunk(after, |id, entry| chunk.push((id.clone(), entry.state.clone()))) {
            return Ok(false);
        }
        let entries = chunk.iter().map(|(id, state)| (id, Some(state)));
        self.log.stage(records::encode_batch(entries, self.log.now_ms())).await.map(|()| true)
    }
}

impl TransactionRuntime {
    /// Returns whether requests for `id` must wait for an overdue snapshot.
    ///
    /// A tiny request rewrites a large transaction in full, and only a snapshot lets the log shrink.
    /// Addresses that have written the most are throttled first.
    pub(super) fn is_throttled(&self, id: &Str) -> bool {
        let (appended, threshold) = (self.log.appended_bytes(), self.log.snapshot_threshold());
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

    async fn abort_next_timed_out(self: &Rc<Self>) {
        // Take the lock first, because the ID may start another transaction during the wait.
        let _guard = self.log.write_lock.acquire(ClientKey::UNKNOWN).await;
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
        while let Some(now) = self.log.partition.log.expiry_time() {
            let (guard, mut idle) = (self.log.write_lock.acquire(ClientKey::UNKNOWN).await, Vec::new());
            let is_idle = |entry: &TransactionEntry| {
                !entry.state.status.is_open()
                    && now.0.saturating_sub(entry.state.last_update_ms) >= retention_ms(entry.client_key)
            };
            if !self.scan_chunk(&mut after, |id, entry| idle.extend(is_idle(entry).then(|| id.clone()))) {
                break;
            }
            if !idle.is_empty() {
                self.log
                    .stage(records::encode_batch(idle.iter().map(|id| (id, None)), self.log.now_ms()))
                    .await?;
                for id in &idle {
                    self.apply_record(id, None);
                }
            }
            drop(guard);
            reactor::yield_if_needed().await;
        }
        Ok(())
    }
}
