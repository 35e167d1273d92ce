//! The follower's end of a replication stream.
//!
//! Batches are staged in arrival order. Requests that wait for the disk run concurrently, so the truncations
//! and markers of many logs share commits. Except for receipts, a response reports only durable state.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::pin;
use std::rc::Rc;

use async_channel::Receiver;
use broker_controller::cluster::messages::ConnectionKind;
use broker_controller::cluster::{InboundConnection, PeerStream, frame};
use broker_shard::limits::VISIBILITY_TIMEOUT;
use broker_shard::partition::{Partition, Role};
use broker_shard::shard::Shard;
use bytes::Bytes;
use futures_util::future::{Either, select};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;
use reactor::{Priority, Task, YieldBudget};
use storage::types::{LeaderEpoch, LogId, Offset, ProducerId};
use storage::{Append, AppendSource, Purpose, StageError, StorageError};
use tracing::warn;
use wire::kafka::record_batch::Batches;

use crate::limits::{
    COMPACTION_REPORT_INTERVAL, IMAGE_WAIT_TIMEOUT, PARTITIONS_PER_YIELD, PEER_FRAME_BYTES_MAX,
    STREAM_RESPONSE_TIMEOUT,
};
use crate::protocol::{FollowerFrame, Item, LeaderFrame, ReplicaRequest, ReplicaResponse};
use crate::{HostedReplica, ReplicaManager, truncated_records};

/// One incoming replication stream.
struct FollowerStream {
    manager: Rc<ReplicaManager>,
    connection: Rc<PeerStream>,
    id: u64,
    /// The pending responses of each frame that has been read but not completed. The leader's window bounds
    /// their number.
    frames: RefCell<VecDeque<Vec<PendingResponse>>>,
    /// Responses that are sent outside the order of frames.
    unsolicited: RefCell<Vec<Item<ReplicaResponse>>>,
    /// Leadership confirmations and receipts, which do not wait for the disk.
    confirmed: RefCell<Vec<Item<ReplicaResponse>>>,
    has_confirmed: Notify,
    /// Set when more of a long frame has arrived. The leader is notified, because it would otherwise time out on
    /// a frame that takes seconds and resend it.
    has_progress: Cell<bool>,
    has_frame: Notify,
    /// The sessions that wait for a checkpoint of their producer state.
    awaiting_checkpoint: RefCell<BTreeMap<LogId, FollowerSession>>,
    checkpoint_requested: Notify,
    /// The sessions of compacted logs, with the compaction progress that each last reported.
    cleaned: RefCell<BTreeMap<LogId, (FollowerSession, Option<Offset>)>>,
    /// The newest `Open` request of each replica that is moving to or from this shard.
    deferred_opens: RefCell<BTreeMap<LogId, Item<ReplicaRequest>>>,
    open_deferred: Notify,
}

/// A response, or what it is waiting for.
enum PendingResponse {
    Ready(Item<ReplicaResponse>),
    Batches(FollowerSession, Offset),
    Task(Task<Item<ReplicaResponse>>),
}

/// A replica within one replication session.
#[derive(Clone)]
struct FollowerSession {
    replica: Rc<HostedReplica>,
    key: (u64, u64, LeaderEpoch),
}

impl FollowerSession {
    /// Returns whether the session is still the replica's current one. Check this after every await, because
    /// another leader or session may have taken over.
    fn is_current(&self) -> bool {
        self.replica.session.get() == Some(self.key) && self.replica.has_role(Role::Follower, self.key.2)
    }

    fn response(&self, body: Option<ReplicaResponse>) -> Item<ReplicaResponse> {
        let body = body.filter(|_| self.is_current()).unwrap_or(ReplicaResponse::Rejected);
        Item { log: self.replica.partition.log.id().0, session_id: self.key.1, body }
    }

    /// Executes a request that waits for the disk.
    async fn execute(
        &self,
        manager: &Rc<ReplicaManager>,
        request: ReplicaRequest,
    ) -> Result<ReplicaResponse, StorageError> {
        let (_guard, log, epoch) =
            (self.replica.lock.acquire(1).await, &self.replica.partition.log, self.key.2);
        self.replica.flush().await?;
        // A log start offset is valid for the whole epoch, even after the session has ended. It frees space
        // for the batch whose rejection ended the session.
        let is_start =
            matches!(request, ReplicaRequest::LogStart(_)) && self.replica.has_role(Role::Follower, epoch);
        if !(self.is_current() || is_start) || log.is_offline() {
            return Ok(ReplicaResponse::Rejected);
        }
        match request {
            ReplicaRequest::Open(_) => {
                let epochs = log.epochs().into_iter().map(|(epoch, start)| (epoch.0, start.0)).collect();
                return Ok(ReplicaResponse::LogState {
                    start: log.start_offset().0,
                    end: log.end_offset().0,
                    epochs,
                });
            }
            ReplicaRequest::WriteMarker => {
                return Ok(log
                    .write_epoch_marker(epoch)
                    .await?
                    .map_or(ReplicaResponse::Rejected, |end| ReplicaResponse::MarkerWritten(end.0)));
            }
            ReplicaRequest::LogStart(start) => {
                // Roll the segment, as the leader does at each snapshot, because only whole segments are
                // deleted.
                if self.replica.is_internal {
                    log.roll_segment().await;
                }
                return Ok(ReplicaResponse::LogStart(log.delete_records(Offset(start)).await?.0));
            }
            // Saving may take longer than the leader waits for a response, so have it retry instead.
            ReplicaRequest::Truncate(at) | ReplicaRequest::Reset(at)
                if !truncated_records::save_before_truncation(manager, &self.replica, Offset(at)) =>
            {
                return Ok(ReplicaResponse::Rejected);
            }
            // Only data loss leads to a truncation below the high watermark. Start over then: compaction may
            // have removed older records in favor of those being truncated, and the log no longer knows which
            // transactions their markers ended.
            ReplicaRequest::Truncate(at)
                if Offset(at) < log.high_watermark()
                    && (log.config().compaction.is_some()
                        || log.cleaned_up_to().0 > 0
                        || log.has_had_transactions()) =>
            {
                log.truncate_fully_and_start_at(log.start_offset().min(Offset(at)), epoch).await?;
            }
            ReplicaRequest::Truncate(at) => drop(log.truncate(Offset(at), epoch).await?),
            ReplicaRequest::Reset(at) => log.truncate_fully_and_start_at(Offset(at), epoch).await?,
            ReplicaRequest::Batches(_)
            | ReplicaRequest::HighWatermark(_)
            | ReplicaRequest::ConfirmLeader(_)
            | ReplicaRequest::ProducerState(..)
            | ReplicaRequest::Cleaned(_)
            | ReplicaRequest::CaughtUp
            | ReplicaRequest::RequestReceipt(_)
            | ReplicaRequest::Checkpoint => {
                unreachable!("these requests do not wait for the disk")
            }
        }
        manager.truncated_records.forget(log.id());
        Ok(ReplicaResponse::Truncated { start: log.start_offset().0, end: log.end_offset().0 })
    }

    /// Stages the batches and returns the offset after the last one.
    async fn append(&self, shard: &Shard, bytes: Bytes) -> Result<Offset, StageError> {
        let (mut batches, mut end, mut budget) = (Batches::new(bytes), None, YieldBudget::every(1));
        let bytes_max = shard.store.append_bytes_max();
        shard.store.refresh_scarce_space();
        for batch in batches.by_ref() {
            let batch = batch
                .ok()
                .filter(|batch| batch.header.verify_crc(&batch.bytes).is_ok())
                .ok_or(StageError::Invalid)?;
            if !self.is_current() {
                return Err(StageError::Fenced);
            }
            // The leader may have a larger commit log.
            if batch.bytes.len() > bytes_max {
                shard.store.raise_append_bytes_max(batch.bytes.len());
            }
            // A transaction must be able to end even on a full disk.
            let is_open = || {
                self.replica.partition.log.open_transaction(ProducerId(batch.header.producer_id)).is_some()
            };
            let is_coordination =
                self.replica.is_internal || (batch.header.attributes.is_control() && is_open());
            let partition = &self.replica.partition;
            let purpose = if is_coordination {
                Purpose::Coordination
            } else if shard.store.is_full() && receives_forwarded_records(shard, partition) {
                // This includes the batches of producers, which may precede a forwarded one in the leader's log.
                partition.log.following_purpose(batch.bytes.len())
            } else {
                Purpose::Data
            };
            let source = AppendSource::Follower { base: Offset(batch.header.base_offset), epoch: self.key.2 };
            partition
                .log
                .append(Append { purpose, ..Append::new(&batch.bytes, &batch.header) }, source)
                .await?;
            end = Some(Offset(batch.header.next_offset()));
            budget.step().await;
        }
        end.filter(|_| batches.rest().is_empty()).ok_or(StageError::Invalid)
    }
}

/// Returns whether the leader may append due delayed records or dead letters to a partition on a full disk.
fn receives_forwarded_records(shard: &Shard, partition: &Partition) -> bool {
    let config = partition.config();
    config.delay_enable
        || config.accepts_dead_letters
        || partition.log.flagged_offsets().is_some()
        || shard.image().messaging().queues_of_topic(&partition.id.topic).next().is_some()
}

/// Serves the incoming connections of this shard. A new connection from a peer shard replaces the previous
/// one of the same kind.
pub(crate) async fn accept(manager: Rc<ReplicaManager>, inbound: Receiver<InboundConnection>) {
    let mut newest: BTreeMap<_, std::rc::Weak<PeerStream>> = BTreeMap::new();
    while let Ok(connection) = inbound.recv().await {
        let (from, stream, kind) = match connection {
            InboundConnection::Stream { from, stream, kind } => (from, stream, kind),
            InboundConnection::Trunk(trunk) => {
                let timeout = manager.timeouts.configured.scale(STREAM_RESPONSE_TIMEOUT);
                reactor::spawn(Priority::Latency, "trunk", trunk.run(timeout)).detach();
                continue;
            }
        };
        let connection = Rc::new(PeerStream::attach(stream));
        if let Some(before) =
            newest.insert((from, kind), Rc::downgrade(&connection)).and_then(|before| before.upgrade())
        {
            before.close();
        }
        if kind == ConnectionKind::Rpc {
            reactor::spawn(Priority::Latency, "calls-serve", Rc::clone(&manager).serve_rpcs(connection))
                .detach();
            continue;
        }
        let (manager, id) = (Rc::clone(&manager), manager.next_id());
        let follower_stream = FollowerStream {
            manager,
            connection,
            id,
            frames: RefCell::default(),
            unsolicited: RefCell::default(),
            confirmed: RefCell::default(),
            has_confirmed: Notify::new(),
            cleaned: RefCell::default(),
            awaiting_checkpoint: RefCell::default(),
            checkpoint_requested: Notify::new(),
            deferred_opens: RefCell::default(),
            open_deferred: Notify::new(),
            has_progress: Cell::new(false),
            has_frame: Notify::new(),
        };
        let serve = async move {
            let (receiving, responding) =
                (pin!(follower_stream.receive_loop()), pin!(follower_stream.respond_loop()));
            let (reporting, checkpointing) =
                (pin!(follower_stream.report_periodically()), pin!(follower_stream.report_checkpoints()));
            let opening = pin!(follower_stream.open_after_moves());
            select(select(receiving, responding), select(select(reporting, checkpointing), opening)).await;
        };
        reactor::spawn(Priority::Latency, "follower-stream", serve).detach();
    }
}

impl FollowerStream {
    async fn receive_loop(&self) -> io::Result<()> {
        let on_progress = || {
            self.has_progress.set(true);
            self.has_frame.notify_one();
        };
        loop {
            let (LeaderFrame { image_version: version, items }, mut body) =
                frame::receive_with_progress(&*self.connection, PEER_FRAME_BYTES_MAX, on_progress).await?;
            if items.iter().any(|item| matches!(item.body, ReplicaRequest::Open(_))) {
                let _ =
                    reactor::timeout(IMAGE_WAIT_TIMEOUT, self.manager.shard.wait_for_image(version)).await;
            }
            let (mut pending, mut budget) = (Vec::new(), YieldBudget::every(PARTITIONS_PER_YIELD));
            for item in items {
                let bytes = match item.body {
                    ReplicaRequest::Batches(bytes) | ReplicaRequest::ProducerState(bytes, _)
                        if bytes as usize > body.len() =>
                    {
                        return Err(frame::malformed("the frame body is shorter than its items declare"));
                    }
                    ReplicaRequest::Batches(bytes) | ReplicaRequest::ProducerState(bytes, _) => {
                        body.split_to(bytes as usize)
                    }
                    _ => Bytes::new(),
                };
                if let Some(item) = self.defer_open(item) {
                    pending.extend(self.handle_request(&item, bytes).await);
                }
                budget.step().await;
            }
            self.frames.borrow_mut().push_back(pending);
            self.has_frame.notify_one();
        }
    }

    /// Keeps an `Open` request until the move of its replica has ended, and returns any other item. A rejection would
    /// make the leader back off, and waiting in place would block the other replicas on the stream.
    fn defer_open(&self, item: Item<ReplicaRequest>) -> Option<Item<ReplicaRequest>> {
        if matches!(item.body, ReplicaRequest::Open(_)) {
            let (log, mut deferred) = (LogId(item.log), self.deferred_opens.borrow_mut());
            if self.manager.shard.is_moving(log) {
                deferred.insert(log, item);
                self.open_deferred.notify_one();
                return None;
            }
            deferred.remove(&log);
        }
        Some(item)
    }

    /// Serves the deferred `Open` requests. The replicas that move at one time also arrive together.
    async fn open_after_moves(&self) {
        loop {
            let Some(log) = self.deferred_opens.borrow().keys().next().copied() else {
                self.open_deferred.notified().await;
                continue;
            };
            self.manager.shard.wait_for_move(log).await;
            let Some(item) = self.deferred_opens.borrow_mut().remove(&log) else { continue };
            if let Some(pending) = self.handle_request(&item, Bytes::new()).await {
                let response = pending.resolve().await;
                self.unsolicited.borrow_mut().push(response);
                self.has_frame.notify_one();
            }
        }
    }

    async fn handle_request(&self, item: &Item<ReplicaRequest>, bytes: Bytes) -> Option<PendingResponse> {
        let Some(session) = self.resolve_session(item) else {
            let rejected =
                Item { log: item.log, session_id: item.session_id, body: ReplicaResponse::Rejected };
            return Some(PendingResponse::Ready(rejected));
        };
        if let ReplicaRequest::Open(epoch) = item.body
            && let Some((led_epoch, end)) = session.replica.final_end.get()
            && led_epoch.0 == epoch - 1
        {
            self.confirm(&session, ReplicaResponse::FinalEnd(led_epoch.0, end.0));
        }
        match item.body {
            ReplicaRequest::HighWatermark(offset) => {
                session.replica.partition.advance_high_watermark(Offset(offset));
                None
            }
            ReplicaRequest::CaughtUp => {
                session.replica.confirm(session.key.2);
                None
            }
            ReplicaRequest::Cleaned(below) => {
                session.replica.partition.log.set_cleaned_on_all_replicas(Offset(below));
                let mut sessions = self.cleaned.borrow_mut();
                let reported = sessions
                    .get(&LogId(item.log))
                    .filter(|(existing, _)| existing.key == session.key)
                    .and_then(|(_, reported)| *reported);
                sessions.insert(LogId(item.log), (session, reported));
                None
            }
            // Handled separately, so that no other response waits for the checkpoint.
            ReplicaRequest::Checkpoint => {
                session.replica.partition.log.request_checkpoint();
                self.awaiting_checkpoint.borrow_mut().insert(LogId(item.log), session);
                self.checkpoint_requested.notify_one();
                None
            }
            ReplicaRequest::ProducerState(_, at) => {
                let error = session.replica.partition.log.merge_producers(&bytes, Offset(at)).err()?;
                log_failure(&self.manager, &session, &error);
                session.replica.session.set(None);
                Some(PendingResponse::Ready(session.response(None)))
            }
            ReplicaRequest::ConfirmLeader(check_id) => {
                self.confirm(&session, ReplicaResponse::Confirmed(check_id));
                None
            }
            // The session would have ended if one of the preceding batches had not been staged.
            ReplicaRequest::RequestReceipt(end) => {
                if self.manager.shard.store.is_within_async_window() {
                    session.replica.partition.expect_visible(Offset(end), VISIBILITY_TIMEOUT);
                    self.confirm(&session, ReplicaResponse::Received(end));
                }
                None
            }
            ReplicaRequest::Batches(_) => match session.append(&self.manager.shard, bytes).await {
                Ok(end) => {
                    if self.manager.shard.store.is_full() {
                        self.report_write_fault();
                    }
                    Some(PendingResponse::Batches(session, end))
                }
                Err(error) => {
                    if !matches!(error, StageError::Fenced | StageError::NotAtEnd { .. } | StageError::Gone) {
                        log_failure(&self.manager, &session, &error);
                    }
                    if session.is_current() {
                        session.replica.session.set(None);
                    }
                    let mut reply = session.response(None);
                    if is_injected(InjectedBug::RejectedBatchReportedSynced)
                        && !matches!(error, StageError::Fenced)
                    {
                        reply.body =
                            ReplicaResponse::Synced(session.replica.partition.log.end_offset().0 + 1);
                    }
                    Some(PendingResponse::Ready(reply))
                }
            },
            ReplicaRequest::Open(_) if self.manager.needs_rebuild(&session.replica) => {
                Some(PendingResponse::Ready(session.response(Some(ReplicaResponse::Offline))))
            }
            request => Some(self.spawn_request(session, request)),
        }
    }

    /// Sends a response ahead of the responses that wait for the disk.
    fn confirm(&self, session: &FollowerSession, response: ReplicaResponse) {
        self.confirmed.borrow_mut().push(session.response(Some(response)));
        self.has_confirmed.notify_one();
    }

    /// Spawns a request that waits for the disk, so that it runs concurrently with the others.
    fn spawn_request(&self, session: FollowerSession, request: ReplicaRequest) -> PendingResponse {
        let manager = Rc::clone(&self.manager);
        let task = async move {
            let result = session.execute(&manager, request).await;
            if let Some(error) = result
                .as_ref()
                .err()
                .filter(|error| !matches!(error, StorageError::Fenced | StorageError::Gone))
            {
                log_failure(&manager, &session, error);
            }
            // A replica that cannot truncate because of corruption could never follow again, so ask for a
            // rebuild.
            let is_corrupt = matches!((request, &result), (ReplicaRequest::Truncate(_), Err(error)) if error.is_corruption());
            let needs_rebuild = is_corrupt && manager.may_rebuild(session.replica.partition.log.id());
            session.response(if needs_rebuild { Some(ReplicaResponse::Offline) } else { result.ok() })
        };
        PendingResponse::Task(reactor::spawn(Priority::Latency, "follower-request", task))
    }

    /// Returns the session that `item` belongs to, or `None` if it is not current. An `Open` request starts a
    /// new one.
    fn resolve_session(&self, item: &Item<ReplicaRequest>) -> Option<FollowerSession> {
        let replica = self.manager.replica(LogId(item.log))?;
        if let ReplicaRequest::Open(epoch) = item.body
            && replica.has_role(Role::Follower, LeaderEpoch(epoch))
            && !replica.partition.is_leaving()
        {
            replica.session.set(Some((self.id, item.session_id, LeaderEpoch(epoch))));
        }
        let key = replica.session.get().filter(|key| (key.0, key.1) == (self.id, item.session_id))?;
        Some(FollowerSession { replica, key }).filter(FollowerSession::is_current)
    }

    async fn report_checkpoints(&self) {
        loop {
            self.checkpoint_requested.notified().await;
            // Only the first waits long. The others are covered by the same checkpoint or the next.
            for session in self.awaiting_checkpoint.take().into_values() {
                let recorded = session.replica.partition.log.wait_checkpointed().await;
                self.unsolicited
                    .borrow_mut()
                    .push(session.response(recorded.ok().map(|()| ReplicaResponse::Checkpointed)));
                self.has_frame.notify_one();
                reactor::yield_if_needed().await;
            }
        }
    }

    /// Reports corrupt replicas. One that needs a rebuild ends its session, and any other keeps following.
    async fn report_corrupt_replicas(&self) {
        let (mut from, mut budget) = (LogId(0), YieldBudget::every(PARTITIONS_PER_YIELD));
        // `Corrupt` is repeated in every round, so it must not pile up behind unsent responses.
        let may_repeat = self.unsolicited.borrow().is_empty();
        loop {
            let Some(log) = self.manager.damaged.borrow().range(from..).next().copied() else { return };
            if let Some(replica) = self.manager.replica(log)
                && let Some(key) = replica.session.get().filter(|key| key.0 == self.id)
            {
                let session = FollowerSession { replica, key };
                if self.manager.needs_rebuild(&session.replica) {
                    self.unsolicited.borrow_mut().push(session.response(Some(ReplicaResponse::Offline)));
                    session.replica.session.set(None);
                } else if may_repeat && session.replica.partition.retains_corrupt_records() {
                    self.unsolicited.borrow_mut().push(session.response(Some(ReplicaResponse::Corrupt)));
                }
                self.has_frame.notify_one();
            }
            from = LogId(log.0.saturating_add(1));
            budget.step().await;
        }
    }

    fn report_write_fault(&self) {
        let mut unsolicited = self.unsolicited.borrow_mut();
        if self.manager.has_write_fault()
            && !unsolicited.iter().any(|item| matches!(item.body, ReplicaResponse::WriteFault))
        {
            unsolicited.push(Item { log: 0, session_id: 0, body: ReplicaResponse::WriteFault });
            self.has_frame.notify_one();
        }
    }

    /// Periodically reports write faults, corruption and compaction progress.
    async fn report_periodically(&self) {
        loop {
            self.report_write_fault();
            reactor::tick(COMPACTION_REPORT_INTERVAL).await;
            self.report_corrupt_replicas().await;
            let (mut from, mut budget) = (LogId(0), YieldBudget::every(PARTITIONS_PER_YIELD));
            loop {
                let next =
                    self.cleaned.borrow().range(from..).next().map(|(log, entry)| (*log, entry.clone()));
                let Some((log, (session, reported))) = next else { break };
                let cleaned = session.replica.cleaned_offset();
                if !session.is_current() {
                    self.cleaned.borrow_mut().remove(&log);
                } else if reported != Some(cleaned)
                    && self.unsolicited.borrow().len() < self.cleaned.borrow().len()
                {
                    self.unsolicited
                        .borrow_mut()
                        .push(session.response(Some(ReplicaResponse::Cleaned(cleaned.0))));
                    self.cleaned.borrow_mut().insert(log, (session, Some(cleaned)));
                    self.has_frame.notify_one();
                }
                from = LogId(log.0.saturating_add(1));
                budget.step().await;
            }
        }
    }

    /// Waits for a pending response, and sends leadership confirmations and receipts in the meantime, because
    /// coordinators and producers wait for them.
    async fn resolve_while_confirming(&self, pending: PendingResponse) -> io::Result<Item<ReplicaResponse>> {
        let mut reply = pin!(pending.resolve());
        loop {
            if let Either::Left((reply, _)) =
                select(reply.as_mut(), pin!(self.has_confirmed.notified())).await
            {
                return Ok(reply);
            }
            if !self.confirmed.borrow().is_empty() && !is_injected(InjectedBug::ConfirmsOnlyAfterSync) {
                frame::send(
                    &*self.connection,
                    &FollowerFrame { completed_frames: 0, items: self.confirmed.take() },
                    Vec::new(),
                )
                .await?;
            }
        }
    }

    /// Sends the responses. Consecutive frames that are complete at the same time share one response frame.
    async fn respond_loop(&self) -> io::Result<()> {
        let (mut outgoing, mut budget) = (FollowerFrame::default(), YieldBudget::every(PARTITIONS_PER_YIELD));
        loop {
            let is_next_done =
                self.frames.borrow().front().is_some_and(|next| next.iter().all(PendingResponse::is_done));
            outgoing.items.append(&mut self.unsolicited.borrow_mut());
            if (self.has_progress.take() || outgoing.completed_frames > 0 || !outgoing.items.is_empty())
                && !is_next_done
            {
                outgoing.items.append(&mut self.confirmed.borrow_mut());
                frame::send(&*self.connection, &std::mem::take(&mut outgoing), Vec::new()).await?;
            }
            let Some(next) = self.frames.borrow_mut().pop_front() else {
                self.has_frame.notified().await;
                continue;
            };
            for pending in next {
                outgoing.items.push(self.resolve_while_confirming(pending).await?);
                budget.step().await;
            }
            outgoing.completed_frames += 1;
        }
    }
}

impl PendingResponse {
    fn is_done(&self) -> bool {
        match self {
            Self::Ready(_) => true,
            Self::Batches(session, end) => session.replica.partition.log.flushed_offset() >= *end,
            Self::Task(_) => false,
        }
    }

    async fn resolve(self) -> Item<ReplicaResponse> {
        match self {
            Self::Ready(reply) => reply,
            Self::Batches(session, end) if is_injected(InjectedBug::SyncedBeforeSync) => {
                session.response(Some(ReplicaResponse::Synced(end.0)))
            }
            Self::Batches(session, end) => session.response(
                session.replica.flush_below(end).await.ok().map(|()| ReplicaResponse::Synced(end.0)),
            ),
            Self::Task(task) => task.await,
        }
    }
}

fn log_failure(manager: &ReplicaManager, session: &FollowerSession, error: &dyn std::fmt::Display) {
    if manager.shard.log_limiter.allows() {
        warn!(partition = %session.replica.partition.log.name(), %error, "replica failed to follow its leader");
    }
}
