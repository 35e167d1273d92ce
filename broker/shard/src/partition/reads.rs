//! Reads from a single partition for a fetch.

use broker_config::ids::NodeId;
use broker_filter::Filter;
use reactor::Priority;
use reactor::resource::ClientKey;
use storage::types::Offset;
use storage::{Log, LogRead, ReadError, ReadOrigin, ReadPart, ReadPosition, StorageError};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::AbortedTransaction;
use wire::kafka::record_batch::{Batch, BatchError, Batches, HEADER_LEN};

use super::{Bounds, Leadership, Partition, Role};
use crate::PartitionId;
use crate::batch_codec::DecodedBatch;
use crate::error_codes::storage_error_code;

/// The parameters of a fetch for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadSpec {
    /// The partition to read, which may belong to a view.
    pub id: PartitionId,
    /// The first offset to read.
    pub fetch_offset: i64,
    /// The leader epoch known to the client, or -1.
    pub current_leader_epoch: i32,
    /// The leader epoch of the last record that the client fetched, or -1.
    pub last_fetched_epoch: i32,
    /// The maximum number of bytes to return for this partition.
    pub bytes_max: usize,
    /// The client to which the read is charged.
    pub reader: ClientKey,
    /// Whether a follower in the consumer's rack should serve the read.
    pub rack_replica: RackReplica,
    /// The consumer's isolation level.
    pub isolation: Isolation,
    /// Whether batches are returned as they are stored, with their hidden records. A view ignores this.
    pub includes_hidden: bool,
}

/// A consumer's `isolation.level` (KIP-98).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// `read_uncommitted`: returns all records below the high watermark.
    Uncommitted,
    /// `read_committed`: returns records below the last stable offset, with a list of the aborted
    /// transactions among them.
    Committed,
}

impl Isolation {
    /// Converts the `isolation_level` field of a request.
    pub fn from_wire(level: i8) -> Isolation {
        if level == 1 { Isolation::Committed } else { Isolation::Uncommitted }
    }
}

/// The follower replica in a consumer's rack, if there is one (KIP-392).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RackReplica {
    /// There is no such follower, or the leader is in the same rack.
    None,
    /// The follower is on this other node. The consumer is redirected there unless the follower is lagging.
    Remote(NodeId),
    /// The follower is the local replica.
    Local,
}

/// The result of reading one partition.
#[derive(Debug, Clone)]
pub struct ReadOutcome {
    /// The partition's error. The other fields are meaningful only if this is `ErrorCode::None`.
    pub error: ErrorCode,
    /// The partition's high watermark.
    pub high_watermark: i64,
    /// The partition's last stable offset.
    pub last_stable_offset: i64,
    /// The aborted transactions that overlap the records. Empty unless the read is `read_committed`.
    pub aborted: Box<[AbortedTransaction]>,
    /// The partition's log start offset.
    pub log_start_offset: i64,
    /// The epoch and end offset at which the client's log diverges from this one, if it does (KIP-595).
    pub diverging: Option<(i32, i64)>,
    /// The node to which the consumer is redirected (KIP-392).
    pub preferred_replica: Option<NodeId>,
    /// The record data.
    pub parts: Vec<ReadPart>,
    /// The total size of the record data in bytes.
    pub bytes: usize,
    /// The size of the first batch in bytes.
    pub first_batch_bytes: usize,
    /// The position of the records in the log.
    pub position: Option<ReadPosition>,
    /// Where the records were found.
    pub origin: ReadOrigin,
    /// Whether available records were omitted because of limits shared with other partitions.
    pub is_truncated: bool,
    /// Whether the records end before the last one that is visible.
    pub has_more: bool,
    /// Whether the data is only a transaction marker in place of records that the consumer must not see.
    pub is_filler: bool,
}

impl ReadOutcome {
    /// Returns an outcome with `error` and no data.
    pub fn failed(error: ErrorCode) -> ReadOutcome {
        ReadOutcome {
            error,
            high_watermark: -1,
            last_stable_offset: -1,
            aborted: Box::default(),
            log_start_offset: -1,
            diverging: None,
            preferred_replica: None,
            parts: Vec::new(),
            bytes: 0,
            first_batch_bytes: 0,
            position: None,
            origin: ReadOrigin::default(),
            is_truncated: false,
            has_more: false,
            is_filler: false,
        }
    }

    /// Returns the bytes that count towards the minimum and maximum size of a fetch.
    pub fn counted_bytes(&self) -> usize {
        if self.is_filler { 0 } else { self.bytes }
    }

    /// Returns whether a consumer that has read this outcome of `spec` may find itself at the end of the partition.
    pub(crate) fn reaches_end(&self, spec: &ReadSpec) -> bool {
        let end = match spec.isolation {
            Isolation::Uncommitted => self.high_watermark,
            Isolation::Committed => self.last_stable_offset,
        };
        !self.is_truncated && !self.has_more && (self.bytes > 0 || spec.fetch_offset >= end)
    }

    /// Drops the record data but keeps its size, so that it can be read again later. This releases the shared
    /// buffers that the records pin.
    pub fn release_records(&mut self) {
        if self.counted_bytes() > 0 {
            (self.parts, self.aborted) = Default::default();
        }
    }

    /// Returns whether the records were released and must be read again.
    pub fn needs_reread(&self) -> bool {
        self.bytes > 0 && self.parts.is_empty()
    }

    /// Removes the records from the outcome because they do not fit in the response.
    pub fn omit_records(&mut self) {
        (self.parts, self.aborted) = Default::default();
        (self.bytes, self.position, self.is_truncated) = (0, None, true);
    }
}

impl Partition {
    /// Reads up to `bytes_max` bytes from `spec.fetch_offset`, stopping at the high watermark or the last
    /// stable offset. Hidden records are left out.
    pub fn read(&self, spec: &ReadSpec, bytes_max: usize) -> impl Future<Output = ReadOutcome> {
        self.read_matching(spec, bytes_max, None)
    }

    /// Like [`Self::read`], but also leaves out the records that do not match `filter`.
    pub async fn read_matching(
        &self,
        spec: &ReadSpec,
        bytes_max: usize,
        filter: Option<&Filter>,
    ) -> ReadOutcome {
        let Leadership { role, epoch } = self.leadership();
        // A follower that has the current epoch start marker has all records of earlier epochs. Any other
        // problem with the request is left for the leader to report.
        let is_follower_read = (spec.rack_replica, role) == (RackReplica::Local, Role::Follower)
            && self.log.latest_marked_epoch() == Some(epoch);
        match self.check_epoch(spec.current_leader_epoch) {
            Err(ErrorCode::NotLeaderOrFollower) if is_follower_read => {}
            Err(code) => return ReadOutcome::failed(code),
            Ok(()) => {}
        }
        let (log_start, Bounds { end, .. }) = (self.log_start(), self.bounds());
        let (diverging, is_out_of_range) =
            (self.diverging(spec), !(log_start..=end).contains(&Offset(spec.fetch_offset)));
        let may_be_stale = self.status_is(|status| status.is_isolated.get())
            && spec.fetch_offset >= self.visible_end(spec.isolation).0;
        // An offset below a follower's log start is below the leader's too, so the follower reports it as out
        // of range. If it sent a redirect instead, librdkafka 2.0 would keep fetching here for five minutes.
        if may_be_stale || (is_follower_read && (diverging.is_some() || spec.fetch_offset > end.0)) {
            return ReadOutcome::failed(ErrorCode::NotLeaderOrFollower);
        }
        if diverging.is_some() {
            return ReadOutcome { diverging, ..self.empty_outcome() };
        }
        if is_out_of_range {
            // A follower can learn its local log start before the first pointer.
            if is_follower_read && self.config().remote_storage && self.remote_pointer().is_none() {
                return ReadOutcome::failed(ErrorCode::NotLeaderOrFollower);
            }
            // Boxed to keep the future of every connection small.
            let is_confirmed = spec.fetch_offset <= end.0 || Box::pin(self.confirm_leadership(epoch)).await;
            return ReadOutcome::failed(if is_confirmed {
                ErrorCode::OffsetOutOfRange
            } else {
                ErrorCode::NotLeaderOrFollower
            });
        }
        if let RackReplica::Remote(node) = spec.rack_replica
            && self.status_is(|status| status.try_redirect_to(node))
        {
            return ReadOutcome { preferred_replica: Some(node), ..self.empty_outcome() };
        }
        if spec.fetch_offset >= self.visible_end(spec.isolation).0 || bytes_max == 0 {
            return self.empty_outcome();
        }
        if self.must_filter(spec, filter) {
            // Boxed to keep the future of every connection small.
            return Box::pin(self.read_visible(spec, bytes_max, filter)).await;
        }
        let (offset, is_local) = (spec.fetch_offset, !self.is_remote(spec.fetch_offset));
        let end = self.visible_end(spec.isolation).0;
        let outcome = self.read_stored(spec, offset, bytes_max).await;
        // The log starts a read with an empty batch only if that reaches the end. A mirror can end like this until
        // its next batch is committed, and kafka-go would start over at offset 1.
        if outcome.first_batch_bytes == HEADER_LEN && is_local && offset >= self.log.cleaned_up_to().0 {
            return self.filler(offset..end, false);
        }
        outcome
    }

    /// Reads the stored batches from `offset` on, without copying them. They were all visible at the isolation
    /// level of `spec` when this was first polled.
    pub(super) async fn read_stored(&self, spec: &ReadSpec, offset: i64, bytes_max: usize) -> ReadOutcome {
        if self.is_remote(offset) {
            return self.read_remote(spec.isolation, offset, bytes_max).unwrap_or_else(ReadOutcome::failed);
        }
        let (log, empty) = (self.log.on_behalf_of(spec.reader), self.empty_outcome());
        let read = if spec.isolation == Isolation::Committed && log.has_had_transactions() {
            Box::pin(log.read_committed(Offset(offset), bytes_max)).await
        } else {
            log.read(Offset(offset), bytes_max, Offset(empty.high_watermark))
                .await
                .map(|read| (read, Vec::new()))
        };
        match read {
            Ok((LogRead { parts, bytes, first_batch_bytes, at, has_more, origin }, aborted)) => {
                let aborted = aborted
                    .iter()
                    .map(|transaction| AbortedTransaction {
                        producer_id: transaction.producer_id,
                        first_offset: transaction.first_offset,
                    })
                    .collect();
                ReadOutcome {
                    aborted,
                    is_truncated: has_more && bytes < spec.bytes_max,
                    has_more,
                    parts,
                    bytes,
                    first_batch_bytes,
                    position: at,
                    origin,
                    ..empty
                }
            }
            // File descriptors become available again once other responses are sent.
            Err(ReadError::Storage(cause)) if cause.is_resource_exhausted() => empty,
            // The local copy was deleted during the read.
            Err(_) if self.is_remote(offset) => self.omitted_outcome(),
            Err(error) => ReadOutcome::failed(self.handle_read_error(&error, offset)),
        }
    }

    /// Reads whole batches as they are stored, with their hidden records, for the broker's own use. Any replica can
    /// be read, up to the high watermark.
    ///
    /// The first batch is the one that contains `offset`. More follow up to about `bytes_max` bytes. The result is
    /// empty if no batch can be read at the moment.
    ///
    /// # Errors
    /// Fails with `OFFSET_OUT_OF_RANGE` if the offset is not in the log, and otherwise like a fetch.
    pub async fn read_raw(&self, offset: i64, bytes_max: usize) -> Result<Vec<Batch>, ErrorCode> {
        let read = self.log.read(Offset(offset), bytes_max.max(1), self.log.high_watermark()).await;
        if read.is_err() && self.is_remote(offset) {
            return Box::pin(self.read_remote_raw(offset, bytes_max)).await;
        }
        let read = read.map_err(|error| self.handle_read_error(&error, offset))?;
        let bytes = read.into_bytes().await.map_err(|_| ErrorCode::KafkaStorageError)?;
        Batches::new(bytes).collect::<Result<_, _>>().map_err(|_| ErrorCode::CorruptMessage)
    }

    /// Decompresses a batch of this partition. See [`DecodedBatch`] for how long it may be kept.
    ///
    /// # Errors
    /// Fails if the batch is malformed.
    pub async fn decode(&self, batch: &Batch) -> Result<DecodedBatch, BatchError> {
        DecodedBatch::new(&self.store, batch).await
    }

    /// Returns the first offset that is not visible at the given isolation level.
    pub(super) fn visible_end(&self, isolation: Isolation) -> Offset {
        match isolation {
            Isolation::Uncommitted => self.log.high_watermark(),
            Isolation::Committed => self.log.last_stable_offset(),
        }
    }

    /// Returns an outcome with the partition's offsets and no records.
    pub(super) fn empty_outcome(&self) -> ReadOutcome {
        ReadOutcome {
            high_watermark: self.high_watermark(),
            last_stable_offset: self.log.last_stable_offset().0,
            log_start_offset: self.log_start_offset(),
            ..ReadOutcome::failed(ErrorCode::None)
        }
    }

    /// Returns an outcome which says that records exist but were omitted, for a read that would take too
    /// long.
    pub fn omitted_outcome(&self) -> ReadOutcome {
        ReadOutcome { is_truncated: true, ..self.empty_outcome() }
    }

    /// Records and logs a failed read at `offset`, and returns the error code for the client.
    pub(super) fn handle_read_error(&self, error: &ReadError, offset: i64) -> ErrorCode {
        match error {
            ReadError::Gone => ErrorCode::NotLeaderOrFollower,
            ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            // The disk is offline, and its records may be intact.
            ReadError::Storage(cause @ StorageError::Poisoned(_)) => storage_error_code(cause),
            // A resource shortage does not indicate corruption.
            ReadError::Storage(cause) if cause.is_resource_exhausted() => storage_error_code(cause),
            ReadError::Storage(cause) => {
                self.record_read_failure(cause, offset);
                if self.should_log_error() {
                    let logging = log_read_failure(self.log.clone(), self.id.index, offset, cause.clone());
                    reactor::spawn(Priority::Background, "log-corruption", logging).detach();
                }
                storage_error_code(cause)
            }
        }
    }

    fn diverging(&self, spec: &ReadSpec) -> Option<(i32, i64)> {
        if spec.last_fetched_epoch < 0 {
            return None;
        }
        let (epoch, end) = self.epoch_end(spec.last_fetched_epoch);
        let has_diverged = end < spec.fetch_offset || epoch < spec.last_fetched_epoch;
        (epoch >= 0 && has_diverged).then_some((epoch, end))
    }
}

/// Logs a failed read, together with the offset at which consumers can resume.
async fn log_read_failure(log: Log, index: i32, offset: i64, cause: StorageError) {
    // The lookup fails if no file descriptor is available. The message is repeated for as long as clients
    // request these records.
    let next = log.next_readable(Offset(offset)).await.ok();
    // If the transaction index is unreadable, the records themselves are intact. The cause then names the
    // range whose transaction status is unknown.
    let next = next.filter(|_| {
        cause.path().and_then(|path| path.extension()).is_none_or(|extension| extension != "txnindex")
    });
    let resume_with = next.map(|next| format!("--partition {index} --from {next}"));
    tracing::error!(partition = %log.name(), offset, %cause, resume_with, "failed to read records");
}
