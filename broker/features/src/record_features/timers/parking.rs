//! Moves half messages that stay undecided to their topic's [parking topic](parking_topic), as dead letters
//! and exactly once each.
//!
//! 1. The leader appends a [`Mark::Parking`] for each, which names a producer ID and epoch. It competes with commits
//!    and rollbacks like any decision, so no half message is both delivered and parked.
//! 2. Once those records are committed, it appends the copies as one batch of that producer, until that succeeds.
//! 3. It appends a [`Mark::Parked`] for each, after which retention may delete the originals.
//!
//! A partition parks one batch at a time. A new leader repeats step 2, and the target ignores the batch if it has the
//! first one. A copy keeps its `x-half` header, so a redrive makes it a half message again.
//!
//! An [abandoned](Decision::Abandon) half message is rolled back when it would be parked.

use std::rc::Rc;
use std::time::Duration;

use broker_config::topic_config::DURABILITY;
use broker_controller::command::Mode;
use broker_controller::commands::create_topic::CreateTopic;
use broker_coordinator::producer_ids;
use broker_metadata::topic_name::parking_topic;
use broker_metrics::discards::Reason;
use broker_server::append::transfer;
use broker_server::append::{local, record_append_metrics};
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::batch_codec::{self, RECORDS_PER_YIELD};
use broker_shard::error_codes::AppendError;
use broker_shard::partition::Leadership;
use bytes::Bytes;
use reactor::YieldBudget;
use reactor::resource::ClientKey;
use tracing::warn;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::hidden::{Decision, MARK_HEADER, Mark};
use wire::kafka::record_batch::{Attributes, BatchError, BatchHeader, TimestampType};
use wire::kafka::record_view::{HeaderView, RecordHead, write_record};
use wire::kafka::reserved_headers::HALF;
use wire::kafka::{ErrorCode, Str};

use super::delivery::new_header;
use super::leader::{DecisionLock, Outcome};
use super::marking::apply_marks;
use super::metrics::BatchCounts;
use super::records::{StoredRecord, read_record, read_records};
use super::{ReplicaTimers, Status};
use crate::Features;
use crate::queue::dead_letters::{ENABLE_SETTING, HEADER_PREFIX};

/// The size of the half messages in one batch, unless a single one is larger.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The `__dlq.errors.message` of a parked half message.
const MESSAGE: &str = "The half message stayed undecided.";
/// The settings of a new parking topic. They are explicit so that no default deletes a parked half message.
const SETTINGS: [(&str, &str); 6] = [
    (ENABLE_SETTING, "true"),
    (DURABILITY, "fsync"),
    ("cleanup.policy", "delete"),
    ("retention.ms", "-1"),
    ("retention.bytes", "-1"),
    ("retention.consumed", "false"),
];

/// The producer ID and epoch that identify one batch of copies.
#[derive(Clone, Copy)]
pub(super) struct Producer {
    id: i64,
    epoch: i16,
}

/// The reason why half messages cannot be parked at the moment.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParkError {
    #[error("the topic {0} cannot be created: {1}")]
    Create(String, String),
    #[error("the topic {0} must have {ENABLE_SETTING}=true, be writable, and be in the same namespace")]
    Unsuitable(String),
    #[error("the parking topic cannot be written: {0}")]
    Write(ErrorCode),
    #[error("earlier half messages are waiting for the parking topic")]
    Stalled,
    #[error("their transaction is still open")]
    OpenTransaction,
    #[error("their partition cannot be read or written: {0}")]
    Partition(ErrorCode),
    #[error(transparent)]
    Batch(#[from] BatchError),
}

/// The partition that receives the copies, and the name of the topic that they come from.
struct Route {
    target: PartitionId,
    source: Str,
}

impl From<AppendError> for ParkError {
    fn from(error: AppendError) -> Self {
        Self::Partition(error.code())
    }
}

impl Producer {
    /// Returns a producer that no batch has had. Reusing the ID of the `last` one saves memory in the target.
    fn after(context: &Context, last: Option<Self>) -> Result<Self, ParkError> {
        match last {
            Some(Self { id, epoch }) if epoch < i16::MAX - 1 => Ok(Self { id, epoch: epoch + 1 }),
            _ => Ok(Self { id: producer_ids::generate(&context.shard).map_err(ParkError::Write)?, epoch: 0 }),
        }
    }

    fn encode(self) -> Vec<u8> {
        [&self.id.to_be_bytes()[..], &self.epoch.to_be_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, epoch) = bytes.split_first_chunk()?;
        Some(Self { id: i64::from_be_bytes(*id), epoch: i16::from_be_bytes(epoch.try_into().ok()?) })
    }
}

impl ReplicaTimers {
    /// Performs step 1 for the first half messages at the ascending offsets `wanted`, which were open under
    /// `leadership`. Returns the offset up to which all are parked or decided, or `None` if the caller should try
    /// again shortly.
    pub(super) async fn begin_parking(
        &self,
        features: &Features,
        leadership: Leadership,
        wanted: &[i64],
        last_producer: &mut Option<Producer>,
    ) -> Result<Option<i64>, ParkError> {
        let context = &features.context;
        // This comes first, because it needs no parking topic.
        if wanted.iter().any(|offset| self.is_abandoned(*offset)) {
            return self.roll_back_abandoned(context, leadership, wanted).await;
        }
        if self.is_parking() {
            return if self.is_parking_stalled.get() { Err(ParkError::Stalled) } else { Ok(None) };
        }
        // The marks would fit into the disk's reserve, but not the copies.
        if context.shard.store.is_full() {
            return Err(ParkError::Write(ErrorCode::KafkaStorageError));
        }
        let permit = features.timers.parking_permits.0.acquire(1).await;
        self.route(context).await?;
        let mut offsets = self.choose_batch(wanted).await?;
        drop(permit);
        let (last_offset, lock) = (offsets.last().copied(), self.lock().await);
        let has_abandoned = offsets.iter().any(|offset| self.is_abandoned(*offset));
        if lock.leadership != leadership || !self.is_up_to_date() || self.is_parking() || has_abandoned {
            return Ok(None);
        }
        offsets.retain(|offset| {
            self.staged_outcome(*offset).is_none() && self.state.borrow().status(*offset) == Status::Undecided
        });
        if !offsets.is_empty() {
            let producer = Producer::after(context, *last_producer)?;
            *last_producer = Some(producer);
            let mark = |target| Mark::Parking { target };
            self.append_marks(context, lock, &offsets, mark, &producer.encode()).await?;
        }
        Ok(last_offset)
    }

    /// Performs steps 2 and 3 whenever this replica is the leader.
    pub(super) async fn complete_parking(&self, features: &Rc<Features>) {
        loop {
            let parking = self.state.borrow().parking();
            let Some((offsets, mark_offset)) =
                parking.filter(|_| self.is_up_to_date() && !self.has_staged_parking())
            else {
                self.is_parking_stalled.set(false);
                self.changed.notified().await;
                continue;
            };
            // Boxed to keep the task small for partitions without half messages.
            if let Err(cause) = Box::pin(self.copy_batch(features, &offsets, mark_offset)).await {
                if !self.is_parking_stalled.replace(true) {
                    self.report_parking_failure(&features.context, &cause);
                }
                reactor::sleep(RETRY_DELAY).await;
            }
        }
    }

    pub(super) fn report_parking_failure(&self, context: &Context, cause: &ParkError) {
        if self.is_leader() && context.shard.log_limiter.allows() {
            warn!(partition = %self.partition.log.name(), %cause, "cannot park undecided half messages; retrying");
        }
    }

    /// Returns whether the last command about a half message, replayed or not, has abandoned it.
    pub(super) fn is_abandoned(&self, offset: i64) -> bool {
        self.staged_outcome(offset).map_or_else(
            || self.state.borrow().status(offset) == Status::Abandoned,
            |outcome| outcome == Outcome::Decided(Decision::Abandon),
        )
    }

    /// Rolls back the abandoned half messages among `wanted`. The result is that of [`Self::begin_parking`].
    async fn roll_back_abandoned(
        &self,
        context: &Context,
        leadership: Leadership,
        wanted: &[i64],
    ) -> Result<Option<i64>, ParkError> {
        let lock = self.lock().await;
        // A half message has only one staged outcome at a time.
        let is_ready = |offset: &i64| self.staged_outcome(*offset).is_none() && self.is_abandoned(*offset);
        let offsets: Vec<i64> = wanted.iter().copied().filter(is_ready).collect();
        if lock.leadership != leadership || !self.is_up_to_date() || offsets.is_empty() {
            return Ok(None);
        }
        let mark = |target| Mark::Command { decision: Decision::Rollback, target };
        self.append_marks(context, lock, &offsets, mark, &[]).await?;
        context.shard.count_discards(Reason::Canceled, self.partition.id.topic, offsets.len() as u64);
        Ok(wanted
            .iter()
            .zip(&offsets)
            .take_while(|(wanted, done)| wanted == done)
            .last()
            .map(|(last, _)| *last))
    }

    fn is_parking(&self) -> bool {
        self.has_staged_parking() || self.state.borrow().parking().is_some()
    }

    /// Returns the longest prefix of `wanted` that can be parked as one batch, and fails if that is empty.
    async fn choose_batch(&self, wanted: &[i64]) -> Result<Vec<i64>, ParkError> {
        let is_final = |offset: &i64| !self.state.borrow().is_in_open_transaction(*offset);
        let mut offsets: Vec<i64> = wanted.iter().copied().take_while(is_final).collect();
        if offsets.is_empty() {
            return Err(ParkError::OpenTransaction);
        }
        let mut read = read_records(&self.partition, &offsets, BATCH_BYTES_MAX).await;
        if read.bytes > BATCH_BYTES_MAX && read.records.len() > 1 {
            read.records.pop();
        }
        let count = read
            .records
            .iter()
            .zip(&offsets)
            .take_while(|(record, offset)| record.offset == **offset)
            .count();
        if count == 0 {
            return Err(ParkError::Partition(
                read.failed.first().map_or(ErrorCode::CorruptMessage, |(_, code)| *code),
            ));
        }
        offsets.truncate(count);
        Ok(offsets)
    }

    /// Copies the half messages at `offsets` with the producer that the record at `mark_offset` names.
    async fn copy_batch(
        &self,
        features: &Rc<Features>,
        offsets: &[i64],
        mark_offset: i64,
    ) -> Result<(), ParkError> {
        let context = &features.context;
        let (partition, leadership) = (&self.partition, self.partition.leadership());
        let permit = features.timers.parking_permits.0.acquire(1).await;
        let Route { target, source } = self.route(context).await?;
        let mark = read_record(partition, mark_offset).await.map_err(ParkError::Partition)?;
        // The record is missing only if an operator has had its corrupt batch skipped.
        let producer = mark.and_then(|mark| Producer::decode(mark.view().value?));
        let producer = producer.map_or_else(|| Producer::after(context, None), Ok)?;
        let read = read_records(partition, offsets, usize::MAX).await;
        if let Some((_, code)) = read.failed.first() {
            return Err(ParkError::Partition(*code));
        }
        if partition.leadership() != leadership {
            return Err(AppendError::NotLeader.into());
        }
        self.drop_missing(context, &read.missing);
        let records = read.records.len();
        if records > 0 {
            let batch = build_dead_letters(&source, partition.id.index, &read.records, producer).await?;
            transfer::append_once(context, target, batch).await.map_err(ParkError::Write)?;
        }
        drop((read, permit));
        let lock = self.lock().await;
        if lock.leadership != leadership {
            return Err(AppendError::NotLeader.into());
        }
        self.append_marks(context, lock, offsets, |target| Mark::Parked { target }, &[]).await?;
        context.shard.metrics.half_parked.add(records as u64);
        if context.shard.log_limiter.allows() {
            let (partition, topic) = (partition.log.name(), parking_topic(&source));
            warn!(%partition, records, %topic, "parked half messages that stayed undecided");
        }
        Ok(())
    }

    /// Appends a hidden record with `value` for each half message at `offsets`.
    async fn append_marks(
        &self,
        context: &Context,
        lock: DecisionLock<'_>,
        offsets: &[i64],
        mark: fn(i64) -> Mark,
        value: &[u8],
    ) -> Result<(), ParkError> {
        let (mut builder, timestamp) = (BatchBuilder::new(Codec::None), reactor::wall_clock_ms());
        for _ in offsets {
            builder.push(&NewRecord { timestamp, value: Some(value), ..NewRecord::default() });
        }
        let batch = transfer::prepare(context, &self.partition.config(), builder.build()?).await;
        let batch = batch.map_err(|rejection| ParkError::Partition(rejection.code))?;
        let marks = (0..).zip(offsets.iter().copied().map(mark)).collect();
        let batch = apply_marks(&self.partition, &batch, marks, &mut BatchCounts::default()).await?;
        let options = local::options(batch.bytes.len(), ClientKey::UNKNOWN);
        let outcome = |offset: i64| match mark(offset) {
            Mark::Command { decision, .. } => Outcome::Decided(decision),
            _ => Outcome::Parked,
        };
        let outcomes = offsets.iter().map(|offset| (*offset, outcome(*offset))).collect();
        let appended = lock.append(&context.shard, &batch, options, outcomes).await?;
        record_append_metrics(context, &self.partition, &batch, appended);
        Ok(())
    }

    /// Finds the parking topic, and creates it if it is missing.
    async fn route(&self, context: &Context) -> Result<Route, ParkError> {
        let image = context.shard.image();
        let source = image.topic_by_id(&self.partition.id.topic).ok_or(AppendError::NotLeader)?;
        let (name, mut failure) = (parking_topic(&source.name), None);
        if !image.namespaces().have_same_owner(&source.name, &name) {
            return Err(ParkError::Unsuitable(name));
        }
        if !image.has_topic(&name) {
            let replicas = source.partitions.first().map_or(1, |first| first.replicas.len());
            // If the source waits for further nodes, the default makes the parking topic grow with it.
            let grows = usize::from(source.wanted_replicas) > replicas
                && context.config.log.default_replication_factor > replicas as i16;
            let factor = if grows { -1 } else { replicas.min(image.assignable_nodes().count()) as i16 };
            let command = CreateTopic {
                name: name.as_str().into(),
                partitions: 1,
                allows_similar_name: true,
                replication_factor: factor,
                configs: SETTINGS.map(|(name, value)| (name.into(), Some(value.into()))).into(),
                ..Default::default()
            };
            let outcomes = context.control.propose(vec![command], Mode::Apply).await;
            failure = outcomes.map_or_else(Some, |outcomes| outcomes.into_iter().find_map(Result::err));
        }
        let latest = context.shard.image();
        let Some(topic) = latest.topic(&name) else {
            let cause =
                failure.map_or_else(|| "this node's metadata is stale".to_owned(), |error| error.to_string());
            return Err(ParkError::Create(name, cause));
        };
        if !topic.config.accepts_dead_letters || topic.config.is_mirror() {
            return Err(ParkError::Unsuitable(name));
        }
        if topic.partitions.first().is_none_or(|first| first.leader.is_none()) {
            return Err(ParkError::Write(ErrorCode::LeaderNotAvailable));
        }
        // A repetition must reach the same partition, even if an operator has added others.
        Ok(Route { target: PartitionId { topic: topic.id, index: 0 }, source: source.name.clone() })
    }
}

/// Builds a batch with a dead letter for each half message, in the codec of the first.
async fn build_dead_letters(
    topic: &str,
    partition: i32,
    halves: &[StoredRecord],
    producer: Producer,
) -> Result<Bytes, BatchError> {
    let names =
        ["topic", "partition", "offset", "group", "message"].map(|name| format!("{HEADER_PREFIX}{name}"));
    let mut buffer = batch_codec::batch_buffer(halves.iter().map(StoredRecord::size).sum());
    let (partition, mut budget) = (partition.to_string(), YieldBudget::every(RECORDS_PER_YIELD));
    for (offset_delta, half) in (0..).zip(halves) {
        let (record, offset) = (half.view(), half.offset.to_string());
        let group = record.header(HALF).unwrap_or_default();
        let values = [topic.as_bytes(), partition.as_bytes(), offset.as_bytes(), group, MESSAGE.as_bytes()];
        let description = names.iter().map(String::as_bytes).zip(values.map(Some));
        let is_kept = |(name, _): &HeaderView<'_>| {
            *name != MARK_HEADER.as_bytes() && !name.starts_with(HEADER_PREFIX.as_bytes())
        };
        let head = RecordHead { offset_delta, ..RecordHead::default() };
        write_record(
            &mut buffer,
            head,
            record.key,
            record.value,
            record.headers().filter(is_kept).chain(description),
        );
        budget.step().await;
    }
    let codec = halves.first().map_or(Ok(Codec::None), |first| first.header.codec())?;
    let header = BatchHeader {
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        base_sequence: 0,
        ..new_header(Attributes::new(codec, TimestampType::CreateTime), halves.len() as i32)
    };
    Ok(batch_codec::encode(header, buffer).await?.bytes)
}
