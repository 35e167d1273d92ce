//! The leader's side of a replication session with one follower: what to send next, and how to handle the
//! responses.

use std::io;
use std::ops::Range;
use std::time::Duration;

use broker_consensus::isr::divergence::{Divergence, EpochHistory, find_divergence};
use broker_consensus::isr::in_sync::IsrChange;
use broker_consensus::isr::send_cursor::{SendCursor, SendItem};
use broker_controller::cluster::frame::malformed;
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::ReadError;
use storage::types::{LeaderEpoch, Offset};
use tracing::warn;
use wire::kafka::batch_rewriter::empty_batch;
use wire::kafka::record_batch::{Batch, Batches};

use crate::ReplicaManager;
use crate::leader_state::{FollowerProgress, LeaderState, ProducerSync, SessionState};
use crate::limits::{
    ISR_CHECK_INTERVAL, STREAM_COLD_BYTES, STREAM_FRAME_BYTES, STREAM_FRAME_ITEMS, STREAM_PRODUCERS_BYTES,
    STREAM_RESPONSE_TIMEOUT,
};
use crate::protocol::{Item, LeaderFrame, ReplicaRequest, ReplicaResponse};

/// A frame that is being assembled.
#[derive(Default)]
pub(crate) struct FrameBuilder {
    pub(crate) head: LeaderFrame,
    pub(crate) body: Vec<Bytes>,
    pub(crate) bytes: usize,
}

/// What remains to be sent to a follower.
pub(crate) enum Backlog {
    Empty,
    More,
    /// Records that are no longer in memory and must be read from segments.
    Cold,
}

impl FrameBuilder {
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= STREAM_FRAME_BYTES.count() || self.head.items.len() >= STREAM_FRAME_ITEMS.count()
    }

    fn push_request(&mut self, follower: &FollowerProgress, request: ReplicaRequest) {
        self.head.items.push(Item {
            log: follower.log.0,
            session_id: follower.session_id.get(),
            body: request,
        });
    }

    /// Adds the batches from the position of `cursor` up to `end`, and advances the follower's cursor.
    fn push_batches(
        &mut self,
        manager: &ReplicaManager,
        follower: &FollowerProgress,
        mut cursor: SendCursor,
        parts: Vec<Bytes>,
        end: Offset,
    ) {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        self.push_request(follower, ReplicaRequest::Batches(bytes as u32));
        self.bytes += bytes;
        manager.shard.metrics.replicated_bytes.add(bytes as u64);
        if follower.is_adding.get() {
            manager.charge_throttle(bytes);
        }
        self.body.extend(parts);
        cursor.sent(&SendItem::Records(cursor.next()..end));
        follower.state.set(SessionState::Replicating(cursor));
    }
}

fn pending_item(leader: &LeaderState, cursor: SendCursor) -> Option<SendItem> {
    cursor.pending(leader.tracker.borrow().epoch_start(), leader.partition.log.sealed_offset())
}

/// Returns whether a producer waits for a receipt that has not been requested from an ISR member.
fn needs_receipt(leader: &LeaderState, follower: &FollowerProgress) -> bool {
    let wanted_end = leader.status.receipts_wanted_end.get();
    wanted_end > follower.receipt_requested.get()
        && wanted_end > leader.partition.log.high_watermark()
        && follower.has_marker.get()
        && leader.tracker.borrow().isr().contains(follower.log)
}

/// Returns whether a replicating follower has pending records, urgent offset updates or a leadership check.
pub(crate) fn has_pending(leader: &LeaderState, follower: &FollowerProgress) -> bool {
    let SessionState::Replicating(cursor) = follower.state.get() else { return false };
    pending_item(leader, cursor).is_some()
        || needs_receipt(leader, follower)
        || follower.sent_offsets.get().0 < leader.partition.log.start_offset()
        || follower.check_sent.get() < leader.status.checks_requested.get()
        || follower.sent_cleaned.get() != leader.cleaned.get()
        || (leader.status.has_follower_readers.get()
            && follower.sent_offsets.get().1 < leader.partition.log.high_watermark())
}

/// Adds to `frame` whatever can be sent to a follower without reading from disk.
pub(crate) fn fill_frame(
    manager: &ReplicaManager,
    leader: &LeaderState,
    follower: &FollowerProgress,
    frame: &mut FrameBuilder,
) -> Backlog {
    let (request, state) = match follower.state.get() {
        SessionState::Closed(until) if until <= reactor::now() => {
            follower.session_id.set(manager.next_id());
            follower.has_marker.set(false);
            (ReplicaRequest::Open(leader.tracker.borrow().epoch().0), SessionState::Opening)
        }
        SessionState::Diverged(Divergence::Truncate(at)) => {
            (ReplicaRequest::Truncate(at.0), SessionState::Truncating)
        }
        SessionState::Diverged(Divergence::Reset(at)) => {
            (ReplicaRequest::Reset(at.0), SessionState::Truncating)
        }
        SessionState::Diverged(Divergence::NeedOlderEpochs(_)) => {
            unreachable!("a follower reports all of its epochs")
        }
        SessionState::Replicating(cursor) => {
            return replicate_from_memory(manager, leader, follower, cursor, frame);
        }
        SessionState::Closed(_)
        | SessionState::Opening
        | SessionState::Truncating
        | SessionState::WritingMarker(_) => return Backlog::Empty,
    };
    frame.push_request(follower, request);
    follower.state.set(state);
    Backlog::Empty
}

fn replicate_from_memory(
    manager: &ReplicaManager,
    leader: &LeaderState,
    follower: &FollowerProgress,
    mut cursor: SendCursor,
    frame: &mut FrameBuilder,
) -> Backlog {
    let log = &leader.partition.log;
    let (mut backlog, mut next) = (Backlog::Empty, cursor.next());
    if follower.check_sent.replace(leader.status.checks_requested.get())
        < leader.status.checks_requested.get()
    {
        frame.push_request(follower, ReplicaRequest::ConfirmLeader(follower.check_sent.get()));
    }
    // Send the log start before any batch: a follower with a full disk rejects the batch and everything after
    // it.
    if follower.sent_offsets.get().0 < log.start_offset() {
        push_offsets(leader, follower, next, frame);
    }
    let room_bytes = STREAM_FRAME_BYTES.count().saturating_sub(frame.bytes);
    match pending_item(leader, cursor) {
        Some(SendItem::EpochMarker) => {
            frame.push_request(follower, ReplicaRequest::WriteMarker);
            push_caught_up(leader, follower, next, frame);
            cursor.sent(&SendItem::EpochMarker);
            follower.state.set(SessionState::WritingMarker(cursor));
            return Backlog::Empty;
        }
        // Throttled. The leader is not idle, so ISR maintenance schedules this follower again.
        Some(SendItem::Records(_)) if follower.is_adding.get() && !manager.throttle_allows() => {}
        Some(SendItem::Records(offsets)) => match log.sealed_batches(next, room_bytes, offsets.end) {
            Some((parts, end)) => {
                frame.push_batches(manager, follower, cursor, parts, end);
                (backlog, next) = (Backlog::More, end);
            }
            None => backlog = Backlog::Cold,
        },
        // A small commit is sealed only after the previous sync, which this producer must not wait for.
        None if needs_receipt(leader, follower) => {
            if let Some((bytes, end)) = log.open_batches(next, room_bytes) {
                frame.push_batches(manager, follower, cursor, vec![bytes], end);
                (backlog, next) = (Backlog::More, end);
            }
        }
        None => {}
    }
    if needs_receipt(leader, follower) && follower.receipt_requested.replace(next) < next {
        frame.push_request(follower, ReplicaRequest::RequestReceipt(next.0));
    }
    push_offsets(leader, follower, next, frame);
    if follower.has_marker.get() {
        push_caught_up(leader, follower, next, frame);
    }
    if let Some(cleaned) =
        leader.cleaned.get().filter(|cleaned| follower.sent_cleaned.replace(Some(*cleaned)) != Some(*cleaned))
    {
        frame.push_request(follower, ReplicaRequest::Cleaned(cleaned.0));
    }
    if next >= log.high_watermark() && push_producer_state(leader, follower, frame) {
        Backlog::More
    } else {
        backlog
    }
}

/// Tells a follower that was sent the marker and the records below `next` that it has caught up, once per
/// session. Unless it has lost records, that happens together with the marker.
fn push_caught_up(leader: &LeaderState, follower: &FollowerProgress, next: Offset, frame: &mut FrameBuilder) {
    if !follower.sent_caught_up.get() && leader.tracker.borrow().has_all_acknowledged(follower.log, next) {
        follower.sent_caught_up.set(true);
        frame.push_request(follower, ReplicaRequest::CaughtUp);
    }
}

/// Sends the log start offset and the high watermark if they have advanced, but never beyond the records that
/// the follower was sent.
fn push_offsets(leader: &LeaderState, follower: &FollowerProgress, next: Offset, frame: &mut FrameBuilder) {
    let log = &leader.partition.log;
    let ((start, committed), current) =
        (follower.sent_offsets.get(), (log.start_offset(), log.high_watermark().min(next)));
    let start_is_due = start < current.0 && current.0 <= next;
    if start_is_due {
        frame.push_request(follower, ReplicaRequest::LogStart(current.0.0));
    }
    if committed < current.1 {
        frame.push_request(follower, ReplicaRequest::HighWatermark(current.1.0));
    }
    follower.sent_offsets.set((if start_is_due { current.0 } else { start }, committed.max(current.1)));
}

/// Sends the next part of the producer state that the follower needs. Returns whether there is more.
fn push_producer_state(leader: &LeaderState, follower: &FollowerProgress, frame: &mut FrameBuilder) -> bool {
    let mut producers = follower.producers.borrow_mut();
    if matches!(*producers, ProducerSync::Required) && follower.has_marker.get() {
        let (at, parts) = leader.partition.log.producer_parts(STREAM_PRODUCERS_BYTES.count());
        *producers = ProducerSync::Sending(at, Box::new(parts));
    }
    let ProducerSync::Sending(at, parts) = &mut *producers else { return false };
    let Some(part) = parts.next() else {
        frame.push_request(follower, ReplicaRequest::Checkpoint);
        *producers = ProducerSync::Sent;
        return false;
    };
    frame.push_request(follower, ReplicaRequest::ProducerState(part.len() as u32, at.0));
    frame.bytes += part.len();
    frame.body.push(part.into());
    true
}

/// Schedules a transfer of the producer state, because the follower may have missed batches.
fn require_producer_state(leader: &LeaderState, follower: &FollowerProgress) {
    if leader.partition.log.producer_count() > 0 && !is_injected(InjectedBug::RebuiltWithoutProducerState) {
        follower.producers.replace(ProducerSync::Required);
    }
}

/// Records read from segments, with the follower's session and cursor at the time of the read.
pub(crate) struct ColdRead {
    session_id: u64,
    cursor: SendCursor,
    offsets: Range<Offset>,
    bytes: Bytes,
}

/// Reads the follower's next records from segments. Returns `None` if nothing is pending any more or the read
/// fails.
pub(crate) async fn read_cold(
    manager: &ReplicaManager,
    leader: &LeaderState,
    follower: &FollowerProgress,
) -> Option<ColdRead> {
    let (SessionState::Replicating(cursor), session_id, log) =
        (follower.state.get(), follower.session_id.get(), &leader.partition.log)
    else {
        return None;
    };
    let SendItem::Records(offsets) =
        pending_item(leader, cursor).filter(|_| !follower.is_adding.get() || manager.throttle_allows())?
    else {
        return None;
    };
    // A batch that spans several commits may have left memory before it is durable.
    if offsets.start >= log.flushed_offset() {
        if let Ok(Err(_)) = reactor::timeout(ISR_CHECK_INTERVAL, log.wait_flushed_above(offsets.start)).await
        {
            close_session(manager, leader, follower);
        }
        return None;
    }
    // The follower may have started at the batch that contains the log start offset.
    let from = offsets.start.max(log.start_offset());
    let error = match log.with_uncommitted().read(from, STREAM_COLD_BYTES.count(), offsets.end).await {
        Ok(read) => match read.into_bytes().await {
            Ok(bytes) => return Some(ColdRead { session_id, cursor, offsets, bytes }),
            Err(error) => {
                if storage::is_data_loss(&error) {
                    leader.partition.record_corruption();
                }
                Some(error.to_string())
            }
        },
        Err(ReadError::Storage(error)) => {
            if error.is_corruption() {
                leader.partition.record_corruption_below(Offset(from.0 + 1));
            }
            Some(error.to_string())
        }
        // Retention has deleted the records in the meantime.
        Err(ReadError::OffsetOutOfRange { .. } | ReadError::Gone) => None,
    };
    if is_unchanged(leader, follower, session_id, cursor) {
        if let Some(error) = error.filter(|_| manager.shard.log_limiter.allows()) {
            warn!(partition = %log.name(), %error, "failed to read records for a follower");
        }
        close_session(manager, leader, follower);
    }
    None
}

fn is_unchanged(
    leader: &LeaderState,
    follower: &FollowerProgress,
    session_id: u64,
    cursor: SendCursor,
) -> bool {
    leader.is_current()
        && (follower.session_id.get(), follower.state.get())
            == (session_id, SessionState::Replicating(cursor))
}

/// Adds the records of a cold read to `frame` if the follower still needs them. The read starts with the
/// batch that contains the first requested offset.
pub(crate) fn push_cold_read(
    manager: &ReplicaManager,
    leader: &LeaderState,
    follower: &FollowerProgress,
    ColdRead { session_id, cursor, offsets, bytes }: ColdRead,
    frame: &mut FrameBuilder,
) {
    if !is_unchanged(leader, follower, session_id, cursor) {
        return;
    }
    let mut batches: Vec<Batch> = Batches::new(bytes.clone()).map_while(Result::ok).collect();
    let corrupt = first_corrupt_batch(&batches, offsets.start, |at| leader.partition.log.epoch_at(at));
    if corrupt.is_some() || (batches.is_empty() && !bytes.is_empty()) {
        if manager.shard.log_limiter.allows() {
            let error = format!(
                "the batch at offset {} is corrupt",
                corrupt.map_or(offsets.start.0, |batch| batch.header.base_offset)
            );
            warn!(partition = %leader.partition.log.name(), %error, "failed to read records for a follower");
        }
        leader.partition.record_corruption();
        return close_session(manager, leader, follower);
    }
    batches.retain(|batch| batch.header.next_offset() <= offsets.end.0);
    if batches.iter().any(|batch| batch.header.is_empty_batch()) {
        require_producer_state(leader, follower);
    }
    let Some((first, last)) = batches.first().zip(batches.last()) else {
        return close_session(manager, leader, follower);
    };
    let (first, end, length) = (
        first.header,
        Offset(last.header.next_offset()),
        batches.iter().map(|batch| batch.bytes.len()).sum(),
    );
    if first.base_offset > offsets.start.0
        || (first.is_empty_batch() && offsets.start < leader.partition.log.start_offset())
    {
        // Retention has overtaken the follower. Below the log start, compaction waits for no replica and may
        // have removed a marker that this follower lacks.
        close_session(manager, leader, follower);
    } else if first.base_offset == offsets.start.0 {
        frame.push_batches(manager, follower, cursor, vec![bytes.slice(..length)], end);
    } else if first.is_empty_batch() {
        // Compaction has merged offsets that the follower has with ones that it lacks, so send an empty batch
        // for the remainder.
        let rest = empty_batch(
            offsets.start.0,
            (first.last_offset() - offsets.start.0) as i32,
            first.partition_leader_epoch,
        );
        frame.push_batches(
            manager,
            follower,
            cursor,
            vec![Bytes::copy_from_slice(&rest), bytes.slice(first.size..length)],
            end,
        );
    } else if follower.start.get() == offsets.start {
        // Only an empty log can end inside a batch: it was reset to a log start offset that lies there.
        follower.state.set(SessionState::Diverged(Divergence::Reset(Offset(first.base_offset))));
    } else {
        close_session(manager, leader, follower);
    }
}

/// Returns the first corrupt batch among those read from offset `from`. Offsets and epochs are not covered by
/// the checksum, so they are checked against the log's epoch history.
fn first_corrupt_batch(
    batches: &[Batch],
    from: Offset,
    epoch_at: impl Fn(Offset) -> Option<LeaderEpoch>,
) -> Option<&Batch> {
    let mut next = None;
    batches.iter().find(|Batch { header, bytes }| {
        let is_contiguous = next.map_or(header.next_offset() > from.0, |next| next == header.base_offset);
        // An empty batch may have no epoch.
        let has_epoch = !header.is_empty_batch() || header.partition_leader_epoch >= 0;
        let epoch_matches = !has_epoch
            || epoch_at(Offset(header.base_offset))
                .is_none_or(|epoch| epoch.0 == header.partition_leader_epoch);
        next = Some(header.next_offset());
        !is_contiguous || !epoch_matches || header.verify_crc(bytes).is_err()
    })
}

/// Closes the session. It is reopened after a backoff that grows with each consecutive failure.
fn close_session(manager: &ReplicaManager, leader: &LeaderState, follower: &FollowerProgress) {
    follower.end_session(reactor::now() + follower.backoff.get());
    manager.shard.metrics.replication_reopenings.add(1);
    follower.backoff.set((2 * follower.backoff.get()).clamp(ISR_CHECK_INTERVAL, STREAM_RESPONSE_TIMEOUT));
    manager.watch(leader.partition.log.id());
}

/// Handles a response in the current session. Returns whether there may be more to send.
///
/// # Errors
/// Fails if the response violates the protocol.
pub(crate) fn handle_response(
    manager: &ReplicaManager,
    leader: &LeaderState,
    follower: &FollowerProgress,
    response: ReplicaResponse,
) -> io::Result<bool> {
    let leader_end = leader.partition.log.end_offset().0;
    match (response, follower.state.get()) {
        (_, SessionState::Closed(_)) => return Ok(false),
        (ReplicaResponse::LogState { start, end, epochs }, SessionState::Opening) => {
            check_for_lost_records(manager, leader, follower, Offset(end));
            handle_log_state(leader, follower, start, end, &epochs)?;
        }
        (ReplicaResponse::Truncated { start, end }, SessionState::Truncating)
            if (0..=end).contains(&start) && end <= leader_end =>
        {
            start_replicating(leader, follower, start, end);
        }
        (ReplicaResponse::MarkerWritten(end), SessionState::WritingMarker(cursor))
            if end == cursor.next().0 =>
        {
            follower.state.set(SessionState::Replicating(cursor));
            follower.has_marker.set(true);
            record_synced(manager, leader, follower, Offset(end));
        }
        // A marker at an unexpected offset means that a batch of the previous session arrived after the
        // follower reported its log.
        (ReplicaResponse::Rejected, _)
        | (ReplicaResponse::MarkerWritten(_), SessionState::WritingMarker(_)) => {
            close_session(manager, leader, follower);
        }
        (ReplicaResponse::Offline, _) => {
            follower.is_offline.set(true);
            close_session(manager, leader, follower);
        }
        (ReplicaResponse::Corrupt, _) => {
            follower.is_corrupt.set(true);
            manager.check_now(leader.partition.log.id());
            return Ok(false);
        }
        (ReplicaResponse::Synced(end), _) if end <= leader_end => {
            follower.backoff.set(Duration::ZERO);
            follower.is_start_tentative.set(false);
            if follower.has_marker.get() || is_injected(InjectedBug::CountsWithoutEpochMarker) {
                record_synced(manager, leader, follower, Offset(end));
            }
            return Ok(false);
        }
        (ReplicaResponse::Received(end), _) if end <= follower.receipt_requested.get().0 => {
            leader.tracker.borrow_mut().record_received(follower.log, Offset(end));
            leader.advance();
            return Ok(false);
        }
        (ReplicaResponse::FinalEnd(epoch, end), _) => {
            if let Some(replica) = manager.replica(leader.partition.log.id()) {
                leader.record_final_end(&replica, LeaderEpoch(epoch), Offset(end));
                leader.advance();
            }
            return Ok(false);
        }
        (ReplicaResponse::LogStart(start), _) => {
            follower.start.set(Offset(start));
            leader.advance();
            return Ok(false);
        }
        (ReplicaResponse::Checkpointed, _) => {
            if matches!(*follower.producers.borrow(), ProducerSync::Sent) {
                follower.producers.replace(ProducerSync::UpToDate);
            }
            manager.check_now(leader.partition.log.id());
            return Ok(false);
        }
        (ReplicaResponse::Cleaned(below), _) => {
            follower.cleaned.set(Offset(below));
            return Ok(false);
        }
        (ReplicaResponse::Confirmed(check_id), _) if check_id <= leader.status.checks_requested.get() => {
            follower.check_confirmed.set(check_id);
            leader.advance();
            return Ok(false);
        }
        (reply, state) => return Err(malformed(format!("unexpected response {reply:?} in state {state:?}"))),
    }
    Ok(true)
}

/// Starts replicating to a follower that has reported its log, unless it must truncate first.
fn handle_log_state(
    leader: &LeaderState,
    follower: &FollowerProgress,
    start: i64,
    end: i64,
    epochs: &[(i32, i64)],
) -> io::Result<()> {
    // If the marker is the next thing to send, it replaces an empty last epoch without a truncation.
    let is_marker_next = {
        let tracker = leader.tracker.borrow();
        tracker.epoch_start().0 == end && epochs.last().is_none_or(|(last, _)| *last < tracker.epoch().0)
    };
    match plan_truncation(leader, follower, start, end, epochs)? {
        Divergence::Truncate(at)
            if at.0 == end
                && (is_marker_next
                    || epochs.last().is_none_or(|(_, epoch_start)| *epoch_start < end)
                    || is_injected(InjectedBug::UnknownEpochStays)) =>
        {
            start_replicating(leader, follower, start, end);
        }
        // Logs that were never written to have no epoch in common, but also nothing to discard.
        Divergence::Reset(Offset::ZERO) if end == 0 && is_marker_next => {
            start_replicating(leader, follower, start, end);
        }
        divergence => follower.state.set(SessionState::Diverged(divergence)),
    }
    Ok(())
}

/// Forgets the progress of a follower whose log ends before what it has acknowledged, so that it does not
/// pass for a successor until it has caught up again.
fn check_for_lost_records(
    manager: &ReplicaManager,
    leader: &LeaderState,
    follower: &FollowerProgress,
    end: Offset,
) {
    let log = &leader.partition.log;
    if let Some(acknowledged) = follower.end.get().filter(|known| *known > end.max(log.start_offset())) {
        follower.end.set(None);
        if manager.shard.log_limiter.allows() {
            let node = follower.peer.get().node;
            warn!(partition = %log.name(), %node, %acknowledged, %end, "a follower has lost records that it had acknowledged");
        }
    }
}

/// Starts replicating to a follower whose log now matches the leader's and has these start and end offsets.
fn start_replicating(leader: &LeaderState, follower: &FollowerProgress, start: i64, end: i64) {
    follower.is_start_tentative.set(start == end && end < leader.partition.log.end_offset().0);
    let log = &leader.partition.log;
    // It is unknown what the follower received in earlier sessions, or what was compacted away before it
    // reached this log. An ISR member has been sent the producer state, but may since have received empty
    // batches from a leader that died before sending the matching state.
    let may_lack_producers = start == end
        || !leader.tracker.borrow().isr().contains(follower.log)
        || log.config().compaction.is_some()
        || log.cleaned_up_to().0 > 0;
    let transfer_was_pending =
        !matches!(follower.producers.replace(ProducerSync::UpToDate), ProducerSync::UpToDate);
    if transfer_was_pending || may_lack_producers {
        require_producer_state(leader, follower);
    }
    follower.sent_cleaned.set(None);
    follower.sent_caught_up.set(false);
    follower.receipt_requested.set(Offset::ZERO);
    follower.is_offline.set(false);
    follower.start.set(Offset(start));
    follower.check_sent.set(follower.check_confirmed.get());
    follower.sent_offsets.set((Offset(start), Offset::ZERO));
    follower.state.set(SessionState::Replicating(SendCursor::new(Offset(end))));
    leader.advance();
}

fn record_synced(manager: &ReplicaManager, leader: &LeaderState, follower: &FollowerProgress, end: Offset) {
    let is_member = leader.tracker.borrow().isr().contains(follower.log);
    if manager.is_stopping.get() && is_member && follower.end.get() < Some(end) && leader.delays_shutdown() {
        manager.drain_progressed_at.set(reactor::now());
    }
    leader.record_synced(follower, end);
    if leader.status.has_follower_readers.get() {
        manager.schedule_followers(leader);
    }
    if leader.handover_since.get().is_some() || (!is_member && end >= leader.partition.log.high_watermark()) {
        manager.check_now(leader.partition.log.id());
    }
}

/// Determines how a follower with the given log state must truncate.
fn plan_truncation(
    leader: &LeaderState,
    follower: &FollowerProgress,
    start: i64,
    end: i64,
    epochs: &[(i32, i64)],
) -> io::Result<Divergence> {
    let (log, epochs) = (
        &leader.partition.log,
        epochs
            .iter()
            .map(|(epoch, epoch_start)| (LeaderEpoch(*epoch), Offset(*epoch_start)))
            .collect::<Vec<_>>(),
    );
    let follower_history =
        EpochHistory { start: Offset(start), epochs: &epochs, end: Offset(end), has_older: false };
    if !follower_history.is_valid() {
        return Err(malformed("invalid leader epoch history"));
    }
    let leader_history = EpochHistory {
        start: log.start_offset(),
        epochs: &log.epochs(),
        end: log.end_offset(),
        has_older: false,
    };
    let tracker = leader.tracker.borrow();
    let counts_toward_isr = tracker.isr().contains(follower.log)
        || tracker.pending_request().is_some_and(|pending| pending.change == IsrChange::Add(follower.log));
    Ok(match find_divergence(leader_history, follower_history) {
        // Cap the offset: the follower's log start may come from a history that an unclean election
        // discarded, and elections propagate log start offsets.
        Divergence::Reset(at) => Divergence::Reset(at.min(if counts_toward_isr {
            tracker.epoch_start().max(leader_history.start)
        } else {
            leader_history.start
        })),
        Divergence::Truncate(at)
            if at < follower_history.end && is_injected(InjectedBug::TruncatesTooFar) =>
        {
            Divergence::Reset(leader_history.start)
        }
        divergence => divergence,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_offsets_and_epochs_are_corruption() {
        let corrupt_offset = |headers: [(i64, i32); 3]| {
            let bytes = headers.map(|(base, epoch)| empty_batch(base, 1, epoch)).concat();
            let batches: Vec<Batch> = Batches::new(bytes.into()).map(Result::unwrap).collect();
            first_corrupt_batch(&batches, Offset(11), |at| Some(LeaderEpoch(if at.0 < 14 { 3 } else { 5 })))
                .map(|batch| batch.header.base_offset)
        };
        assert_eq!(corrupt_offset([(10, 3), (12, -1), (14, 5)]), None);
        assert_eq!(corrupt_offset([(8, 3), (12, 3), (14, 3)]), Some(8));
        assert_eq!(corrupt_offset([(10, 3), (12, 3), (6, 3)]), Some(6));
        assert_eq!(corrupt_offset([(10, 3), (12, 5), (14, 5)]), Some(12));
        assert_eq!(corrupt_offset([(10, 3), (12, -1), (14, 2)]), Some(14));
    }
}
