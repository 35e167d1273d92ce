//! What a fetch finds in a partition.

use reactor::Priority;
use storage::types::Offset;
use storage::{Log, Origin, Read, ReadError, ReadPart, ReadPlace, StorageError};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::AbortedTransaction;

use super::{Bounds, Leadership, Partition, Role};
use crate::ids::NodeId;
use crate::shard::PartitionId;
use crate::shard::error_codes::storage_code;

/// What a fetch asks of one partition.
#[derive(Debug, Clone, Copy)]
pub struct ReadSpec {
    /// Which partition.
    pub id: PartitionId,
    /// First offset wanted.
    pub from: i64,
    /// Leader epoch that the client knows, or -1.
    pub current_leader_epoch: i32,
    /// Epoch of the last record that the client has, or -1.
    pub last_fetched_epoch: i32,
    /// Bytes wanted at most.
    pub bytes_max: usize,
    /// Who reads.
    pub reader: Origin,
    /// Whether he has a replica in his rack.
    pub near: Near,
    /// How far he reads.
    pub isolation: Isolation,
}

/// What a consumer wants to see of transactions (KIP-98).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// All below the high watermark.
    Uncommitted,
    /// What is below the last stable offset, and which of that is aborted.
    Committed,
}

impl Isolation {
    /// From the protocol's number.
    pub fn from_wire(level: i8) -> Isolation {
        if level == 1 { Isolation::Committed } else { Isolation::Uncommitted }
    }
}

/// A replica in a consumer's rack that does not lead (KIP-392).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Near {
    /// There is none, or the leader is as near.
    None,
    /// He is sent there, if that is not behind.
    On(NodeId),
    /// This one.
    Here,
}

/// What a read of one partition gave.
#[derive(Debug, Clone)]
pub struct ReadOutcome {
    /// `None` when the rest counts.
    pub error: ErrorCode,
    /// First offset that is not shown yet.
    pub high_watermark: i64,
    /// The same for who reads what is committed.
    pub last_stable_offset: i64,
    /// For him, those among the records.
    pub aborted: Box<[AbortedTransaction]>,
    /// First offset that is kept.
    pub log_start_offset: i64,
    /// Epoch and end offset where the client's log and this one part (KIP-595).
    pub diverging: Option<(i32, i64)>,
    /// The node to which the consumer is to go.
    pub nearer: Option<NodeId>,
    /// The records.
    pub parts: Vec<ReadPart>,
    /// Bytes of the records.
    pub bytes: usize,
    /// Bytes of the first batch.
    pub first_bytes: usize,
    /// Where they begin in the log.
    pub at: Option<ReadPlace>,
    /// There is more than there was room for beside other partitions.
    pub cut: bool,
}

impl ReadOutcome {
    /// Nothing but an error.
    pub fn failed(error: ErrorCode) -> ReadOutcome {
        ReadOutcome {
            error,
            high_watermark: -1,
            last_stable_offset: -1,
            aborted: Box::default(),
            log_start_offset: -1,
            diverging: None,
            nearer: None,
            parts: Vec::new(),
            bytes: 0,
            first_bytes: 0,
            at: None,
            cut: false,
        }
    }

    /// Keeps of the records only how many bytes they are, until they are read again: they lie in buffers that others want.
    pub fn let_go(&mut self) {
        if self.bytes > 0 {
            (self.parts, self.aborted) = Default::default();
        }
    }

    /// Whether there are records that were let go.
    pub fn lacks_records(&self) -> bool {
        self.bytes > 0 && self.parts.is_empty()
    }

    /// Gives the records up again: there is no room for them.
    pub fn leave_out(&mut self) {
        (self.parts, self.aborted) = Default::default();
        (self.bytes, self.at, self.cut) = (0, None, true);
    }
}

impl Partition {
    /// Reads from `spec.from` up to the high watermark.
    pub async fn read(&self, spec: &ReadSpec, bytes_max: usize) -> ReadOutcome {
        let Leadership { role, epoch } = self.leadership();
        // With the mark it has all of earlier epochs. What else is wrong with a request is for its leader to say.
        let follows =
            (spec.near, role) == (Near::Here, Role::Follower) && self.log.newest_mark() == Some(epoch);
        match self.check_epoch(spec.current_leader_epoch) {
            Err(ErrorCode::NotLeaderOrFollower) if follows => {}
            Err(code) => return ReadOutcome::failed(code),
            Ok(()) => {}
        }
        let (empty, Bounds { log_start, high_watermark, end, .. }) = (self.nothing(), self.bounds());
        let (diverging, is_outside) = (self.diverging(spec), !(log_start..=end).contains(&Offset(spec.from)));
        let may_miss =
            self.lead_is(|lead| lead.is_in_doubt.get()) && spec.from >= self.end_for(spec.isolation).0;
        // What is below a follower's start is below its leader's too; sent away, librdkafka 2.0 would stay here for five minutes.
        if may_miss || (follows && (diverging.is_some() || spec.from > end.0)) {
            return ReadOutcome::failed(ErrorCode::NotLeaderOrFollower);
        }
        if diverging.is_some() {
            return ReadOutcome { diverging, ..empty };
        }
        if is_outside {
            // In a box: it would else be part of every connection.
            let is_sure = spec.from <= end.0 || Box::pin(self.still_leads(epoch)).await;
            return ReadOutcome::failed(if is_sure {
                ErrorCode::OffsetOutOfRange
            } else {
                ErrorCode::NotLeaderOrFollower
            });
        }
        if let Near::On(node) = spec.near
            && self.lead_is(|lead| lead.sends_reader_to(node))
        {
            return ReadOutcome { nearer: Some(node), ..empty };
        }
        if spec.from >= self.end_for(spec.isolation).0 || bytes_max == 0 {
            return empty;
        }
        let log = self.log.on_behalf_of(spec.reader);
        let read = if spec.isolation == Isolation::Committed && log.has_had_transactions() {
            Box::pin(log.read_committed(Offset(spec.from), bytes_max)).await
        } else {
            log.read(Offset(spec.from), bytes_max, high_watermark).await.map(|read| (read, Vec::new()))
        };
        match read {
            Ok((Read { parts, bytes, first_bytes, at, more }, aborted)) => {
                let aborted = aborted
                    .iter()
                    .map(|one| AbortedTransaction { producer_id: one.producer, first_offset: one.first })
                    .collect();
                ReadOutcome {
                    aborted,
                    cut: more && bytes < spec.bytes_max,
                    parts,
                    bytes,
                    first_bytes,
                    at,
                    ..empty
                }
            }
            // There will be descriptors when others have their answers.
            Err(ReadError::Storage(cause)) if cause.is_shortage() => empty,
            Err(error) => ReadOutcome::failed(self.read_failed(&error, spec.from)),
        }
    }

    /// The first offset that a consumer does not see.
    pub(super) fn end_for(&self, isolation: Isolation) -> Offset {
        match isolation {
            Isolation::Uncommitted => self.log.high_watermark(),
            Isolation::Committed => self.log.last_stable_offset(),
        }
    }

    /// Its bounds, and no records.
    fn nothing(&self) -> ReadOutcome {
        ReadOutcome {
            high_watermark: self.high_watermark(),
            last_stable_offset: self.log.last_stable_offset().0,
            log_start_offset: self.log_start_offset(),
            ..ReadOutcome::failed(ErrorCode::None)
        }
    }

    /// What is said when its records would take too long: there are some.
    pub fn left_out(&self) -> ReadOutcome {
        ReadOutcome { cut: true, ..self.nothing() }
    }

    pub(super) fn read_failed(&self, error: &ReadError, offset: i64) -> ErrorCode {
        match error {
            ReadError::Gone => ErrorCode::NotLeaderOrFollower,
            ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            // The file may be sound.
            ReadError::Storage(cause) if cause.is_shortage() => storage_code(cause),
            ReadError::Storage(cause) => {
                self.note_unreadable(cause, offset);
                if self.logs_now() {
                    let logging = log_damage(self.log.clone(), self.id.index, offset, cause.clone());
                    reactor::spawn(Priority::Background, "damage", logging).detach();
                }
                storage_code(cause)
            }
        }
    }

    fn diverging(&self, spec: &ReadSpec) -> Option<(i32, i64)> {
        if spec.last_fetched_epoch < 0 {
            return None;
        }
        let (epoch, end) = self.epoch_end(spec.last_fetched_epoch);
        let parted = end < spec.from || epoch < spec.last_fetched_epoch;
        (epoch >= 0 && parted).then_some((epoch, end))
    }
}

/// Says what could not be read of a log, and where consumers can go on.
async fn log_damage(log: Log, index: i32, offset: i64, cause: StorageError) {
    // Without descriptors nobody knows. It is said again while somebody asks for these records.
    let next = log.next_readable(Offset(offset)).await.ok();
    // Then the records are sound, and the cause says how far it is not known whether they count.
    let next = next
        .filter(|_| cause.path().and_then(|path| path.extension()).is_none_or(|ending| ending != "txnindex"));
    let read_on = next.map(|next| format!("--partition {index} --from {next}"));
    tracing::error!(partition = %log.name(), offset, %cause, read_on, "read failed");
}
