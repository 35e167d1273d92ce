//! Incrementally hashes the record keys of a batch. This module does no I/O.

use std::hash::Hasher as _;

use siphasher::sip128::{Hash128, Hasher128 as _, SipHasher13};
use wire::kafka::record_batch::{BatchError, BatchHeader};
use wire::kafka::record_parts::{Part, RecordParts, RecordPrefix};

use crate::limits::{BATCH_BYTES_MAX, COMPACTION_STEP_BYTES};

pub(super) type KeyHash = u128;

/// The properties of a record that compaction needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordKey {
    pub(super) offset: i64,
    /// The timestamp set by the producer.
    pub(super) timestamp: i64,
    /// The hash of the key, or `None` if the record has no key or its hash was not requested.
    pub(super) hash: Option<KeyHash>,
    /// Whether the record has a key and a null value.
    pub(super) is_tombstone: bool,
}

/// An incremental scanner over the record keys of one batch.
pub(super) struct KeyScanner<'b> {
    parts: RecordParts<'b>,
    header: BatchHeader,
    hasher: SipHasher13,
    /// The head of the record being scanned. `key` is the hash state of its key so far.
    head: RecordPrefix,
    key: Option<SipHasher13>,
}

impl<'b> KeyScanner<'b> {
    pub(super) fn new(
        batch: &'b [u8],
        header: &BatchHeader,
        hasher: SipHasher13,
    ) -> Result<Self, BatchError> {
        let parts = RecordParts::new(batch, header, BATCH_BYTES_MAX)?;
        Ok(Self { parts, header: *header, hasher, head: RecordPrefix::default(), key: None })
    }

    /// Returns the decompressed bytes scanned so far.
    pub(super) fn scanned_bytes(&self) -> usize {
        self.parts.processed_bytes()
    }

    /// Replaces the content of `records` with the next records, hashing the keys of those for which
    /// `needs_hash` returns `true`. Returns `true` at the end of the batch.
    pub(super) fn step(
        &mut self,
        needs_hash: impl Fn(i64) -> bool,
        records: &mut Vec<RecordKey>,
    ) -> Result<bool, BatchError> {
        records.clear();
        let Self { parts, header, hasher, head, key } = self;
        let offset = |head: &RecordPrefix| header.base_offset + i64::from(head.offset_delta);
        let keyed = |head: &RecordPrefix, hash: Option<Hash128>, is_null: bool| RecordKey {
            offset: offset(head),
            timestamp: header.base_timestamp.saturating_add(head.timestamp_delta),
            hash: hash.map(|hash| hash.as_u128()),
            is_tombstone: is_null && head.key_len.is_some(),
        };
        parts.advance(COMPACTION_STEP_BYTES.count(), |part| match part {
            Part::Whole { head, bytes, is_null } => {
                let key = head
                    .key_len
                    .filter(|_| needs_hash(offset(&head)))
                    .map(|len| &bytes[bytes.len() - head.rest_len..][..len]);
                records.push(keyed(&head, key.map(|key| hasher.hash(key)), is_null));
            }
            Part::Head(next) => {
                *head = next;
                *key = (head.key_len.is_some() && needs_hash(offset(head))).then_some(*hasher);
            }
            Part::Key(bytes) => key.iter_mut().for_each(|key| key.write(bytes)),
            Part::Value { is_null } => records.push(keyed(head, key.map(|key| key.finish128()), is_null)),
            Part::Rest(_) => {}
        })
    }
}
