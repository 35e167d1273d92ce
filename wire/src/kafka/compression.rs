//! The four codecs of record batches, decompressed as a stream with bounded output.
//!
//! A compressed batch is a claim: a few hundred bytes may say that they are gigabytes, or a hundred megabytes that they are nothing. [`Decompressor`] therefore produces one
//! piece at a time, into one buffer, and stops with [`BatchError::TooLarge`] at the limit that its caller sets. What it holds at
//! once is bounded by the bytes that arrived: one block of LZ4 (at most 255 times its input, and 4 MiB) or snappy (at most 22
//! times its input), of which a large one is done in pieces too, one window of gzip (32 KiB), and of zstd a window of up to 4 MiB or, where the frame
//! asks for a larger one, what the frame gives.
//!
//! Formats, as Kafka's clients write them:
//! * gzip: one or more members (RFC 1952); what follows them and begins no other is passed over.
//! * snappy: the framing of xerial's snappy-java (16 bytes of header, then blocks with a 4-byte length), as Java, kafka-python and
//!   most others write it, also several such streams one after another; or one raw block, as librdkafka writes it.
//! * LZ4: one LZ4 frame with independent blocks, with or without content size and checksums; what follows it is passed over.
//!   Linked blocks are refused, since Java consumers could not read them.
//! * zstd: frames of RFC 8878, without a dictionary, and nothing else behind them.
//!
//! What may follow a stream is what Kafka 4 accepts there, which is what its codecs' Java libraries do. Other clients do not read all of
//! that: [`Decompressor::is_one_stream`].
//!
//! On output, [`compress`] writes what the Java client writes, which every client reads.

mod block;
mod compressor;
mod gzip;
mod lz4;
mod snappy;
mod zstd;

use std::fmt;
use std::io;

use super::record_batch::BatchError;
use crate::limits::{DECOMPRESSED_PIECE_BYTES, INPUT_BYTE_WORK, ZSTD_BLOCK_BYTES_MAX};
pub use compressor::Compressor;

/// How the records of a batch are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Codec {
    /// Not at all.
    None,
    /// RFC 1952.
    Gzip,
    /// Snappy, framed as snappy-java does.
    Snappy,
    /// The LZ4 frame format.
    Lz4,
    /// RFC 8878 (KIP-110).
    Zstd,
}

impl Codec {
    /// All of them, in the order of their ids.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// The codec with this id in the attributes.
    #[must_use]
    pub fn from_id(id: u8) -> Option<Self> {
        Self::ALL.get(usize::from(id)).copied()
    }

    /// The id in the attributes: 0 to 4.
    #[must_use]
    pub fn id(self) -> u8 {
        self as u8
    }

    /// The codec of this name, as in `compression.type`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|codec| codec.name() == name)
    }

    /// The name in `compression.type`; [`Codec::None`] is `none` for producers (a topic says `uncompressed`).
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

/// Appends `input`, compressed, to `out`. `level` is Kafka's `compression.<codec>.level`, `None` its default; LZ4 and snappy have
/// one speed and ignore it.
///
/// # Errors
/// [`BatchError::Compressed`] when the codec refuses the level.
pub fn compress(codec: Codec, level: Option<i32>, input: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let mut compressor = Compressor::new(codec, level, std::mem::take(out))?;
    compressor.write(input)?;
    *out = compressor.finish()?;
    Ok(())
}

/// Decompresses all of `input`, at most `limit` bytes.
pub fn decompress(codec: Codec, input: &[u8], limit: usize) -> Result<Vec<u8>, BatchError> {
    let mut stream = Decompressor::new(codec, input, limit)?;
    let mut out = Vec::new();
    loop {
        let piece = stream.fill()?;
        if piece.is_empty() {
            return Ok(out);
        }
        out.extend_from_slice(piece);
        let count = piece.len();
        stream.consume(count);
    }
}

fn broken(codec: Codec, error: &io::Error) -> BatchError {
    let reason = match error.kind() {
        io::ErrorKind::UnexpectedEof => "it ends early",
        io::ErrorKind::InvalidInput => "bad header or level",
        _ => "its bytes are corrupt",
    };
    BatchError::Compressed { codec, reason }
}

/// Output of a codec, piece by piece. The buffer is kept from piece to piece and only grows to what a piece needs.
pub struct Decompressor<'a> {
    stream: Stream<'a>,
    limit: usize,
    produced: usize,
    piece: Piece,
    /// What its input took beyond its output, in bytes of output, and nobody has taken account of.
    effort: usize,
    /// Bytes of output that were counted with their input and are still to come.
    ahead: usize,
    /// Those of them that have come since somebody took account.
    repaid: usize,
}

/// The bytes that are not consumed: `buffer[start..end]`. What a codec gives next goes behind them.
#[derive(Default)]
struct Piece {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl Piece {
    /// Moves what is not consumed to the start of the buffer. It should be little.
    fn make_room(&mut self) {
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
    }

    /// Puts these bytes where the next ones go; how many they are.
    fn set(&mut self, bytes: &[u8]) -> usize {
        self.room(bytes.len()).copy_from_slice(bytes);
        bytes.len()
    }

    /// Room for the next `len` bytes. Old contents are not cleared.
    fn room(&mut self, len: usize) -> &mut [u8] {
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
    /// A stream over `input` that gives at most `limit` bytes.
    pub fn new(codec: Codec, input: &'a [u8], limit: usize) -> Result<Self, BatchError> {
        let stream = match codec {
            Codec::None => Stream::None(input),
            Codec::Gzip => Stream::Gzip(Box::new(gzip::Members::new(input))),
            Codec::Snappy => Stream::Snappy(snappy::Blocks::new(input)),
            Codec::Lz4 => Stream::Lz4(lz4::Frame::new(input)?),
            Codec::Zstd => Stream::Zstd(Box::new(zstd::Frames::new(input, limit)?)),
        };
        Ok(Self { stream, limit, produced: 0, piece: Piece::default(), effort: 0, ahead: 0, repaid: 0 })
    }

    /// Output not yet consumed; produces the next piece when there is none, however much input that takes. Empty at the end of the
    /// stream, which is then known to be whole (checksums included).
    pub fn fill(&mut self) -> Result<&[u8], BatchError> {
        while self.ready().is_empty() && self.advance()? {}
        Ok(self.ready())
    }

    /// Goes on by one step: by a piece of output, or by some input that gives none, of which there may be very much. The output comes
    /// behind what was not consumed yet, which should be little. False at the end of the stream, which is then known to be whole.
    pub fn advance(&mut self) -> Result<bool, BatchError> {
        self.piece.make_room();
        let left = self.limit - self.produced;
        let before = self.stream.input_left();
        let Some(count) = self.stream.next(&mut self.piece, left)? else { return Ok(false) };
        if count > left {
            return Err(BatchError::TooLarge { limit: self.limit });
        }
        self.produced += count;
        self.piece.end += count;
        if let Stream::Zstd(frames) = &mut self.stream {
            self.effort = self.effort.saturating_add(frames.take_repeated());
        }
        let work = (before - self.stream.input_left()).saturating_mul(INPUT_BYTE_WORK);
        if work > count {
            self.effort = self.effort.saturating_add(work - count);
            self.ahead = self.ahead.saturating_add(work - count).min(ZSTD_BLOCK_BYTES_MAX);
        } else {
            let repaid = self.ahead.min(count - work);
            self.ahead -= repaid;
            self.repaid += repaid;
        }
        Ok(true)
    }

    /// Whether the input was one member, stream or frame of usual blocks and nothing else, once it is at its end. Of anything else some
    /// clients read a part, or nothing, and their consumers stand still there or end.
    #[must_use]
    pub fn is_one_stream(&self) -> bool {
        match &self.stream {
            Stream::None(_) => true,
            Stream::Gzip(members) => !members.has_more,
            Stream::Snappy(blocks) => !blocks.has_more,
            Stream::Lz4(frame) => frame.is_plain(),
            Stream::Zstd(frames) => frames.is_plain(),
        }
    }

    /// Bytes of output so far.
    pub(crate) fn produced(&self) -> usize {
        self.produced
    }

    /// Passes over `count` bytes of what is [`ready`](Self::ready).
    pub fn consume(&mut self, count: usize) {
        self.piece.start = self.piece.end.min(self.piece.start + count);
    }

    /// The bytes that may still be consumed without producing more.
    #[must_use]
    pub fn ready(&self) -> &[u8] {
        &self.piece.buffer[self.piece.start..self.piece.end]
    }

    /// Takes from `left` what the steps since the last call took beyond their output, in bytes of output. zstd takes in a whole block
    /// before it gives any of it: that output was counted with its input, and its bytes are given back, for who consumes them counts
    /// them.
    pub(crate) fn count_effort(&mut self, left: &mut usize) {
        let repaid = std::mem::take(&mut self.repaid);
        *left = left.saturating_add(repaid).saturating_sub(std::mem::take(&mut self.effort));
    }
}

impl Stream<'_> {
    /// Puts the next piece where it goes and returns its size, 0 when some input gave nothing; `None` at the end. May give more than
    /// `left`, which its caller refuses, but never allocates more than about that.
    fn next(&mut self, piece: &mut Piece, left: usize) -> Result<Option<usize>, BatchError> {
        let chunk = DECOMPRESSED_PIECE_BYTES.min(left.saturating_add(1));
        match self {
            Self::None(input) => {
                let (now, later) = input.split_at(chunk.min(input.len()));
                *input = later;
                Ok((!now.is_empty()).then(|| piece.set(now)))
            }
            Self::Gzip(members) => members.next(piece.room(chunk)),
            Self::Zstd(frames) => frames.next(piece.room(chunk)),
            Self::Snappy(blocks) => blocks.next(piece, left),
            Self::Lz4(frame) => frame.next(piece, left),
        }
    }

    /// Bytes that were not gone through yet.
    fn input_left(&self) -> usize {
        match self {
            Self::None(input) => input.len(),
            Self::Gzip(members) => members.input_left(),
            Self::Zstd(frames) => frames.input_left(),
            Self::Snappy(blocks) => blocks.input_left(),
            Self::Lz4(frame) => frame.input_left(),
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
    fn every_codec_gives_back_what_it_was_given() {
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
    fn what_is_compressed_in_pieces_is_what_is_compressed_at_once() {
        let input = sample(300_000);
        for codec in Codec::ALL {
            let mut at_once = vec![1, 2, 3];
            compress(codec, None, &input, &mut at_once).unwrap();
            for piece in [1, 1000, 65_537] {
                let mut compressor = Compressor::new(codec, None, vec![1, 2, 3]).unwrap();
                input.chunks(piece).for_each(|piece| compressor.write(piece).unwrap());
                let stream = compressor.finish().unwrap();
                assert!(stream.starts_with(&[1, 2, 3]), "behind what is there");
                assert_eq!(decompress(codec, &stream[3..], input.len()).unwrap(), input, "{codec} {piece}");
                // Where deflate ends its blocks depends on how its input comes.
                assert!(codec == Codec::Gzip || stream == at_once, "{codec} {piece}");
            }
        }
    }

    #[test]
    fn every_level_of_zstd_gives_back_what_it_was_given_whether_the_size_is_known_or_not() {
        for (len, level) in [(100, 22), (70_000, -5), (70_000, 3), (70_000, 10), (70_000, 22), (300_000, 19)]
        {
            let input = sample(len);
            for known in [None, Some(len as u64)] {
                let mut compressor = Compressor::of(Codec::Zstd, Some(level), Vec::new(), known).unwrap();
                input.chunks(8192).for_each(|piece| compressor.write(piece).unwrap());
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
    fn lz4_frames_of_every_kind_are_read_except_linked_ones() {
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
                let mut damaged = frame.clone();
                let middle = frame.len() / 2;
                damaged[middle] ^= 1;
                if flags & 6 != 0 {
                    assert!(decompress(Codec::Lz4, &damaged, input.len()).is_err(), "{flags}");
                }
            }
        }
        let mut encoder =
            FrameEncoder::with_frame_info(FrameInfo::new().block_mode(BlockMode::Linked), Vec::new());
        encoder.write_all(&input).unwrap();
        let reason = "linked blocks are not accepted";
        let refused = BatchError::Compressed { codec: Codec::Lz4, reason };
        assert_eq!(decompress(Codec::Lz4, &encoder.finish().unwrap(), input.len()), Err(refused));
    }

    #[test]
    fn frames_and_members_one_after_another_are_read() {
        let (one, two) = (sample(1000), sample(50_000));
        for codec in [Codec::Gzip, Codec::Zstd] {
            let mut compressed = Vec::new();
            compress(codec, None, &one, &mut compressed).unwrap();
            compress(codec, Some(1), &two, &mut compressed).unwrap();
            assert_eq!(decompress(codec, &compressed, 51_000).unwrap(), [&one[..], &two].concat(), "{codec}");
        }
    }

    /// Each tried with the libraries that Kafka 4 uses.
    #[test]
    fn what_follows_a_stream_is_taken_or_passed_over_as_in_java() {
        let (one, two) = (sample(1000), sample(50_000));
        let both = [&one[..], &two].concat();
        let stream = |codec, input: &[u8]| {
            let mut compressed = Vec::new();
            compress(codec, None, input, &mut compressed).unwrap();
            compressed
        };
        let read = |codec, parts: &[&[u8]]| decompress(codec, &parts.concat(), 60_000);
        for (codec, together) in
            [(Codec::Gzip, &both), (Codec::Snappy, &both), (Codec::Zstd, &both), (Codec::Lz4, &one)]
        {
            let parts = [&stream(codec, &one)[..], &stream(codec, &two)];
            assert_eq!(read(codec, &parts).as_ref(), Ok(together), "two streams of {codec}");
        }
        for (codec, behind, taken) in [
            (Codec::Gzip, &[0; 100][..], true),
            (Codec::Gzip, b"x", true),
            (Codec::Lz4, &[0; 100], true),
            (Codec::Snappy, &[0; 3], true),
            (Codec::Snappy, &[0; 4], false),
            (Codec::Zstd, &[0; 100], false),
        ] {
            let found = read(codec, &[&stream(codec, &one), behind]);
            assert_eq!(found.is_ok_and(|found| found == one), taken, "{codec} and {} bytes", behind.len());
        }
        let raw = snap::raw::Encoder::new().compress_vec(&one).unwrap();
        assert!(read(Codec::Snappy, &[&raw, &raw]).is_err(), "a raw block is alone");
    }

    #[test]
    fn whatever_is_behind_the_first_stream_is_noticed() {
        let is_one = |codec, input: &[u8]| {
            let mut stream = Decompressor::new(codec, input, 1 << 20).unwrap();
            while let count @ 1.. = stream.fill().unwrap().len() {
                stream.consume(count);
            }
            stream.is_one_stream()
        };
        for codec in Codec::ALL.into_iter().skip(1) {
            let (mut one, mut empty) = (Vec::new(), Vec::new());
            compress(codec, None, &sample(100_000), &mut one).unwrap();
            compress(codec, None, &[], &mut empty).unwrap();
            assert!(is_one(codec, &one), "{codec}");
            for parts in [[&one[..], &one], [&empty, &one], [&one, &empty]] {
                assert!(!is_one(codec, &parts.concat()), "{codec}");
            }
            assert!(codec == Codec::Zstd || !is_one(codec, &[&one[..], &[0, 0]].concat()), "{codec}");
        }
    }

    #[test]
    fn blocks_of_lz4_that_consumers_do_not_read_are_refused_or_noticed() {
        // Its header says by `sizes` how large blocks may be; a word with the top bit is one that is stored.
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
            Some(stream.is_one_stream())
        };
        assert_eq!(verdict(0x40, &[(1, b"abc")]), Some(true));
        assert_eq!(verdict(0x40, &[(1, b""), (1, b"abc")]), Some(false));
        assert_eq!(verdict(0x40, &[(0, &[0]), (1, b"abc")]), Some(false));
        // A literal, a match of so many times 255 bytes and 19, and so many literals.
        let block = |times: usize, literals: u8| {
            [&[0x1f, 7, 1, 0][..], &vec![255; times], &[0, literals << 4], &vec![7; literals.into()]].concat()
        };
        for (sizes, times, odd) in [(0x40, 1, None), (0x70, 2_000, Some(false))] {
            assert_eq!(verdict(sizes, &[(0, &block(times, 5))]), Some(true));
            assert_eq!(verdict(sizes, &[(0, &block(times, 0))]), odd);
        }
    }

    #[test]
    fn a_cut_stream_is_an_error() {
        let input = sample(100_000);
        for codec in Codec::ALL.into_iter().skip(1) {
            let mut compressed = Vec::new();
            compress(codec, None, &input, &mut compressed).unwrap();
            // 17 bytes of snappy are a header and no block.
            let short = if codec == Codec::Snappy { 21 } else { 17 };
            for cut in [1, 5, short, compressed.len() / 2, compressed.len() - 1] {
                assert!(decompress(codec, &compressed[..cut], 1 << 20).is_err(), "{codec} {cut}");
            }
        }
    }
}
