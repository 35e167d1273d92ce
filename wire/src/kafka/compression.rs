//! The four compression codecs of record batches, with streaming decompression and bounded output.
//!
//! Compressed data is untrusted: a few hundred bytes may expand to gigabytes, and a hundred megabytes may
//! expand to nothing. [`Decompressor`] therefore produces one chunk at a time into a reused buffer, and fails
//! with [`BatchError::TooLarge`] at the caller's limit. Its memory use is bounded:
//!
//! * LZ4: one block, at most 255 times its input and 4 MiB. Large blocks are decompressed incrementally.
//! * snappy: one block, at most 22 times its input. Large blocks are decompressed incrementally.
//! * gzip: one 32 KiB window.
//! * zstd: a window of up to 4 MiB or, if the frame requests a larger one, the frame's output.
//!
//! The accepted formats are those that Kafka clients write:
//!
//! * gzip: one or more members (RFC 1952). Trailing bytes that do not start a member are ignored.
//! * snappy: one or more streams in the xerial snappy-java framing (a 16-byte header, then blocks with a
//!   4-byte length), as most clients write it, or a single raw block, as librdkafka writes it.
//! * LZ4: one frame with independent blocks and optional content size and checksums. Trailing bytes are
//!   ignored. Linked blocks are rejected, because Java consumers cannot read them.
//! * zstd: one or more frames (RFC 8878) without a dictionary, and no trailing bytes.
//!
//! Trailing data is handled as in Kafka 4 and its Java libraries. Not every client can read such batches; see
//! [`Decompressor::is_portable`].
//!
//! [`compress`] produces the same formats as the Java client, which every client can read.

mod block;
mod compressor;
mod gzip;
mod lz4;
mod snappy;
mod zstd;

use std::fmt;
use std::io;

use super::record_batch::BatchError;
use crate::limits::{OUTPUT_CHUNK_BYTES, WORK_PER_INPUT_BYTE, ZSTD_BLOCK_BYTES_MAX};
pub use compressor::Compressor;

/// The compression codec of a record batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Codec {
    /// No compression.
    None,
    /// gzip (RFC 1952).
    Gzip,
    /// Snappy with the snappy-java framing.
    Snappy,
    /// The LZ4 frame format.
    Lz4,
    /// Zstandard (RFC 8878, KIP-110).
    Zstd,
}

impl Codec {
    /// All codecs in ID order.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Returns the codec with the given ID from the batch attributes.
    #[must_use]
    pub fn from_id(id: u8) -> Option<Self> {
        Self::ALL.get(usize::from(id)).copied()
    }

    /// Returns the ID stored in the batch attributes, from 0 to 4.
    #[must_use]
    pub fn id(self) -> u8 {
        self as u8
    }

    /// Returns the codec with the given `compression.type` name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|codec| codec.name() == name)
    }

    /// Returns the `compression.type` name. [`Codec::None`] is `none`, as for producers; topics call it
    /// `uncompressed`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Compresses `input` and appends it to `out`.
///
/// `level` is Kafka's `compression.<codec>.level`, or `None` for the default. LZ4 and snappy ignore it.
///
/// # Errors
/// Returns [`BatchError::Compressed`] if the codec rejects the level.
pub fn compress(codec: Codec, level: Option<i32>, input: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let mut compressor = Compressor::new(codec, level, std::mem::take(out))?;
    compressor.write(input)?;
    *out = compressor.finish()?;
    Ok(())
}

/// Decompresses all of `input`. Fails if the output would exceed `limit` bytes.
pub fn decompress(codec: Codec, input: &[u8], limit: usize) -> Result<Vec<u8>, BatchError> {
    let mut stream = Decompressor::new(codec, input, limit)?;
    let mut out = Vec::new();
    loop {
        let chunk = stream.fill()?;
        if chunk.is_empty() {
            return Ok(out);
        }
        out.extend_from_slice(chunk);
        let count = chunk.len();
        stream.consume(count);
    }
}

fn codec_error(codec: Codec, error: &io::Error) -> BatchError {
    let reason = match error.kind() {
        io::ErrorKind::UnexpectedEof => "unexpected end of input",
        io::ErrorKind::InvalidInput => "invalid header or level",
        _ => "corrupt data",
    };
    BatchError::Compressed { codec, reason }
}

/// A streaming decompressor. Its output buffer is reused and grows only to the size of one chunk.
pub struct Decompressor<'a> {
    stream: Stream<'a>,
    limit: usize,
    produced: usize,
    chunk: OutputBuffer,
    /// Work spent on input in excess of its output, in units of output bytes, that has not been charged yet.
    uncharged_work: usize,
    /// Output bytes that were already charged with their input but have not been produced yet.
    prepaid: usize,
    /// Prepaid bytes that have been produced since the last charge and must be refunded.
    refund: usize,
}

/// The decompressed output. `buffer[start..end]` is unconsumed, and new output is appended after it.
#[derive(Default)]
struct OutputBuffer {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl OutputBuffer {
    /// Moves the unconsumed bytes, which should be few, to the start of the buffer.
    fn compact(&mut self) {
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
    }

    /// Copies `bytes` into the spare space and returns their length.
    fn write(&mut self, bytes: &[u8]) -> usize {
        self.spare(bytes.len()).copy_from_slice(bytes);
        bytes.len()
    }

    /// Returns spare space for `len` bytes of output. It may contain old data.
    fn spare(&mut self, len: usize) -> &mut [u8] {
        let end = self.end + len;
        if self.buffer.len() < end {
            self.buffer.reserve_exact(end - self.buffer.len());
            self.buffer.resize(end, 0);
        }
        &mut self.buffer[self.end..end]
    }
}

enum Stream<'a> {
    None(&'a [u8]),
    Gzip(Box<gzip::Members<'a>>),
    Snappy(snappy::Blocks<'a>),
    Lz4(lz4::Frame<'a>),
    Zstd(Box<zstd::Frames<'a>>),
}

impl<'a> Decompressor<'a> {
    /// Creates a decompressor for `input` that produces at most `limit` bytes.
    pub fn new(codec: Codec, input: &'a [u8], limit: usize) -> Result<Self, BatchError> {
        let stream = match codec {
            Codec::None => Stream::None(input),
            Codec::Gzip => Stream::Gzip(Box::new(gzip::Members::new(input))),
            Codec::Snappy => Stream::Snappy(snappy::Blocks::new(input)),
            Codec::Lz4 => Stream::Lz4(lz4::Frame::new(input)?),
            Codec::Zstd => Stream::Zstd(Box::new(zstd::Frames::new(input, limit)?)),
        };
        Ok(Self {
            stream,
            limit,
            produced: 0,
            chunk: OutputBuffer::default(),
            uncharged_work: 0,
            prepaid: 0,
            refund: 0,
        })
    }

    /// Returns the unconsumed output, first decompressing as much input as it takes to produce some.
    ///
    /// An empty result means that the stream has ended and has been fully verified, including its checksums.
    pub fn fill(&mut self) -> Result<&[u8], BatchError> {
        while self.buffered().is_empty() && self.advance()? {}
        Ok(self.buffered())
    }

    /// Runs one step, which produces a chunk or consumes a bounded amount of input without producing any.
    ///
    /// New output is appended to the unconsumed output, which should be short. Returns `false` once the
    /// stream has ended and has been fully verified.
    pub fn advance(&mut self) -> Result<bool, BatchError> {
        self.chunk.compact();
        let remaining = self.limit - self.produced;
        let before = self.stream.remaining_input();
        let Some(count) = self.stream.next(&mut self.chunk, remaining)? else { return Ok(false) };
        if count > remaining {
            return Err(BatchError::TooLarge { limit: self.limit });
        }
        self.produced += count;
        self.chunk.end += count;
        if let Stream::Zstd(frames) = &mut self.stream {
            self.uncharged_work = self.uncharged_work.saturating_add(frames.take_repeated());
        }
        let work = (before - self.stream.remaining_input()).saturating_mul(WORK_PER_INPUT_BYTE);
        if work > count {
            self.uncharged_work = self.uncharged_work.saturating_add(work - count);
            self.prepaid = self.prepaid.saturating_add(work - count).min(ZSTD_BLOCK_BYTES_MAX);
        } else {
            let refund = self.prepaid.min(count - work);
            self.prepaid -= refund;
            self.refund += refund;
        }
        Ok(true)
    }

    /// Returns `true` if the input was exactly one member, stream or frame with ordinary blocks. Valid only
    /// at the end of the stream.
    ///
    /// Some clients read other input only partially or not at all, and their consumers then stall or fail.
    #[must_use]
    pub fn is_portable(&self) -> bool {
        match &self.stream {
            Stream::None(_) => true,
            Stream::Gzip(members) => !members.has_trailing_data,
            Stream::Snappy(blocks) => !blocks.has_trailing_data,
            Stream::Lz4(frame) => frame.is_portable(),
            Stream::Zstd(frames) => frames.is_portable(),
        }
    }

    /// Returns the number of output bytes produced so far.
    pub(crate) fn produced(&self) -> usize {
        self.produced
    }

    /// Discards the first `count` [`buffered`](Self::buffered) bytes.
    pub fn consume(&mut self, count: usize) {
        self.chunk.start = self.chunk.end.min(self.chunk.start + count);
    }

    /// Returns the output that has been produced but not consumed.
    #[must_use]
    pub fn buffered(&self) -> &[u8] {
        &self.chunk.buffer[self.chunk.start..self.chunk.end]
    }

    /// Deducts from `budget` the work since the last call that exceeded the output, in units of output bytes.
    ///
    /// zstd consumes a whole block before it produces any of it. That output was already charged with its
    /// input, so it is refunded here, because the caller charges for the bytes that it consumes.
    pub(crate) fn charge_work(&mut self, budget: &mut usize) {
        let refund = std::mem::take(&mut self.refund);
        *budget = budget.saturating_add(refund).saturating_sub(std::mem::take(&mut self.uncharged_work));
    }
}

impl Stream<'_> {
    /// Writes the next chunk and returns its size, which is 0 if input was consumed without output. Returns
    /// `None` at the end.
    ///
    /// The size may exceed `remaining`, which the caller rejects, but the allocation never exceeds it by
    /// much.
    fn next(&mut self, output: &mut OutputBuffer, remaining: usize) -> Result<Option<usize>, BatchError> {
        let chunk = OUTPUT_CHUNK_BYTES.min(remaining.saturating_add(1));
        match self {
            Self::None(input) => {
                let (head, tail) = input.split_at(chunk.min(input.len()));
                *input = tail;
                Ok((!head.is_empty()).then(|| output.write(head)))
            }
            Self::Gzip(members) => members.next(output.spare(chunk)),
            Self::Zstd(frames) => frames.next(output.spare(chunk)),
            Self::Snappy(blocks) => blocks.next(output, remaining),
            Self::Lz4(frame) => frame.next(output, remaining),
        }
    }

    /// Returns the number of input bytes not yet consumed.
    fn remaining_input(&self) -> usize {
        match self {
            Self::None(input) => input.len(),
            Self::Gzip(members) => members.remaining_input(),
            Self::Zstd(frames) => frames.remaining_input(),
            Self::Snappy(blocks) => blocks.remaining_input(),
            Self::Lz4(frame) => frame.remaining_input(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn sample(len: usize) -> Vec<u8> {
        (0..len).map(|i| (i / 7 % 251) as u8 ^ (i % 3) as u8).collect()
    }

    #[test]
    fn every_codec_round_trips() {
        for codec in Codec::ALL {
            for len in [0, 1, 100, 70_000, 300_000] {
                let input = sample(len);
                let mut compressed = Vec::new();
                compress(codec, None, &input, &mut compressed).unwrap();
                assert_eq!(decompress(codec, &compressed, len).unwrap(), input, "{codec} {len}");
            }
        }
    }

    #[test]
    fn chunked_and_one_shot_compression_agree() {
        let input = sample(300_000);
        for codec in Codec::ALL {
            let mut at_once = vec![1, 2, 3];
            compress(codec, None, &input, &mut at_once).unwrap();
            for chunk in [1, 1000, 65_537] {
                let mut compressor = Compressor::new(codec, None, vec![1, 2, 3]).unwrap();
                input.chunks(chunk).for_each(|chunk| compressor.write(chunk).unwrap());
                let stream = compressor.finish().unwrap();
                assert!(stream.starts_with(&[1, 2, 3]), "output is appended");
                assert_eq!(decompress(codec, &stream[3..], input.len()).unwrap(), input, "{codec} {chunk}");
                // Deflate's block boundaries depend on how the input is chunked.
                assert!(codec == Codec::Gzip || stream == at_once, "{codec} {chunk}");
            }
        }
    }

    #[test]
    fn zstd_levels_round_trip_with_and_without_known_size() {
        for (len, level) in [(100, 22), (70_000, -5), (70_000, 3), (70_000, 10), (70_000, 22), (300_000, 19)]
        {
            let input = sample(len);
            for known in [None, Some(len as u64)] {
                let mut compressor =
                    Compressor::with_input_size(Codec::Zstd, Some(level), Vec::new(), known).unwrap();
                input.chunks(8192).for_each(|chunk| compressor.write(chunk).unwrap());
                let stream = compressor.finish().unwrap();
                assert!(len < 1000 || stream.len() < len, "{len} at {level}: {}", stream.len());
                assert_eq!(decompress(Codec::Zstd, &stream, len).unwrap(), input, "{len} at {level}");
            }
        }
    }

    #[test]
    fn output_stops_at_the_limit() {
        let input = vec![0; 200_000];
        for codec in Codec::ALL {
            let mut compressed = Vec::new();
            compress(codec, None, &input, &mut compressed).unwrap();
            for limit in [0, 1, 65_535, 65_536, 199_999] {
                assert_eq!(
                    decompress(codec, &compressed, limit),
                    Err(BatchError::TooLarge { limit }),
                    "{codec} {limit}"
                );
            }
        }
    }

    #[test]
    fn raw_snappy_is_read_as_librdkafka_writes_it() {
        let input = sample(300_000);
        let raw = snap::raw::Encoder::new().compress_vec(&input).unwrap();
        assert_eq!(decompress(Codec::Snappy, &raw, input.len()).unwrap(), input);
        assert_eq!(decompress(Codec::Snappy, &raw, 299_999), Err(BatchError::TooLarge { limit: 299_999 }));
    }

    #[test]
    fn lz4_accepts_all_frame_options_except_linked_blocks() {
        use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
        let input = sample(200_000);
        for size in [BlockSize::Max64KB, BlockSize::Max256KB, BlockSize::Max1MB, BlockSize::Max4MB] {
            for flags in 0..8_u8 {
                let info = FrameInfo::new()
                    .block_mode(BlockMode::Independent)
                    .block_size(size)
                    .content_size((flags & 1 != 0).then_some(input.len() as u64))
                    .content_checksum(flags & 2 != 0)
                    .block_checksums(flags & 4 != 0);
                let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
                encoder.write_all(&input).unwrap();
                let frame = encoder.finish().unwrap();
                assert_eq!(decompress(Codec::Lz4, &frame, input.len()).unwrap(), input, "{flags}");
                let mut corrupt = frame.clone();
                let middle = frame.len() / 2;
                corrupt[middle] ^= 1;
                if flags & 6 != 0 {
                    assert!(decompress(Codec::Lz4, &corrupt, input.len()).is_err(), "{flags}");
                }
            }
        }
        let mut encoder =
            FrameEncoder::with_frame_info(FrameInfo::new().block_mode(BlockMode::Linked), Vec::new());
        encoder.write_all(&input).unwrap();
        let reason = "linked blocks are not supported";
        let expected = BatchError::Compressed { codec: Codec::Lz4, reason };
        assert_eq!(decompress(Codec::Lz4, &encoder.finish().unwrap(), input.len()), Err(expected));
    }

    #[test]
    fn concatenated_frames_and_members_are_read() {
        let (one, two) = (sample(1000), sample(50_000));
        for codec in [Codec::Gzip, Codec::Zstd] {
            let mut compressed = Vec::new();
            compress(codec, None, &one, &mut compressed).unwrap();
            compress(codec, Some(1), &two, &mut compressed).unwrap();
            assert_eq!(decompress(codec, &compressed, 51_000).unwrap(), [&one[..], &two].concat(), "{codec}");
        }
    }

    /// Each case was verified with the libraries that Kafka 4 uses.
    #[test]
    fn trailing_data_is_handled_as_in_java() {
        let (one, two) = (sample(1000), sample(50_000));
        let both = [&one[..], &two].concat();
        let stream = |codec, input: &[u8]| {
            let mut compressed = Vec::new();
            compress(codec, None, input, &mut compressed).unwrap();
            compressed
        };
        let read = |codec, parts: &[&[u8]]| decompress(codec, &parts.concat(), 60_000);
        for (codec, expected) in
            [(Codec::Gzip, &both), (Codec::Snappy, &both), (Codec::Zstd, &both), (Codec::Lz4, &one)]
        {
            let parts = [&stream(codec, &one)[..], &stream(codec, &two)];
            assert_eq!(read(codec, &parts).as_ref(), Ok(expected), "two streams of {codec}");
        }
        for (codec, trailing, is_accepted) in [
            (Codec::Gzip, &[0; 100][..], true),
            (Codec::Gzip, b"x", true),
            (Codec::Lz4, &[0; 100], true),
            (Codec::Snappy, &[0; 3], true),
            (Codec::Snappy, &[0; 4], false),
            (Codec::Zstd, &[0; 100], false),
        ] {
            let found = read(codec, &[&stream(codec, &one), trailing]);
            assert_eq!(
                found.is_ok_and(|found| found == one),
                is_accepted,
                "{codec} and {} bytes",
                trailing.len()
            );
        }
        let raw = snap::raw::Encoder::new().compress_vec(&one).unwrap();
        assert!(read(Codec::Snappy, &[&raw, &raw]).is_err(), "only one raw block is allowed");
    }

    #[test]
    fn trailing_data_is_not_portable() {
        let is_portable = |codec, input: &[u8]| {
            let mut stream = Decompressor::new(codec, input, 1 << 20).unwrap();
            while let count @ 1.. = stream.fill().unwrap().len() {
                stream.consume(count);
            }
            stream.is_portable()
        };
        for codec in Codec::ALL.into_iter().skip(1) {
            let (mut one, mut empty) = (Vec::new(), Vec::new());
            compress(codec, None, &sample(100_000), &mut one).unwrap();
            compress(codec, None, &[], &mut empty).unwrap();
            assert!(is_portable(codec, &one), "{codec}");
            for parts in [[&one[..], &one], [&empty, &one], [&one, &empty]] {
                assert!(!is_portable(codec, &parts.concat()), "{codec}");
            }
            assert!(codec == Codec::Zstd || !is_portable(codec, &[&one[..], &[0, 0]].concat()), "{codec}");
        }
    }

    #[test]
    fn nonstandard_lz4_blocks_are_rejected_or_not_portable() {
        // `sizes` is the BD byte, which sets the maximum block size. The top bit of a block's length marks it
        // as uncompressed.
        let verdict = |sizes: u8, blocks: &[(u32, &[u8])]| {
            let checksum = (twox_hash::xxhash32::Hasher::oneshot(0, &[0x60, sizes]) >> 8) as u8;
            let mut frame = vec![4, 0x22, 0x4d, 0x18, 0x60, sizes, checksum];
            for (top, block) in blocks {
                frame.extend((top << 31 | block.len() as u32).to_le_bytes());
                frame.extend(*block);
            }
            frame.extend([0; 4]);
            let mut stream = Decompressor::new(Codec::Lz4, &frame, 1 << 20).ok()?;
            while let count @ 1.. = stream.fill().ok()?.len() {
                stream.consume(count);
            }
            Some(stream.is_portable())
        };
        assert_eq!(verdict(0x40, &[(1, b"abc")]), Some(true));
        assert_eq!(verdict(0x40, &[(1, b""), (1, b"abc")]), Some(false));
        assert_eq!(verdict(0x40, &[(0, &[0]), (1, b"abc")]), Some(false));
        // One literal, a match of `times * 255 + 19` bytes, and then `literals` literals.
        let block = |times: usize, literals: u8| {
            [&[0x1f, 7, 1, 0][..], &vec![255; times], &[0, literals << 4], &vec![7; literals.into()]].concat()
        };
        for (sizes, times, expected) in [(0x40, 1, None), (0x70, 2_000, Some(false))] {
            assert_eq!(verdict(sizes, &[(0, &block(times, 5))]), Some(true));
            assert_eq!(verdict(sizes, &[(0, &block(times, 0))]), expected);
        }
    }

    #[test]
    fn truncated_stream_is_an_error() {
        let input = sample(100_000);
        for codec in Codec::ALL.into_iter().skip(1) {
            let mut compressed = Vec::new();
            compress(codec, None, &input, &mut compressed).unwrap();
            // 17 bytes of snappy would be a valid header without a block.
            let short = if codec == Codec::Snappy { 21 } else { 17 };
            for cut in [1, 5, short, compressed.len() / 2, compressed.len() - 1] {
                assert!(decompress(codec, &compressed[..cut], 1 << 20).is_err(), "{codec} {cut}");
            }
        }
    }
}
