//! zstd decompression. Each thread caches a context, because creating one costs more than decompressing a
//! small batch.
//!
//! A context's memory is freed in one call, which stalls the core for 15 ms or more at 128 MiB. A context
//! with a large window is therefore filled only up to [`ZSTD_WINDOW_FILL_BYTES_MAX`]. A frame that produces
//! more is restarted with a [`LargeWindowDecoder`], which uses our own output buffer as its window. That
//! buffer is freed like any other allocation.

use std::cell::RefCell;

use ::zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use ::zstd::zstd_safe::{DCtx, DParameter, InBuffer, OutBuffer, ResetDirective, get_frame_content_size};

use super::Codec;
use crate::kafka::record_batch::BatchError;
use crate::limits::{
    INPUT_CHUNK_BYTES, ZSTD_CACHED_CONTEXT_BYTES_MAX, ZSTD_LARGE_WINDOW_OUTPUT_BYTES_MAX,
    ZSTD_WINDOW_FILL_BYTES_MAX, ZSTD_WINDOW_LOG_MAX,
};

type Context = DCtx<'static>;

thread_local! {
    /// The context that this thread's last stream used.
    static CACHED_CONTEXT: RefCell<Option<Context>> = const { RefCell::new(None) };
}

fn codec_error(reason: &'static str) -> BatchError {
    BatchError::Compressed { codec: Codec::Zstd, reason }
}

/// Resets the given context for a new stream, or creates one.
fn prepare_context(cached: Option<Context>) -> Result<Context, BatchError> {
    let mut context = cached.or_else(DCtx::try_create).ok_or(codec_error("failed to allocate a context"))?;
    context
        .reset(ResetDirective::SessionOnly)
        .and_then(|_| context.set_parameter(DParameter::WindowLogMax(ZSTD_WINDOW_LOG_MAX)))
        .map_err(|_| codec_error("failed to configure the context"))?;
    Ok(context)
}

/// A decoder for the frames of a zstd stream.
pub(super) struct Frames<'a> {
    /// Always `Some` until the decoder is dropped.
    context: Option<Context>,
    /// The decoder that has taken over the current frame, if it has a large window and a large output.
    large_window: Option<LargeWindowDecoder>,
    rest: &'a [u8],
    /// The maximum total output of all frames.
    limit: usize,
    /// Whether the current frame has not ended or still has undelivered output.
    in_frame: bool,
    /// The input from the start of the current frame.
    frame: &'a [u8],
    /// The output bytes delivered for the current frame.
    frame_output: usize,
    /// Bytes decompressed a second time after a restart, and not yet charged as work.
    repeated: usize,
    /// The input bytes that have never been consumed. A restart does not increase this.
    remaining_input: usize,
    /// Whether any data followed the first frame.
    has_trailing_data: bool,
    /// Scans the block headers of the first frame.
    blocks: BlockScanner,
}

/// Scans a frame's block headers for constructs that are not portable.
///
/// The streaming API accepts frames that the one-shot API, which librdkafka uses, rejects. It skips an empty
/// block of any type, and does not check the content size if such a block comes last.
#[derive(Default)]
struct BlockScanner {
    /// The position of the next block header in the frame, once known.
    next: Option<usize>,
    is_finished: bool,
    /// Whether the frame contains a block that no encoder writes.
    is_nonstandard: bool,
}

impl BlockScanner {
    /// Scans the part of the frame that the library has consumed (RFC 8878, section 3.1.1).
    fn scan(&mut self, consumed: &[u8]) {
        const COMPRESSED: u32 = 2;
        const RLE: u32 = 1;
        let header_bytes = |descriptor: &u8| {
            let single_segment = usize::from(descriptor >> 5 & 1);
            let dictionary = [0, 1, 2, 4][usize::from(descriptor & 3)];
            6 - single_segment + dictionary + [single_segment, 2, 4, 8][usize::from(descriptor >> 6)]
        };
        self.next = self.next.or(consumed.get(4).map(header_bytes));
        while let Some(at) = self.next.filter(|_| !self.is_finished)
            && let Some(&[low, middle, high]) = consumed.get(at..at + 3)
        {
            let header = u32::from_le_bytes([low, middle, high, 0]);
            let (kind, size) = (header >> 1 & 3, header as usize >> 3);
            self.is_finished = header & 1 == 1;
            self.is_nonstandard |= kind == COMPRESSED && size == 0;
            self.next = Some(at + 3 + if kind == RLE { 1 } else { size });
        }
    }
}

impl<'a> Frames<'a> {
    pub(super) fn new(input: &'a [u8], limit: usize) -> Result<Self, BatchError> {
        Ok(Self {
            context: Some(prepare_context(CACHED_CONTEXT.with_borrow_mut(Option::take))?),
            large_window: None,
            rest: input,
            limit,
            in_frame: false,
            frame: input,
            frame_output: 0,
            repeated: 0,
            remaining_input: input.len(),
            has_trailing_data: false,
            blocks: BlockScanner::default(),
        })
    }

    /// Returns `true` if the finished stream was a single frame that the one-shot API decodes identically.
    pub(super) fn is_portable(&self) -> bool {
        let declared_size = get_frame_content_size(self.frame).ok().flatten();
        !self.has_trailing_data
            && !self.blocks.is_nonstandard
            && declared_size.is_none_or(|bytes| bytes == self.frame_output as u64)
    }

    pub(super) fn remaining_input(&self) -> usize {
        self.remaining_input
    }

    /// Returns the bytes that were decompressed a second time since the last call.
    pub(super) fn take_repeated(&mut self) -> usize {
        std::mem::take(&mut self.repeated)
    }

    /// Decompresses into `dest` and returns the number of bytes written, which is 0 if the step produced no
    /// new output. Returns `None` at the end.
    pub(super) fn next(&mut self, dest: &mut [u8]) -> Result<Option<usize>, BatchError> {
        if !self.in_frame {
            if self.rest.is_empty() {
                return Ok(None);
            }
            self.has_trailing_data |= self.rest.len() < self.frame.len();
            (self.frame, self.frame_output) = (self.rest, 0);
        } else if self.needs_large_window_decoder() {
            self.large_window = Some(LargeWindowDecoder::new(self.limit)?);
            // Reset the context, so that the next frame can use it.
            self.context = Some(prepare_context(self.context.take())?);
            self.rest = self.frame;
        }
        let count = match self.large_window.take() {
            Some(large_window) => self.next_large_window(large_window, dest)?,
            None => self.decompress(dest)?,
        };
        self.frame_output += count;
        if !self.has_trailing_data {
            self.blocks.scan(&self.frame[..self.frame.len() - self.rest.len()]);
        }
        self.remaining_input = self.remaining_input.min(self.rest.len());
        Ok(Some(count))
    }

    /// Returns `true` if the frame has filled as much of a large window as can be freed at once.
    ///
    /// If the output limit exceeds the largest window, staying with the library's window uses less memory.
    fn needs_large_window_decoder(&self) -> bool {
        let is_large = |context: &Context| context.sizeof() > ZSTD_CACHED_CONTEXT_BYTES_MAX;
        self.large_window.is_none()
            && self.frame_output >= ZSTD_WINDOW_FILL_BYTES_MAX
            && self.limit <= ZSTD_LARGE_WINDOW_OUTPUT_BYTES_MAX
            && self.context.as_ref().is_some_and(is_large)
    }

    fn decompress(&mut self, dest: &mut [u8]) -> Result<usize, BatchError> {
        let context = self.context.as_mut().ok_or(codec_error("missing decompression context"))?;
        let mut output = OutBuffer::around(dest);
        let mut input = InBuffer::around(&self.rest[..self.rest.len().min(INPUT_CHUNK_BYTES)]);
        let hint =
            context.decompress_stream(&mut output, &mut input).map_err(|_| codec_error("corrupt data"))?;
        let (consumed, count) = (input.pos(), output.pos());
        self.rest = &self.rest[consumed..];
        self.in_frame = hint != 0;
        if count == 0 && consumed == 0 && (self.in_frame || !self.rest.is_empty()) {
            return Err(codec_error("unexpected end of input"));
        }
        Ok(count)
    }

    fn next_large_window(
        &mut self,
        mut large_window: LargeWindowDecoder,
        dest: &mut [u8],
    ) -> Result<usize, BatchError> {
        let before = large_window.output.len();
        if before <= self.frame_output && !large_window.is_finished() {
            self.rest = &self.rest[large_window.advance(self.rest, self.limit)?..];
            self.repeated += large_window.output.len().min(self.frame_output) - before;
        }
        let new = large_window.output.get(self.frame_output..).unwrap_or_default();
        let count = new.len().min(dest.len());
        dest[..count].copy_from_slice(&new[..count]);
        self.in_frame = count < new.len() || !large_window.is_finished();
        self.large_window = self.in_frame.then_some(large_window);
        Ok(count)
    }
}

impl Drop for Frames<'_> {
    fn drop(&mut self) {
        if let Some(context) =
            self.context.take().filter(|context| context.sizeof() <= ZSTD_CACHED_CONTEXT_BYTES_MAX)
        {
            // The thread-local may already be destroyed if the thread is exiting.
            let _ = CACHED_CONTEXT.try_with(|idle| idle.replace(Some(context)));
        }
    }
}

/// Decodes one frame using the output buffer as its window (`ZSTD_d_stableOutBuffer`).
struct LargeWindowDecoder {
    context: Context,
    /// The output, which the library requires never to move. Only the filled part is resident.
    output: Vec<u8>,
    /// The input bytes up to the end of the next block header, or 0 at the end of the frame.
    next_input_hint: usize,
}

impl LargeWindowDecoder {
    /// Creates a decoder for a frame of at most `limit` output bytes.
    fn new(limit: usize) -> Result<Self, BatchError> {
        let mut context = prepare_context(None)?;
        let stable = context.set_parameter(DParameter::StableOutBuffer(true));
        stable.map_err(|_| codec_error("failed to configure the context"))?;
        let mut output = Vec::new();
        output.try_reserve_exact(limit).map_err(|_| codec_error("failed to allocate the window"))?;
        Ok(Self { context, output, next_input_hint: 1 })
    }

    fn is_finished(&self) -> bool {
        self.next_input_hint == 0
    }

    /// Decodes at most one block and returns the input bytes consumed. Given more input, the library would
    /// fill the whole output in one call.
    fn advance(&mut self, input: &[u8], limit: usize) -> Result<usize, BatchError> {
        let mut input =
            InBuffer::around(&input[..input.len().min(self.next_input_hint).min(INPUT_CHUNK_BYTES)]);
        let filled = self.output.len();
        let mut output = OutBuffer::around_pos(&mut self.output, filled);
        self.next_input_hint = self.context.decompress_stream(&mut output, &mut input).map_err(|code| {
            // The library returns negated error codes.
            if code.wrapping_neg() == ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize {
                BatchError::TooLarge { limit }
            } else {
                codec_error("corrupt data")
            }
        })?;
        if input.pos() == 0 { Err(codec_error("unexpected end of input")) } else { Ok(input.pos()) }
    }
}

impl Drop for LargeWindowDecoder {
    fn drop(&mut self) {
        // The allocator's deferred-free limit counts capacity, whether or not it is resident.
        self.output.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::compression::{Decompressor, decompress};
    use crate::limits::{OUTPUT_CHUNK_BYTES, ZSTD_BLOCK_BYTES_MAX};

    /// Builds a frame with a window of `2^window_log` bytes from raw blocks (`times` is 1) and RLE blocks.
    fn frame(window_log: u8, blocks: &[(usize, &[u8])]) -> Vec<u8> {
        let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3];
        for (number, (times, bytes)) in blocks.iter().enumerate() {
            let is_last = u32::from(number + 1 == blocks.len());
            let (kind, size) = if *times == 1 { (0, bytes.len()) } else { (1, *times) };
            frame.extend_from_slice(&((size as u32) << 3 | kind << 1 | is_last).to_le_bytes()[..3]);
            frame.extend_from_slice(bytes);
        }
        frame
    }

    /// Returns the output of a stream if it is valid and portable.
    fn decode_if_portable(stream: &[u8]) -> Option<Vec<u8>> {
        let mut frames = Frames::new(stream, MIB).ok()?;
        let (mut output, mut dest) = (Vec::new(), [0; 7]);
        while let Some(count) = frames.next(&mut dest).ok()? {
            output.extend_from_slice(&dest[..count]);
        }
        frames.is_portable().then_some(output)
    }

    #[test]
    fn portable_frames_decode_identically_in_one_shot() {
        let headers: [&[u8]; 7] = [
            &[0, 0x50],
            &[0x20, 8],
            &[0x20, 9],
            &[0x80, 0x50, 8, 0, 0, 0],
            &[0x80, 0x50, 0, 0, 0x10, 0],
            &[0x21, 0, 8],
            &[0x40, 0, 0, 0],
        ];
        // Type, size and contents of raw, RLE and compressed blocks, both empty and non-empty.
        let blocks: [(u32, u32, &[u8]); 7] = [
            (0, 8, b"12345678"),
            (0, 0, b""),
            (1, 8, b"x"),
            (1, 0, b"x"),
            (2, 0, b""),
            (2, 2, &[0, 0]),
            (2, 3, &[8, b'y', 0]),
        ];
        let (mut portable, mut streaming_only) = (0, 0);
        for (header, choice) in
            headers.iter().flat_map(|header| (1..8_usize.pow(3)).map(move |choice| (header, choice)))
        {
            let chosen: Vec<_> =
                (0..3).filter_map(|slot| blocks.get((choice >> (3 * slot) & 7).wrapping_sub(1))).collect();
            let mut frame = [&[0x28, 0xb5, 0x2f, 0xfd], *header].concat();
            for (number, (kind, size, bytes)) in chosen.iter().enumerate() {
                frame.extend_from_slice(
                    &(size << 3 | kind << 1 | u32::from(number + 1 == chosen.len())).to_le_bytes()[..3],
                );
                frame.extend_from_slice(bytes);
            }
            let at_once = ::zstd::bulk::decompress(&frame, 2 * MIB).ok();
            streaming_only += usize::from(at_once.is_none() && decompress(Codec::Zstd, &frame, MIB).is_ok());
            if let Some(output) = decode_if_portable(&frame) {
                assert_eq!(at_once, Some(output), "{frame:x?}");
                portable += 1;
            }
        }
        assert!(portable > 100 && streaming_only > 100, "{portable} and {streaming_only}");
        let plain = b"what an encoder writes is kept".repeat(20_000);
        assert!(
            decode_if_portable(&::zstd::bulk::compress(&plain, 3).unwrap())
                .is_some_and(|output| output == plain)
        );
        assert!(
            decode_if_portable(&::zstd::encode_all(&plain[..], 3).unwrap())
                .is_some_and(|output| output == plain)
        );
    }

    const MIB: usize = 1 << 20;

    /// Returns `bytes` of data in runs of 128 KiB, and the value of each run.
    fn runs(bytes: usize) -> (Vec<u8>, Vec<[u8; 1]>) {
        let run = 128 << 10;
        let values: Vec<[u8; 1]> = (0..bytes / run).map(|run| [run as u8]).collect();
        (values.iter().flat_map(|[value]| vec![*value; run]).collect(), values)
    }

    #[test]
    fn large_window_frame_decodes_correctly() {
        let (plain, values) = runs(9 * MIB);
        let blocks: Vec<(usize, &[u8])> = values.iter().map(|value| (128 << 10, &value[..])).collect();
        for window_logs in [&[27_u8][..], &[24, 27, 23], &[27, 20, 26]] {
            let stream: Vec<u8> = window_logs.iter().flat_map(|log| frame(*log, &blocks)).collect();
            let all = plain.repeat(window_logs.len());
            for limit in [all.len(), usize::MAX] {
                assert!(decompress(Codec::Zstd, &stream, limit).unwrap() == all, "{window_logs:?}");
            }
            let limit = all.len() - 1;
            assert_eq!(decompress(Codec::Zstd, &stream, limit), Err(BatchError::TooLarge { limit }));
            assert_eq!(
                decompress(Codec::Zstd, &stream[..stream.len() - 1], all.len()),
                Err(codec_error("unexpected end of input"))
            );
        }
    }

    #[test]
    fn large_window_frame_supports_long_matches_and_checksum() {
        use ::zstd::zstd_safe::CParameter;
        let mut rng = fastrand::Rng::with_seed(1);
        let plain = (0..3 * MIB).map(|_| rng.u8(..16)).collect::<Vec<u8>>().repeat(2);
        for has_content_size in [false, true] {
            let mut compressor = ::zstd::bulk::Compressor::new(1).unwrap();
            for parameter in [
                CParameter::WindowLog(27),
                CParameter::EnableLongDistanceMatching(true),
                CParameter::ChecksumFlag(true),
                CParameter::ContentSizeFlag(has_content_size),
            ] {
                compressor.set_parameter(parameter).unwrap();
            }
            let mut stream = compressor.compress(&plain).unwrap();
            assert!(stream.len() < 2 * MIB, "the second half is a copy of the first");
            assert!(decompress(Codec::Zstd, &stream, plain.len()).unwrap() == plain);
            let limit = plain.len() - 1;
            assert_eq!(decompress(Codec::Zstd, &stream, limit), Err(BatchError::TooLarge { limit }));
            *stream.last_mut().unwrap() ^= 1;
            assert_eq!(decompress(Codec::Zstd, &stream, plain.len()), Err(codec_error("corrupt data")));
        }
    }

    #[test]
    fn window_fill_and_step_size_are_bounded() {
        let (_, values) = runs(9 * MIB);
        let blocks: Vec<(usize, &[u8])> = values.iter().map(|value| (128 << 10, &value[..])).collect();
        let stream = frame(27, &blocks);
        let mut frames = Frames::new(&stream, ZSTD_LARGE_WINDOW_OUTPUT_BYTES_MAX).unwrap();
        let mut dest = vec![0; OUTPUT_CHUNK_BYTES];
        let (mut before_restart, mut produced) = (0, 0);
        while let Some(count) = frames.next(&mut dest).unwrap() {
            before_restart += if frames.large_window.is_none() && frames.in_frame { count } else { 0 };
            let now = frames.large_window.as_ref().map_or(produced, |large_window| large_window.output.len());
            assert!(now - produced <= ZSTD_BLOCK_BYTES_MAX, "from {produced} to {now}");
            produced = now;
        }
        assert!(before_restart < ZSTD_WINDOW_FILL_BYTES_MAX + OUTPUT_CHUNK_BYTES, "{before_restart}");
        assert_eq!(frames.take_repeated(), before_restart, "repeated output is charged again");
        assert!(
            produced == 9 * MIB && frames.large_window.is_none(),
            "the large-window decoder must be dropped"
        );
    }

    #[test]
    fn repeated_output_is_charged_as_work() {
        let (_, values) = runs(4 * MIB);
        let blocks: Vec<(usize, &[u8])> = values.iter().map(|value| (128 << 10, &value[..])).collect();
        let stream = frame(27, &blocks);
        let mut decompressor = Decompressor::new(Codec::Zstd, &stream, 4 * MIB).unwrap();
        let mut counted = 0;
        while decompressor.advance().unwrap() {
            let mut budget = usize::MAX / 2;
            decompressor.charge_work(&mut budget);
            counted += (usize::MAX / 2).saturating_sub(budget);
            let count = decompressor.buffered().len();
            decompressor.consume(count);
        }
        assert!(counted >= ZSTD_WINDOW_FILL_BYTES_MAX, "{counted}");
    }
}
