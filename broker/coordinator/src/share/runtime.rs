//! Runs the share coordinator of one `__share_group_state` partition for one leader epoch.

use std::cell::RefCell;
use std::rc::Rc;

use broker_shard::PartitionId;
use broker_shard::share_state::{StateRequest, StateResponse};
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use tracing::{error, warn};
use wire::kafka::{ErrorCode, Uuid};

use super::limits::{ENTRIES_PER_STEP, LOAD_WAIT_TIMEOUT, PART_BYTES_MAX};
use super::records;
use super::runtimes::Shared;
use super::state::{Decision, Owner, Record, ShareState};
use crate::log_runtime::{Coordinator, CoordinatorLog};

/// The share coordinator of one `__share_group_state` partition.
pub struct ShareRuntime {
    pub(super) log: CoordinatorLog,
    shared: Rc<Shared>,
    state: RefCell<ShareState>,
}

impl ShareRuntime {
    pub(super) fn new(log: CoordinatorLog, shared: Rc<Shared>) -> Rc<Self> {
        Rc::new(Self { log, shared, state: RefCell::default() })
    }

    /// Handles a request about the state of the data partition `key`. The shard's metadata must be at least as new
    /// as the caller's. The call is cancel-safe.
    pub async fn handle(&self, key: PartitionId, request: StateRequest) -> StateResponse {
        if self.log.is_loading() {
            let _ = reactor::timeout(LOAD_WAIT_TIMEOUT, self.log.changed.notified()).await;
        }
        self.respond(key, request).await.unwrap_or_else(|code| StateResponse::Unavailable(code.into()))
    }

    /// Returns whether any of this coordinator's partitions of a topic has queues.
    pub fn has_queues(&self, topic: Uuid) -> Result<bool, ErrorCode> {
        self.log.check_serving()?;
        Ok(self.state.borrow().has_queues(topic))
    }

    /// Fails if this coordinator has been deposed, and so may lack recent changes.
    pub async fn confirm_leadership(&self) -> Result<(), ErrorCode> {
        self.log.confirm_leadership().await
    }

    /// Returns the partitions that have queues.
    pub async fn partitions_with_queues(&self) -> Vec<PartitionId> {
        let (mut found, mut after) = (Vec::new(), None);
        while self.scan_chunk(&mut after, |key, has_queues| found.extend(has_queues.then_some(key))) {
            reactor::yield_if_needed().await;
        }
        found
    }

    /// Deletes the state of topics that are not in the shard's metadata, which must be current.
    pub async fn sweep_deleted_topics(&self) -> Result<(), ErrorCode> {
        let mut after = None;
        loop {
            let (guard, mut deleted) = (self.log.write_lock.acquire(ClientKey::UNKNOWN).await, Vec::new());
            let check =
                |key, _| deleted.extend((!self.topic_exists(key)).then_some(Record { key, change: None }));
            if !self.scan_chunk(&mut after, check) {
                return Ok(());
            }
            if !deleted.is_empty() {
                self.append(&deleted).await?;
            }
            drop(guard);
            reactor::yield_if_needed().await;
        }
    }

    async fn respond(&self, key: PartitionId, request: StateRequest) -> Result<StateResponse, ErrorCode> {
        let guard = self.log.write_lock.acquire(ClientKey::UNKNOWN).await;
        self.log.check_serving()?;
        let (decision, new_token) = match request {
            // The chain was committed with the `Open` record, and has not changed since.
            StateRequest::Read { token, chain, position } => {
                return Ok(self.state.borrow().read(key, token, Some(chain), position));
            }
            StateRequest::Open { .. } if !self.topic_exists(key) => (Decision::Fenced, None),
            StateRequest::Open { leader_epoch } => {
                self.check_memory(key)?;
                let token = reactor::random_u64();
                (self.state.borrow().open(key, Owner { leader_epoch, token }), Some(token))
            }
            StateRequest::Write { leader_epoch, has_queues, part } => {
                (self.state.borrow().write(key, leader_epoch, has_queues, part), None)
            }
        };
        let skips_commit = match decision {
            Decision::Fenced => return Ok(StateResponse::Fenced),
            Decision::Repeated => is_injected(InjectedBug::RepeatedWriteConfirmedEarly),
            Decision::Append(record) => {
                self.append(&[record]).await?;
                new_token.is_some() && is_injected(InjectedBug::OpenedBeforeCommit)
            }
        };
        drop(guard);
        if !skips_commit {
            self.log.wait_for_commit(self.log.end_offset()).await?;
        }
        let Some(token) = new_token else { return Ok(StateResponse::Written) };
        self.log.check_serving().map(|()| self.state.borrow().read(key, token, None, 0))
    }

    /// Stages and applies records. The caller must hold the write lock.
    async fn append(&self, records: &[Record]) -> Result<(), ErrorCode> {
        self.log.stage(records::encode_batch(records, self.log.now_ms())).await?;
        for record in records {
            self.apply(record);
        }
        Ok(())
    }

    fn apply(&self, record: &Record) {
        let (before, after) = self.state.borrow_mut().apply(record);
        self.shared.used_bytes.set(self.shared.used_bytes.get() + after - before);
        self.log.account(record.bytes(), before, after);
    }

    /// Visits the next chunk of entries after `after`, each with whether it has queues, and advances the cursor.
    /// Returns `false` if none were left or the runtime is not serving.
    fn scan_chunk(&self, after: &mut Option<PartitionId>, mut visit: impl FnMut(PartitionId, bool)) -> bool {
        if self.log.check_serving().is_err() {
            return false;
        }
        for (key, entry) in self.state.borrow().entries_after(after.take()).take(ENTRIES_PER_STEP) {
            visit(key, entry.has_queues);
            *after = Some(key);
        }
        after.is_some()
    }

    fn topic_exists(&self, key: PartitionId) -> bool {
        self.log.shard.has_topic_id(&key.topic)
    }

    /// Rejects a new entry at the memory limit. Existing entries always accept writes, so that consumers can
    /// finish their records. The memory limits of their owners bound them.
    fn check_memory(&self, key: PartitionId) -> Result<(), ErrorCode> {
        let reactor::resource::Fill { used, limit } = self.shared.used_bytes.fill();
        if used < limit || self.state.borrow().contains(key) {
            return Ok(());
        }
        if self.log.shard.log_limiter.allows() {
            warn!(used, limit, "cannot create a queue at the memory limit; consider raising queues.bytes");
        }
        Err(ErrorCode::CoordinatorNotAvailable)
    }
}

impl Coordinator for ShareRuntime {
    const TASK_NAME: &'static str = "share-state";

    type Record = Record;
    type Cursor = Option<PartitionId>;

    fn log(&self) -> &CoordinatorLog {
        &self.log
    }

    fn decode(key: Bytes, value: Option<Bytes>) -> Option<Record> {
        records::decode(key, value)
    }

    fn replay(&self, record: Record) {
        self.apply(&record);
    }

    async fn unload(&self) {
        let first = || self.state.borrow().entries_after(None).next().map(|(key, _)| key);
        while let Some(key) = first() {
            self.apply(&Record { key, change: None });
            reactor::yield_if_needed().await;
        }
    }

    fn report_corrupt_load(&self) {
        let partition = self.log.partition.log.name();
        error!(%partition, "loaded the state of queues from a corrupt log; some records may be delivered again");
    }

    fn report_failed_load(&self, cause: &str) {
        let partition = self.log.partition.log.name();
        error!(%partition, %cause, "failed to load the state of queues; they are blocked until a retry succeeds");
    }

    async fn resume(self: &Rc<Self>) {
        self.shared.loaded.notify_one();
    }

    /// Stages whole entries, so that no write comes between the records of one.
    async fn stage_snapshot_chunk(&self, after: &mut Option<PartitionId>) -> Result<bool, ErrorCode> {
        self.log.check_serving()?;
        let (mut batch, mut batch_bytes, mut has_staged) = (Vec::new(), 0, false);
        let next_key = |after| self.state.borrow().entries_after(after).next().map(|(key, _)| key);
        while !has_staged && let Some(key) = next_key(*after) {
            *after = Some(key);
            for record in (0..).map_while(|index| self.state.borrow().snapshot_record(key, index)) {
                if batch_bytes + record.bytes() > PART_BYTES_MAX.count() && !batch.is_empty() {
                    self.log.stage(records::encode_batch(&batch, self.log.now_ms())).await?;
                    (batch, batch_bytes, has_staged) = (Vec::new(), 0, true);
                    reactor::yield_if_needed().await;
                }
                batch_bytes += record.bytes();
                batch.push(record);
            }
        }
        if !batch.is_empty() {
            self.log.stage(records::encode_batch(&batch, self.log.now_ms())).await?;
        }
        Ok(!batch.is_empty())
    }
}
