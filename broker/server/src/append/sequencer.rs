//! The producer state with which a gateway appends the messages of its clients exactly once.
//!
//! A batch is repeated unchanged until it has a result, so its leader stores it once, even across failovers. Every
//! failure starts a new epoch: no sequence number is reused for other records, and a late copy of the failed batch
//! cannot follow its successor.

use std::cell::Cell;

use broker_coordinator::producer_ids;
use broker_shard::shard::Shard;
use bytes::Bytes;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::Producer;
use wire::kafka::record_batch::{self, Batch, BatchHeader, HEADER_LEN};
use wire::kafka::record_view::RecordViews;

/// An idempotent producer for one partition.
#[derive(Default)]
pub struct Sequencer {
    /// `None` if the next batch needs a new producer ID.
    next: Cell<Option<Producer>>,
}

impl Sequencer {
    /// Returns the producer fields for the first batch that has no result yet, or `None` if no producer ID can be
    /// generated.
    pub fn producer(&self, shard: &Shard) -> Option<Producer> {
        if self.next.get().is_none() {
            let id = producer_ids::generate(shard).ok()?;
            self.next.set(Some(Producer { id, epoch: 0, base_sequence: 0 }));
        }
        self.next.get()
    }

    /// Records that the batch with `header` was stored.
    pub fn advance(&self, header: &BatchHeader) {
        self.next.set(Some(successor(header)));
    }

    /// Records that a batch has failed, with the Kafka error code if there is one.
    pub fn fail(&self, code: Option<i16>) {
        let usable = self.next.get().filter(|_| code != Some(ErrorCode::InvalidProducerEpoch.code()));
        self.next.set(usable.and_then(|producer| {
            Some(Producer { epoch: producer.epoch.checked_add(1)?, base_sequence: 0, ..producer })
        }));
    }

    /// Makes the next batch use a new producer ID.
    pub fn reset(&self) {
        self.next.set(None);
    }
}

/// Returns the producer fields of the batch that follows the one with `header`.
pub fn successor(header: &BatchHeader) -> Producer {
    let base_sequence = header.last_sequence().wrapping_add(1).max(0);
    Producer { id: header.producer_id, epoch: header.producer_epoch, base_sequence }
}

/// Returns whether a batch that has failed with `code` should be repeated unchanged. It may have been stored.
pub fn is_transient(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::NotLeaderOrFollower
            | ErrorCode::LeaderNotAvailable
            | ErrorCode::OffsetNotAvailable
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::NotEnoughReplicasAfterAppend
            | ErrorCode::RequestTimedOut
            | ErrorCode::KafkaStorageError
            | ErrorCode::CoordinatorNotAvailable
    )
}

/// Returns whether the leader has lost track of the producer, and has therefore not stored the batch.
pub fn is_producer_error(code: i16) -> bool {
    matches!(
        ErrorCode::from_code(code),
        Some(
            ErrorCode::OutOfOrderSequenceNumber
                | ErrorCode::UnknownProducerId
                | ErrorCode::InvalidProducerEpoch
        )
    )
}

/// Returns a batch with the first `count` records of the uncompressed `batch`, and other producer fields.
pub fn prefix_of(batch: &Batch, count: u32, producer: Producer) -> Batch {
    let mut header = BatchHeader {
        size: HEADER_LEN,
        record_count: count as i32,
        last_offset_delta: count as i32 - 1,
        max_timestamp: batch.header.base_timestamp,
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        base_sequence: producer.base_sequence,
        ..batch.header
    };
    for record in RecordViews::new(&batch.header, &batch.bytes[HEADER_LEN..]).flatten().take(count as usize) {
        header.size += record.encoded.len();
        header.max_timestamp = header.max_timestamp.max(record.timestamp);
    }
    let mut bytes = [&header.to_bytes(), &batch.bytes[HEADER_LEN..header.size]].concat();
    record_batch::set_crc(&mut bytes);
    Batch { header, bytes: Bytes::from(bytes) }
}
