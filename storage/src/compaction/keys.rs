//! The keys of a batch's records, as hashes, some at a time. No I/O.

use std::hash::Hasher as _;

use siphasher::sip128::{Hash128, Hasher128 as _, SipHasher13};
use wire::kafka::record_batch::{BatchError, BatchHeader};
use wire::kafka::record_parts::{Head, Part, RecordParts};

use crate::limits::{BATCH_BYTES_MAX, COMPACTION_STEP_BYTES};

pub(super) type KeyHash = u128;

/// What compaction knows of a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keyed {
    pub(super) offset: i64,
    /// As its producer gave it.
    pub(super) timestamp: i64,
    /// Unless it has no key, or nobody wanted it.
    pub(super) hash: Option<KeyHash>,
    /// It has a key and no value.
    pub(super) is_tombstone: bool,
}

/// See the module.
pub(super) struct Keys<'b> {
    parts: RecordParts<'b>,
    header: BatchHeader,
    hasher: SipHasher13,
    /// The record that has begun, and what there is of its key.
    head: Head,
    key: Option<SipHasher13>,
}

impl<'b> Keys<'b> {
    pub(super) fn new(
        batch: &'b [u8],
        header: &BatchHeader,
        hasher: SipHasher13,
    ) -> Result<Self, BatchError> {
        let parts = RecordParts::new(batch, header, BATCH_BYTES_MAX)?;
        Ok(Self { parts, header: *header, hasher, head: Head::default(), key: None })
    }

    /// Bytes of records that were gone through, decompressed.
    pub(super) fn passed_bytes(&self) -> usize {
        self.parts.passed_bytes()
    }

    /// Puts the next records in the place of those before, with the hashes of those whose offsets are `wanted`; true when they are the last.
    pub(super) fn step(
        &mut self,
        wanted: impl Fn(i64) -> bool,
        records: &mut Vec<Keyed>,
    ) -> Result<bool, BatchError> {
        records.clear();
        let Self { parts, header, hasher, head, key } = self;
        let offset = |head: &Head| header.base_offset + i64::from(head.offset_delta);
        let keyed = |head: &Head, hash: Option<Hash128>, is_null: bool| Keyed {
            offset: offset(head),
            timestamp: header.base_timestamp.saturating_add(head.timestamp_delta),
            hash: hash.map(|hash| hash.as_u128()),
            is_tombstone: is_null && head.key_len.is_some(),
        };
        parts.go_on(COMPACTION_STEP_BYTES.count(), |part| match part {
            Part::Whole { head, bytes, is_null } => {
                let key = head
                    .key_len
                    .filter(|_| wanted(offset(&head)))
                    .map(|len| &bytes[bytes.len() - head.rest_len..][..len]);
                records.push(keyed(&head, key.map(|key| hasher.hash(key)), is_null));
            }
            Part::Head(next) => {
                *head = next;
                *key = (head.key_len.is_some() && wanted(offset(head))).then_some(*hasher);
            }
            Part::Key(bytes) => key.iter_mut().for_each(|key| key.write(bytes)),
            Part::Value { is_null } => records.push(keyed(head, key.map(|key| key.finish128()), is_null)),
            Part::Rest(_) => {}
        })
    }
}
