//! Decodes the text files that people supply: configuration, passwords, PEM, JSON, TOML and CSV.
//!
//! A file is UTF-8, unless it starts with the byte order mark of UTF-16. The mark is not part of the text, and
//! no other encoding is guessed. A byte that cannot be decoded is harmless in a comment, so the parser of a format
//! that has comments reads [`Text::unchecked`], and passes everything else to [`Text::check`]. All other formats
//! use [`Text::checked`].
//!
//! No error quotes the text, because it can be a password.
#![forbid(unsafe_code)]

mod stream;

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

pub use stream::StreamDecoder;

/// The maximum size of the line that holds a password or a token.
const PASSWORD_BYTES_MAX: usize = 1 << 20;
const READ_BYTES: usize = 64 << 10;

/// The decoded content of a file.
pub struct Text<'a> {
    content: Cow<'a, str>,
    encoding: &'static Encoding,
    /// Whether the decoder has replaced any bytes with U+FFFD. If not, that character is ordinary text.
    has_replacements: bool,
}

/// A line that is not valid text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not valid {encoding}{flaw}; save the file as UTF-8")]
pub struct TextError {
    line: usize,
    encoding: &'static str,
    flaw: Flaw,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Flaw {
    #[error("")]
    Undecodable,
    #[error(" text: it contains a NUL, as UTF-16 without a byte order mark does")]
    Nul,
    #[error(" text: it starts with a stray byte order mark, as where two files were joined")]
    StrayMark,
}

impl<'a> Text<'a> {
    /// Decodes the content of a file.
    pub fn decode(bytes: &'a [u8]) -> Self {
        let (content, encoding, has_replacements) = UTF_8.decode(bytes);
        Self { content, encoding, has_replacements }
    }

    /// Returns the text, with U+FFFD in place of the bytes that could not be decoded.
    pub fn unchecked(&self) -> &str {
        &self.content
    }

    /// Returns the text of a format that has no comments.
    pub fn checked(self) -> Result<Cow<'a, str>, TextError> {
        self.check(1, &self.content)?;
        Ok(self.content)
    }

    /// Checks `part`, a piece of this text outside of comments, which starts in the one-based line `line`.
    ///
    /// # Errors
    /// Fails if `part` has bytes that could not be decoded, a NUL, or a line that starts with a byte order mark.
    pub fn check(&self, line: usize, part: &str) -> Result<(), TextError> {
        if part.starts_with('\u{feff}') {
            return Err(self.error(line, Flaw::StrayMark));
        }
        self.check_from_mid_line(line, part)
    }

    fn check_from_mid_line(&self, line: usize, part: &str) -> Result<(), TextError> {
        let flaws = [
            part.find('\0').map(|at| (at, Flaw::Nul)),
            self.has_replacements.then(|| part.find('\u{fffd}')).flatten().map(|at| (at, Flaw::Undecodable)),
            part.find("\n\u{feff}").map(|at| (at + 1, Flaw::StrayMark)),
        ];
        match flaws.into_iter().flatten().min_by_key(|(at, _)| *at) {
            Some((at, flaw)) => Err(self.error(line + part[..at].matches('\n').count(), flaw)),
            None => Ok(()),
        }
    }

    fn error(&self, line: usize, flaw: Flaw) -> TextError {
        TextError { line, encoding: self.encoding.name(), flaw }
    }
}

impl Text<'static> {
    /// Reads and decodes a file of at most `bytes_max` bytes. The error does not name the file.
    pub fn read(path: &Path, bytes_max: u64) -> io::Result<Self> {
        Self::read_from(File::open(path)?, bytes_max)
    }

    /// Reads and decodes all of `source`, which must not exceed `bytes_max` bytes.
    pub fn read_from(source: impl Read, bytes_max: u64) -> io::Result<Self> {
        let mut bytes = Vec::new();
        if source.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
            return Err(io::Error::other(format!("the file is larger than {bytes_max} bytes")));
        }
        let Text { content, encoding, has_replacements } = Text::decode(&bytes);
        Ok(Self { content: Cow::Owned(content.into_owned()), encoding, has_replacements })
    }
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Reads a file of at most `bytes_max` bytes whose format has no comments. The error does not name the file.
pub fn read_to_string(path: &Path, bytes_max: u64) -> io::Result<String> {
    Ok(Text::read(path, bytes_max)?.checked()?.into_owned())
}

/// Removes the blanks and line breaks that editors and `echo` leave after a value.
pub fn trim_value(text: &str) -> &str {
    text.trim_ascii_end()
}

/// Reads a password or a token: the first line of a file, without trailing blanks. It does not wait for the end of a
/// pipe or a terminal. The error does not name the file.
pub fn read_password(path: &Path) -> io::Result<String> {
    password_from(File::open(path)?)
}

fn password_from(mut source: impl Read) -> io::Result<String> {
    let (mut bytes, mut chunk) = (Vec::new(), vec![0; READ_BYTES]);
    while bytes.len() <= PASSWORD_BYTES_MAX {
        let length = source.read(&mut chunk)?;
        bytes.extend_from_slice(&chunk[..length]);
        let text = Text::decode(&bytes);
        let first_line = text.content.split_once(['\r', '\n']).map(|(line, _)| line);
        if let Some(line) = first_line.or((length == 0).then_some(&text.content)) {
            text.check(1, line)?;
            return match trim_value(line) {
                "" => Err(io::Error::other("the first line must contain the password")),
                password => Ok(password.to_owned()),
            };
        }
    }
    Err(io::Error::other(format!("the first line is longer than {PASSWORD_BYTES_MAX} bytes")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `text` as UTF-8, UTF-16LE and UTF-16BE, each with a byte order mark.
    pub(crate) fn marked_forms(text: &str) -> [Vec<u8>; 3] {
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        [marked.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    fn error_of(bytes: &[u8]) -> String {
        Text::decode(bytes).checked().unwrap_err().to_string()
    }

    #[test]
    fn byte_order_mark_selects_the_encoding_and_is_not_text() {
        let text = "Zürich\r\n\u{fffd} 🦀";
        assert_eq!(Text::decode(text.as_bytes()).checked().unwrap(), text);
        for bytes in marked_forms(text) {
            assert_eq!(Text::decode(&bytes).checked().unwrap(), text);
        }
    }

    #[test]
    fn error_names_the_first_invalid_line_and_the_encoding() {
        assert_eq!(error_of(b"a\nZ\xfcrich\n\0"), "line 2 is not valid UTF-8; save the file as UTF-8");
        assert!(error_of(b"\xff\xfea\0\n\0\x00\xd8").starts_with("line 2 is not valid UTF-16LE;"));
        assert!(error_of(b"a\0\n\0").starts_with("line 1 is not valid UTF-8 text: it contains a NUL"));
        let joined = error_of("\u{feff}a\n\u{feff}b".as_bytes());
        assert!(joined.starts_with("line 2") && joined.contains("two files were joined"), "{joined}");
    }

    #[test]
    fn size_is_bounded() {
        assert!(Text::read_from(&b"abc"[..], 3).is_ok());
        assert!(Text::read_from(&b"abcd"[..], 3).is_err());
        assert!(password_from(io::repeat(b'a')).unwrap_err().to_string().contains("longer than"));
    }

    #[test]
    fn password_is_the_visible_text_of_the_first_line() {
        for text in
            ["sé \u{10a}same", "sé \u{10a}same \t\r\n", "sé \u{10a}same\nmore", "sé \u{10a}same\rmore\r"]
        {
            for bytes in marked_forms(text).into_iter().chain([text.into()]) {
                assert_eq!(password_from(&bytes[..]).unwrap(), "sé \u{10a}same");
            }
        }
        assert_eq!(password_from(&b"secret\nf\xfcr admin"[..]).unwrap(), "secret");
        for invalid in [&b""[..], b" \r\nsecret", b"s\xe9same\n", b"s\0e\0\n\0"] {
            assert!(password_from(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn password_does_not_wait_for_the_end_of_a_pipe() {
        let (reader, mut writer) = io::pipe().unwrap();
        io::Write::write_all(&mut writer, b"x\n").unwrap();
        assert_eq!(password_from(reader).unwrap(), "x");
    }
}
