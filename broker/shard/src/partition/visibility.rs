//! Makes a request that learns the end of a log wait for the records that are acknowledged, but not yet below
//! the high watermark.
//!
//! Such records come from `durability=async`, from `replication=async`, and from the previous leader. Each request
//! waits only for the records that preceded it, so continuous writes cannot starve it.
//!
//! The time limit runs from the latest acknowledgement and not from the request. Acknowledgements stop when commits
//! do, so a fault delays readers once, and they then get the high watermark without waiting.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use async_channel::Sender;
use futures_util::future::select;
use reactor::Instant;
use storage::Watch;
use storage::types::Offset;
use wire::kafka::ErrorCode;

use super::{Leadership, Partition, Role};
use crate::leader_status::IsrHealth;
use crate::limits;

/// The records of a partition that readers wait for.
#[derive(Default)]
pub(super) struct Visibility {
    /// The end of these records, and when readers stop waiting for them.
    expected: Cell<Option<(Offset, Instant)>>,
    /// The [signals](crate::fetching::AckSignal) to raise. `None` until a record is acknowledged before its commit.
    signals: RefCell<Option<Vec<Sender<()>>>>,
}

/// The records that may have been acknowledged, but were not visible, at some moment.
#[derive(Clone, Copy)]
pub struct InvisibleAcks {
    end: Offset,
    deadline: Instant,
    leadership: Leadership,
}

impl Visibility {
    /// Starts a new role in a log that ends at `log_end`. A leader cannot tell which of the records that it has
    /// inherited were acknowledged.
    pub(super) fn reset(&self, role: Role, log_end: Offset) {
        let deadline = reactor::now() + limits::VISIBILITY_TIMEOUT;
        self.expected.set((role == Role::Leader).then_some((log_end, deadline)));
    }

    /// Returns a copy without the signals, whose subscriptions end when the partition moves.
    pub(super) fn for_other_shard(&self) -> Self {
        let signals = self.signals.borrow().is_some().then(Vec::new);
        Self { expected: self.expected.clone(), signals: RefCell::new(signals) }
    }
}

impl Partition {
    /// Makes readers wait for the records below `end`, until `timeout` from now. Call this before the records are
    /// acknowledged.
    pub fn expect_visible(&self, end: Offset, timeout: Duration) {
        let (before, deadline) = (self.expected_end(), reactor::now() + timeout);
        let high_watermark = self.log.high_watermark();
        if end <= high_watermark.max(before) {
            return;
        }
        // Earlier records that are still pending may have a longer timeout.
        let pending = self.visibility.expected.get().filter(|_| before > high_watermark);
        let deadline = pending.map_or(deadline, |(_, earlier)| earlier.max(deadline));
        self.visibility.expected.set(Some((end, deadline)));
        let signals = &mut *self.visibility.signals.borrow_mut();
        match signals {
            // The signals are still raised for the earlier records.
            Some(_) if pending.is_some() => {}
            Some(signals) => {
                signals.retain(|signal| !signal.try_send(()).is_err_and(|error| error.is_closed()));
            }
            None => {
                *signals = Some(Vec::new());
                // The current watchers have no signal.
                self.log.wake_watchers();
            }
        }
    }

    /// Returns the records that a request must wait for before it looks at the high watermark, if there are any and
    /// their commit can be expected.
    pub fn invisible_acks(&self) -> Option<InvisibleAcks> {
        let (end, deadline) = self.visibility.expected.get()?;
        let acks = InvisibleAcks { end, deadline, leadership: self.leadership() };
        self.is_awaited(acks).then_some(acks)
    }

    /// Waits until `acks` are visible, they are overdue or cannot be committed, or the leadership changes.
    pub async fn wait_visible(&self, acks: InvisibleAcks) {
        if !self.is_awaited(acks) {
            return;
        }
        // Watching the log also ends the deferral of its commit.
        let watch = Watch::new(1);
        self.watch(&watch, 0);
        let visible = async {
            while self.is_awaited(acks) {
                select(pin!(watch.grown()), pin!(self.state_changed.notified())).await;
            }
        };
        // Boxed to keep the future of every connection small.
        let _ = Box::pin(reactor::timeout(acks.deadline.since(reactor::now()), visible)).await;
    }

    /// Waits like [`Self::wait_visible`] for the records that were acknowledged before this call. As with `fsync`, this
    /// does not cover `acks=1` on a replicated partition.
    ///
    /// Returns the number of their offsets that are still not visible, which is 0 unless commits have stalled. A
    /// reader can ignore it, but a request that must cover every acknowledged record cannot.
    ///
    /// # Errors
    /// Fails with `NOT_LEADER_OR_FOLLOWER` if the leadership changes meanwhile.
    pub async fn settle_early_acks(&self) -> Result<u64, ErrorCode> {
        let end = self.expected_end();
        if let Some(acks) = self.invisible_acks() {
            Box::pin(self.wait_visible(acks)).await;
            if self.leadership() != acks.leadership {
                return Err(ErrorCode::NotLeaderOrFollower);
            }
        }
        Ok(u64::try_from(end.0 - self.high_watermark()).unwrap_or(0))
    }

    /// Returns `OFFSET_NOT_AVAILABLE` while the high watermark may be lower than one that clients have already seen
    /// (KIP-207).
    pub fn check_end_known(&self) -> Result<(), ErrorCode> {
        if self.status_is(|status| !status.is_end_known.get()) {
            Err(ErrorCode::OffsetNotAvailable)
        } else {
            Ok(())
        }
    }

    /// Returns the end of the records that readers wait for, even if they are overdue.
    pub(crate) fn expected_end(&self) -> Offset {
        self.visibility.expected.get().map_or(Offset::ZERO, |(end, _)| end)
    }

    /// Returns whether a record has ever been acknowledged before its commit since the partition was opened.
    pub(crate) fn has_acked_early(&self) -> bool {
        self.visibility.signals.borrow().is_some()
    }

    /// Sends on `signal` whenever acknowledged records begin to be invisible, provided that [`Self::has_acked_early`].
    pub(crate) fn add_ack_signal(&self, signal: &Sender<()>) {
        if let Some(signals) = &mut *self.visibility.signals.borrow_mut() {
            if signals.len() == signals.capacity() {
                signals.retain(|signal| !signal.is_closed());
                signals.reserve(signals.len());
            }
            signals.push(signal.clone());
        }
    }

    fn is_awaited(&self, acks: InvisibleAcks) -> bool {
        // A leader that has followers resigns if its disk fails, and its successor commits the records.
        let cannot_commit = || {
            self.status_is(|status| status.isr_health.get() == IsrHealth::BelowMinIsr)
                || (!self.log.is_replicated() && self.store.is_poisoned())
        };
        acks.end > self.log.high_watermark()
            && self.leadership() == acks.leadership
            && reactor::now() < acks.deadline
            && !cannot_commit()
    }
}
