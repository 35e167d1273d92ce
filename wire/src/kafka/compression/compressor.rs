//! Streaming compression, so that large inputs can be compressed in steps.

use std::io::Write as _;

use ::zstd::zstd_safe::CParameter;

use super::{Codec, codec_error, lz4, snappy};
use crate::kafka::record_batch::BatchError;
use crate::limits::{
    GZIP_LEVEL_MAX, REWRITE_ZSTD_BLOCK_BYTES, REWRITE_ZSTD_TABLE_LOG, ZSTD_LEVEL_MAX, ZSTD_SLOW_BLOCK_BYTES,
    ZSTD_SLOW_LEVEL, ZSTD_SLOW_WINDOW_LOG, ZSTD_TABLE_LOG_MAX,
};

/// Kafka's default for `compression.zstd.level`.
const ZSTD_LEVEL_DEFAULT: i32 = 3;

/// A streaming compressor that appends its output to a buffer.
pub struct Compressor {
    codec: Codec,
    stream: Stream,
}

enum Stream {
    None(Vec<u8>),
    Gzip(flate2::write::GzEncoder<Vec<u8>>),
    Zstd(Zstd),
    Blocks(Blocks),
}

/// A zstd encoder with bounded block and table sizes. The bounds are needed because anyone who creates a
/// topic can choose the level.
struct Zstd {
    encoder: ::zstd::stream::write::Encoder<'static, Vec<u8>>,
    block_bytes: usize,
    /// The input bytes in the current block.
    pending: usize,
}

impl Zstd {
    fn new(out: Vec<u8>, level: i32, input_bytes: Option<u64>) -> std::io::Result<Self> {
        let mut encoder = ::zstd::stream::write::Encoder::new(out, level.min(ZSTD_LEVEL_MAX))?;
        let is_slow = level >= ZSTD_SLOW_LEVEL;
        if is_slow {
            encoder.set_parameter(CParameter::WindowLog(ZSTD_SLOW_WINDOW_LOG))?;
            for table in [CParameter::ChainLog, CParameter::HashLog] {
                encoder.set_parameter(table(ZSTD_TABLE_LOG_MAX))?;
            }
        }
        encoder.include_contentsize(false)?;
        encoder.set_pledged_src_size(input_bytes)?;
        let block_bytes = if is_slow { ZSTD_SLOW_BLOCK_BYTES } else { usize::MAX };
        Ok(Self { encoder, block_bytes, pending: 0 })
    }

    fn write(&mut self, mut input: &[u8]) -> std::io::Result<()> {
        while !input.is_empty() {
            let (head, tail) = input.split_at(input.len().min(self.block_bytes - self.pending));
            self.encoder.write_all(head)?;
            self.pending += head.len();
            if self.pending == self.block_bytes {
                self.encoder.flush()?;
                self.pending = 0;
            }
            input = tail;
        }
        Ok(())
    }
}

/// An encoder for the codecs that compress independent blocks.
struct Blocks {
    out: Vec<u8>,
    /// Input that does not fill a block yet.
    pending: Vec<u8>,
    block_bytes: usize,
    compress: fn(&[u8], &mut Vec<u8>) -> Result<(), BatchError>,
}

impl Blocks {
    fn stream(
        out: Vec<u8>,
        block_bytes: usize,
        compress: fn(&[u8], &mut Vec<u8>) -> Result<(), BatchError>,
    ) -> Stream {
        Stream::Blocks(Blocks { out, pending: Vec::new(), block_bytes, compress })
    }

    fn write(&mut self, mut input: &[u8]) -> Result<(), BatchError> {
        while self.pending.len() + input.len() >= self.block_bytes {
            let (head, tail) = input.split_at(self.block_bytes - self.pending.len());
            input = tail;
            if self.pending.is_empty() {
                (self.compress)(head, &mut self.out)?;
            } else {
                self.pending.extend_from_slice(head);
                (self.compress)(&self.pending, &mut self.out)?;
                self.pending.clear();
            }
        }
        self.pending.extend_from_slice(input);
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<u8>, BatchError> {
        if !self.pending.is_empty() {
            (self.compress)(&self.pending, &mut self.out)?;
        }
        Ok(self.out)
    }
}

impl Compressor {
    /// Creates a compressor that appends to `out`. See [`compress`](super::compress) for `level`.
    ///
    /// # Errors
    /// Returns [`BatchError::Compressed`] if the codec rejects the level.
    pub fn new(codec: Codec, level: Option<i32>, out: Vec<u8>) -> Result<Self, BatchError> {
        Self::with_input_size(codec, level, out, None)
    }

    /// Like [`new`](Self::new), but takes the exact input size if it is known, which saves memory for small
    /// inputs. `finish` fails if the actual size differs.
    ///
    /// # Errors
    /// Fails like [`new`](Self::new).
    pub fn with_input_size(
        codec: Codec,
        level: Option<i32>,
        mut out: Vec<u8>,
        input_bytes: Option<u64>,
    ) -> Result<Self, BatchError> {
        let stream = match codec {
            Codec::None => Stream::None(out),
            Codec::Gzip => {
                let level = match level.and_then(|level| u32::try_from(level).ok()) {
                    Some(level) => flate2::Compression::new(level.min(GZIP_LEVEL_MAX)),
                    None => flate2::Compression::default(),
                };
                Stream::Gzip(flate2::write::GzEncoder::new(out, level))
            }
            Codec::Snappy => {
                snappy::write_header(&mut out);
                Blocks::stream(out, snappy::BLOCK_BYTES, snappy::compress_block)
            }
            Codec::Lz4 => {
                lz4::write_header(&mut out);
                Blocks::stream(out, lz4::BLOCK_BYTES, lz4::compress_block)
            }
            Codec::Zstd => {
                let stream = Zstd::new(out, level.unwrap_or(ZSTD_LEVEL_DEFAULT), input_bytes);
                Stream::Zstd(stream.map_err(|e| codec_error(codec, &e))?)
            }
        };
        Ok(Self { codec, stream })
    }

    /// Tunes the compressor for background work, with shorter steps and slightly larger output. Call this
    /// before the first write.
    ///
    /// # Errors
    /// Fails like [`new`](Self::new).
    pub fn with_short_steps(mut self) -> Result<Self, BatchError> {
        if let Stream::Zstd(zstd) = &mut self.stream {
            zstd.block_bytes = zstd.block_bytes.min(REWRITE_ZSTD_BLOCK_BYTES);
            for table in [CParameter::ChainLog, CParameter::HashLog] {
                zstd.encoder
                    .set_parameter(table(REWRITE_ZSTD_TABLE_LOG))
                    .map_err(|error| codec_error(self.codec, &error))?;
            }
        }
        Ok(self)
    }

    /// Returns the current length of the output buffer, which may not include recent input yet.
    pub fn written_bytes(&self) -> usize {
        match &self.stream {
            Stream::None(out) => out.len(),
            Stream::Gzip(encoder) => encoder.get_ref().len(),
            Stream::Zstd(zstd) => zstd.encoder.get_ref().len(),
            Stream::Blocks(blocks) => blocks.out.len(),
        }
    }

    /// Compresses the next part of the input.
    ///
    /// # Errors
    /// Returns [`BatchError::Compressed`], although none of the codecs is known to fail here.
    pub fn write(&mut self, input: &[u8]) -> Result<(), BatchError> {
        match &mut self.stream {
            Stream::None(out) => out.extend_from_slice(input),
            Stream::Gzip(encoder) => encoder.write_all(input).map_err(|e| codec_error(self.codec, &e))?,
            Stream::Zstd(zstd) => zstd.write(input).map_err(|e| codec_error(self.codec, &e))?,
            Stream::Blocks(blocks) => blocks.write(input)?,
        }
        Ok(())
    }

    /// Finishes the stream and returns the output buffer.
    ///
    /// # Errors
    /// Fails like [`write`](Self::write).
    pub fn finish(self) -> Result<Vec<u8>, BatchError> {
        match self.stream {
            Stream::None(out) => Ok(out),
            Stream::Gzip(encoder) => encoder.finish().map_err(|e| codec_error(self.codec, &e)),
            Stream::Zstd(zstd) => zstd.encoder.finish().map_err(|e| codec_error(self.codec, &e)),
            Stream::Blocks(blocks) => {
                let mut out = blocks.finish()?;
                if self.codec == Codec::Lz4 {
                    lz4::write_end_mark(&mut out);
                }
                Ok(out)
            }
        }
    }
}
