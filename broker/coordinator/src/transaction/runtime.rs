//! Runs the transaction coordinator of one `__transaction_state` partition for one leader epoch.
//!
//! A state is reported only after it is committed. If a request wrote nothing, the response also waits for a
//! leadership check, because a newer coordinator may have advanced the state. All requests are cancel-safe.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use broker_shard::transactions::{Marker, Stamp, TxnProducer};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::types::Offset;
use tracing::warn;
use wire::kafka::marker::TransactionResult;
use wire::kafka::{ErrorCode, Str};

use super::limits::{IDS_PER_STEP, PARK_TIMEOUT};
use super::records;
use super::runtimes::Shared;
use super::state::{Decision, DecisionContext, Partitions, Status, Transaction, TxnRequest, decide};
use crate::log_runtime::CoordinatorLog;
use crate::producer_ids;
use crate::timers::Timers;

/// The transaction coordinator of one `__transaction_state` partition.
pub struct TransactionRuntime {
    /// Its `changed` is also notified when a transaction completes.
    pub(super) log: CoordinatorLog,
    pub(super) shared: Rc<Shared>,
    pub(super) entries: RefCell<BTreeMap<Str, TransactionEntry>>,
    /// The timeouts of ongoing transactions.
    pub(super) timeouts: RefCell<Timers<Str>>,
    /// The monotonic time at which the maintenance task next wakes up.
    pub(super) next_wake_ms: Cell<i64>,
    /// The bytes that each address has appended since the last snapshot.
    pub(super) appended_by_address: RefCell<BTreeMap<usize, usize>>,
    spare_producer_id: Cell<Option<i64>>,
}

/// The state of one transactional ID.
pub(super) struct TransactionEntry {
    pub(super) state: Transaction,
    /// The log end offset just after the state was appended.
    end_offset: Offset,
    /// The client that is charged for the entry.
    pub(super) client_key: ClientKey,
}

/// The fractions of `transactions.bytes` at which a request is rejected, and those that count as low usage, in bytes.
struct MemoryLevels {
    /// The usage up to which any client may create an ID.
    new_ids: usize,
    /// The usage up to which a client ID that holds at most `tiny_share` may create one.
    tiny_clients: usize,
    /// The usage up to which any existing ID may grow.
    existing_ids: usize,
    /// The usage up to which an address that holds at most `small_share` may do both.
    small_addresses: usize,
    small_share: usize,
    /// An address that holds at most this much may use the whole budget.
    tiny_share: usize,
}

impl MemoryLevels {
    fn of(limit: usize) -> Self {
        Self {
            new_ids: limit / 4 * 3,
            tiny_clients: limit / 16 * 13,
            existing_ids: limit / 8 * 7,
            small_addresses: limit / 16 * 15,
            small_share: limit / 16,
            tiny_share: limit / 256,
        }
    }
}

impl TransactionRuntime {
    pub(super) fn new(log: CoordinatorLog, shared: Rc<Shared>) -> Rc<Self> {
        Rc::new(Self {
            log,
            shared,
            entries: RefCell::default(),
            timeouts: RefCell::default(),
            next_wake_ms: Cell::new(0),
            appended_by_address: RefCell::default(),
            spare_producer_id: Cell::new(None),
        })
    }

    /// Handles a request. Returns the producer ID and epoch that the client must use, and the log position of
    /// that state.
    ///
    /// The given client is charged if the request creates an entry.
    pub async fn handle(
        self: &Rc<Self>,
        id: &Str,
        request: &TxnRequest,
        client_key: ClientKey,
    ) -> Result<(TxnProducer, Stamp), ErrorCode> {
        let deadline = reactor::now() + PARK_TIMEOUT;
        let outcome = loop {
            let guard = self.log.write_lock.acquire(client_key).await;
            if self.is_throttled(id) {
                // Wake the maintenance task: a filling disk can make a snapshot due without any append.
                self.log.wake_maintenance.notify_all();
                return self.log.check_serving().and(Err(ErrorCode::CoordinatorLoadInProgress));
            }
            let outcome = self.transition(id, request, client_key).await;
            drop(guard);
            let Err(code @ (ErrorCode::ConcurrentTransactions | ErrorCode::CoordinatorLoadInProgress)) =
                outcome
            else {
                break outcome;
            };
            if reactor::now() >= deadline {
                return Err(code);
            }
            let _parked = self.shared.parked.try_acquire_many(client_key, 1).ok_or(code)?;
            let _ =
                reactor::timeout(deadline.since(reactor::now()), self.wait_until_ready(id, request)).await;
        };
        self.log.check_serving()?;
        let current =
            self.entries.borrow().get(id).map(|entry| (entry.state.client_producer(), entry.end_offset));
        self.log.wait_for_commit(current.map_or(self.log.end_offset(), |(_, end_offset)| end_offset)).await?;
        if outcome != Ok(true) {
            self.confirm_leadership().await?;
        }
        outcome.and(
            current
                .map(|(writer, end_offset)| (writer, Stamp(end_offset.0)))
                .ok_or(ErrorCode::InvalidProducerIdMapping),
        )
    }

    /// Waits until a [prepared](super::runtimes::PreparedTransaction) transaction is committed in the log,
    /// then returns its marker and partitions.
    pub async fn marker(&self, id: &str) -> Option<(Marker, Partitions)> {
        let end_offset = self.entries.borrow().get(id)?.end_offset;
        if !is_injected(InjectedBug::MarkersBeforePrepare) {
            self.log.wait_for_commit(end_offset).await.ok()?;
        }
        let Transaction { writer, status, partitions, .. } = self.describe(id).ok()??;
        let Status::Prepared(outcome) = status else {
            unreachable!("a prepared transaction only completes after its markers")
        };
        Some((
            Marker {
                producer: writer,
                is_commit: outcome == TransactionResult::Commit,
                coordinator_epoch: self.log.epoch.0,
                stamp: Stamp(end_offset.0),
            },
            partitions,
        ))
    }

    /// Returns the client that is charged for a transactional ID.
    pub fn client_key_of(&self, id: &str) -> ClientKey {
        self.entries.borrow().get(id).map_or(ClientKey::UNKNOWN, |entry| entry.client_key)
    }

    /// Completes a transaction whose markers are all committed. Does not wait for the new record to be
    /// committed.
    pub async fn complete(self: &Rc<Self>, id: &Str) -> Result<(), ErrorCode> {
        let _guard = self.log.write_lock.acquire(self.client_key_of(id)).await;
        self.transition(id, &TxnRequest::Complete, ClientKey::UNKNOWN)
            .await
            .map(|_| self.log.changed.notify_all())
    }

    /// Confirms that this runtime was still the coordinator when the call was made.
    pub async fn confirm_leadership(&self) -> Result<(), ErrorCode> {
        self.log.confirm_leadership().await
    }

    /// Returns the current state of a transactional ID, or `None` if it is unknown.
    pub fn describe(&self, id: &str) -> Result<Option<Transaction>, ErrorCode> {
        self.log.check_serving().map(|()| self.entries.borrow().get(id).map(|entry| entry.state.clone()))
    }

    /// Calls `visit` for every transactional ID, yielding regularly.
    pub async fn list(&self, mut visit: impl FnMut(&Str, &Transaction)) -> Result<(), ErrorCode> {
        let mut after = None;
        while self
            .log
            .check_serving()
            .map(|()| self.scan_chunk(&mut after, |id, entry| visit(id, &entry.state)))?
        {
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Returns whether the runtime has stopped because leadership ended.
    pub fn is_stopped(&self) -> bool {
        self.log.is_stopped()
    }

    /// Visits the next chunk of entries after `after` and advances the cursor. Returns `false` if none were
    /// left.
    pub(super) fn scan_chunk(
        &self,
        after: &mut Option<Str>,
        mut visit: impl FnMut(&Str, &TransactionEntry),
    ) -> bool {
        let (entries, mut budget) = (self.entries.borrow(), IDS_PER_STEP * super::limits::ID_BYTES);
        for (id, entry) in entries
            .range::<Str, _>((after.take().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
        {
            visit(id, entry);
            (*after, budget) = (Some(id.clone()), budget.saturating_sub(id.len() + entry.state.bytes()));
            if budget == 0 {
                break;
            }
        }
        after.is_some()
    }

    /// Decides and stages one transition. Returns whether a record was staged. The caller must hold
    /// `write_lock`.
    pub(super) async fn transition(
        self: &Rc<Self>,
        id: &Str,
        request: &TxnRequest,
        client_key: ClientKey,
    ) -> Result<bool, ErrorCode> {
        self.log.check_serving()?;
        if self.shared.deferral.deadline_for(request).is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let fresh_id = self
            .spare_producer_id
            .get()
            .map_or_else(|| producer_ids::generate_transactional(&self.shared.shard), Ok)?;
        let context = DecisionContext { now_ms: self.log.now_ms(), new_producer_id: fresh_id };
        let (next, outcome) =
            match decide(self.entries.borrow().get(id).map(|entry| &entry.state), request, context)? {
                Decision::Unchanged => return Ok(false),
                Decision::Transition(next) => (next, Ok(true)),
                Decision::TransitionAndRetry(next) => (next, Err(ErrorCode::ConcurrentTransactions)),
            };
        self.spare_producer_id.set(Some(fresh_id).filter(|id| *id != next.client_producer().id));
        let client_key = self.check_memory(id, &next, client_key)?;
        self.log.stage(records::encode_batch([(id, Some(&next))], context.now_ms)).await?;
        let (status, timeout_ms) = (next.status, next.timeout_ms);
        if self.apply_record(id, Some((next, client_key))) != Some(status) {
            self.on_status_changed(id, status, timeout_ms.into());
        }
        outcome
    }

    /// Applies a record that was just appended or is being loaded. Returns the previous status.
    pub(super) fn apply_record(&self, id: &Str, value: Option<(Transaction, ClientKey)>) -> Option<Status> {
        let (memory, metrics, mut entries) =
            (&self.shared.memory, &self.shared.shard.metrics, self.entries.borrow_mut());
        let measure = |state: &Transaction| (id.len() + state.bytes(), u64::from(state.status.is_open()));
        let (bytes, open) = value.as_ref().map(|(state, _)| measure(state)).unwrap_or_default();
        let previous = if let Some((state, client_key)) = value {
            memory.charge(client_key, bytes);
            *self.appended_by_address.borrow_mut().entry(client_key.client_buckets().1).or_default() += bytes;
            entries
                .insert(id.clone(), TransactionEntry { state, end_offset: self.log.end_offset(), client_key })
        } else {
            entries.remove(id)
        };
        let (bytes_before, open_before) =
            previous.as_ref().map(|entry| measure(&entry.state)).unwrap_or_default();
        previous.as_ref().inspect(|entry| memory.release(entry.client_key, bytes_before));
        metrics.transactions_open.change(open_before, open);
        metrics.transactions_bytes.change(bytes_before as u64, bytes as u64);
        self.log.account(bytes.max(bytes_before), bytes_before, bytes);
        previous.map(|entry| entry.state.status)
    }

    /// Starts the work that a new status requires: the timeout of an ongoing transaction, or the markers of a
    /// prepared one.
    pub(super) fn on_status_changed(self: &Rc<Self>, id: &Str, status: Status, remaining_ms: i64) {
        match status {
            Status::Ongoing => {
                let at_ms = monotonic_ms() + remaining_ms;
                self.timeouts.borrow_mut().set(id.clone(), at_ms);
                if at_ms < self.next_wake_ms.get() {
                    self.log.wake_maintenance.notify_all();
                }
            }
            Status::Prepared(_) => {
                self.timeouts.borrow_mut().cancel(id);
                // The receiver is gone if the shard is shutting down.
                let _ = self.shared.prepared.try_send((Rc::clone(self), id.clone()));
            }
            Status::Empty | Status::Complete(_) => {}
        }
    }

    /// Waits until the request is not deferred, the log is loaded and no markers are pending for this
    /// transactional ID.
    async fn wait_until_ready(&self, id: &str, request: &TxnRequest) {
        self.shared.deferral.wait(request).await;
        let is_ending = || {
            self.entries
                .borrow()
                .get(id)
                .is_some_and(|entry| matches!(entry.state.status, Status::Prepared(_)))
        };
        while self.log.is_loading() || (self.log.check_serving().is_ok() && is_ending()) {
            self.log.changed.notified().await;
        }
    }

    /// Checks the memory limit for the next state of a transactional ID and returns the client to charge.
    ///
    /// The last quarter of the budget is reserved for existing IDs. Half of that is reserved for addresses
    /// with low usage, and the lower the usage, the more is available. Loaded entries have no known client
    /// and do not count against those addresses. A client ID with low usage may create IDs for a little longer
    /// than the others at its address, so that one application does not block a fleet behind NAT. A loaded
    /// entry moves to the requester if the requester has capacity for all of it.
    fn check_memory(
        &self,
        id: &Str,
        next: &Transaction,
        requester: ClientKey,
    ) -> Result<ClientKey, ErrorCode> {
        let (memory, limit) = (&self.shared.memory, self.shared.memory.limit());
        let levels = MemoryLevels::of(limit);
        let (total, loaded) = (id.len() + next.bytes(), memory.held_by_address(ClientKey::UNKNOWN));
        let entry =
            self.entries.borrow().get(id).map(|entry| (entry.client_key, id.len() + entry.state.bytes()));
        let (client_key, extra_bytes, threshold) = match entry {
            Some((client_key, bytes)) if client_key == ClientKey::UNKNOWN => {
                (requester, total, levels.existing_ids + bytes)
            }
            Some((client_key, bytes)) => (client_key, total.saturating_sub(bytes), levels.existing_ids),
            None => (requester, total, levels.new_ids),
        };
        let threshold = match memory.held_by_address(client_key) + extra_bytes {
            held if held <= levels.tiny_share => limit + loaded,
            held if held <= levels.small_share => levels.small_addresses + loaded,
            _ if memory.held_by_client(client_key) + extra_bytes <= levels.tiny_share => {
                threshold.max(levels.tiny_clients)
            }
            _ => threshold,
        };
        if memory.allows(client_key, extra_bytes, threshold) {
            return Ok(client_key);
        }
        if let Some((client_key, _)) = entry.filter(|(_, bytes)| total <= *bytes) {
            return Ok(client_key);
        }
        if self.shared.shard.log_limiter.allows() {
            warn!(
                used = memory.used(),
                limit, "client reached its transaction memory limit; consider raising transactions.bytes"
            );
        }
        Err(ErrorCode::CoordinatorNotAvailable)
    }
}

pub(super) fn monotonic_ms() -> i64 {
    (reactor::now().as_ns() / 1_000_000) as i64
}
