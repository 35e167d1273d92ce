//! The format of an object: the record batches of an offset range, as the log stores them, followed by a footer.
//!
//! The footer divides the batches into *blocks*, which are the unit of reads and of caching. A block has its own
//! checksum, because the CRC of a batch covers neither its offset nor its leader epoch. The manifest has the
//! checksum of the footer, so a reader also detects an intact object that is stored under the wrong key.

use std::collections::BTreeSet;

use bytes::Bytes;
use wire::kafka::record_batch::{BatchError, BatchHeader, NO_TIMESTAMP};

use crate::encoding::{Stored, seal, stored_fields, unseal};
use crate::error::BucketError;
use crate::limits::BLOCK_BYTES_MAX;

/// The description of an object in a manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectEntry {
    /// The key, relative to the bucket's URL.
    pub key: String,
    /// The first offset that the object covers. Its first batch may start before or after it.
    pub start: i64,
    /// The offset after the last one that the object covers.
    pub end: i64,
    /// The size of the object, including its footer.
    pub bytes: u64,
    /// The size of the footer.
    pub footer_bytes: u32,
    /// The CRC-32C of the footer's contents.
    pub footer_crc: u32,
    /// The largest timestamp of a batch in milliseconds, or -1.
    pub max_timestamp: i64,
}
stored_fields!(ObjectEntry: key, start, end, bytes, footer_bytes, footer_crc, max_timestamp);

/// Consecutive whole batches of an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Block {
    /// The offset after the last batch.
    pub end: i64,
    /// The position of the first byte in the object.
    pub position: u64,
    /// The size of the batches.
    pub bytes: u32,
    /// The CRC-32C of the batches.
    pub crc: u32,
    /// The largest timestamp of a batch in milliseconds, or -1.
    pub max_timestamp: i64,
    /// Whether a batch is flagged or empty, so that the block must be filtered for consumers.
    pub is_flagged: bool,
}
stored_fields!(Block: end, position, bytes, crc, max_timestamp, is_flagged);

/// An aborted transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Aborted {
    /// The offset of the transaction's first record.
    pub first_offset: i64,
    /// The offset of the transaction's marker, or `i64::MAX` if it has none.
    pub marker_offset: i64,
    /// The producer ID.
    pub producer_id: i64,
}
stored_fields!(Aborted: first_offset, marker_offset, producer_id);

/// The first known offset of a leader epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EpochStart {
    /// The leader epoch.
    pub epoch: i32,
    /// The base offset of the first batch with this epoch.
    pub offset: i64,
}
stored_fields!(EpochStart: epoch, offset);

/// The index of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Footer {
    /// The blocks, in offset order.
    pub blocks: Vec<Block>,
    /// The aborted transactions that overlap the object, ordered by their first offsets.
    pub aborted: Vec<Aborted>,
    /// The leader epochs of the batches, in increasing order.
    pub epochs: Vec<EpochStart>,
}
stored_fields!(Footer: blocks, aborted, epochs);

impl Footer {
    /// Decodes the last `entry.footer_bytes` bytes of an object.
    pub fn decode(entry: &ObjectEntry, sealed: Bytes) -> Result<Self, BucketError> {
        let contents = unseal(&entry.key, sealed)?;
        if wire::checksum::crc32c(&contents) != entry.footer_crc {
            return Err(BucketError::corrupt(&entry.key, "it is not the object that the manifest lists"));
        }
        Self::from_bytes(&entry.key, &contents)
    }
}

/// An object that is ready for [`Bucket::put_object`](crate::Bucket::put_object).
#[derive(Debug, Clone)]
pub struct Object {
    /// The entry for the manifest.
    pub entry: ObjectEntry,
    /// The leader epochs of the batches, in increasing order.
    pub epochs: Vec<EpochStart>,
    pub(crate) parts: Vec<Bytes>,
}

/// The reason why a batch of the local log cannot be uploaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid batch at offset {offset}: {reason}")]
pub struct InvalidBatch {
    /// The offset after the last valid batch.
    pub offset: i64,
    /// The reason why the batch is invalid.
    pub reason: String,
}

/// Collects the batches of an [`Object`] without copying them.
#[derive(Debug, Default)]
pub struct ObjectBuilder {
    start: i64,
    end: i64,
    parts: Vec<Bytes>,
    footer: Footer,
    aborted: BTreeSet<Aborted>,
}

impl ObjectBuilder {
    /// Starts an object at the offset `start`.
    pub fn new(start: i64) -> Self {
        Self { start, end: start, ..Self::default() }
    }

    /// Adds the whole batches of a read that start below the offset `below`.
    ///
    /// # Errors
    /// Fails at the first batch that is corrupt or out of order. The batches before it remain in the object.
    pub fn push(&mut self, batches: Bytes, below: i64) -> Result<(), InvalidBatch> {
        let mut used = 0;
        let result = loop {
            let header = match BatchHeader::parse(&batches[used..]) {
                Ok(header) if header.base_offset < below => header,
                Ok(_) | Err(BatchError::Short { .. } | BatchError::Truncated { .. }) => break Ok(()),
                Err(error) => break Err(error.to_string()),
            };
            let batch = &batches[used..used + header.size];
            if let Err(error) = header.verify_crc(batch) {
                break Err(error.to_string());
            }
            // The log may start within a batch, and compaction extends an empty batch over its neighbors.
            let may_overlap = self.is_empty() || header.is_empty_batch();
            if header.next_offset() <= self.end || (header.base_offset < self.end && !may_overlap) {
                break Err(format!("its base offset {} is out of order", header.base_offset));
            }
            self.index(&header, batch);
            used += header.size;
        };
        if used > 0 {
            self.parts.push(batches.slice(..used));
        }
        result.map_err(|reason| InvalidBatch { offset: self.end, reason })
    }

    /// Records an aborted transaction. It is ignored if it is a duplicate or does not overlap the finished object.
    pub fn add_aborted(&mut self, transaction: Aborted) {
        self.aborted.insert(transaction);
    }

    /// Extends the object to `offset` over a range that has no records.
    pub fn skip_to(&mut self, offset: i64) {
        self.end = self.end.max(offset);
    }

    /// Returns the offset after the last one that the object covers.
    pub fn end(&self) -> i64 {
        self.end
    }

    /// Returns the size of the batches.
    pub fn bytes(&self) -> u64 {
        self.footer.blocks.last().map_or(0, |last| last.position + u64::from(last.bytes))
    }

    /// Returns whether the object has no batch.
    pub fn is_empty(&self) -> bool {
        self.footer.blocks.is_empty()
    }

    /// Returns the largest timestamp of a batch in milliseconds, or -1.
    pub fn max_timestamp(&self) -> i64 {
        self.footer.blocks.iter().map(|block| block.max_timestamp).max().unwrap_or(NO_TIMESTAMP)
    }

    /// Adds the footer, and returns the object to be stored under `key`.
    pub fn finish(self, key: String) -> Object {
        let (batch_bytes, max_timestamp) = (self.bytes(), self.max_timestamp());
        let Self { start, end, mut parts, mut footer, aborted } = self;
        let part_bytes: usize = parts.iter().map(Bytes::len).sum();
        assert_eq!(part_bytes as u64, batch_bytes, "the blocks of an object cover exactly its batches");
        let overlaps = |aborted: &Aborted| aborted.first_offset < end && aborted.marker_offset >= start;
        footer.aborted = aborted.into_iter().filter(overlaps).collect();
        let contents = footer.to_bytes();
        let sealed = seal(&contents);
        let (footer_bytes, footer_crc) = (sealed.len() as u32, wire::checksum::crc32c(&contents));
        let bytes = batch_bytes + u64::from(footer_bytes);
        parts.push(sealed);
        let entry = ObjectEntry { key, start, end, bytes, footer_bytes, footer_crc, max_timestamp };
        Object { entry, epochs: footer.epochs, parts }
    }

    fn index(&mut self, header: &BatchHeader, batch: &[u8]) {
        let new = Block { position: self.bytes(), max_timestamp: NO_TIMESTAMP, ..Block::default() };
        let Footer { blocks, epochs, .. } = &mut self.footer;
        let block = blocks.pop_if(|last| last.bytes as usize + batch.len() <= BLOCK_BYTES_MAX).unwrap_or(new);
        self.end = header.next_offset();
        blocks.push(Block {
            end: self.end,
            position: block.position,
            bytes: block.bytes + batch.len() as u32,
            crc: wire::checksum::crc32c_append(block.crc, batch),
            max_timestamp: block.max_timestamp.max(header.max_timestamp),
            is_flagged: block.is_flagged || header.attributes.is_flagged() || header.is_empty_batch(),
        });
        if epochs.last().is_none_or(|last| last.epoch < header.partition_leader_epoch) {
            epochs.push(EpochStart { epoch: header.partition_leader_epoch, offset: header.base_offset });
        }
    }
}

/// Checks that `data` has the contents of all `blocks`.
pub fn verify_blocks(key: &str, blocks: &[Block], data: &[Bytes]) -> Result<(), BucketError> {
    for (index, block) in blocks.iter().enumerate() {
        let is_intact =
            |data: &Bytes| data.len() == block.bytes as usize && wire::checksum::crc32c(data) == block.crc;
        if !data.get(index).is_some_and(is_intact) {
            let reason = format!("the checksum of the block before offset {} does not match", block.end);
            return Err(BucketError::corrupt(key, reason));
        }
    }
    Ok(())
}
