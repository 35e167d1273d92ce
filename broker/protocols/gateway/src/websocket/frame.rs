//! Encodes the frames of a server and decodes those of a client (RFC 6455, section 5), without any I/O.

use bytes::BytesMut;

const FINAL: u8 = 0x80;
const RESERVED: u8 = 0x70;
const MASKED: u8 = 0x80;
/// The largest length that fits into the second byte of a frame, and the largest payload of a control frame.
const SHORT_BYTES_MAX: u8 = 125;
/// The values of the second byte that announce a length of 16 and 64 bits.
const LENGTH_16: u8 = 126;
const LENGTH_64: u8 = 127;
const HEADER_BYTES_MAX: usize = 14;

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opcode {
    Continuation = 0,
    Text = 1,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

/// The reason why decoding stops: the client has sent a close frame or an invalid frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Closed,
    Invalid(&'static str),
}

/// Decodes frames from input that may be split anywhere. Text is not validated, because it is used as bytes.
#[derive(Default)]
pub(super) struct Decoder {
    /// The payload of the latest ping that has no pong yet. Earlier pings need none (section 5.5.3).
    pub(super) last_ping: Option<BytesMut>,
    header: [u8; HEADER_BYTES_MAX],
    header_len: usize,
    /// The frame whose payload is arriving.
    frame: Option<Frame>,
    control_payload: BytesMut,
    is_inside_message: bool,
}

struct Frame {
    opcode: Opcode,
    remaining_bytes: u64,
    /// The masking key, rotated so that it starts at the next byte.
    mask: [u8; 4],
}

/// Returns the header of an unfragmented frame with a payload of `len` bytes.
pub(crate) fn header(opcode: Opcode, len: usize) -> impl Iterator<Item = u8> {
    let (short, extended_bytes) = match len {
        _ if len <= SHORT_BYTES_MAX.into() => (len as u8, 0),
        _ if len <= u16::MAX.into() => (LENGTH_16, 2),
        _ => (LENGTH_64, 8),
    };
    let extended = (len as u64).to_be_bytes().into_iter().skip(8 - extended_bytes);
    [FINAL | opcode as u8, short].into_iter().chain(extended)
}

impl Opcode {
    fn is_control(self) -> bool {
        matches!(self, Self::Close | Self::Ping | Self::Pong)
    }
}

impl Decoder {
    /// Consumes `input`, and appends the payload of its data frames to `data`. It must not be called after an error.
    pub(super) fn decode(&mut self, mut input: &[u8], data: &mut BytesMut) -> Result<(), End> {
        loop {
            let Some(frame) = &mut self.frame else {
                let Some(byte) = input.split_off_first() else { return Ok(()) };
                self.frame = self.push_header_byte(*byte).map_err(End::Invalid)?;
                continue;
            };
            let (part, rest) = input.split_at(frame.remaining_bytes.min(input.len() as u64) as usize);
            input = rest;
            frame
                .unmask(part, if frame.opcode.is_control() { &mut self.control_payload } else { &mut *data });
            if frame.remaining_bytes > 0 {
                return Ok(());
            }
            let control_payload = std::mem::take(&mut self.control_payload);
            match frame.opcode {
                Opcode::Close => return Err(End::Closed),
                Opcode::Ping => self.last_ping = Some(control_payload),
                _ => {}
            }
            self.frame = None;
        }
    }

    /// Adds a byte to the header, and returns the frame if that completes it.
    fn push_header_byte(&mut self, byte: u8) -> Result<Option<Frame>, &'static str> {
        self.header[self.header_len] = byte;
        self.header_len += 1;
        let [first, second, ref rest @ ..] = self.header[..self.header_len] else { return Ok(None) };
        if second & MASKED == 0 {
            return Err("a WebSocket frame is not masked");
        }
        let Some((extended, &mask)) = rest.split_last_chunk() else { return Ok(None) };
        let remaining_bytes = match (second & !MASKED, extended.len()) {
            (short @ ..=SHORT_BYTES_MAX, _) => short.into(),
            (LENGTH_16, 2) | (LENGTH_64, 8) => {
                extended.iter().fold(0, |len, byte| len << 8 | u64::from(*byte))
            }
            _ => return Ok(None),
        };
        let opcode = match first & !FINAL {
            0 => Opcode::Continuation,
            1 => Opcode::Text,
            2 => Opcode::Binary,
            8 => Opcode::Close,
            9 => Opcode::Ping,
            10 => Opcode::Pong,
            _ if first & RESERVED != 0 => return Err("a WebSocket frame uses an extension"),
            _ => return Err("a WebSocket frame has an unknown opcode"),
        };
        let is_final = first & FINAL != 0;
        if opcode.is_control() {
            if !is_final || remaining_bytes > SHORT_BYTES_MAX.into() {
                return Err("a WebSocket control frame is fragmented or too long");
            }
        } else if std::mem::replace(&mut self.is_inside_message, !is_final)
            != (opcode == Opcode::Continuation)
        {
            return Err("the fragments of a WebSocket message are out of order");
        }
        self.header_len = 0;
        Ok(Some(Frame { opcode, remaining_bytes, mask }))
    }
}

impl Frame {
    /// Appends the next part of the payload to `out`.
    fn unmask(&mut self, part: &[u8], out: &mut BytesMut) {
        let start = out.len();
        out.extend_from_slice(part);
        let (words, tail) = out[start..].as_chunks_mut();
        for word in words {
            *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(self.mask)).to_ne_bytes();
        }
        for (byte, key) in tail.iter_mut().zip(self.mask) {
            *byte ^= key;
        }
        self.mask.rotate_left(tail.len());
        self.remaining_bytes -= part.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let mask = [0x37, 0xfa, 0x21, 0x3d];
        let mut frame: Vec<u8> = header(Opcode::Binary, payload.len()).chain(mask).collect();
        (frame[0], frame[1]) = (first, frame[1] | MASKED);
        frame.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, key)| byte ^ key));
        frame
    }

    fn decode(input: &[u8], chunk_bytes: usize) -> (Result<(), End>, Vec<u8>, Option<BytesMut>) {
        let (mut decoder, mut data) = (Decoder::default(), BytesMut::new());
        let result = input.chunks(chunk_bytes).try_for_each(|chunk| decoder.decode(chunk, &mut data));
        (result, data.to_vec(), decoder.last_ping)
    }

    #[test]
    fn matches_the_examples_of_the_rfc() {
        assert_eq!(decode(b"\x81\x85\x37\xfa\x21\x3d\x7f\x9f\x4d\x51\x58", 1).1, b"Hello");
        assert!(header(Opcode::Binary, 256).eq([0x82, 0x7e, 1, 0]));
        assert!(header(Opcode::Binary, 65536).eq([0x82, 0x7f, 0, 0, 0, 0, 0, 1, 0, 0]));
    }

    #[test]
    fn fragments_form_one_stream_around_control_frames() {
        let data: Vec<u8> = (0..70_000_u32).map(|index| (index % 251) as u8).collect();
        let frames = [
            masked(0x02, &data[..125]),
            masked(0x89, b"ping"),
            masked(0x00, b""),
            masked(0x8a, b"pong"),
            masked(0x80, &data[125..251]),
            masked(0x82, &data[251..]),
            masked(0x88, b""),
        ];
        for chunk_bytes in [1, 3, 7, 100_000] {
            let expected = (Err(End::Closed), data.clone(), Some("ping".into()));
            assert!(decode(&frames.concat(), chunk_bytes) == expected, "chunks of {chunk_bytes}");
        }
    }

    #[test]
    fn invalid_frames_are_rejected() {
        let mut inputs = vec![b"\x81\x00".to_vec(), masked(0x89, &[0; 126]), masked(0x01, b"").repeat(2)];
        inputs.extend([0xc1, 0x83, 0x09, 0x80].map(|first| masked(first, b"")));
        for input in inputs {
            assert!(matches!(decode(&input, 1).0, Err(End::Invalid(_))), "{input:x?}");
        }
    }

    #[test]
    fn fuzzed_input_decodes_the_same_however_it_is_split() {
        let seed = std::env::var("SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
        println!("SEED={seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let valid = [masked(0x01, b"abc"), masked(0x89, b"p"), masked(0x80, &[7; 130])].concat();
        for _ in 0..10_000 {
            let mut input = valid.clone();
            for _ in 0..rng.u8(1..4) {
                input[rng.usize(..30)] = rng.u8(..);
            }
            assert_eq!(decode(&input, rng.usize(1..20)), decode(&input, input.len()));
        }
    }
}
