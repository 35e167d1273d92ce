//! The frames that a protocol hands to its connection for sending. Records are referenced rather than copied
//! into them.

use std::io;
use std::ops::Range;

use broker_shard::PartitionId;
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::shard::Shard;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use reactor::resource::ClientKey;
pub use storage::ReadPart as Part;
use storage::ReadPosition;

/// A complete frame to send, including the protocol's framing.
///
/// Of the frames in one send, only the last may have a streamed body or a permit.
#[derive(Default)]
pub struct OutgoingFrame {
    /// The parts of the frame, in send order.
    pub(super) parts: Vec<Part>,
    /// The ranges that hold records and can be read again, in order.
    pub(super) records: Vec<RecordSpan>,
    bytes: usize,
    /// The resources that a fetch response or a large response holds until it is sent or counted as unread.
    pub permit: RequestPermit,
    /// The rest of the body, which is generated while the client reads `parts`.
    pub(super) streamed: Option<Box<dyn StreamedBody>>,
}

/// The end of a frame that is too large to build at once, and is generated while the client reads it.
pub trait StreamedBody {
    /// Generates the next chunk, or returns `None` at the end. An error closes the connection.
    fn next_chunk<'a>(&'a mut self, shard: &'a Shard) -> LocalBoxFuture<'a, io::Result<Option<Vec<Bytes>>>>;

    /// Returns the bytes of memory that the body holds until it is fully sent.
    fn retained_bytes(&self) -> usize;

    /// Drops any shared data that [`Self::retained_bytes`] does not count, because the client is slow.
    fn release_shared(&mut self);
}

/// The records of one partition in a response.
#[derive(Debug, Clone, Default)]
pub struct Records {
    /// The record data, in order.
    pub parts: Vec<Part>,
    /// Where the records can be read again, if that is possible.
    pub source: Option<RecordSource>,
}

/// The location of records in a log. It stays valid until they are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSource {
    /// The partition that holds the records.
    pub partition: PartitionId,
    /// The position in the partition's log.
    pub position: ReadPosition,
    /// The client to which reads are charged.
    pub reader: ClientKey,
}

/// A range of a response frame that holds records.
#[derive(Debug, Clone)]
pub(super) struct RecordSpan {
    /// The byte range within the frame.
    pub(super) range: Range<u64>,
    /// The location of the first record.
    pub(super) source: RecordSource,
}

impl OutgoingFrame {
    /// Creates an empty frame with capacity for `parts` parts.
    pub fn with_capacity(parts: usize) -> OutgoingFrame {
        OutgoingFrame { parts: Vec::with_capacity(parts), ..OutgoingFrame::default() }
    }

    /// Creates a frame of `bytes` bytes that starts with `parts`. `streamed`, if given, generates the rest.
    pub fn from_parts(
        parts: Vec<Bytes>,
        bytes: usize,
        streamed: Option<Box<dyn StreamedBody>>,
    ) -> OutgoingFrame {
        let parts = parts.into_iter().map(Part::Memory).collect();
        OutgoingFrame { parts, bytes, streamed, ..OutgoingFrame::default() }
    }

    /// Reserves capacity for the sources of `count` more calls to [`Self::push_records`].
    pub fn reserve_records(&mut self, count: usize) {
        self.records.reserve_exact(count);
    }

    /// Appends encoded bytes.
    pub fn push_bytes(&mut self, encoded: Bytes) {
        self.bytes += encoded.len();
        self.parts.push(Part::Memory(encoded));
    }

    /// Appends the records of one partition, and returns their size in bytes.
    pub fn push_records(&mut self, records: Records) -> usize {
        let len = records.parts.iter().map(Part::len).sum::<usize>();
        if let Some(source) = records.source {
            self.records.push(RecordSpan { range: self.bytes as u64..(self.bytes + len) as u64, source });
        }
        self.bytes += len;
        self.parts.extend(records.parts);
        len
    }

    /// Overwrites a field at position `at` of the frame.
    ///
    /// # Panics
    /// Panics unless the field lies within the first part, and that part is in memory.
    pub fn overwrite(&mut self, at: usize, field: &[u8]) {
        let Some(Part::Memory(first)) = self.parts.first_mut() else {
            panic!("the frame must start with encoded bytes")
        };
        // The part can be megabytes long, so copy it only up to the end of the field.
        let rest = first.slice(at + field.len()..);
        *first = Bytes::from([&first[..at], field].concat());
        if !rest.is_empty() {
            self.parts.insert(1, Part::Memory(rest));
        }
    }

    /// Returns the size of the frame in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes of memory that a frame without records holds until it is sent.
    pub fn retained_bytes(&self) -> usize {
        self.streamed.as_ref().map_or(self.bytes, |streamed| streamed.retained_bytes())
    }
}
