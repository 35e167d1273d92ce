//! Reads and writes uncompressed records without allocating.
//!
//! The broker uses this module wherever it needs the keys and headers of many records: to filter, delay,
//! deduplicate and index them. Unlike a [`Record`](super::record::Record), a view borrows its bytes.

use super::record_batch::{BatchError, BatchHeader, RecordFault};
use super::record_source::{SliceSource, put_varint, put_varlong, varint_len};

/// A record header: its key, and its value unless that is null.
pub type HeaderView<'a> = (&'a [u8], Option<&'a [u8]>);

/// A record that borrows from the uncompressed records of its batch.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecordView<'a> {
    /// The offset in the log.
    pub offset: i64,
    /// The timestamp in milliseconds. With `LogAppendTime`, this is the batch's append time.
    pub timestamp: i64,
    /// The fields that precede the key, as they are encoded.
    pub head: RecordHead,
    /// The key, or `None` for a null key.
    pub key: Option<&'a [u8]>,
    /// The value, or `None` for a null value.
    pub value: Option<&'a [u8]>,
    /// The whole record, including its length prefix.
    pub encoded: &'a [u8],
    header_count: u32,
    headers: &'a [u8],
}

/// The fields of a record that precede its key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordHead {
    /// The record's attributes. Kafka does not use them; see [`hidden`](super::hidden) for what Corelane does.
    pub attributes: u8,
    /// The timestamp relative to the batch's base timestamp, in milliseconds.
    pub timestamp_delta: i64,
    /// The offset relative to the batch's base offset.
    pub offset_delta: i32,
}

impl<'a> RecordView<'a> {
    /// Parses the record at the start of `bytes`, which belongs to the batch with `header`.
    ///
    /// # Errors
    /// Fails if the record is malformed up to its header count. The headers are parsed only on demand.
    #[inline]
    pub fn parse(header: &BatchHeader, bytes: &'a [u8]) -> Result<Self, RecordFault> {
        let mut source = SliceSource::new(bytes);
        let size = usize::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
        let body = source.take(size)?;
        let encoded = &bytes[..source.position()];
        let mut source = SliceSource::new(body);
        let head = RecordHead {
            attributes: source.byte()?,
            timestamp_delta: source.varlong()?,
            offset_delta: source.varint()?,
        };
        if !(0..=header.last_offset_delta).contains(&head.offset_delta) {
            return Err(RecordFault::OffsetDelta);
        }
        let (key, value) = (nullable(&mut source)?, nullable(&mut source)?);
        let header_count = u32::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
        Ok(Self {
            offset: header.base_offset.saturating_add(head.offset_delta.into()),
            timestamp: header.record_timestamp(head.timestamp_delta).ok_or(RecordFault::Timestamp)?,
            head,
            key,
            value,
            encoded,
            header_count,
            headers: &body[source.position()..],
        })
    }

    /// Returns the headers in order, up to the first malformed one.
    #[inline]
    pub fn headers(&self) -> impl Iterator<Item = HeaderView<'a>> + Clone + use<'a> {
        let mut source = SliceSource::new(self.headers);
        (0..self.header_count)
            .map_while(move |_| Some((nullable(&mut source).ok()??, nullable(&mut source).ok()?)))
    }

    /// Returns the value of the last header named `name`, or `None` if there is none or its value is null.
    #[inline]
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers().filter(|(key, _)| *key == name.as_bytes()).last()?.1
    }
}

#[inline]
fn nullable<'a>(source: &mut SliceSource<'a>) -> Result<Option<&'a [u8]>, RecordFault> {
    source.nullable_size()?.map(|size| source.take(size)).transpose()
}

/// An iterator over the uncompressed records of a batch. It ends after the first error.
#[derive(Debug, Clone)]
pub struct RecordViews<'a> {
    header: &'a BatchHeader,
    rest: &'a [u8],
    index: u32,
}

impl<'a> RecordViews<'a> {
    /// Creates an iterator over `records`: the bytes that follow `header`, after decompression.
    #[must_use]
    pub fn new(header: &'a BatchHeader, records: &'a [u8]) -> Self {
        Self { header, rest: records, index: 0 }
    }
}

impl<'a> Iterator for RecordViews<'a> {
    type Item = Result<RecordView<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let (rest, index) = (std::mem::take(&mut self.rest), self.index);
        self.index += 1;
        let parsed = RecordView::parse(self.header, rest).inspect(|record| {
            self.rest = &rest[record.encoded.len()..];
        });
        Some(parsed.map_err(|fault| BatchError::Record { index, fault }))
    }
}

/// Appends an encoded record to `out`.
pub fn write_record<'a>(
    out: &mut Vec<u8>,
    head: RecordHead,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: impl Iterator<Item = HeaderView<'a>> + Clone,
) {
    let (count, header_bytes) = headers.clone().fold((0, 0), |(count, bytes), (key, value)| {
        (count + 1, bytes + nullable_len(Some(key)) + nullable_len(value))
    });
    let numbers = [head.timestamp_delta, head.offset_delta.into(), count].map(varint_len);
    let size = 1 + numbers.iter().sum::<usize>() + nullable_len(key) + nullable_len(value) + header_bytes;
    put_varint(out, size as i32);
    out.push(head.attributes);
    put_varlong(out, head.timestamp_delta);
    put_varint(out, head.offset_delta);
    put_nullable(out, key);
    put_nullable(out, value);
    put_varlong(out, count);
    for (key, value) in headers {
        put_nullable(out, Some(key));
        put_nullable(out, value);
    }
}

fn nullable_len(field: Option<&[u8]>) -> usize {
    field.map_or(1, |field| varint_len(field.len() as i64) + field.len())
}

pub(super) fn put_nullable(out: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(out, field.map_or(-1, |field| field.len() as i32));
    out.extend_from_slice(field.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::batch_builder::{BatchBuilder, NewRecord};
    use crate::kafka::compression::Codec;
    use crate::kafka::record_batch::HEADER_LEN;

    fn batch() -> bytes::Bytes {
        let mut builder = BatchBuilder::new(Codec::None);
        let headers: [(&str, Option<&[u8]>); 3] = [("a", Some(b"1")), ("null", None), ("a", Some(b"2"))];
        builder.push(&NewRecord { timestamp: 5, key: Some(b"k"), value: Some(&[7; 300]), headers: &headers });
        builder.push(&NewRecord { timestamp: 3, ..NewRecord::default() });
        builder.build().unwrap()
    }

    #[test]
    fn records_are_written_as_they_were_read() {
        let (bytes, mut written) = (batch(), Vec::new());
        let header = BatchHeader::parse(&bytes).unwrap();
        let records: Vec<_> = RecordViews::new(&header, &bytes[HEADER_LEN..]).map(Result::unwrap).collect();
        assert_eq!((records[0].header("a"), records[0].header("null")), (Some(&b"2"[..]), None));
        assert_eq!((records[1].offset, records[1].timestamp, records[1].key), (1, 3, None));
        for record in records {
            write_record(&mut written, record.head, record.key, record.value, record.headers());
        }
        assert_eq!(written, bytes[HEADER_LEN..]);
    }

    #[test]
    fn truncated_record_ends_the_iteration_with_an_error() {
        let bytes = batch();
        let header = BatchHeader::parse(&bytes).unwrap();
        let results = RecordViews::new(&header, &bytes[HEADER_LEN..bytes.len() - 1]);
        assert_eq!(results.map(|result| result.is_ok()).collect::<Vec<_>>(), [true, false]);
    }
}
