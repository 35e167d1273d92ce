//! zstd, on decompression contexts that the thread keeps: making one costs more than a small batch does.
//!
//! The kernel takes back the pages of a context in one go, and for 128 MiB that holds the core for 15 ms and more. So of a context with
//! a large window no more than [`ZSTD_FILLED_BYTES_MAX`] are filled. A frame that gives more is *wide*: it begins again, and all that
//! it gives lies in one buffer of ours, which is its window. That is freed as any other (decision 0018).

use std::cell::RefCell;

use ::zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use ::zstd::zstd_safe::{DCtx, DParameter, InBuffer, OutBuffer, ResetDirective, get_frame_content_size};

use super::Codec;
use crate::kafka::record_batch::BatchError;
use crate::limits::{
    INPUT_PIECE_BYTES, ZSTD_CONTEXT_BYTES_KEPT_MAX, ZSTD_FILLED_BYTES_MAX, ZSTD_WIDE_BYTES_MAX,
    ZSTD_WINDOW_LOG_MAX,
};

type Context = DCtx<'static>;

thread_local! {
    /// The context of the last stream of this thread.
    static IDLE: RefCell<Option<Context>> = const { RefCell::new(None) };
}

fn broken(reason: &'static str) -> BatchError {
    BatchError::Compressed { codec: Codec::Zstd, reason }
}

/// A context at the start of a stream.
fn ready(idle: Option<Context>) -> Result<Context, BatchError> {
    let mut context = idle.or_else(DCtx::try_create).ok_or(broken("no memory for a context"))?;
    context
        .reset(ResetDirective::SessionOnly)
        .and_then(|_| context.set_parameter(DParameter::WindowLogMax(ZSTD_WINDOW_LOG_MAX)))
        .map_err(|_| broken("its context cannot be set"))?;
    Ok(context)
}

/// The frames of a stream.
pub(super) struct Frames<'a> {
    /// Always there until it is dropped.
    context: Option<Context>,
    /// Has the frame instead, when that gives much.
    wide: Option<Wide>,
    rest: &'a [u8],
    /// The most that all frames may give.
    limit: usize,
    /// The last frame has not ended, or not all of it was given out.
    in_frame: bool,
    /// What was left when it began.
    frame: &'a [u8],
    /// Bytes that it has given.
    given: usize,
    /// Those that were made again since it began anew, and nobody has taken account of.
    repeated: usize,
    /// Bytes of input that nobody has gone through.
    input_left: usize,
    /// Something was behind the first.
    has_more: bool,
    /// Of the first.
    blocks: Blocks,
}

/// A look at the headers of a frame's blocks, behind the library. As a stream it takes frames that it refuses in one go, as librdkafka
/// unpacks them: it passes over a block without bytes, whatever that says it is, and after such a last one compares no sizes.
#[derive(Default)]
struct Blocks {
    /// Where in the frame the next one begins, once that is known.
    next: Option<usize>,
    is_over: bool,
    /// No encoder writes such a frame.
    is_odd: bool,
}

impl Blocks {
    /// Goes on over the part of a frame that the library has taken (RFC 8878, 3.1.1).
    fn follow(&mut self, taken: &[u8]) {
        const COMPRESSED: u32 = 2;
        const ONE_BYTE_REPEATED: u32 = 1;
        let header_bytes = |descriptor: &u8| {
            let is_one_segment = usize::from(descriptor >> 5 & 1);
            let dictionary = [0, 1, 2, 4][usize::from(descriptor & 3)];
            6 - is_one_segment + dictionary + [is_one_segment, 2, 4, 8][usize::from(descriptor >> 6)]
        };
        self.next = self.next.or(taken.get(4).map(header_bytes));
        while let Some(at) = self.next.filter(|_| !self.is_over)
            && let Some(&[low, middle, high]) = taken.get(at..at + 3)
        {
            let header = u32::from_le_bytes([low, middle, high, 0]);
            let (kind, size) = (header >> 1 & 3, header as usize >> 3);
            self.is_over = header & 1 == 1;
            self.is_odd |= kind == COMPRESSED && size == 0;
            self.next = Some(at + 3 + if kind == ONE_BYTE_REPEATED { 1 } else { size });
        }
    }
}

impl<'a> Frames<'a> {
    pub(super) fn new(input: &'a [u8], limit: usize) -> Result<Self, BatchError> {
        Ok(Self {
            context: Some(ready(IDLE.with_borrow_mut(Option::take))?),
            wide: None,
            rest: input,
            limit,
            in_frame: false,
            frame: input,
            given: 0,
            repeated: 0,
            input_left: input.len(),
            has_more: false,
            blocks: Blocks::default(),
        })
    }

    /// At the end: whether it was one frame, and one that is read in one go as it was here.
    pub(super) fn is_plain(&self) -> bool {
        let said = get_frame_content_size(self.frame).ok().flatten();
        !self.has_more && !self.blocks.is_odd && said.is_none_or(|bytes| bytes == self.given as u64)
    }

    pub(super) fn input_left(&self) -> usize {
        self.input_left
    }

    /// Bytes of output that were made a second time since this was last asked.
    pub(super) fn take_repeated(&mut self) -> usize {
        std::mem::take(&mut self.repeated)
    }

    /// Fills the start of `room` and says how far: not at all when some input gave nothing, or what it gave before. `None` at the end.
    pub(super) fn next(&mut self, room: &mut [u8]) -> Result<Option<usize>, BatchError> {
        if !self.in_frame {
            if self.rest.is_empty() {
                return Ok(None);
            }
            self.has_more |= self.rest.len() < self.frame.len();
            (self.frame, self.given) = (self.rest, 0);
        } else if self.is_too_much() {
            self.wide = Some(Wide::new(self.limit)?);
            // The next frame may be its own again.
            self.context = Some(ready(self.context.take())?);
            self.rest = self.frame;
        }
        let count = match self.wide.take() {
            Some(wide) => self.next_of_wide(wide, room)?,
            None => self.decompress(room)?,
        };
        self.given += count;
        if !self.has_more {
            self.blocks.follow(&self.frame[..self.frame.len() - self.rest.len()]);
        }
        self.input_left = self.input_left.min(self.rest.len());
        Ok(Some(count))
    }

    /// Whether the frame has filled as much of its window as can be given back at a time, and could fill more. Who lets it give more
    /// than any window has is better served by the window.
    fn is_too_much(&self) -> bool {
        let is_large = |context: &Context| context.sizeof() > ZSTD_CONTEXT_BYTES_KEPT_MAX;
        self.wide.is_none()
            && self.given >= ZSTD_FILLED_BYTES_MAX
            && self.limit <= ZSTD_WIDE_BYTES_MAX
            && self.context.as_ref().is_some_and(is_large)
    }

    fn decompress(&mut self, room: &mut [u8]) -> Result<usize, BatchError> {
        let context = self.context.as_mut().ok_or(broken("it has no context"))?;
        let mut output = OutBuffer::around(room);
        let mut input = InBuffer::around(&self.rest[..self.rest.len().min(INPUT_PIECE_BYTES)]);
        let hint = context
            .decompress_stream(&mut output, &mut input)
            .map_err(|_| broken("its bytes are corrupt"))?;
        let (consumed, count) = (input.pos(), output.pos());
        self.rest = &self.rest[consumed..];
        self.in_frame = hint != 0;
        if count == 0 && consumed == 0 && (self.in_frame || !self.rest.is_empty()) {
            return Err(broken("it ends early"));
        }
        Ok(count)
    }

    fn next_of_wide(&mut self, mut wide: Wide, room: &mut [u8]) -> Result<usize, BatchError> {
        let before = wide.output.len();
        if before <= self.given && !wide.is_whole() {
            self.rest = &self.rest[wide.go_on(self.rest, self.limit)?..];
            self.repeated += wide.output.len().min(self.given) - before;
        }
        let new = wide.output.get(self.given..).unwrap_or_default();
        let count = new.len().min(room.len());
        room[..count].copy_from_slice(&new[..count]);
        self.in_frame = count < new.len() || !wide.is_whole();
        self.wide = self.in_frame.then_some(wide);
        Ok(count)
    }
}

impl Drop for Frames<'_> {
    fn drop(&mut self) {
        if let Some(context) =
            self.context.take().filter(|context| context.sizeof() <= ZSTD_CONTEXT_BYTES_KEPT_MAX)
        {
            // While a thread ends there is nowhere to keep it.
            let _ = IDLE.try_with(|idle| idle.replace(Some(context)));
        }
    }
}

/// One frame whose window is its output (`ZSTD_d_stableOutBuffer`).
struct Wide {
    context: Context,
    /// Never moves: the library refuses any other. It has pages only as far as it is filled.
    output: Vec<u8>,
    /// Bytes of input up to the end of the next block's header; none at the end of the frame.
    wants: usize,
}

impl Wide {
    /// For a frame that may give so many bytes.
    fn new(limit: usize) -> Result<Self, BatchError> {
        let mut context = ready(None)?;
        let stable = context.set_parameter(DParameter::StableOutBuffer(true));
        stable.map_err(|_| broken("its context cannot be set"))?;
        let mut output = Vec::new();
        output.try_reserve_exact(limit).map_err(|_| broken("no memory for its window"))?;
        Ok(Self { context, output, wants: 1 })
    }

    fn is_whole(&self) -> bool {
        self.wants == 0
    }

    /// Goes on by a block at most, and says how much of `input` that took. With more input the library would fill all of the output.
    fn go_on(&mut self, input: &[u8], limit: usize) -> Result<usize, BatchError> {
        let mut input = InBuffer::around(&input[..input.len().min(self.wants).min(INPUT_PIECE_BYTES)]);
        let filled = self.output.len();
        let mut output = OutBuffer::around_pos(&mut self.output, filled);
        self.wants = self.context.decompress_stream(&mut output, &mut input).map_err(|code| {
            // The library's errors are its codes, negated.
            if code.wrapping_neg() == ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize {
                BatchError::TooLarge { limit }
            } else {
                broken("its bytes are corrupt")
            }
        })?;
        if input.pos() == 0 { Err(broken("it ends early")) } else { Ok(input.pos()) }
    }
}

impl Drop for Wide {
    fn drop(&mut self) {
        // What waits to be given back is counted by its size, filled or not.
        self.output.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::compression::{Decompressor, decompress};
    use crate::limits::{DECOMPRESSED_PIECE_BYTES, ZSTD_BLOCK_BYTES_MAX};

    /// A frame with a window of so many bytes, as a power of two, of blocks that are as they are or of one byte many times.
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

    /// What a stream gives, if it is taken and kept as it is.
    fn kept(stream: &[u8]) -> Option<Vec<u8>> {
        let mut frames = Frames::new(stream, MIB).ok()?;
        let (mut given, mut room) = (Vec::new(), [0; 7]);
        while let Some(count) = frames.next(&mut room).ok()? {
            given.extend_from_slice(&room[..count]);
        }
        frames.is_plain().then_some(given)
    }

    #[test]
    fn what_is_kept_as_it_is_gives_the_same_in_one_go() {
        let headers: [&[u8]; 7] = [
            &[0, 0x50],
            &[0x20, 8],
            &[0x20, 9],
            &[0x80, 0x50, 8, 0, 0, 0],
            &[0x80, 0x50, 0, 0, 0x10, 0],
            &[0x21, 0, 8],
            &[0x40, 0, 0, 0],
        ];
        // Kind, size, bytes: as they are, one byte many times, and compressed, with and without any.
        let blocks: [(u32, u32, &[u8]); 7] = [
            (0, 8, b"12345678"),
            (0, 0, b""),
            (1, 8, b"x"),
            (1, 0, b"x"),
            (2, 0, b""),
            (2, 2, &[0, 0]),
            (2, 3, &[8, b'y', 0]),
        ];
        let (mut taken, mut refused_in_one_go) = (0, 0);
        for (header, choice) in
            headers.iter().flat_map(|header| (1..8_usize.pow(3)).map(move |choice| (header, choice)))
        {
            let chosen: Vec<_> =
                (0..3).filter_map(|place| blocks.get((choice >> (3 * place) & 7).wrapping_sub(1))).collect();
            let mut frame = [&[0x28, 0xb5, 0x2f, 0xfd], *header].concat();
            for (number, (kind, size, bytes)) in chosen.iter().enumerate() {
                frame.extend_from_slice(
                    &(size << 3 | kind << 1 | u32::from(number + 1 == chosen.len())).to_le_bytes()[..3],
                );
                frame.extend_from_slice(bytes);
            }
            let at_once = ::zstd::bulk::decompress(&frame, 2 * MIB).ok();
            refused_in_one_go +=
                usize::from(at_once.is_none() && decompress(Codec::Zstd, &frame, MIB).is_ok());
            if let Some(given) = kept(&frame) {
                assert_eq!(at_once, Some(given), "{frame:x?}");
                taken += 1;
            }
        }
        assert!(taken > 100 && refused_in_one_go > 100, "{taken} and {refused_in_one_go}");
        let plain = b"what an encoder writes is kept".repeat(20_000);
        assert!(kept(&::zstd::bulk::compress(&plain, 3).unwrap()).is_some_and(|given| given == plain));
        assert!(kept(&::zstd::encode_all(&plain[..], 3).unwrap()).is_some_and(|given| given == plain));
    }

    const MIB: usize = 1 << 20;

    /// 128 KiB of each of these bytes, and what they are in a frame.
    fn runs(bytes: usize) -> (Vec<u8>, Vec<[u8; 1]>) {
        let run = 128 << 10;
        let values: Vec<[u8; 1]> = (0..bytes / run).map(|run| [run as u8]).collect();
        (values.iter().flat_map(|[value]| vec![*value; run]).collect(), values)
    }

    #[test]
    fn a_frame_that_fills_a_large_window_gives_what_it_should() {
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
                Err(broken("it ends early"))
            );
        }
    }

    #[test]
    fn a_wide_frame_of_the_library_reaches_far_back_and_has_its_checksum_checked() {
        use ::zstd::zstd_safe::CParameter;
        let mut state = 1_u64;
        let mut letter = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 60) as u8
        };
        let plain = (0..3 * MIB).map(|_| letter()).collect::<Vec<u8>>().repeat(2);
        for says_its_size in [false, true] {
            let mut compressor = ::zstd::bulk::Compressor::new(1).unwrap();
            for parameter in [
                CParameter::WindowLog(27),
                CParameter::EnableLongDistanceMatching(true),
                CParameter::ChecksumFlag(true),
                CParameter::ContentSizeFlag(says_its_size),
            ] {
                compressor.set_parameter(parameter).unwrap();
            }
            let mut stream = compressor.compress(&plain).unwrap();
            assert!(stream.len() < 2 * MIB, "the second half is a copy of the first");
            assert!(decompress(Codec::Zstd, &stream, plain.len()).unwrap() == plain);
            let limit = plain.len() - 1;
            assert_eq!(decompress(Codec::Zstd, &stream, limit), Err(BatchError::TooLarge { limit }));
            *stream.last_mut().unwrap() ^= 1;
            assert_eq!(decompress(Codec::Zstd, &stream, plain.len()), Err(broken("its bytes are corrupt")));
        }
    }

    #[test]
    fn the_librarys_window_is_hardly_filled_and_a_step_makes_a_block_at_most() {
        let (_, values) = runs(9 * MIB);
        let blocks: Vec<(usize, &[u8])> = values.iter().map(|value| (128 << 10, &value[..])).collect();
        let stream = frame(27, &blocks);
        let mut frames = Frames::new(&stream, ZSTD_WIDE_BYTES_MAX).unwrap();
        let mut room = vec![0; DECOMPRESSED_PIECE_BYTES];
        let (mut in_first, mut made) = (0, 0);
        while let Some(count) = frames.next(&mut room).unwrap() {
            in_first += if frames.wide.is_none() && frames.in_frame { count } else { 0 };
            let now = frames.wide.as_ref().map_or(made, |wide| wide.output.len());
            assert!(now - made <= ZSTD_BLOCK_BYTES_MAX, "from {made} to {now}");
            made = now;
        }
        assert!(in_first < ZSTD_FILLED_BYTES_MAX + DECOMPRESSED_PIECE_BYTES, "{in_first}");
        assert_eq!(frames.take_repeated(), in_first, "what is made twice counts twice");
        assert!(made == 9 * MIB && frames.wide.is_none(), "nothing is kept of it");
    }

    #[test]
    fn what_comes_again_is_counted_as_work() {
        let (_, values) = runs(4 * MIB);
        let blocks: Vec<(usize, &[u8])> = values.iter().map(|value| (128 << 10, &value[..])).collect();
        let stream = frame(27, &blocks);
        let mut work = Decompressor::new(Codec::Zstd, &stream, 4 * MIB).unwrap();
        let mut counted = 0;
        while work.advance().unwrap() {
            let mut left = usize::MAX / 2;
            work.count_effort(&mut left);
            counted += (usize::MAX / 2).saturating_sub(left);
            let count = work.ready().len();
            work.consume(count);
        }
        assert!(counted >= ZSTD_FILLED_BYTES_MAX, "{counted}");
    }
}
