//! Builds the records of `__half_checks`. This module does no I/O.
//!
//! A check-back has the group of its half message as its key. It has the value and the producer's headers of the
//! half message, followed by the headers that start with [`CHECK_PREFIX`] and by `x-sent-at`.

use bytes::Bytes;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::hidden::{MARK_HEADER, Mark};
use wire::kafka::record_batch::{BatchError, HEADER_LEN};
use wire::kafka::reserved_headers::{
    CHECK_ATTEMPT, CHECK_ID, CHECK_KEY, CHECK_OFFSET, CHECK_OMITTED, CHECK_PARTITION, CHECK_PREFIX,
    CHECK_TOPIC, DELAY, DELAY_LEVEL, DELIVER_AT, HALF, SENT_AT,
};

use super::records::StoredRecord;
use super::requests::Stamp;

/// The most that a check-back adds to the size of its half message, apart from the topic name.
const GROWTH_BYTES_MAX: usize = 256;
/// The headers of a half message that its check-backs do not have, besides those with [`CHECK_PREFIX`].
const REMOVED_HEADERS: [&str; 6] = [MARK_HEADER, HALF, DELAY, DELAY_LEVEL, DELIVER_AT, SENT_AT];

/// A batch of check-backs for half messages of one partition that have been checked equally often.
pub(super) struct CheckBatch<'a> {
    builder: BatchBuilder,
    topic: &'a str,
    partition: String,
    attempt: String,
    bytes_max: usize,
}

impl<'a> CheckBatch<'a> {
    /// Creates an empty batch. `bytes_max` is the `max.message.bytes` of `__half_checks`.
    pub(super) fn new(topic: &'a str, partition: i32, attempt: i32, bytes_max: usize) -> Self {
        let (partition, attempt) = (partition.to_string(), attempt.to_string());
        Self { builder: BatchBuilder::new(Codec::None), topic, partition, attempt, bytes_max }
    }

    /// Adds the check-back for a half message, unless the batch is full. The first one is always added.
    pub(super) fn try_push(&mut self, stored: &StoredRecord, now_ms: i64) -> bool {
        let half = stored.view();
        let full_bytes = half.encoded.len() + self.topic.len() + GROWTH_BYTES_MAX;
        let bytes_without_value = full_bytes - half.value.map_or(0, <[u8]>::len);
        let fits = |bytes: usize| HEADER_LEN + bytes <= self.bytes_max;
        let (has_value, has_headers) = (fits(full_bytes), fits(bytes_without_value));
        let bytes = if has_value { full_bytes } else { bytes_without_value };
        if self.builder.record_count() > 0 && self.builder.size() + bytes > self.bytes_max {
            return false;
        }
        let original = half.headers().filter(|_| has_headers);
        let original: Vec<_> = original.map(|(name, value)| (String::from_utf8_lossy(name), value)).collect();
        let original = original.iter().map(|(name, value)| (name.as_ref(), *value));
        let original =
            original.filter(|(name, _)| !name.starts_with(CHECK_PREFIX) && !REMOVED_HEADERS.contains(name));
        let (offset, sent_at) = (half.offset.to_string(), half.timestamp.to_string());
        let stamp = match stored.mark() {
            Some(Mark::Half { appended_ms }) => Stamp::Appended(appended_ms),
            _ => Stamp::Timestamp(half.timestamp),
        };
        let id = format!("{offset}{stamp}");
        let omitted = (!has_value).then_some(if has_headers { "value" } else { "key,value,headers" });
        let description = [
            (CHECK_TOPIC, Some(self.topic.as_bytes())),
            (CHECK_PARTITION, Some(self.partition.as_bytes())),
            (CHECK_OFFSET, Some(offset.as_bytes())),
            (CHECK_ID, Some(id.as_bytes())),
            (CHECK_ATTEMPT, Some(self.attempt.as_bytes())),
            (CHECK_KEY, half.key.filter(|_| has_headers)),
            (CHECK_OMITTED, omitted.map(str::as_bytes)),
            (SENT_AT, Some(sent_at.as_bytes())),
        ];
        let description = description.into_iter().filter(|(_, value)| value.is_some());
        self.builder.push(&NewRecord {
            timestamp: now_ms,
            key: half.header(HALF),
            value: half.value.filter(|_| has_value),
            headers: &original.chain(description).collect::<Vec<_>>(),
        });
        true
    }

    /// Returns the encoded batch, which must not be empty.
    pub(super) fn build(self) -> Result<Bytes, BatchError> {
        self.builder.build()
    }
}
