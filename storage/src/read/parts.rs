//! What a read gives: slices of memory and ranges of files, and where they lie in their log.

use bytes::Bytes;
use reactor::{File, SharedFile};

use crate::log_state::tail::Place;
use crate::types::SegmentId;

/// A piece of a read.
#[derive(Clone, Debug)]
pub enum ReadPart {
    /// Bytes in memory.
    Memory(Bytes),
    /// Bytes of a segment file, which stays readable also when it is unlinked.
    File {
        /// The file, opened through the page cache.
        file: SharedFile,
        /// First byte.
        position: u64,
        /// Number of bytes; the file has them.
        len: usize,
    },
}

impl ReadPart {
    /// Bytes of this piece.
    pub fn len(&self) -> usize {
        match self {
            Self::Memory(bytes) => bytes.len(),
            Self::File { len, .. } => *len,
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Where a read begins in its log: in a segment, at the beginning of a batch. What follows it there never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPlace {
    pub(super) segment: SegmentId,
    pub(super) position: u64,
    /// Up to where what follows was found undamaged when it was read again.
    pub(super) checked: u64,
}

impl ReadPlace {
    pub(super) fn new(segment: SegmentId, position: u64) -> Self {
        Self { segment, position, checked: position }
    }

    pub(crate) fn place(self) -> Place {
        Place { segment: self.segment, position: self.position }
    }
}

/// What was read: bytes of one segment, one behind the other.
#[derive(Clone, Debug, Default)]
pub struct Read {
    /// The bytes in order.
    pub parts: Vec<ReadPart>,
    /// How many.
    pub bytes: usize,
    /// How many of them are the first batch; 0 of what is read again, which may begin anywhere.
    pub first_bytes: usize,
    /// Where they begin; `None` when there are none.
    pub at: Option<ReadPlace>,
    /// There is more that might be read.
    pub more: bool,
}

impl Read {
    pub(super) fn of(parts: Vec<ReadPart>) -> Self {
        let bytes = parts.iter().map(ReadPart::len).sum();
        Self { parts, bytes, ..Self::default() }
    }

    /// Whether nothing was read.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Keeps the first `bytes` bytes; there are more.
    pub(super) fn cut(&mut self, bytes: usize) {
        let mut left = bytes;
        for part in &mut self.parts {
            match part {
                ReadPart::Memory(bytes) => bytes.truncate(left),
                ReadPart::File { len, .. } => *len = left.min(*len),
            }
            left -= part.len();
        }
        self.parts.retain(|part| !part.is_empty());
        self.parts.shrink_to_fit();
        (self.bytes, self.more) = (bytes, true);
    }

    /// Gives up what lies in memory behind the last bytes of a file, but for the first batch, which has so many bytes: one who
    /// waits must not hold buffers that others want.
    pub(super) fn end_with_file(&mut self, first_bytes: usize) {
        let end = self.bytes_to_file_end().map(|end| end.max(first_bytes));
        if let Some(end) = end.filter(|end| *end < self.bytes) {
            self.cut(end);
        }
    }

    /// How many bytes there are up to the last of a file; `None` if there are none of a file.
    pub(super) fn bytes_to_file_end(&self) -> Option<usize> {
        let last = self.parts.iter().rposition(|part| matches!(part, ReadPart::File { .. }))?;
        Some(self.parts[..=last].iter().map(ReadPart::len).sum())
    }

    /// The bytes in one piece, read from the files where they lie there. For tools, tests and coordinators.
    pub async fn into_bytes(self) -> std::io::Result<Bytes> {
        let mut out = bytes::BytesMut::with_capacity(self.bytes);
        for part in self.parts {
            match part {
                ReadPart::Memory(bytes) => out.extend_from_slice(&bytes),
                ReadPart::File { file, position, len } => {
                    let (read, back) = File::from_shared(file).read_at(out, len, position).await;
                    out = back;
                    if read? < len {
                        return Err(std::io::ErrorKind::UnexpectedEof.into());
                    }
                }
            }
        }
        Ok(out.freeze())
    }
}
