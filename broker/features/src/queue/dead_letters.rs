//! Writes the dead letters of a queue, exactly once each (KIP-1191).
//!
//! 1. The owner commits a [`Transfer`], which names the source records and a producer ID and epoch.
//! 2. It appends the dead letters as one batch of that producer, until that succeeds.
//! 3. It finishes the source records and ends the transfer.
//!
//! An owner that loads a transfer repeats step 2, and the target ignores the batch if it has the first one. While
//! the target cannot be written, the records wait and the rest of the queue continues.

use std::ops::Range;
use std::rc::Rc;

use broker_config::share_config::check_dead_letter_topic;
use broker_controller::command::Mode;
use broker_controller::commands::create_topic::CreateTopic;
use broker_coordinator::producer_ids;
use broker_metadata::access::forwards::Owner;
use broker_metadata::records::access::ForwardId;
use broker_metadata::view::Access;
use broker_metrics::discards::Reason;
use broker_queue::{DeadLetter, DeadReason, DiscardCause, Transfer};
use broker_server::append::transfer;
use broker_server::context::Context;
use broker_server::forwards::Pause;
use broker_shard::PartitionId;
use broker_shard::partition::Isolation;
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use tracing::warn;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record::Record;
use wire::kafka::{ErrorCode, Uuid};

use super::dead_letter_path::Path;
use super::discards::reason_for;
use super::handle::Queue;
use super::journal::now_ms;
use super::reader::Reader;
use crate::limits::TRANSFER_RECORDS_MAX;

/// The maximum number of records of a batch that are held in decoded form.
const DECODED_OFFSETS_MAX: i64 = 8_192;
/// The size at which a transfer's batch is complete. Its first record may exceed it.
const TRANSFER_BYTES_MAX: usize = 1 << 20;
/// An upper bound for the encoding of a record or a header, apart from its contents.
const FRAMING_BYTES_MAX: usize = 32;
/// The delay before a failed transfer is retried.
const RETRY_DELAY_MS: i64 = 500;
/// The prefix of the headers that describe a dead letter.
pub(crate) const HEADER_PREFIX: &str = "__dlq.errors.";
/// The topic setting that allows dead letters.
pub(crate) const ENABLE_SETTING: &str = "errors.deadletterqueue.group.enable";

/// The reason why a transfer cannot proceed at the moment.
#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("the dead-letter topic name {0} {1}")]
    InvalidName(String, String),
    #[error("the dead-letter topic {0} does not exist")]
    MissingTopic(String),
    #[error("the dead-letter topic {0} does not have {ENABLE_SETTING}=true")]
    NotEnabled(String),
    #[error("the group reads its own dead-letter topic {0}, so it would receive them again")]
    Loop(String),
    #[error("the records have already died in the dead-letter topic {0}, so they would circulate for ever")]
    Cycle(String),
    #[error("the source records cannot be read: {0}")]
    Read(ErrorCode),
    #[error("the dead-letter topic cannot be written: {0}")]
    Append(ErrorCode),
    #[error("the disk of the dead-letter topic is full or has failed")]
    Disk,
    #[error("the owner of the forward lacks a permission; see `corelane forward list`")]
    Paused(Option<Box<Pause>>),
    #[error("the dead-letter topic has just changed")]
    Reconfigured,
    #[error("the queue has closed")]
    Closed,
}

/// The dead letters of one transfer.
struct DeadBatch {
    /// The encoded batch, unless it would be empty.
    bytes: Option<Bytes>,
    /// The offsets of the source records.
    sources: Vec<Range<i64>>,
    /// One reason for each record of which neither the original nor a copy will remain.
    discards: Vec<Reason>,
}

/// Transfers dead letters until none waits or an attempt fails, and schedules the next run.
pub(super) async fn transfer_all(context: Rc<Context>, queue: Rc<Queue>) {
    let mut result = Ok(());
    while result.is_ok() && queue.machine.borrow().has_dead_letters() {
        result = transfer_once(&context, &queue).await;
        reactor::yield_if_needed().await;
    }
    queue.dead_letter_pause.set(match &result {
        Err(TransferError::Paused(Some(pause))) => {
            Some(context.paused_forwards.report(&context.shard, pause))
        }
        _ => None,
    });
    let error = result.err().filter(|_| queue.check_open().is_ok()).map(|error| error.to_string());
    if let Some(cause) = error.as_ref().filter(|_| *queue.dead_letter_error.borrow() != error)
        && context.shard.log_limiter.allows()
    {
        let (group, partition) = (&queue.group, queue.partition.log.name());
        warn!(%group, %partition, %cause, "dead letters are waiting because they cannot be written");
    }
    queue.next_transfer_ms.set(if error.is_some() { now_ms() + RETRY_DELAY_MS } else { 0 });
    queue.dead_letter_error.replace(error);
    queue.update(|_| ());
}

async fn transfer_once(context: &Rc<Context>, queue: &Queue) -> Result<(), TransferError> {
    queue.check_open().map_err(|_| TransferError::Closed)?;
    let topic = queue.config().dead_letter_topic.clone();
    if let Some(topic) = &topic {
        check_owner(context, queue, topic)?;
    }
    let resumed = queue.machine.borrow().transfer().cloned();
    let (transfer, batch) = match (resumed, &topic) {
        (Some(mut transfer), _) => {
            if is_injected(InjectedBug::CopyWithoutSequence) {
                (transfer.producer_id, transfer.producer_epoch) = next_producer(context, queue)?;
            }
            // A transfer that has come from another shard may not be committed yet.
            queue.journal.commit_changes().wait().await.map_err(|_| TransferError::Closed)?;
            let batch = build_batch(context, queue, &transfer, false).await?;
            (transfer, batch)
        }
        (None, Some(topic)) => begin(context, queue, topic).await?,
        (None, None) => {
            queue.update(broker_queue::Queue::discard_dead_letters);
            return Ok(());
        }
    };
    if is_injected(InjectedBug::DoneBeforeCopy) {
        queue.update(broker_queue::Queue::complete_transfer);
    }
    let target = PartitionId { topic: Uuid(transfer.topic), index: transfer.partition };
    let appended = match batch.bytes {
        Some(bytes) => transfer::append_once(context, target, bytes).await,
        None => Ok(()),
    };
    let Err(code) = appended else {
        // Only this attempt counts, because a record can be deleted between two attempts.
        batch.discards.into_iter().for_each(|reason| queue.discards.count(reason, 1));
        queue.update(broker_queue::Queue::complete_transfer);
        return Ok(());
    };
    // If the topic was deleted or the group now names another one, the records go there.
    if topic.and_then(|name| context.shard.image().topic(&name).map(|topic| topic.id)) != Some(target.topic) {
        queue.update(broker_queue::Queue::abandon_transfer);
        return Ok(());
    }
    Err(if code == ErrorCode::KafkaStorageError { TransferError::Disk } else { TransferError::Append(code) })
}

/// Checks that the user who has named the dead-letter topic may write to it, and may read the queue's topic. The error
/// has a [`Pause`] in the second case, because the metadata does not show which topics a group consumes.
fn check_owner(context: &Context, queue: &Queue, target: &str) -> Result<(), TransferError> {
    let (image, forward) = (context.shard.image(), ForwardId::Group(queue.group.to_string()));
    // The queue's configuration can be older than the image, in which the forward may no longer exist.
    if image.forward_ends(&forward).1.name != target {
        return Err(TransferError::Reconfigured);
    }
    let Some(authority) = image.forward_owner(&forward) else { return Ok(()) };
    let owner = Owner::new(&image, &context.config.administrators, &forward, authority)
        .and_then(|owner| owner.check_topic(Access::Write, target).map(|()| owner))
        .map_err(|_| TransferError::Paused(None))?;
    let source = image.topic_by_id(&queue.partition.id.topic).ok_or(TransferError::Closed)?;
    owner
        .check_topic(Access::Read, &source.name)
        .map_err(|denial| TransferError::Paused(Some(Box::new(Pause { forward: forward.clone(), denial }))))
}

/// Chooses the records of the next transfer, builds its batch and commits it.
async fn begin(
    context: &Rc<Context>,
    queue: &Queue,
    topic: &str,
) -> Result<(Transfer, DeadBatch), TransferError> {
    let target = find_target(context, queue, topic).await?;
    let (producer_id, producer_epoch) = next_producer(context, queue)?;
    let mut transfer = Transfer {
        topic: target.topic.0,
        partition: target.index,
        producer_id,
        producer_epoch,
        sources: Vec::new(),
    };
    let batch = build_batch(context, queue, &transfer, true).await?;
    if batch.sources.is_empty() && queue.machine.borrow().has_dead_letters() {
        return Err(TransferError::Cycle(topic.to_owned()));
    }
    transfer.sources.clone_from(&batch.sources);
    queue.check_open().map_err(|_| TransferError::Closed)?;
    queue.update(|machine| machine.begin_transfer(transfer.clone()));
    if !is_injected(InjectedBug::CopyBeforeIntent) {
        queue.journal.commit().wait().await.map_err(|_| TransferError::Closed)?;
    }
    Ok((transfer, batch))
}

/// Returns the partition that receives the queue's dead letters, and creates its topic if that is enabled.
async fn find_target(context: &Context, queue: &Queue, name: &str) -> Result<PartitionId, TransferError> {
    let settings = &context.config.queue;
    let checked = context.shard.with_image(|image| {
        check_dead_letter_topic(name, image.namespaces().owner(&queue.group), settings)?;
        let is_foreign = !image.namespaces().have_same_owner(&queue.group, name);
        if is_foreign { Err("belongs to another namespace".to_owned()) } else { Ok(()) }
    });
    checked.map_err(|reason| TransferError::InvalidName(name.to_owned(), reason))?;
    if settings.creates_dead_letter_topics && !context.shard.image().has_topic(name) {
        let configs = vec![(ENABLE_SETTING.into(), Some("true".into()))];
        let command = CreateTopic {
            name: name.into(),
            partitions: -1,
            replication_factor: -1,
            configs,
            ..Default::default()
        };
        // If this fails, the topic is reported as missing.
        let _ = context.control.propose(vec![command], Mode::Apply).await;
    }
    let image = context.shard.image();
    let topic = image.topic(name).ok_or_else(|| TransferError::MissingTopic(name.to_owned()))?;
    if topic.id == queue.partition.id.topic {
        return Err(TransferError::Loop(name.to_owned()));
    }
    if !topic.config.accepts_dead_letters {
        return Err(TransferError::NotEnabled(name.to_owned()));
    }
    Ok(PartitionId { topic: topic.id, index: queue.partition.id.index % topic.partitions.len() as i32 })
}

/// Returns a producer ID and epoch that no batch has had. Each owner draws its own ID, so nothing is stored.
fn next_producer(context: &Context, queue: &Queue) -> Result<(i64, i16), TransferError> {
    let next = match queue.last_producer.get() {
        Some(last) if is_injected(InjectedBug::TransferEpochReused) => last,
        Some((id, epoch)) if epoch < i16::MAX - 1 => (id, epoch + 1),
        _ => (producer_ids::generate(&context.shard).map_err(TransferError::Append)?, 0),
    };
    queue.last_producer.set(Some(next));
    Ok(next)
}

/// Builds the dead letters of the queue's current transfer or, if `is_new`, of as many waiting records as fit
/// into one batch.
async fn build_batch(
    context: &Context,
    queue: &Queue,
    transfer: &Transfer,
    is_new: bool,
) -> Result<DeadBatch, TransferError> {
    let (source, target_name, message_bytes_max) = {
        let image = context.shard.image();
        let source = image.topic_by_id(&queue.partition.id.topic).ok_or(TransferError::Closed)?;
        let target = image.topic_by_id(&Uuid(transfer.topic));
        let target_name = target.map(|target| target.name.clone());
        (
            source.name.clone(),
            target_name,
            target.map_or(0, |target| target.config.max_message_bytes as usize),
        )
    };
    let producer = Producer { id: transfer.producer_id, epoch: transfer.producer_epoch, base_sequence: 0 };
    let mut builder = BatchBuilder::new(Codec::None).producer(producer);
    let empty_bytes = builder.size();
    let letters = queue.machine.borrow().dead_letters(TRANSFER_RECORDS_MAX.count());
    // The records may no longer match the group's filter and isolation level.
    let mut reader = Reader::new(&queue.partition, Isolation::Uncommitted, ClientKey::UNKNOWN);
    let (mut covered, mut records, mut decoded) = (Vec::<Range<i64>>::new(), Vec::new(), 0..0);
    let mut discards = Vec::new();
    for letter in letters {
        let is_deleted = letter.offset < queue.partition.log_start_offset();
        if !is_deleted && !decoded.contains(&letter.offset) {
            let read = reader.batch_at(letter.offset, 0).await.map_err(TransferError::Read)?;
            let read = read.ok_or(TransferError::Read(ErrorCode::OffsetNotAvailable))?;
            decoded = letter.offset..read.offsets().end.min(letter.offset + DECODED_OFFSETS_MAX);
            let wanted =
                read.records().skip_while(|next| next.as_ref().is_ok_and(|at| at.offset < decoded.start));
            let wanted = wanted.take_while(|next| !next.as_ref().is_ok_and(|at| at.offset >= decoded.end));
            records = wanted
                .collect::<Result<_, _>>()
                .map_err(|_| TransferError::Read(ErrorCode::CorruptMessage))?;
            reactor::yield_if_needed().await;
        }
        let record =
            records.binary_search_by_key(&letter.offset, |record| record.offset).ok().map(|at| &records[at]);
        let path = Path::of(queue, record);
        if is_new && target_name.as_ref().is_some_and(|name| path.returns_to(name)) {
            continue;
        }
        // An offset without a record was compacted away, and needs no dead letter.
        if is_deleted || record.is_some() {
            let copied = record.filter(|_| queue.config().copies_dead_records);
            let mut dead = DeadRecord::new(queue, &source, letter, copied);
            dead.description.extend(path.into_header());
            if is_deleted && record.is_none() {
                dead.omit("deleted");
            } else if empty_bytes + dead.bytes_max() > message_bytes_max
                && copied.is_some()
                // The copy is then the only one that remains, so it is written in spite of the limit.
                && !queue.partition.config().retention_consumed
            {
                dead.omit("too-large");
            }
            let is_full = builder.size() + dead.bytes_max() > message_bytes_max.min(TRANSFER_BYTES_MAX);
            if is_new && is_full && builder.record_count() > 0 {
                break;
            }
            dead.push_to(&mut builder);
            if record.is_none() {
                discards.push(Reason::Overtaken);
            } else if copied.is_none() && queue.partition.config().retention_consumed {
                discards.push(reason_for(DiscardCause::Dead(letter.reason)));
            }
        }
        match covered.last_mut() {
            Some(last) if last.end == letter.offset => last.end += 1,
            _ => covered.push(letter.offset..letter.offset + 1),
        }
    }
    let bytes = (builder.record_count() > 0).then(|| builder.build()).transpose();
    let bytes = bytes.map_err(|_| TransferError::Append(ErrorCode::InvalidRecord))?;
    Ok(DeadBatch { bytes, sources: covered, discards })
}

/// The contents of one dead letter.
struct DeadRecord<'a> {
    /// The record whose key, value and headers are copied.
    copied: Option<&'a Record>,
    /// The headers that describe the failure.
    description: Vec<(String, String)>,
}

impl<'a> DeadRecord<'a> {
    fn new(queue: &Queue, topic: &str, letter: DeadLetter, copied: Option<&'a Record>) -> Self {
        let message = match letter.reason {
            DeadReason::Rejected => "Offset rejected by client.",
            DeadReason::DeliveryLimit => "Offset delivery count exceeded the threshold.",
            DeadReason::Expired => "The record's time to live has ended.",
            DeadReason::Overflow => "The queue exceeded its length limit.",
        };
        let description = [
            ("topic", topic.to_owned()),
            ("partition", queue.partition.id.index.to_string()),
            ("offset", letter.offset.to_string()),
            ("group", queue.group.to_string()),
            ("delivery.count", letter.delivery_count.to_string()),
            ("message", message.to_owned()),
        ];
        Self {
            copied,
            description: description.map(|(name, value)| (format!("{HEADER_PREFIX}{name}"), value)).into(),
        }
    }

    /// Leaves out the original record, and says why in a header.
    fn omit(&mut self, reason: &str) {
        self.copied = None;
        self.description.push((format!("{HEADER_PREFIX}record.omitted"), reason.to_owned()));
    }

    /// Returns an upper bound for the size of the encoded record.
    fn bytes_max(&self) -> usize {
        let len = |bytes: Option<&Bytes>| bytes.map_or(0, Bytes::len);
        let copied = self.copied.map_or(0, |record| {
            let headers =
                record.headers.iter().map(|header| header.key.len() + len(header.value.as_ref()) + 10);
            len(record.key.as_ref()) + len(record.value.as_ref()) + headers.sum::<usize>()
        });
        let description = self.description.iter().map(|(name, value)| name.len() + value.len() + 10);
        FRAMING_BYTES_MAX + copied + description.sum::<usize>()
    }

    fn push_to(&self, builder: &mut BatchBuilder) {
        // A record that dies again keeps only the description of its latest failure.
        let original = self.copied.iter().flat_map(|record| record.headers.iter());
        let original: Vec<_> =
            original.filter(|header| !header.key.starts_with(HEADER_PREFIX.as_bytes())).collect();
        let names: Vec<_> = original.iter().map(|header| String::from_utf8_lossy(&header.key)).collect();
        let original =
            names.iter().zip(&original).map(|(name, header)| (name.as_ref(), header.value.as_deref()));
        let description =
            self.description.iter().map(|(name, value)| (name.as_str(), Some(value.as_bytes())));
        builder.push(&NewRecord {
            timestamp: reactor::wall_clock_ms(),
            key: self.copied.and_then(|record| record.key.as_deref()),
            value: self.copied.and_then(|record| record.value.as_deref()),
            headers: &original.chain(description).collect::<Vec<_>>(),
        });
    }
}
