//! Building a record batch: for the broker's own records (offsets, markers), the command line, the load generator and tests.

use bytes::Bytes;

use super::compression::{Codec, compress};
use super::message::Pace;
use super::record_batch::{
    Attributes, BatchError, BatchHeader, HEADER_LEN, NO_PRODUCER_ID, NO_SEQUENCE, NO_TIMESTAMP,
    TimestampType, set_crc,
};
use super::record_source::{put_varint, put_varlong, varint_len};
use super::writer::Encoded;

/// Bytes of a long value that are copied in one go.
const VALUE_STEP_BYTES: usize = 64 << 10;

/// A record to be written. Borrowed: nothing is copied but into the batch.
#[derive(Debug, Clone, Copy, Default)]
pub struct NewRecord<'a> {
    /// Milliseconds.
    pub timestamp: i64,
    /// Its key, if it has one.
    pub key: Option<&'a [u8]>,
    /// Its value; none is a tombstone where the topic is compacted.
    pub value: Option<&'a [u8]>,
    /// Names and values.
    pub headers: &'a [(&'a str, Option<&'a [u8]>)],
}

/// The idempotent producer a batch is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Producer {
    /// Its id, from `InitProducerId`.
    pub id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The sequence of the batch's first record.
    pub base_sequence: i32,
}

/// Gathers records into one batch with base offset 0.
#[derive(Debug, Clone)]
pub struct BatchBuilder {
    attributes: Attributes,
    codec: Codec,
    level: Option<i32>,
    producer: Producer,
    base_timestamp: i64,
    max_timestamp: i64,
    count: i32,
    /// Room for the header, then the records, not compressed.
    bytes: Vec<u8>,
}

impl BatchBuilder {
    /// An empty batch whose records will be compressed with `codec` when it is built.
    #[must_use]
    pub fn new(codec: Codec) -> Self {
        Self::new_in(Vec::new(), codec)
    }

    /// As [`BatchBuilder::new`], in the memory of `buffer`, whatever it held.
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

    /// The level of `compression.<codec>.level`.
    #[must_use]
    pub fn level(self, level: i32) -> Self {
        Self { level: Some(level), ..self }
    }

    /// The producer the batch is from.
    #[must_use]
    pub fn producer(self, producer: Producer) -> Self {
        Self { producer, ..self }
    }

    /// Marks the records as part of the producer's transaction.
    #[must_use]
    pub fn transactional(self) -> Self {
        Self { attributes: self.attributes.transactional(), ..self }
    }

    /// Makes it a control batch.
    #[must_use]
    pub fn control(self) -> Self {
        Self { attributes: self.attributes.control(), ..self }
    }

    /// Records so far.
    #[must_use]
    pub fn record_count(&self) -> i32 {
        self.count
    }

    /// Bytes of the batch so far, were it not compressed.
    #[must_use]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a record. Its offset is that of the batch plus the number of records before it.
    pub fn push(&mut self, record: &NewRecord<'_>) {
        self.begin(record, record.value.map(<[u8]>::len));
        self.bytes.extend_from_slice(record.value.unwrap_or_default());
        self.end(record);
    }

    /// Adds a record whose value is this one, and long: with pauses.
    pub async fn push_paced(&mut self, record: &NewRecord<'_>, value: Encoded, pace: &mut impl Pace) {
        self.begin(record, Some(value.len()));
        self.bytes.reserve_exact(value.len() + 1);
        for part in value.parts().flatten() {
            for step in part.chunks(VALUE_STEP_BYTES) {
                self.bytes.extend_from_slice(step);
                if pace.is_due(step.len()) {
                    pace.pause().await;
                }
            }
        }
        self.end(record);
    }

    /// What stands before the bytes of a record's value, which is so long.
    fn begin(&mut self, record: &NewRecord<'_>, value_len: Option<usize>) {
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

    fn end(&mut self, record: &NewRecord<'_>) {
        let out = &mut self.bytes;
        put_varint(out, record.headers.len() as i32);
        for (key, value) in record.headers {
            put_nullable(out, Some(key.as_bytes()));
            put_nullable(out, *value);
        }
        self.count += 1;
    }

    /// The batch. Without records it is an empty batch, which no broker takes.
    ///
    /// # Errors
    /// [`BatchError::Compressed`] when the codec refuses the level.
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
