//! The file format of the metadata log and its snapshots.
//!
//! A file consists of a header and frames. The header holds the file kind, the format version, the sequence
//! number after which the file starts, and a random file id. A frame holds a sequence number and the payload
//! of one sync. Every checksum covers the file id, so a frame of an earlier file in recycled blocks is never
//! accepted. Integers are little-endian.
//!
//! ```text
//! header  magic "corelane" 8 | kind 4 | version 4 | base sequence 8 | file id 16 | zero 4 | CRC-32C 4     48 bytes
//! frame   magic 4 | payload length 4 | sequence 8 | CRC-32C of id, length, sequence, payload 4 | payload
//! ```

use crate::limits::FRAME_BYTES_MAX;

/// The size of the file header.
pub const HEADER_BYTES: usize = 48;
/// The size of a frame without its payload.
pub const FRAME_HEADER_BYTES: usize = 20;

const FILE_MAGIC: &[u8; 8] = b"corelane";
const FRAME_MAGIC: &[u8; 4] = b"\xc0\x1aMF";
const VERSION: u32 = 1;

/// The kind of a metadata file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum FileKind {
    /// The record batches that follow a snapshot.
    Log = 1,
    /// The full state at one sequence number.
    Snapshot = 2,
}

/// The header of a metadata file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileHeader {
    /// Whether the file is a log or a snapshot.
    pub kind: FileKind,
    /// The sequence number after which a log's frames start, or as of which a snapshot was taken.
    pub base: u64,
    /// A random id that is unique to this file.
    pub id: [u8; 16],
}

/// A frame borrowed from a file's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The frame's sequence number.
    pub sequence: u64,
    /// The frame's content.
    pub payload: &'a [u8],
}

impl Frame<'_> {
    /// Returns the size of the frame on disk, including its header.
    pub fn size(&self) -> usize {
        FRAME_HEADER_BYTES + self.payload.len()
    }
}

/// An error from decoding a file header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The file is shorter than a header.
    #[error("the file ends inside its header")]
    Truncated,
    /// The header is corrupt, or this is not a metadata file.
    #[error("invalid file header")]
    Corrupt,
    /// The file has a format version that this program does not support.
    #[error("unsupported file format version {0}; this program supports {VERSION}")]
    Version(u32),
}

impl FileHeader {
    /// Encodes the header.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(FILE_MAGIC);
        bytes[8..12].copy_from_slice(&(self.kind as u32).to_le_bytes());
        bytes[12..16].copy_from_slice(&VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.base.to_le_bytes());
        bytes[24..40].copy_from_slice(&self.id);
        let crc = wire::checksum::crc32c(&bytes[..44]);
        bytes[44..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the header at the start of a file.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid header of the supported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let bytes = bytes.get(..HEADER_BYTES).ok_or(HeaderError::Truncated)?;
        if &bytes[..8] != FILE_MAGIC || wire::checksum::crc32c(&bytes[..44]) != u32_at(bytes, 44) {
            return Err(HeaderError::Corrupt);
        }
        let kind = match (u32_at(bytes, 12), u32_at(bytes, 8)) {
            (VERSION, 1) => FileKind::Log,
            (VERSION, 2) => FileKind::Snapshot,
            (VERSION, _) => return Err(HeaderError::Corrupt),
            (version, _) => return Err(HeaderError::Version(version)),
        };
        let mut id = [0; 16];
        id.copy_from_slice(&bytes[24..40]);
        Ok(Self { kind, base: u64_at(bytes, 16), id })
    }

    /// Appends an encoded frame for this file to `out`.
    pub fn encode_frame(&self, out: &mut Vec<u8>, sequence: u64, payload: &[u8]) {
        assert!(payload.len() <= FRAME_BYTES_MAX, "frame payload of {} bytes is too large", payload.len());
        let length = (payload.len() as u32).to_le_bytes();
        out.reserve(FRAME_HEADER_BYTES + payload.len());
        out.extend_from_slice(FRAME_MAGIC);
        out.extend_from_slice(&length);
        out.extend_from_slice(&sequence.to_le_bytes());
        out.extend_from_slice(&self.checksum(length, sequence, payload).to_le_bytes());
        out.extend_from_slice(payload);
    }

    /// Decodes the frame at the start of `bytes`, or returns `None` if it is incomplete or corrupt.
    pub fn decode_frame<'a>(&self, bytes: &'a [u8]) -> Option<Frame<'a>> {
        let header = bytes.get(..FRAME_HEADER_BYTES)?;
        if &header[..4] != FRAME_MAGIC {
            return None;
        }
        let (length, sequence) = (u32_at(header, 4), u64_at(header, 8));
        let end = FRAME_HEADER_BYTES.checked_add(length as usize)?;
        let payload = bytes.get(FRAME_HEADER_BYTES..end)?;
        let crc_matches = self.checksum(length.to_le_bytes(), sequence, payload) == u32_at(header, 16);
        crc_matches.then_some(Frame { sequence, payload })
    }

    /// Returns the sequence number of the first valid frame at any position in `bytes`.
    pub fn find_frame(&self, bytes: &[u8]) -> Option<u64> {
        let starts = (0..bytes.len().saturating_sub(FRAME_HEADER_BYTES - 1))
            .filter(|&at| bytes[at..].starts_with(FRAME_MAGIC));
        starts.into_iter().find_map(|at| self.decode_frame(&bytes[at..])).map(|frame| frame.sequence)
    }

    fn checksum(&self, length: [u8; 4], sequence: u64, payload: &[u8]) -> u32 {
        let crc = wire::checksum::crc32c(&self.id);
        let crc = wire::checksum::crc32c_append(crc, &length);
        let crc = wire::checksum::crc32c_append(crc, &sequence.to_le_bytes());
        wire::checksum::crc32c_append(crc, payload)
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut four = [0; 4];
    four.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(four)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut eight = [0; 8];
    eight.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(eight)
}
