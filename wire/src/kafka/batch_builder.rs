//! Builds record batches for the broker's own records (offsets and markers), the CLI, the load generator and
//! tests.

use bytes::Bytes;

use super::compression::{Codec, compress};
use super::message::Pacer;
use super::record_batch::{
    Attributes, BatchError, BatchHeader, HEADER_LEN, NO_PRODUCER_ID, NO_SEQUENCE, NO_TIMESTAMP, RecordFault,
    TimestampType, set_crc,
};
use super::record_source::{SliceSource, put_varint, put_varlong, varint_len};
use super::writer::Encoded;

/// The bytes of a large value that are copied per step.
const VALUE_STEP_BYTES: usize = 64 << 10;
/// The bytes by which a record can grow in another batch, through its length, timestamp delta and offset delta.
const MERGE_GROWTH_BYTES_MAX: usize = 1 + 9 + 4;

/// A record to append to a batch. Its contents are borrowed and copied only into the batch.
#[derive(Debug, Clone, Copy, Default)]
pub struct NewRecord<'a> {
    /// The timestamp in milliseconds since the Unix epoch.
    pub timestamp: i64,
    /// The key, or `None` for a null key.
    pub key: Option<&'a [u8]>,
    /// The value, or `None` for a null value, which is a tombstone in a compacted topic.
    pub value: Option<&'a [u8]>,
    /// The headers as key-value pairs.
    pub headers: &'a [(&'a str, Option<&'a [u8]>)],
}

/// The idempotent producer fields of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Producer {
    /// The producer ID from `InitProducerId`.
    pub id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// The sequence number of the first record.
    pub base_sequence: i32,
}

/// Builds a record batch with base offset 0.
#[derive(Debug, Clone)]
pub struct BatchBuilder {
    attributes: Attributes,
    codec: Codec,
    level: Option<i32>,
    producer: Producer,
    base_timestamp: i64,
    max_timestamp: i64,
    count: i32,
    /// Space for the header, followed by the uncompressed records.
    bytes: Vec<u8>,
}

impl BatchBuilder {
    /// Creates an empty batch that [`build`](Self::build) compresses with `codec`.
    #[must_use]
    pub fn new(codec: Codec) -> Self {
        Self::new_in(Vec::new(), codec)
    }

    /// Like [`BatchBuilder::new`], but reuses the allocation of `buffer` and discards its contents.
    #[must_use]
    pub fn new_in(mut buffer: Vec<u8>, codec: Codec) -> Self {
        buffer.clear();
        buffer.resize(HEADER_LEN, 0);
        Self {
            attributes: Attributes::new(codec, TimestampType::CreateTime),
            codec,
            level: None,
            producer: Producer { id: NO_PRODUCER_ID, epoch: -1, base_sequence: NO_SEQUENCE },
            base_timestamp: NO_TIMESTAMP,
            max_timestamp: NO_TIMESTAMP,
            count: 0,
            bytes: buffer,
        }
    }

    /// Sets the compression level, as in `compression.<codec>.level`.
    #[must_use]
    pub fn level(self, level: i32) -> Self {
        Self { level: Some(level), ..self }
    }

    /// Sets the producer ID, epoch and base sequence.
    #[must_use]
    pub fn producer(self, producer: Producer) -> Self {
        Self { producer, ..self }
    }

    /// Marks the records as part of the producer's transaction.
    #[must_use]
    pub fn transactional(self) -> Self {
        Self { attributes: self.attributes.transactional(), ..self }
    }

    /// Marks the batch as a control batch.
    #[must_use]
    pub fn control(self) -> Self {
        Self { attributes: self.attributes.control(), ..self }
    }

    /// Returns the number of records added so far.
    #[must_use]
    pub fn record_count(&self) -> i32 {
        self.count
    }

    /// Returns the current size of the batch before compression.
    #[must_use]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a record with the next offset delta.
    pub fn push(&mut self, record: &NewRecord<'_>) {
        self.write_record_prefix(record, record.value.map(<[u8]>::len));
        self.bytes.extend_from_slice(record.value.unwrap_or_default());
        self.write_record_suffix(record);
    }

    /// Appends a record with a large `value` in place of `record.value`, yielding while it is copied.
    pub async fn push_paced(&mut self, record: &NewRecord<'_>, value: Encoded, pacer: &mut impl Pacer) {
        self.write_record_prefix(record, Some(value.len()));
        self.bytes.reserve_exact(value.len() + 1);
        for part in value.parts().flatten() {
            for step in part.chunks(VALUE_STEP_BYTES) {
                self.bytes.extend_from_slice(step);
                if pacer.is_due(step.len()) {
                    pacer.pause().await;
                }
            }
        }
        self.write_record_suffix(record);
    }

    /// Makes room for `bytes` more bytes of records.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve_exact(bytes);
    }

    /// Returns an upper bound on the bytes by which another batch grows when it [merges](Self::merge) this one.
    #[must_use]
    pub fn merged_size_max(&self) -> usize {
        self.bytes.len() - HEADER_LEN + self.count as usize * MERGE_GROWTH_BYTES_MAX
    }

    /// Appends copies of the records of `other`, with their timestamps and the next offset deltas.
    pub fn merge(&mut self, other: &Self) {
        if self.count == 0 {
            self.base_timestamp = other.base_timestamp;
        }
        self.max_timestamp = self.max_timestamp.max(other.max_timestamp);
        let shift = other.base_timestamp.wrapping_sub(self.base_timestamp);
        let mut records = SliceSource::new(&other.bytes[HEADER_LEN..]);
        // A builder's records are well-formed, so only their end causes an error.
        while let Ok((delta, contents)) = split_record(&mut records) {
            let (delta, out) = (delta.wrapping_add(shift), &mut self.bytes);
            put_varint(out, (1 + varint_len(delta) + varint_len(self.count.into()) + contents.len()) as i32);
            out.push(0);
            put_varlong(out, delta);
            put_varint(out, self.count);
            out.extend_from_slice(contents);
            self.count += 1;
        }
    }

    /// Writes the fields that precede a record's value.
    fn write_record_prefix(&mut self, record: &NewRecord<'_>, value_len: Option<usize>) {
        if self.count == 0 {
            self.base_timestamp = record.timestamp;
        }
        self.max_timestamp = self.max_timestamp.max(record.timestamp);
        let delta = record.timestamp.wrapping_sub(self.base_timestamp);
        let out = &mut self.bytes;
        put_varint(out, body_len(record, value_len, delta, self.count) as i32);
        out.push(0);
        put_varlong(out, delta);
        put_varint(out, self.count);
        put_nullable(out, record.key);
        put_varint(out, value_len.map_or(-1, |len| len as i32));
    }

    fn write_record_suffix(&mut self, record: &NewRecord<'_>) {
        let out = &mut self.bytes;
        put_varint(out, record.headers.len() as i32);
        for (key, value) in record.headers {
            put_nullable(out, Some(key.as_bytes()));
            put_nullable(out, *value);
        }
        self.count += 1;
    }

    /// Compresses the records and returns the batch. Brokers reject a batch without records.
    ///
    /// # Errors
    /// Returns [`BatchError::Compressed`] if the codec rejects the level.
    pub fn build(self) -> Result<Bytes, BatchError> {
        let mut batch = if self.codec == Codec::None {
            self.bytes
        } else {
            let mut batch = Vec::with_capacity(HEADER_LEN + self.bytes.len() / 2);
            batch.resize(HEADER_LEN, 0);
            compress(self.codec, self.level, &self.bytes[HEADER_LEN..], &mut batch)?;
            batch
        };
        let header = BatchHeader {
            base_offset: 0,
            size: batch.len(),
            partition_leader_epoch: -1,
            crc: 0,
            attributes: self.attributes,
            last_offset_delta: self.count - 1,
            base_timestamp: self.base_timestamp,
            max_timestamp: self.max_timestamp,
            producer_id: self.producer.id,
            producer_epoch: self.producer.epoch,
            base_sequence: self.producer.base_sequence,
            record_count: self.count,
        };
        batch[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        set_crc(&mut batch);
        Ok(Bytes::from(batch))
    }
}

/// Reads a record, and returns its timestamp delta and its encoded key, value and headers.
fn split_record<'a>(records: &mut SliceSource<'a>) -> Result<(i64, &'a [u8]), RecordFault> {
    let size = records.varint()?;
    let body = records.take(size as usize)?;
    let mut fields = SliceSource::new(body);
    fields.byte()?;
    let timestamp_delta = fields.varlong()?;
    fields.varint()?;
    Ok((timestamp_delta, &body[fields.position()..]))
}

fn body_len(
    record: &NewRecord<'_>,
    value_len: Option<usize>,
    timestamp_delta: i64,
    offset_delta: i32,
) -> usize {
    let headers: usize = record
        .headers
        .iter()
        .map(|(key, value)| nullable_len(Some(key.len())) + nullable_len(value.map(<[u8]>::len)))
        .sum();
    1 + varint_len(timestamp_delta)
        + varint_len(i64::from(offset_delta))
        + nullable_len(record.key.map(<[u8]>::len))
        + nullable_len(value_len)
        + varint_len(record.headers.len() as i64)
        + headers
}

fn nullable_len(len: Option<usize>) -> usize {
    len.map_or(1, |len| varint_len(len as i64) + len)
}

fn put_nullable(out: &mut Vec<u8>, field: Option<&[u8]>) {
    match field {
        None => put_varint(out, -1),
        Some(field) => {
            put_varint(out, field.len() as i32);
            out.extend_from_slice(field);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_equals_pushing_each_record() {
        let build = |numbers: std::ops::Range<usize>| {
            let mut batch = BatchBuilder::new(Codec::None);
            for number in numbers {
                let (timestamp, value) = (1 << ((number * 7 + 20) % 62), vec![7; number]);
                batch.push(&NewRecord {
                    timestamp,
                    key: None,
                    value: Some(&value),
                    headers: &[("name", None)],
                });
            }
            batch
        };
        for split in 0..=100 {
            let (mut merged, rest) = (build(0..split), build(split..100));
            let size_max = merged.size() + rest.merged_size_max();
            merged.merge(&rest);
            assert!(merged.size() <= size_max);
            assert_eq!(merged.build(), build(0..100).build(), "split at {split}");
        }
    }
}
