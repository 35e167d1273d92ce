//! One partition as its owner sees it: leadership, bounds of what may be read, appends and their durability.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::sync::Arc;

use reactor::Priority;
use storage::producer_state::{ProducerBatch, ProducerCheck};
use storage::types::{LeaderEpoch, Offset, Timestamp};
use storage::{
    Append, Log, Origin, Read, ReadError, ReadPart, ReadPlace, StageError, StorageError, Store, Ticket,
    Weight,
};
use wire::kafka::error_code::ErrorCode;

use super::PartitionId;
use super::validate::Checked;
use crate::limits;
use crate::metadata::topic_config::TopicConfig;

/// A partition owned by this shard.
pub struct Partition {
    /// Topic id and index.
    pub id: PartitionId,
    /// The partition's log.
    pub log: Log,
    store: Store,
    config: RefCell<Arc<TopicConfig>>,
    leader_epoch: LeaderEpoch,
    /// When a failing disk was told of last.
    logged: Cell<Option<reactor::Instant>>,
    /// What could not be read last.
    unreadable: RefCell<Option<Box<Unreadable>>>,
}

/// A file that could not be read.
struct Unreadable {
    at: reactor::Instant,
    file: PathBuf,
    /// The first record that was wanted of it, or of the log.
    offset: i64,
    /// The partition was offline.
    offline: bool,
}

/// An append whose place is fixed and which is on its way to the disk.
#[derive(Debug, Clone, Copy)]
pub struct Appended {
    /// Offset of the batch's first record.
    pub base_offset: Offset,
    /// Offset of its last record.
    pub last_offset: Offset,
    /// The broker's time if the topic stamps with it, or -1; for a retry the largest timestamp of its original.
    pub append_time_ms: i64,
    /// The commit to wait for; `None` for a retry of a batch that the log has already.
    commit: Option<Ticket>,
}

impl Appended {
    /// Whether the log had the batch already.
    pub fn is_repeated(&self) -> bool {
        self.commit.is_none()
    }
}

/// Why a batch was not appended, or is not known to be durable.
#[derive(Debug, Clone)]
pub enum AppendError {
    /// This shard does not own the partition (any more).
    NotLeader,
    /// The sequence is neither the next nor one of the last five.
    OutOfOrderSequence,
    /// A newer instance of the producer has appended.
    InvalidProducerEpoch,
    /// The log has other records of this producer id under these sequences.
    OtherRecords,
    /// The producer is not known, and one of its batches before this may have been refused.
    UnknownProducer,
    /// The producer is new to the partition, and its client has no memory left to recognise its retries.
    ProducersFull,
    /// The log would need a new file for it, and the file system has few inodes left.
    FewInodes,
    /// The log did not take it.
    Stage(StageError),
    /// The log took it and could not make it durable.
    Storage(StorageError),
}

impl AppendError {
    /// The code that Kafka answers in this case.
    pub fn code(&self) -> ErrorCode {
        match self {
            AppendError::NotLeader => ErrorCode::NotLeaderOrFollower,
            AppendError::OutOfOrderSequence => ErrorCode::OutOfOrderSequenceNumber,
            AppendError::InvalidProducerEpoch => ErrorCode::InvalidProducerEpoch,
            // The one upon which Java, librdkafka and franz-go all begin anew by themselves, when they know the log's start.
            AppendError::OtherRecords | AppendError::UnknownProducer => ErrorCode::UnknownProducerId,
            // Clients give it to their users with its text. They would try again for minutes what passes when this client has
            // been silent for a while.
            AppendError::ProducersFull => ErrorCode::PolicyViolation,
            AppendError::FewInodes => ErrorCode::KafkaStorageError,
            AppendError::Stage(error) => stage_code(error),
            AppendError::Storage(error) => storage_code(error),
        }
    }

    /// Whether the log judged the batch, so that Kafka's answer names the log's start.
    pub fn is_verdict_on_the_batch(&self) -> bool {
        match self {
            AppendError::OutOfOrderSequence
            | AppendError::InvalidProducerEpoch
            | AppendError::OtherRecords
            | AppendError::UnknownProducer
            | AppendError::Stage(StageError::Invalid) => true,
            AppendError::NotLeader
            | AppendError::ProducersFull
            | AppendError::FewInodes
            | AppendError::Stage(_)
            | AppendError::Storage(_) => false,
        }
    }

    /// Whether the code does not say it all.
    pub fn has_message(&self) -> bool {
        match self {
            AppendError::NotLeader
            | AppendError::OutOfOrderSequence
            | AppendError::InvalidProducerEpoch
            | AppendError::UnknownProducer => false,
            AppendError::OtherRecords
            | AppendError::ProducersFull
            | AppendError::FewInodes
            | AppendError::Stage(_)
            | AppendError::Storage(_) => true,
        }
    }

    /// What the client is told beside the code.
    pub fn message(&self) -> Option<String> {
        match self {
            AppendError::NotLeader
            | AppendError::OutOfOrderSequence
            | AppendError::InvalidProducerEpoch
            | AppendError::UnknownProducer => None,
            AppendError::OtherRecords => Some(OTHER_RECORDS.to_owned()),
            AppendError::ProducersFull => Some(PRODUCERS_FULL.to_owned()),
            AppendError::FewInodes => Some(FEW_INODES.to_owned()),
            AppendError::Stage(StageError::NoSpace) => Some(NO_SPACE.to_owned()),
            AppendError::Stage(error) => Some(error.to_string()),
            AppendError::Storage(error) => Some(error.to_string()),
        }
    }
}

/// What the user of a producer reads that is refused.
const PRODUCERS_FULL: &str = "This client has had more idempotent producers lately than its share of producer.state.bytes lets the \
    broker remember. New ones are taken when others have been idle for a quarter of an hour; those that are known go on. Use one \
    producer for many records.";

/// What the user of a producer reads whose disk is full, also where the file system has a bound of its own.
const NO_SPACE: &str =
    "the broker's disk has less free space than its reserve, or its file system refuses writes";

/// What the user of a producer reads whose partition goes on when there are inodes again.
const FEW_INODES: &str = "they need a new file, and the broker's file system has few inodes left";

/// What the user of a producer reads that does not begin anew by itself.
const OTHER_RECORDS: &str = "The partition has other records of this producer id under the same sequence numbers: somebody else writes \
    with the same id. These records are not stored. Take a new producer id.";

fn stage_code(error: &StageError) -> ErrorCode {
    match error {
        StageError::Full | StageError::NoSpace | StageError::Poisoned | StageError::Offline => {
            ErrorCode::KafkaStorageError
        }
        StageError::Gone => ErrorCode::NotLeaderOrFollower,
        StageError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        StageError::Invalid => ErrorCode::InvalidRecord,
    }
}

/// The code that Kafka answers when storage fails.
pub fn storage_code(error: &StorageError) -> ErrorCode {
    match error {
        StorageError::Gone => ErrorCode::NotLeaderOrFollower,
        StorageError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        StorageError::Io { .. }
        | StorageError::Poisoned(_)
        | StorageError::UnknownFormat { .. }
        | StorageError::Locked { .. }
        | StorageError::NotOurs { .. }
        | StorageError::Volatile { .. }
        | StorageError::NoDirectIo(_)
        | StorageError::Corrupt { .. }
        | StorageError::UnknownLog { .. }
        | StorageError::NoSpace
        | StorageError::Offline(_) => ErrorCode::KafkaStorageError,
    }
}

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
}

/// What a read of one partition gave.
#[derive(Debug, Clone)]
pub struct ReadOutcome {
    /// `None` when the rest counts.
    pub error: ErrorCode,
    /// First offset that is not shown yet.
    pub high_watermark: i64,
    /// First offset that is kept.
    pub log_start_offset: i64,
    /// Epoch and end offset where the client's log and this one part (KIP-595).
    pub diverging: Option<(i32, i64)>,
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
            log_start_offset: -1,
            diverging: None,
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
            self.parts = Vec::new();
        }
    }

    /// Whether there are records that were let go.
    pub fn lacks_records(&self) -> bool {
        self.bytes > 0 && self.parts.is_empty()
    }

    /// Gives the records up again: there is no room for them.
    pub fn leave_out(&mut self) {
        self.parts = Vec::new();
        (self.bytes, self.at, self.cut) = (0, None, true);
    }
}

impl Partition {
    /// A partition over its log.
    pub fn new(
        id: PartitionId,
        store: Store,
        log: Log,
        config: Arc<TopicConfig>,
        leader_epoch: LeaderEpoch,
    ) -> Partition {
        let config = RefCell::new(config);
        Partition {
            id,
            log,
            store,
            config,
            leader_epoch,
            logged: Cell::new(None),
            unreadable: RefCell::new(None),
        }
    }

    /// The topic's configuration as last applied.
    pub fn config(&self) -> Arc<TopicConfig> {
        self.config.borrow().clone()
    }

    /// Takes a new configuration.
    pub fn set_config(&self, config: Arc<TopicConfig>) {
        *self.config.borrow_mut() = config;
    }

    /// The epoch under which this shard leads.
    pub fn leader_epoch(&self) -> i32 {
        self.leader_epoch.0
    }

    /// First offset that is kept.
    pub fn log_start_offset(&self) -> i64 {
        self.log.start_offset().0
    }

    /// First offset that is not shown to consumers: with one replica, everything that is on disk is committed.
    pub fn high_watermark(&self) -> i64 {
        self.log.flushed_offset().0
    }

    /// Waits for room, then fixes the offsets of a batch that came from `origin` and puts it on its way to the disk.
    pub async fn append(
        &self,
        batch: &Checked,
        origin: Origin,
        weight: Weight,
    ) -> Result<Appended, AppendError> {
        loop {
            // Checked anew after each wait: the producer may have been heard in between.
            if let Some(duplicate) = self.check_producer(batch, origin)? {
                return Ok(duplicate);
            }
            let (bytes, header) = (&batch.bytes, &batch.header);
            let append = Append { bytes, header, epoch: self.leader_epoch, origin, weight };
            match self.log.stage_as_sent(append, &batch.sent) {
                Ok(staged) => {
                    // What the request holds is charged to it until then.
                    self.log.copied(staged.ticket).await.map_err(AppendError::Storage)?;
                    return Ok(Appended {
                        base_offset: staged.base_offset,
                        last_offset: staged.last_offset,
                        append_time_ms: batch.append_time_ms,
                        commit: Some(staged.ticket),
                    });
                }
                Err(StageError::Full) => {
                    let admitted = self.store.admit_to(&self.log, batch.bytes.len(), (origin, weight)).await;
                    admitted.map_err(AppendError::Stage)?;
                }
                Err(refused) => return Err(self.refused(refused)),
            }
        }
    }

    /// Waits for room for so many bytes that are yet to be made. None where they will be refused.
    pub async fn promise(&self, bytes: usize, origin: Origin) -> Option<storage::Promise> {
        self.store.promise(&self.log, bytes, origin).await.ok()
    }

    /// The log has one refusal for want of space and of inodes.
    fn refused(&self, error: StageError) -> AppendError {
        if error == StageError::NoSpace {
            let stats = self.store.stats();
            if stats.few_inodes && !stats.no_space {
                return AppendError::FewInodes;
            }
        }
        AppendError::Stage(error)
    }

    /// The place of a batch that the log has already, `None` for one that it has not.
    fn check_producer(&self, batch: &Checked, origin: Origin) -> Result<Option<Appended>, AppendError> {
        let producer = ProducerBatch::of(&batch.header, origin);
        let producer = producer.map_err(|_| AppendError::Stage(StageError::Invalid))?;
        let Some(producer) = producer else { return Ok(None) };
        match self.log.check_producer(&producer, &batch.sent) {
            ProducerCheck::Ok => Ok(None),
            ProducerCheck::Duplicate(original) => Ok(Some(Appended {
                base_offset: original.base_offset,
                last_offset: original.last_offset,
                // Kafka 4.3 answers this whatever clock the topic has.
                append_time_ms: original.timestamp.0,
                commit: None,
            })),
            ProducerCheck::OtherRecords => Err(AppendError::OtherRecords),
            ProducerCheck::OutOfOrderSequence { .. } => Err(AppendError::OutOfOrderSequence),
            ProducerCheck::InvalidProducerEpoch { .. } => Err(AppendError::InvalidProducerEpoch),
            ProducerCheck::NoRoom => Err(AppendError::ProducersFull),
        }
    }

    /// Waits until the append is on disk; a retry waits for its original.
    pub async fn durable(&self, appended: Appended) -> Result<(), AppendError> {
        let durable = match appended.commit {
            Some(ticket) => self.log.durable(ticket).await,
            None => self.log.flushed_above(appended.last_offset).await,
        };
        durable.map_err(AppendError::Storage)
    }

    /// Whether [`Self::durable`] returns at once.
    pub fn is_durable(&self, appended: Appended) -> bool {
        self.log.flushed_offset() > appended.last_offset
    }

    /// Reads from `spec.from` up to the high watermark.
    pub async fn read(&self, spec: &ReadSpec, bytes_max: usize) -> ReadOutcome {
        if let Err(code) = self.check_epoch(spec.current_leader_epoch) {
            return ReadOutcome::failed(code);
        }
        let empty = self.nothing();
        let high_watermark = empty.high_watermark;
        if let Some(diverging) = self.diverging(spec) {
            return ReadOutcome { diverging: Some(diverging), ..empty };
        }
        if spec.from < self.log_start_offset() || spec.from > self.log.end_offset().0 {
            return ReadOutcome::failed(ErrorCode::OffsetOutOfRange);
        }
        if spec.from >= high_watermark || bytes_max == 0 {
            return empty;
        }
        let log = self.log.on_behalf_of(spec.reader);
        match log.read(Offset(spec.from), bytes_max, Offset(high_watermark)).await {
            Ok(Read { parts, bytes, first_bytes, at, more }) => {
                ReadOutcome { cut: more && bytes < spec.bytes_max, parts, bytes, first_bytes, at, ..empty }
            }
            // There will be descriptors when others have their answers.
            Err(ReadError::Storage(cause)) if cause.is_shortage() => empty,
            Err(error) => ReadOutcome::failed(self.read_failed(&error, spec.from)),
        }
    }

    /// Its bounds, and no records.
    fn nothing(&self) -> ReadOutcome {
        ReadOutcome {
            high_watermark: self.high_watermark(),
            log_start_offset: self.log_start_offset(),
            ..ReadOutcome::failed(ErrorCode::None)
        }
    }

    /// What is said when its records would take too long: there are some.
    pub fn left_out(&self) -> ReadOutcome {
        ReadOutcome { cut: true, ..self.nothing() }
    }

    /// Whether a client that knows `epoch` as the leader's may go on.
    pub fn check_epoch(&self, epoch: i32) -> Result<(), ErrorCode> {
        match epoch {
            -1 => Ok(()),
            older if older < self.leader_epoch.0 => Err(ErrorCode::FencedLeaderEpoch),
            newer if newer > self.leader_epoch.0 => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(()),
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
    let read_on = next.map(|next| format!("--partition {index} --from {next}"));
    tracing::error!(partition = %log.name(), offset, %cause, read_on, "read failed");
}

/// What `ListOffsets` asks of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// What is known without a look at records.
    Edge(Edge),
    /// The record with the largest timestamp.
    MaxTimestamp,
    /// The first record whose timestamp is this or later, in ms.
    AtOrAfter(i64),
}

/// A place that `ListOffsets` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edge {
    /// The high watermark.
    Latest,
    /// The log start offset.
    Earliest,
    /// A place that exists only with tiered storage.
    Nothing,
}

/// An offset and what belongs to it; -1 where there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// In ms, for queries by time.
    pub timestamp: i64,
    /// The offset.
    pub offset: i64,
    /// Epoch of the leader that appended the record there.
    pub leader_epoch: i32,
}

impl Found {
    /// No such record.
    pub const NOTHING: Found = Found { timestamp: -1, offset: -1, leader_epoch: -1 };
}

impl Partition {
    /// One edge of the log, as consumers see it.
    pub fn edge(&self, edge: Edge) -> Found {
        match edge {
            Edge::Latest => self.at(self.high_watermark()),
            Edge::Earliest => self.at(self.log_start_offset()),
            Edge::Nothing => Found::NOTHING,
        }
    }

    /// Answers one query of `ListOffsets`, in the turns of who asks; consumers see nothing at or above the high watermark.
    pub async fn find(&self, query: OffsetQuery, reader: Origin) -> Result<Found, ErrorCode> {
        let bound = Offset(self.high_watermark());
        let by_time = match query {
            OffsetQuery::Edge(edge) => return Ok(self.edge(edge)),
            OffsetQuery::MaxTimestamp => self.log.on_behalf_of(reader).max_timestamp(bound).await,
            OffsetQuery::AtOrAfter(time) => {
                self.log.on_behalf_of(reader).offset_for_timestamp(Timestamp(time), bound).await
            }
        };
        match by_time {
            Ok(Some(found)) => Ok(Found {
                timestamp: found.timestamp.0,
                offset: found.offset.0,
                leader_epoch: found.epoch.0,
            }),
            Ok(None) => Ok(Found::NOTHING),
            Err(error) => Err(self.read_failed(&error, self.log_start_offset())),
        }
    }

    /// The file or folder of the partition that has failed: it is offline, or could not be read lately and was not repaired since.
    pub fn failed_file(&self) -> Option<PathBuf> {
        let offline = self.log.is_offline();
        let unreadable = self.unreadable.borrow();
        let lately = unreadable.as_ref().filter(|failed| {
            // It serves again when its files are back, or are not wanted any more.
            let repaired = failed.offline && !offline || failed.offset < self.log_start_offset();
            !repaired && failed.at.elapsed() < limits::UNREADABLE_REPORTED_FOR
        });
        let file = lately.map(|failed| failed.file.clone());
        file.or_else(|| offline.then(|| self.log.folder()))
    }

    fn read_failed(&self, error: &ReadError, offset: i64) -> ErrorCode {
        match error {
            ReadError::Gone => ErrorCode::NotLeaderOrFollower,
            ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            // The file may be sound.
            ReadError::Storage(cause) if cause.is_shortage() => storage_code(cause),
            ReadError::Storage(cause) => {
                *self.unreadable.borrow_mut() = cause.path().map(|file| {
                    let (at, offline) = (reactor::now(), self.log.is_offline());
                    Box::new(Unreadable { at, file: file.to_path_buf(), offset, offline })
                });
                if self.logs_now() {
                    let logging = log_damage(self.log.clone(), self.id.index, offset, cause.clone());
                    reactor::spawn(Priority::Background, "damage", logging).detach();
                }
                storage_code(cause)
            }
        }
    }

    /// Whether it is time to say again that the disk fails: clients ask again and again.
    fn logs_now(&self) -> bool {
        let due = self.logged.get().is_none_or(|logged| logged.elapsed() >= limits::READ_FAILED_LOGGED_EVERY);
        if due {
            self.logged.set(Some(reactor::now()));
        }
        due
    }

    /// The epoch of the record there, or of the leader for the end of the log.
    fn epoch_at(&self, offset: i64) -> i32 {
        self.log.epoch_at(Offset(offset)).map_or(self.leader_epoch.0, |epoch| epoch.0)
    }

    fn at(&self, offset: i64) -> Found {
        Found { timestamp: -1, offset, leader_epoch: self.epoch_at(offset) }
    }
}

impl Partition {
    /// Moves the log start to `offset` (-1: to the high watermark) and gives the new one once it is durable.
    pub async fn delete_records(&self, offset: i64) -> Result<i64, ErrorCode> {
        let high_watermark = self.high_watermark();
        let before = if offset == -1 { high_watermark } else { offset };
        if before < 0 || before > high_watermark {
            return Err(ErrorCode::OffsetOutOfRange);
        }
        match self.log.delete_records(Offset(before)).await {
            Ok(start) => Ok(start.0),
            Err(error) => {
                if self.logs_now() {
                    tracing::error!(partition = %self.log.name(), %error, "records not deleted");
                }
                Err(storage_code(&error))
            }
        }
    }

    /// The last epoch that is not above the one asked, and the offset at which it ended; -1 for none.
    pub fn epoch_end(&self, epoch: i32) -> (i32, i64) {
        // The log knows of an epoch only from its first record on.
        if epoch == self.leader_epoch.0 {
            return (epoch, self.high_watermark());
        }
        let end = self.log.epoch_end(LeaderEpoch(epoch));
        (end.epoch.0, end.end.0.min(self.high_watermark()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_that_has_words_is_kept_until_they_are_told() {
        for error in [
            AppendError::NotLeader,
            AppendError::OutOfOrderSequence,
            AppendError::InvalidProducerEpoch,
            AppendError::OtherRecords,
            AppendError::UnknownProducer,
            AppendError::ProducersFull,
            AppendError::FewInodes,
            AppendError::Stage(StageError::Full),
            AppendError::Storage(StorageError::Gone),
        ] {
            assert_eq!(error.has_message(), error.message().is_some(), "{error:?}");
        }
    }
}
