//! The result of a read: slices of memory and ranges of files, and their position in the log.

use std::ops::Range;

use bytes::Bytes;
use reactor::{File, SharedFile};

use super::origin::ReadOrigin;
use crate::log_state::tail::LogPosition;
use crate::types::SegmentId;

/// One contiguous part of the data returned by a read.
#[derive(Clone, Debug)]
pub enum ReadPart {
    /// Bytes in memory.
    Memory(Bytes),
    /// A range of a segment file. It stays readable even if the file is unlinked.
    File {
        /// The file, opened for buffered I/O.
        file: SharedFile,
        /// The position of the first byte.
        position: u64,
        /// The length of the range, which is entirely within the file.
        len: usize,
    },
}

impl ReadPart {
    /// Returns the size of this part in bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Memory(bytes) => bytes.len(),
            Self::File { len, .. } => *len,
        }
    }

    /// Returns whether this part is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn slice(&self, range: Range<usize>) -> Self {
        match self {
            Self::Memory(bytes) => Self::Memory(bytes.slice(range)),
            Self::File { file, position, .. } => {
                Self::File { file: file.clone(), position: position + range.start as u64, len: range.len() }
            }
        }
    }
}

/// The position at which a read starts: the start of a batch in a segment. The bytes after it never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPosition {
    pub(super) segment: SegmentId,
    pub(super) position: u64,
    /// The position up to which rereads have validated the data.
    pub(super) validated_to: u64,
    /// The bytes of the read that precede the omitted ones, and the number of those. See [`LogRead::omit`].
    omitted: (u32, u32),
}

impl ReadPosition {
    pub(super) fn new(segment: SegmentId, position: u64) -> Self {
        Self { segment, position, validated_to: position, omitted: (0, 0) }
    }

    /// Returns the position of the batch that starts `bytes` bytes into the read, or `None` if the read omits
    /// part of the segment.
    pub fn skip(self, bytes: usize) -> Option<Self> {
        (self.omitted == (0, 0)).then(|| Self::new(self.segment, self.position + bytes as u64))
    }

    /// Returns the range of the segment that holds up to `max_bytes` bytes of the read, after its first
    /// `skipped`.
    pub(super) fn locate(self, skipped: u64, max_bytes: usize) -> Range<u64> {
        let (before, omitted) = (u64::from(self.omitted.0), u64::from(self.omitted.1));
        let (start, end) = (self.position + skipped, self.position + skipped + max_bytes as u64);
        if skipped < before { start..end.min(self.position + before) } else { start + omitted..end + omitted }
    }

    pub(crate) fn log_position(self) -> LogPosition {
        LogPosition { segment: self.segment, position: self.position }
    }
}

/// The result of a read: consecutive batches of one segment, except for any empty ones that were omitted.
#[derive(Clone, Debug, Default)]
pub struct LogRead {
    /// The data, in order.
    pub parts: Vec<ReadPart>,
    /// The total size of the data.
    pub bytes: usize,
    /// The size of the first batch. It is 0 for a reread, which may start anywhere.
    pub first_batch_bytes: usize,
    /// The position of the data, or `None` if there is no data.
    pub at: Option<ReadPosition>,
    /// Whether more data is available after this.
    pub has_more: bool,
    /// Where the data was found. A reread does not set this.
    pub origin: ReadOrigin,
}

impl LogRead {
    pub(super) fn from_parts(parts: Vec<ReadPart>) -> Self {
        let bytes = parts.iter().map(ReadPart::len).sum();
        Self { parts, bytes, ..Self::default() }
    }

    /// Returns whether the read returned no data.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Keeps only the first `bytes` bytes, and sets `has_more`.
    pub(super) fn truncate(&mut self, bytes: usize) {
        let mut remaining = bytes;
        for part in &mut self.parts {
            match part {
                ReadPart::Memory(bytes) => bytes.truncate(remaining),
                ReadPart::File { len, .. } => *len = remaining.min(*len),
            }
            remaining -= part.len();
        }
        self.parts.retain(|part| !part.is_empty());
        self.parts.shrink_to_fit();
        (self.bytes, self.has_more) = (bytes, true);
    }

    /// Removes a range of bytes from the data. The read's position can record only one such range.
    pub(super) fn omit(&mut self, range: Range<usize>) {
        let mut start = 0;
        for part in std::mem::take(&mut self.parts) {
            let within = |at: usize| at.saturating_sub(start).min(part.len());
            let kept = [0..within(range.start), within(range.end)..part.len()];
            self.parts.extend(kept.into_iter().filter(|kept| !kept.is_empty()).map(|kept| part.slice(kept)));
            start += part.len();
        }
        self.bytes = self.parts.iter().map(ReadPart::len).sum();
        if let Some(at) = &mut self.at {
            assert_eq!(at.omitted, (0, 0), "a read can omit only one range");
            at.omitted = (range.start as u32, range.len() as u32);
        }
    }

    /// Returns the file and the range of each file part.
    pub(super) fn file_ranges(&self) -> impl Iterator<Item = (&SharedFile, Range<u64>)> {
        self.parts.iter().filter_map(|part| match part {
            ReadPart::Memory(_) => None,
            ReadPart::File { file, position, len } => Some((file, *position..position + *len as u64)),
        })
    }

    /// Drops the in-memory parts after the last file part, but keeps at least the first batch. A read that is
    /// about to wait must not pin buffers that others need.
    pub(super) fn drop_trailing_memory(&mut self, first_batch_bytes: usize) {
        let end = self.bytes_to_file_end().map(|end| end.max(first_batch_bytes));
        if let Some(end) = end.filter(|end| *end < self.bytes) {
            self.truncate(end);
        }
    }

    /// Returns the size up to the end of the last file part, or `None` if there is no file part.
    pub(super) fn bytes_to_file_end(&self) -> Option<usize> {
        let last = self.parts.iter().rposition(|part| matches!(part, ReadPart::File { .. }))?;
        Some(self.parts[..=last].iter().map(ReadPart::len).sum())
    }

    /// Copies the data into one buffer, reading from files as needed. Intended for tools, tests and
    /// coordinators.
    pub async fn into_bytes(self) -> std::io::Result<Bytes> {
        let mut out = bytes::BytesMut::with_capacity(self.bytes);
        for part in self.parts {
            match part {
                ReadPart::Memory(bytes) => out.extend_from_slice(&bytes),
                ReadPart::File { file, position, len } => {
                    let (read, buffer) = File::from_shared(file).read_at(out, len, position).await;
                    out = buffer;
                    if read? < len {
                        return Err(std::io::ErrorKind::UnexpectedEof.into());
                    }
                }
            }
        }
        Ok(out.freeze())
    }
}
