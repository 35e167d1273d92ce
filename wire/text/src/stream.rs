//! Decodes a stream of lines that can be either text or arbitrary bytes.

use std::mem;

use encoding_rs::{Decoder, Encoding};

use crate::{Text, TextError};

/// The length of the longest byte order mark.
const MARK_BYTES_MAX: usize = 3;

/// Converts a stream that starts with a byte order mark to UTF-8 without it. Any other stream keeps every byte.
pub struct StreamDecoder(State);

enum State {
    /// Holds the first bytes while they are too few to rule out a mark.
    Start(Vec<u8>),
    Unmarked,
    Marked(Marked),
}

struct Marked {
    decoder: Decoder,
    /// The one-based line in which the next chunk starts.
    line: usize,
    is_mid_line: bool,
}

impl Default for StreamDecoder {
    fn default() -> Self {
        Self(State::Start(Vec::new()))
    }
}

impl StreamDecoder {
    /// Decodes the next chunk. An empty chunk ends the stream. The result can be empty, but a complete line is never
    /// held back.
    ///
    /// # Errors
    /// Fails if the stream has a mark, and the chunk does not pass [`Text::check`].
    pub fn decode(&mut self, mut chunk: Vec<u8>) -> Result<Vec<u8>, TextError> {
        let is_last = chunk.is_empty();
        if let State::Start(start) = &mut self.0 {
            start.append(&mut chunk);
            if start.len() < MARK_BYTES_MAX && !start.contains(&b'\n') && !is_last {
                return Ok(Vec::new());
            }
            chunk = mem::take(start);
            self.0 = Encoding::for_bom(&chunk).map_or(State::Unmarked, |(encoding, _)| {
                let decoder = encoding.new_decoder_with_bom_removal();
                State::Marked(Marked { decoder, line: 1, is_mid_line: false })
            });
        }
        match &mut self.0 {
            State::Marked(marked) => marked.decode(&chunk, is_last),
            State::Start(_) | State::Unmarked => Ok(chunk),
        }
    }
}

impl Marked {
    fn decode(&mut self, chunk: &[u8], is_last: bool) -> Result<Vec<u8>, TextError> {
        // The bound is missing only if it overflows, which no chunk in memory can cause.
        let mut content =
            String::with_capacity(self.decoder.max_utf8_buffer_length(chunk.len()).unwrap_or_default());
        let (_, consumed, has_replacements) = self.decoder.decode_to_string(chunk, &mut content, is_last);
        assert_eq!(consumed, chunk.len());
        let text = Text { content: (&content).into(), encoding: self.decoder.encoding(), has_replacements };
        if self.is_mid_line {
            text.check_from_mid_line(self.line, &content)?;
        } else {
            text.check(self.line, &content)?;
        }
        self.line += content.matches('\n').count();
        self.is_mid_line = content.chars().next_back().map_or(self.is_mid_line, |last| last != '\n');
        Ok(content.into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::marked_forms;

    fn decode(bytes: &[u8], chunk_bytes: usize) -> Result<Vec<u8>, TextError> {
        let mut decoder = StreamDecoder::default();
        let chunks = bytes.chunks(chunk_bytes).chain([&[][..]]).map(|chunk| decoder.decode(chunk.to_vec()));
        Ok(chunks.collect::<Result<Vec<_>, _>>()?.concat())
    }

    #[test]
    fn marked_stream_becomes_utf_8_wherever_it_is_split() {
        for text in ["", "a", "ä\r\n🦀\u{feff}\u{fffd}\n"] {
            for bytes in marked_forms(text) {
                for chunk_bytes in 1..=bytes.len() {
                    assert_eq!(decode(&bytes, chunk_bytes).unwrap(), text.as_bytes());
                }
            }
        }
    }

    #[test]
    fn unmarked_stream_keeps_every_byte() {
        for bytes in [&b""[..], b"\xff", b"\xef\xbb", b"a\0\n\0\xfc\n\xef\xbb\xbf\xff\xfe"] {
            for chunk_bytes in 1..5 {
                assert_eq!(decode(bytes, chunk_bytes).unwrap(), bytes);
            }
        }
    }

    #[test]
    fn short_first_line_is_not_held_back() {
        assert_eq!(StreamDecoder::default().decode(b"a\n".to_vec()).unwrap(), b"a\n");
    }

    #[test]
    fn invalid_line_of_a_marked_stream_is_an_error() {
        for (bytes, start) in [
            (&b"\xef\xbb\xbfa\nb\n\xfc\n"[..], "line 3 is not valid UTF-8;"),
            (b"\xef\xbb\xbfa\n\xef\xbb\xbfb\n", "line 2 is not valid UTF-8 text: it starts with"),
            (b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16LE;"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 is not valid UTF-16LE text: it contains a NUL"),
        ] {
            for chunk_bytes in 1..=bytes.len() {
                let error = decode(bytes, chunk_bytes).unwrap_err().to_string();
                assert!(error.starts_with(start), "{error}");
            }
        }
    }
}
