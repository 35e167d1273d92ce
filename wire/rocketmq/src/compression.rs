//! Decompresses message bodies, so that clients of other protocols can read them.

use bytes::Bytes;
use flate2::{Decompress, FlushDecompress, Status};
use wire::kafka::compression::{Codec, Decompressor};
use wire::kafka::message::Pacer;
use wire::kafka::record_batch::BatchError;

use crate::error::DecodeError;
use crate::limits::INFLATE_STEP_BYTES;

const CORRUPT: DecodeError = DecodeError::Malformed("the compressed body is corrupt");

/// The compression of a body. By default, clients compress bodies of 4 KiB and more with zlib.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// The zlib format (RFC 1950).
    Zlib,
    /// The LZ4 frame format.
    Lz4,
    /// Zstandard (RFC 8878).
    Zstd,
}

impl Compression {
    /// Reads the system flags of a message, and fails if they name an unknown compression.
    pub(crate) fn from_sys_flag(sys_flag: i32) -> Result<Option<Self>, DecodeError> {
        if sys_flag & 1 == 0 {
            return Ok(None);
        }
        match (sys_flag >> 8) & 7 {
            // Older clients have only zlib, and do not name it.
            0 | 3 => Ok(Some(Self::Zlib)),
            1 => Ok(Some(Self::Lz4)),
            2 => Ok(Some(Self::Zstd)),
            _ => Err(DecodeError::Malformed("unknown compression type: expected zlib, LZ4 or Zstandard")),
        }
    }

    /// Returns the system flags of a message with such a body.
    pub(crate) fn sys_flag(self) -> i32 {
        match self {
            Self::Zlib => 0x301,
            Self::Lz4 => 0x101,
            Self::Zstd => 0x201,
        }
    }

    /// Returns the value of the header `content-encoding`. In HTTP, `deflate` means the zlib format.
    pub(crate) fn content_encoding(self) -> &'static str {
        match self {
            Self::Zlib => "deflate",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }

    /// Returns the value of [`COMPRESSED_HEADER`](crate::property::COMPRESSED_HEADER) for a compressed `body`.
    pub(crate) fn mark(self, body: &[u8]) -> String {
        let mut crc = flate2::Crc::new();
        crc.update(body);
        format!("{},{:08x}", self.content_encoding(), crc.sum())
    }

    /// Reverses [`mark`](Self::mark). Returns `None` for the mark of another body, because Kafka applications often
    /// copy headers to a new value, and a consumer that cannot decompress a body skips the rest of its pull.
    pub(crate) fn from_mark(mark: &[u8], body: &[u8]) -> Option<Self> {
        let is_named = |each: &Self| mark.starts_with(each.content_encoding().as_bytes());
        [Self::Zlib, Self::Lz4, Self::Zstd]
            .into_iter()
            .find(is_named)
            .filter(|named| named.mark(body).as_bytes() == mark)
    }

    /// Decompresses `input` in steps, between which `pacer` can yield.
    ///
    /// # Errors
    /// Returns [`DecodeError::TooLarge`] once the output exceeds `limit` bytes, and another error if `input` is corrupt.
    pub async fn decompress(
        self,
        input: &[u8],
        limit: usize,
        pacer: &mut impl Pacer,
    ) -> Result<Bytes, DecodeError> {
        let output = match self {
            Self::Zlib => inflate(input, limit, pacer).await?,
            Self::Lz4 => decompress_with(Codec::Lz4, input, limit, pacer).await?,
            Self::Zstd => decompress_with(Codec::Zstd, input, limit, pacer).await?,
        };
        // Callers account for the length, so the spare capacity is released.
        Ok(output.into_boxed_slice().into())
    }
}

async fn inflate(input: &[u8], limit: usize, pacer: &mut impl Pacer) -> Result<Vec<u8>, DecodeError> {
    let (mut stream, mut output) = (Decompress::new(true), Vec::new());
    loop {
        let (read, written) = (stream.total_in() as usize, output.len());
        let step = &input[read..input.len().min(read + INFLATE_STEP_BYTES)];
        output.resize(written + INFLATE_STEP_BYTES, 0);
        let status =
            stream.decompress(step, &mut output[written..], FlushDecompress::None).map_err(|_| CORRUPT)?;
        output.truncate(stream.total_out() as usize);
        if output.len() > limit {
            return Err(DecodeError::TooLarge { limit });
        }
        if status == Status::StreamEnd {
            return Ok(output);
        }
        if (stream.total_in() as usize, output.len()) == (read, written) {
            return Err(CORRUPT);
        }
        if pacer.is_due(INFLATE_STEP_BYTES) {
            pacer.pause().await;
        }
    }
}

async fn decompress_with(
    codec: Codec,
    input: &[u8],
    limit: usize,
    pacer: &mut impl Pacer,
) -> Result<Vec<u8>, DecodeError> {
    let convert = |error: BatchError| match error {
        BatchError::TooLarge { limit } => DecodeError::TooLarge { limit },
        _ => CORRUPT,
    };
    let (mut stream, mut output) = (Decompressor::new(codec, input, limit).map_err(convert)?, Vec::new());
    while stream.advance().map_err(convert)? {
        let count = stream.buffered().len();
        output.extend_from_slice(stream.buffered());
        stream.consume(count);
        if pacer.is_due(count.max(INFLATE_STEP_BYTES)) {
            pacer.pause().await;
        }
    }
    Ok(output)
}
