//! The transactional ids of one partition of `__transaction_state`, for one leadership.
//!
//! One at a time is decided on and staged, and memory changes in that poll: it is always what the log would give, and a refusal has changed
//! nothing. Nobody hears of a state before it is committed; and of one that was not written for him, before the followers have confirmed that
//! no other coordinator has gone on from it. Whoever asks may give up at any time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use reactor::Priority;
use reactor::planted::{Planted, planted};
use reactor::sync::Notify;
use storage::Origin;
use storage::fair_turns::FairTurns;
use storage::types::{LeaderEpoch, Offset};
use tracing::warn;
use wire::kafka::marker::Outcome;
use wire::kafka::record_batch::BatchError;
use wire::kafka::{ErrorCode, Str};

use super::hosts::Shared;
use super::limits::{IDS_STEP, PARKED_MAX};
use super::records;
use super::state::{Ask, Given, Partitions, Status, Step, Transaction, decide};
use crate::coordinator::producer_ids;
use crate::coordinator::timers::Timers;
use crate::shard::partition::Partition;
use crate::shard::transactions::{Marker, Stamp, Writer};

/// See the module.
pub struct TransactionHost {
    pub(super) partition: Rc<Partition>,
    pub(super) epoch: LeaderEpoch,
    pub(super) shared: Rc<Shared>,
    pub(super) ids: RefCell<BTreeMap<Str, Kept>>,
    /// From a decision until it is staged.
    pub(super) turn: Rc<FairTurns>,
    /// Why it does not serve.
    pub(super) closed: Cell<Option<ErrorCode>>,
    /// It has opened or stopped, or a transaction is complete.
    pub(super) changed: Notify,
    /// Of those that are ongoing.
    pub(super) timeouts: RefCell<Timers<Str>>,
    /// When its upkeep looks next, and that it is to look now.
    pub(super) looks_at_ms: Cell<i64>,
    pub(super) has_upkeep: Notify,
    /// The memory of its ids, and what it has appended since the last snapshot by the same measure.
    pub(super) live_bytes: Cell<usize>,
    pub(super) appended_bytes: Cell<usize>,
    pub(super) appended_by_address: RefCell<BTreeMap<usize, usize>>,
    fresh_id: Cell<Option<i64>>,
}

/// One id.
pub(super) struct Kept {
    pub(super) state: Transaction,
    /// The log has it below.
    written: Offset,
    /// Who is charged for it.
    pub(super) origin: Origin,
}

impl TransactionHost {
    pub(super) fn start(partition: Rc<Partition>, shared: Rc<Shared>, version: u64) -> Rc<Self> {
        let host = Rc::new(Self {
            epoch: partition.leadership().epoch,
            partition,
            shared,
            ids: RefCell::default(),
            turn: FairTurns::new(1),
            closed: Cell::new(Some(ErrorCode::CoordinatorLoadInProgress)),
            changed: Notify::new(),
            timeouts: RefCell::default(),
            looks_at_ms: Cell::new(0),
            has_upkeep: Notify::new(),
            live_bytes: Cell::new(0),
            appended_bytes: Cell::new(0),
            appended_by_address: RefCell::default(),
            fresh_id: Cell::new(None),
        });
        reactor::spawn(Priority::Latency, "transactions", Rc::clone(&host).live(version)).detach();
        host
    }

    /// Serves a request: what its client is from now on, and as of when. `origin` is charged for a new incarnation.
    pub async fn ask(
        self: &Rc<Self>,
        id: &Str,
        ask: &Ask,
        origin: Origin,
    ) -> Result<(Writer, Stamp), ErrorCode> {
        let until = reactor::now() + PARKED_MAX;
        let stepped = loop {
            let turn = self.turn.take(origin).await;
            if self.outruns_snapshots(id) {
                // A disk that fills makes one due without any append.
                self.has_upkeep.notify_all();
                return self.check_open().and(Err(ErrorCode::CoordinatorLoadInProgress));
            }
            let stepped = self.step(id, ask, origin).await;
            drop(turn);
            let Err(code @ (ErrorCode::ConcurrentTransactions | ErrorCode::CoordinatorLoadInProgress)) =
                stepped
            else {
                break stepped;
            };
            if reactor::now() >= until {
                return Err(code);
            }
            let _parked = self.shared.parked.take_many_now(origin, 1).ok_or(code)?;
            let _ = reactor::timeout(until.since(reactor::now()), self.ready(id)).await;
        };
        self.check_open()?;
        let known = self.ids.borrow().get(id).map(|kept| (kept.state.client(), kept.written));
        self.committed(known.map_or(self.partition.log.end_offset(), |(_, written)| written)).await?;
        if stepped != Ok(true) {
            self.check_newest().await?;
        }
        stepped.and(
            known
                .map(|(writer, written)| (writer, Stamp(written.0)))
                .ok_or(ErrorCode::InvalidProducerIdMapping),
        )
    }

    /// The marker of a transaction that is [decided](super::hosts::Decided), and where it goes, when that is committed.
    pub async fn marker(&self, id: &str) -> Option<(Marker, Partitions)> {
        let written = self.ids.borrow().get(id)?.written;
        if !planted(Planted::MarkersBeforePrepare) {
            self.committed(written).await.ok()?;
        }
        let Transaction { writer, status, partitions, .. } = self.describe(id).ok()??;
        let Status::Prepared(outcome) = status else { unreachable!("only its markers end a transaction") };
        Some((
            Marker {
                writer,
                commits: outcome == Outcome::Commit,
                coordinator_epoch: self.epoch.0,
                stamp: Stamp(written.0),
            },
            partitions,
        ))
    }

    /// Who is charged for an id.
    pub fn origin_of(&self, id: &str) -> Origin {
        self.ids.borrow().get(id).map_or(Origin::UNKNOWN, |kept| kept.origin)
    }

    /// All its markers are committed. Nobody waits for the record that says so.
    pub async fn complete(self: &Rc<Self>, id: &Str) -> Result<(), ErrorCode> {
        let _turn = self.turn.take(self.origin_of(id)).await;
        self.step(id, &Ask::Complete, Origin::UNKNOWN).await.map(|_| self.changed.notify_all())
    }

    /// Whether there has been no other coordinator until this was called.
    pub async fn check_newest(&self) -> Result<(), ErrorCode> {
        let leads = self.partition.still_leads_within(self.epoch, crate::limits::COMMIT_WAITS_MAX).await;
        self.check_open().and(if leads { Ok(()) } else { Err(ErrorCode::CoordinatorNotAvailable) })
    }

    /// For operators.
    pub fn describe(&self, id: &str) -> Result<Option<Transaction>, ErrorCode> {
        self.check_open().map(|()| self.ids.borrow().get(id).map(|kept| kept.state.clone()))
    }

    /// The same of all, with rests.
    pub async fn list(&self, mut each: impl FnMut(&Str, &Transaction)) -> Result<(), ErrorCode> {
        let mut after = None;
        while self.check_open().map(|()| self.walk(&mut after, |id, kept| each(id, &kept.state)))? {
            reactor::give_way().await;
        }
        Ok(())
    }

    /// Whether its leadership has ended.
    pub fn is_gone(&self) -> bool {
        self.closed.get() == Some(ErrorCode::NotCoordinator)
    }

    pub(super) fn stop(&self) {
        self.closed.set(Some(ErrorCode::NotCoordinator));
        self.changed.notify_all();
        self.has_upkeep.notify_all();
    }

    /// Goes through the next ids; whether there were any.
    pub(super) fn walk(&self, after: &mut Option<Str>, mut each: impl FnMut(&Str, &Kept)) -> bool {
        let (ids, mut left) = (self.ids.borrow(), IDS_STEP * super::limits::ID_BYTES);
        for (id, kept) in
            ids.range::<Str, _>((after.take().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
        {
            each(id, kept);
            (*after, left) = (Some(id.clone()), left.saturating_sub(id.len() + kept.state.bytes()));
            if left == 0 {
                break;
            }
        }
        after.is_some()
    }

    /// For who has the turn: whether something was staged.
    pub(super) async fn step(
        self: &Rc<Self>,
        id: &Str,
        ask: &Ask,
        origin: Origin,
    ) -> Result<bool, ErrorCode> {
        self.check_open()?;
        let fresh_id =
            self.fresh_id.get().map_or_else(|| producer_ids::draw_transactional(&self.shared.shard), Ok)?;
        let given = Given { now_ms: self.now_ms(), fresh_id };
        let (next, outcome) = match decide(self.ids.borrow().get(id).map(|kept| &kept.state), ask, given)? {
            Step::Stays => return Ok(false),
            Step::Becomes(next) => (next, Ok(true)),
            Step::FirstBecomes(next) => (next, Err(ErrorCode::ConcurrentTransactions)),
        };
        self.fresh_id.set(Some(fresh_id).filter(|id| *id != next.client().id));
        let origin = self.holder(id, &next, origin)?;
        self.stage(records::batch([(id, Some(&next))], given.now_ms)).await?;
        let (status, timeout_ms) = (next.status, next.timeout_ms);
        if self.put(id, Some((next, origin))) != Some(status) {
            self.enter(id, status, timeout_ms.into());
        }
        outcome
    }

    pub(super) async fn stage(&self, batch: Result<Bytes, BatchError>) -> Result<(), ErrorCode> {
        let appended = self.partition.append_own(batch, || !self.is_gone()).await;
        self.check_open().and(appended.map(drop).map_err(|_| ErrorCode::CoordinatorNotAvailable))
    }

    /// The log has a record, as its last or while it is loaded. Gives the status before.
    pub(super) fn put(&self, id: &Str, now: Option<(Transaction, Origin)>) -> Option<Status> {
        let (memory, metrics, mut ids) =
            (&self.shared.memory, &self.shared.shard.metrics, self.ids.borrow_mut());
        let measure = |state: &Transaction| (id.len() + state.bytes(), u64::from(state.status.is_open()));
        let (bytes, open) = now.as_ref().map(|(state, _)| measure(state)).unwrap_or_default();
        let before = if let Some((state, origin)) = now {
            memory.take(origin, bytes);
            *self.appended_by_address.borrow_mut().entry(origin.client().1).or_default() += bytes;
            ids.insert(id.clone(), Kept { state, written: self.partition.log.end_offset(), origin })
        } else {
            ids.remove(id)
        };
        let (bytes_before, open_before) =
            before.as_ref().map(|kept| measure(&kept.state)).unwrap_or_default();
        before.as_ref().inspect(|kept| memory.give_back(kept.origin, bytes_before));
        metrics.transactions_open.change(open_before, open);
        metrics.transactions_bytes.change(bytes_before as u64, bytes as u64);
        self.live_bytes.set(self.live_bytes.get() + bytes - bytes_before);
        self.appended_bytes.set(self.appended_bytes.get() + bytes.max(bytes_before));
        if self.wants_snapshot() {
            self.has_upkeep.notify_all();
        }
        before.map(|kept| kept.state.status)
    }

    /// What follows from a status.
    pub(super) fn enter(self: &Rc<Self>, id: &Str, status: Status, left_ms: i64) {
        match status {
            Status::Ongoing => {
                let at_ms = monotonic_ms() + left_ms;
                self.timeouts.borrow_mut().set(id.clone(), at_ms);
                if at_ms < self.looks_at_ms.get() {
                    self.has_upkeep.notify_all();
                }
            }
            Status::Prepared(_) => {
                self.timeouts.borrow_mut().cancel(id);
                // Nobody listens when the shard ends.
                let _ = self.shared.decided.try_send((Rc::clone(self), id.clone()));
            }
            Status::Empty | Status::Complete(_) => {}
        }
    }

    /// Waits until all below an offset is committed.
    pub(super) async fn committed(&self, end: Offset) -> Result<(), ErrorCode> {
        self.partition
            .log
            .flushed_above(Offset(end.0 - 1))
            .await
            .map_err(|_| ErrorCode::CoordinatorNotAvailable)?;
        self.partition.committed(end, self.epoch).await.map_err(|_| ErrorCode::NotCoordinator)
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.partition.log.ages().to_date().0
    }

    fn check_open(&self) -> Result<(), ErrorCode> {
        self.closed.get().map_or(Ok(()), Err)
    }

    /// Waits until the log is read, and no markers of this id are being written.
    async fn ready(&self, id: &str) {
        let is_ending =
            || self.ids.borrow().get(id).is_some_and(|kept| matches!(kept.state.status, Status::Prepared(_)));
        while self.closed.get().map_or_else(is_ending, |code| code == ErrorCode::CoordinatorLoadInProgress) {
            self.changed.notified().await;
        }
    }

    /// Who is charged for the next state of an id, if there is room. The last quarter is for the transactions of ids that there are, and
    /// half of that for addresses that hold little, the less the more. What was loaded is of no known client, and does not count against
    /// these; it becomes the asker's if he has room for all of it.
    fn holder(&self, id: &Str, next: &Transaction, asker: Origin) -> Result<Origin, ErrorCode> {
        let (memory, limit) = (&self.shared.memory, self.shared.memory.limit());
        let (all, loaded) = (id.len() + next.bytes(), memory.held_by_address(Origin::UNKNOWN));
        let kept = self.ids.borrow().get(id).map(|kept| (kept.origin, id.len() + kept.state.bytes()));
        let (origin, more, open) = match kept {
            Some((origin, bytes)) if origin == Origin::UNKNOWN => (asker, all, limit / 8 * 7 + bytes),
            Some((origin, bytes)) => (origin, all.saturating_sub(bytes), limit / 8 * 7),
            None => (asker, all, limit / 4 * 3),
        };
        let open = match memory.held_by_address(origin) + more {
            held if held <= limit / 256 => limit + loaded,
            held if held <= limit / 16 => limit / 16 * 15 + loaded,
            _ => open,
        };
        if memory.allow(origin, more, open) {
            return Ok(origin);
        }
        if let Some((origin, _)) = kept.filter(|(_, bytes)| all <= *bytes) {
            return Ok(origin);
        }
        if self.shared.shard.log_pace.allows() {
            warn!(used = memory.used(), limit, "a client has no memory left for transactions");
        }
        Err(ErrorCode::CoordinatorNotAvailable)
    }
}

pub(super) fn monotonic_ms() -> i64 {
    (reactor::now().as_ns() / 1_000_000) as i64
}
