//! What a coordinator of transactions does by itself: it reads its log, aborts what is overdue, forgets idle ids, and keeps the log short.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use reactor::planted::{Planted, planted};
use storage::Origin;
use storage::types::Offset;
use tracing::{error, info};
use wire::kafka::{ErrorCode, Str};

use super::host::{Kept, TransactionHost, monotonic_ms};
use super::limits::{ID_BYTES, KEPT_MS_MIN, LARGE_FROM_BYTES, SWEEP_EVERY_MS, TIMEOUT_AGAIN_MS};
use super::records::{self, Record};
use super::state::Ask;
use crate::coordinator::limits::{LOADS_AWAITED, SNAPSHOT_APPENDED_MIN};
use crate::coordinator::load::{self, LOAD_AGAIN, SNAPSHOT_OWED_AGAIN, Unread};

/// When so many thousandths of the memory are used, ids are forgotten earlier; from the second on as early as any. One client alone gets 375.
const CROWDED: (i64, i64) = (200, 350);
/// But not those of an address that holds less than one part in so many.
const LITTLE_ONE_IN: usize = 64;
/// On a full disk a log grows by so much less between two snapshots.
const FULL_DISK_ONE_IN: usize = 16;

impl TransactionHost {
    /// From the image of this version, which has all topics that the coordinator before knew, until it is stopped.
    pub(super) async fn live(self: Rc<Self>, version: u64) {
        self.shared.shard.image_since(version).await;
        if let Some(is_whole) = self.load().await.filter(|_| !self.is_gone()) {
            self.partition.note_loaded(self.epoch);
            // What was read may be cut until then.
            if self.committed(self.partition.log.end_offset()).await.is_ok() {
                self.open().await;
                join(self.keep_time(), self.keep_short(is_whole)).await;
            }
        }
        self.forget_all().await;
    }

    /// Whether the log has become much longer than what it says.
    pub(super) fn wants_snapshot(&self) -> bool {
        self.appended_bytes.get() >= self.worth_a_snapshot()
    }

    /// Whether an id has to wait for the next, which is long overdue: a few bytes have all of a large one written anew, and the log is cut
    /// only behind a snapshot. First those of addresses for which much was written.
    pub(super) fn outruns_snapshots(&self, id: &Str) -> bool {
        let (appended, worth) = (self.appended_bytes.get(), self.worth_a_snapshot());
        let is_cause = |kept: &Kept| {
            let own = self.appended_by_address.borrow().get(&kept.origin.client().1).copied().unwrap_or(0);
            id.len() + kept.state.bytes() > LARGE_FROM_BYTES && (own >= worth / 8 || appended >= 3 * worth)
        };
        appended >= worth / 2 * 3 && self.ids.borrow().get(id).is_some_and(is_cause)
    }

    fn worth_a_snapshot(&self) -> usize {
        // All of these logs together must fit into the reserve of a full disk.
        let one_in = if self.shared.shard.store.is_full() { FULL_DISK_ONE_IN } else { 1 };
        2 * self.live_bytes.get().max(SNAPSHOT_APPENDED_MIN.count().div_ceil(2 * one_in) * ID_BYTES)
    }

    /// Whether memory has all that the log may ever give; `None` when it is stopped.
    async fn load(&self) -> Option<bool> {
        let (log, mut tries) = (&self.partition.log, 0);
        while !self.is_gone() {
            tries += 1;
            let unread = if tries <= LOADS_AWAITED { Unread::Awaited } else { Unread::GivenUp };
            let take = |(id, state): Record| _ = self.put(&id, state.map(|state| (state, Origin::UNKNOWN)));
            let read = match log.flushed_above(Offset(log.end_offset().0 - 1)).await {
                Ok(()) => load::read(&log.with_uncommitted(), unread, records::decode_batch, take).await,
                Err(_) => Err("its end is not durable".to_owned()),
            };
            match read {
                _ if self.is_gone() => break,
                Ok(contents) if !contents.is_damaged => return Some(true),
                Ok(contents) => {
                    load::give_way(&self.partition, || self.is_gone()).await;
                    if !self.is_gone() {
                        error!(partition = %log.name(), "transactions are loaded from a damaged log: some may hang, or end in part");
                    }
                    if log.is_replicated() {
                        // As if it were very long: no follower can be filled until it starts behind the damage.
                        self.appended_bytes.set(4 * self.worth_a_snapshot());
                    }
                    return Some(!contents.is_unsure);
                }
                Err(cause) => {
                    error!(partition = %log.name(), %cause, "transactions not loaded: their producers cannot work");
                }
            }
            self.closed.set(Some(ErrorCode::CoordinatorNotAvailable));
            if tries > 1 && log.is_replicated() {
                self.partition.note_damage();
            }
            self.forget_all().await;
            reactor::sleep(LOAD_AGAIN).await;
        }
        None
    }

    /// Takes up what is open, before any request.
    async fn open(self: &Rc<Self>) {
        let (_turn, mut after) = (self.turn.take(Origin::UNKNOWN).await, None);
        if self.is_gone() {
            return;
        }
        self.closed.set(None);
        let believed_ms = self.partition.log.ages().now().0;
        let take_up = |id: &Str, Kept { state, .. }: &Kept| {
            let timeout_ms = i64::from(state.timeout_ms);
            self.enter(
                id,
                state.status,
                timeout_ms - believed_ms.saturating_sub(state.began_ms).clamp(0, timeout_ms),
            );
        };
        while self.walk(&mut after, take_up) {
            reactor::give_way().await;
        }
        self.changed.notify_all();
    }

    async fn forget_all(&self) {
        let first = || self.ids.borrow().keys().next().cloned();
        while let Some(id) = first() {
            self.put(&id, None);
            reactor::give_way().await;
        }
    }

    async fn keep_time(self: &Rc<Self>) {
        let every_ms = self.shared.expiration_ms.clamp(TIMEOUT_AGAIN_MS, SWEEP_EVERY_MS);
        let mut sweeps_at_ms = monotonic_ms() + every_ms;
        while !self.is_gone() {
            self.looks_at_ms
                .set(self.timeouts.borrow().next().map_or(sweeps_at_ms, |next| next.min(sweeps_at_ms)));
            if let left @ 1.. = self.looks_at_ms.get() - monotonic_ms() {
                let _ =
                    reactor::timeout(Duration::from_millis(left as u64), self.has_upkeep.notified()).await;
            } else if self.looks_at_ms.get() == sweeps_at_ms {
                // What the log refuses is found again by the next.
                let _ = self.sweep().await;
                sweeps_at_ms = monotonic_ms() + every_ms;
            } else {
                self.time_out().await;
                reactor::give_way().await;
            }
        }
    }

    async fn time_out(self: &Rc<Self>) {
        // First: by then the id may have another transaction.
        let _turn = self.turn.take(Origin::UNKNOWN).await;
        let Some(id) = self.timeouts.borrow_mut().take_due(monotonic_ms()) else { return };
        if self.step(&id, &Ask::TimeOut, Origin::UNKNOWN).await.is_err() {
            return self.timeouts.borrow_mut().set(id, monotonic_ms() + TIMEOUT_AGAIN_MS);
        }
        self.shared.shard.metrics.transactions_timed_out.add(1);
        if self.shared.shard.log_pace.allows() {
            info!(transactional_id = ?id.as_str(), "a transaction is aborted: its time is over");
        }
    }

    async fn sweep(&self) -> Result<(), ErrorCode> {
        let (mut after, longest_ms) = (None, self.shared.expiration_ms);
        // As at the beginning, so that it does not matter who comes first.
        let memory = self.shared.memory.clone();
        let kept_ms = |origin| {
            let used = if memory.held_by_address(origin) < memory.limit() / LITTLE_ONE_IN {
                0
            } else {
                memory.used()
            };
            let crowding = ((used * 1000 / memory.limit()) as i64).clamp(CROWDED.0, CROWDED.1) - CROWDED.0;
            longest_ms - (longest_ms - KEPT_MS_MIN).max(0) * crowding / (CROWDED.1 - CROWDED.0)
        };
        while let Some(now) = self.partition.log.time_of_expiry() {
            let (turn, mut idle) = (self.turn.take(Origin::UNKNOWN).await, Vec::new());
            let is_idle = |kept: &Kept| {
                !kept.state.status.is_open()
                    && now.0.saturating_sub(kept.state.changed_ms) >= kept_ms(kept.origin)
            };
            if !self.walk(&mut after, |id, kept| idle.extend(is_idle(kept).then(|| id.clone()))) {
                break;
            }
            if !idle.is_empty() {
                self.stage(records::batch(idle.iter().map(|id| (id, None)), self.now_ms())).await?;
                for id in &idle {
                    self.put(id, None);
                }
            }
            drop(turn);
            reactor::give_way().await;
        }
        Ok(())
    }

    /// Writes all ids once more, and lets the log start where that was done the time before: so it has each twice.
    async fn keep_short(&self, is_whole: bool) {
        // Lives may be too short for two snapshots; what a log usually has is no reason for one.
        let (mut before, usual) = (None, 3 * self.worth_a_snapshot());
        let mut owed = if self.appended_bytes.take() > usual { 2_u8 } else { 0 };
        let mut pause = SNAPSHOT_OWED_AGAIN.0;
        while !self.is_gone() {
            if owed == 0 && !self.wants_snapshot() {
                self.has_upkeep.notified().await;
                continue;
            }
            self.appended_bytes.set(0);
            self.appended_by_address.take();
            let shortened = async {
                let Some(before) = before.replace(self.snapshot().await?) else { return Ok(()) };
                self.partition.delete_records(before.0).await.map(drop)
            };
            // The next makes up for one that fails; but followers may wait for those that are owed.
            if is_whole && shortened.await.is_err() && owed > 0 && !planted(Planted::SnapshotOwedOnce) {
                let until = reactor::now() + pause;
                while !self.is_gone() && reactor::now() < until {
                    let _ = reactor::timeout(until.since(reactor::now()), self.has_upkeep.notified()).await;
                }
                pause = (2 * pause).min(SNAPSHOT_OWED_AGAIN.1);
            } else {
                owed = owed.saturating_sub(1);
            }
        }
    }

    /// Where it begins, when it is committed.
    async fn snapshot(&self) -> Result<Offset, ErrorCode> {
        let (log, mut after) = (&self.partition.log, None);
        log.end_segment().await;
        let start = log.end_offset();
        loop {
            self.committed(log.end_offset()).await?;
            let (turn, mut some) = (self.turn.take(Origin::UNKNOWN).await, Vec::new());
            if !self.walk(&mut after, |id, kept| some.push((id.clone(), kept.state.clone()))) {
                drop(turn);
                // With the tombstones of those that it has not met.
                return self.committed(log.end_offset()).await.map(|()| start);
            }
            self.stage(records::batch(some.iter().map(|(id, state)| (id, Some(state))), self.now_ms()))
                .await?;
        }
    }
}
