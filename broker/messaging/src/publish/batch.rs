//! The messages that an outbox sends in one call, and the senders that wait for them.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::QueueDefinition;
use reactor::Instant;
use reactor::resource::ClientKey;
use smallvec::SmallVec;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{self, Batch, HEADER_LEN};
use wire::kafka::record_view::{RecordView, RecordViews};
use wire::kafka::reserved_headers::DUPLICATE_ID;

use super::confirms::{Confirms, Outcome};
use super::fences::Stamp;
use crate::Message;
use crate::limits::{COPIED_HEADERS_BYTES_MAX, COPY_OVERHEAD_BYTES};

/// A message for many queues. It is copied into each batch only when that batch is sent.
pub(super) struct SharedMessage {
    message: Message,
    timestamp_ms: i64,
}

/// One copy of a message, on its way into a batch.
pub(super) struct Entry<'a> {
    pub(super) message: &'a Message,
    /// The shared form of `message`, if the batch should refer to it instead of copying it.
    pub(super) shared: Option<&'a Rc<SharedMessage>>,
    pub(super) queue: &'a Arc<QueueDefinition>,
    pub(super) timestamp_ms: i64,
    pub(super) client: ClientKey,
    pub(super) confirms: &'a Rc<Confirms>,
    /// The number of the message in `confirms`.
    pub(super) number: u64,
    pub(super) charged_bytes: usize,
}

/// A batch that has not been sent yet.
pub(super) struct PendingBatch {
    pub(super) records: Records,
    pub(super) claims: Claims,
    /// The client of the first message, to which the host charges the append.
    pub(super) client: ClientKey,
    pub(super) created: Instant,
}

/// The contents of a batch.
pub(super) struct Records {
    pub(super) queue: Arc<QueueDefinition>,
    builder: BatchBuilder,
    /// The messages that follow the records in `builder`.
    shared: Vec<Rc<SharedMessage>>,
    /// An upper bound on the size of their records.
    shared_bytes: usize,
    /// Whether any message must be committed before it is confirmed, even by an asynchronous queue.
    pub(super) needs_commit: bool,
    /// Whether any message has a duplicate ID.
    pub(super) has_ids: bool,
}

/// The senders of the messages in a batch, in the order of the records.
#[derive(Default)]
pub(super) struct Claims(SmallVec<[Claim; 1]>);

/// Consecutive messages of one sender.
struct Claim {
    confirms: Rc<Confirms>,
    numbers: Range<u64>,
    charged_bytes: usize,
    /// See [`Confirms::waiting_connection`].
    waiting_connection: Option<u64>,
    /// See [`Confirms::ignores_temporary_queues`].
    ignores_temporary_queues: bool,
}

impl SharedMessage {
    pub(super) fn new(message: &Message, timestamp_ms: i64) -> Rc<Self> {
        Rc::new(Self { message: message.detached(), timestamp_ms })
    }
}

impl PendingBatch {
    /// Creates an empty batch for `first`, with room for at least `expected_bytes`.
    pub(super) fn new(first: &Entry<'_>, expected_bytes: usize) -> Self {
        let first_bytes =
            HEADER_LEN + COPY_OVERHEAD_BYTES + first.message.bytes() + first.message.properties.len();
        let capacity = if first.shared.is_some() { 0 } else { first_bytes.max(expected_bytes) };
        let records = Records { needs_commit: false, ..Records::new(first.queue, capacity) };
        Self { records, claims: Claims::default(), client: first.client, created: reactor::now() }
    }

    /// Returns whether the batch is certain to stay within `bytes_max` with another message.
    pub(super) fn has_room(&self, message: &Message, bytes_max: usize) -> bool {
        self.records.builder.size() + self.records.shared_bytes + record_bytes_max(message) <= bytes_max
    }

    pub(super) fn push(&mut self, entry: &Entry<'_>) {
        let records = &mut self.records;
        records.needs_commit |= entry.confirms.needs_commit() || entry.queue.rule.is_some();
        records.has_ids |= entry.message.duplicate_id.is_some();
        if entry.shared.is_none() && records.shared.is_empty() {
            entry.message.push_to(&mut records.builder, entry.queue, entry.timestamp_ms);
        } else {
            let shared = entry.shared.cloned();
            records
                .shared
                .push(shared.unwrap_or_else(|| SharedMessage::new(entry.message, entry.timestamp_ms)));
            records.shared_bytes += record_bytes_max(entry.message);
        }
        entry.confirms.charge(entry.charged_bytes);
        let waiting_connection = entry.confirms.waiting_connection.get();
        let ignores_temporary_queues = entry.confirms.ignores_temporary_queues.get();
        match self.claims.0.last_mut() {
            Some(last)
                if Rc::ptr_eq(&last.confirms, entry.confirms)
                    && (last.numbers.end, last.waiting_connection) == (entry.number, waiting_connection)
                    && last.ignores_temporary_queues == ignores_temporary_queues =>
            {
                last.numbers.end += 1;
                last.charged_bytes += entry.charged_bytes;
            }
            _ => self.claims.0.push(Claim {
                confirms: Rc::clone(entry.confirms),
                numbers: entry.number..entry.number + 1,
                charged_bytes: entry.charged_bytes,
                waiting_connection,
                ignores_temporary_queues,
            }),
        }
    }
}

impl Records {
    /// Returns an empty batch for a queue.
    fn new(queue: &Arc<QueueDefinition>, capacity: usize) -> Self {
        let builder = BatchBuilder::new_in(Vec::with_capacity(capacity), Codec::None);
        Self {
            queue: Arc::clone(queue),
            builder,
            shared: Vec::new(),
            shared_bytes: 0,
            needs_commit: true,
            has_ids: false,
        }
    }

    /// Returns the memory that [`Self::build`] needs for shared messages.
    pub(super) fn expansion_bytes(&self) -> usize {
        self.shared.iter().map(|shared| COPY_OVERHEAD_BYTES + shared.message.bytes()).sum()
    }

    pub(super) fn build(mut self, producer: Producer) -> Option<Batch> {
        for shared in &self.shared {
            shared.message.push_to(&mut self.builder, &self.queue, shared.timestamp_ms);
        }
        record_batch::single_batch(&self.builder.producer(producer).build().ok()?).ok()
    }
}

impl Claims {
    /// Returns whether a sender may add to the batch. An ordered sender shares no batch, so that its own can be failed.
    pub(super) fn admits(&self, sender: &Rc<Confirms>) -> bool {
        if sender.is_ordered.get() || self.ordered_sender().is_some() {
            return self.0.iter().all(|claim| Rc::ptr_eq(&claim.confirms, sender));
        }
        true
    }

    /// Returns the sender of the whole batch, if it is ordered.
    pub(super) fn ordered_sender(&self) -> Option<&Confirms> {
        let first = &self.0.first()?.confirms;
        (first.is_ordered.get() && self.0.iter().all(|claim| Rc::ptr_eq(&claim.confirms, first)))
            .then_some(first)
    }

    /// Returns the distinct stamps of the senders.
    pub(super) fn stamps(&self) -> Vec<Stamp> {
        let mut stamps: Vec<_> = self.0.iter().filter_map(|claim| claim.confirms.stamp.get()).collect();
        stamps.sort_unstable();
        stamps.dedup();
        stamps
    }

    /// Divides a batch between the senders whose stamps are below `pivot` and the others. Each keeps its order.
    pub(super) fn split(
        self,
        batch: &Batch,
        pivot: Stamp,
        queue: &Arc<QueueDefinition>,
    ) -> [(Records, Self); 2] {
        let mut halves = [(); 2].map(|()| (Records::new(queue, 0), Self::default()));
        let mut views = records_of(batch);
        for claim in self.0 {
            let (records, claims) = &mut halves[usize::from(claim.confirms.stamp.get() >= Some(pivot))];
            for (_, view) in claim.numbers.clone().zip(&mut views) {
                let headers: Vec<_> = view
                    .headers()
                    .filter_map(|(name, value)| Some((str::from_utf8(name).ok()?, value)))
                    .collect();
                let RecordView { timestamp, key, value, .. } = view;
                records.has_ids |= headers.iter().any(|(name, _)| *name == DUPLICATE_ID);
                records.builder.push(&NewRecord { timestamp, key, value, headers: &headers });
            }
            claims.0.push(claim);
        }
        halves
    }

    /// Returns the connections that wait for the batch without a time limit. They can occur several times.
    pub(super) fn waiting_connections(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter_map(|claim| claim.waiting_connection)
    }

    pub(super) fn charged_bytes(&self) -> usize {
        self.0.iter().map(|claim| claim.charged_bytes).sum()
    }

    /// Reports that the first `stored` messages are stored, and that the others have the outcome `rest`. Returns the
    /// number of those whose senders do not learn of it, because they have no confirms or the queue `is_temporary`.
    pub(super) fn resolve(self, stored: u32, rest: Outcome, is_temporary: bool) -> u64 {
        let (mut stored, mut ignored) = (u64::from(stored), 0);
        for Claim { confirms, numbers, waiting_connection, ignores_temporary_queues, .. } in &self.0 {
            let middle = numbers.end.min(numbers.start + stored);
            stored -= middle - numbers.start;
            confirms.resolve(numbers.start..middle, Outcome::Stored);
            let is_ignored = is_temporary && *ignores_temporary_queues;
            ignored += if is_ignored || waiting_connection.is_some() { numbers.end - middle } else { 0 };
            confirms.resolve(middle..numbers.end, if is_ignored { Outcome::Stored } else { rest });
        }
        // Releasing afterwards lets one confirm cover several claims.
        for claim in self.0 {
            claim.confirms.release(claim.charged_bytes);
        }
        ignored
    }
}

/// Returns the records of a batch that [`Records::build`] has built.
pub(super) fn records_of(batch: &Batch) -> impl Iterator<Item = RecordView<'_>> {
    RecordViews::new(&batch.header, &batch.bytes[HEADER_LEN..]).flatten()
}

/// Returns the size of a batch that has only this message, if that exceeds `bytes_max`.
pub(super) fn excessive_size(message: &Message, queue: &QueueDefinition, bytes_max: usize) -> Option<usize> {
    if HEADER_LEN + record_bytes_max(message) <= bytes_max {
        return None;
    }
    let mut builder = BatchBuilder::new(Codec::None);
    message.push_to(&mut builder, queue, 0);
    Some(builder.size()).filter(|bytes| *bytes > bytes_max)
}

/// Returns an upper bound on the size of a message's record, whose key and headers repeat parts of its properties.
pub(super) fn record_bytes_max(message: &Message) -> usize {
    let has_headers = message.properties().headers.is_some_and(|headers| !headers.is_empty());
    let copies_bytes = if has_headers { COPIED_HEADERS_BYTES_MAX + 1024 } else { 0 };
    COPY_OVERHEAD_BYTES + message.bytes() + message.properties.len() + copies_bytes
}
