//! A pull parser for JSON (RFC 8259) that does not allocate or recurse.
//!
//! Clients rely on the leniency of RocketMQ's parser: they write numbers for strings and the reverse, null for empty
//! collections, and unescaped control characters. Every scalar is therefore read as text, which also keeps the exact
//! digits that a signature covers.

use std::str::FromStr;

use crate::error::{DecodeError, parse};

type Result<T> = std::result::Result<T, DecodeError>;

const SYNTAX: DecodeError = DecodeError::Malformed("invalid JSON");

/// The text that has not been read yet.
pub(crate) struct Parser<'a>(pub(crate) &'a str);

impl<'a> Parser<'a> {
    /// Reads an object or null. `member` gets each key, still escaped, and must read its value.
    pub(crate) fn object(&mut self, mut member: impl FnMut(&mut Self, &'a str) -> Result<()>) -> Result<()> {
        self.sequence(*b"{}", |parser| {
            let key = parser.token()?.ok_or(SYNTAX)?;
            parser.require(b':')?;
            member(parser, key)
        })
    }

    /// Reads an array or null.
    pub(crate) fn array<T>(&mut self, mut element: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut elements = Vec::new();
        self.sequence(*b"[]", |parser| element(parser).map(|value| elements.push(value)))?;
        Ok(elements)
    }

    /// Reads any value. Returns the text of a scalar, still escaped, or `None` for null, an array or an object.
    pub(crate) fn scalar(&mut self) -> Result<Option<&'a str>> {
        let mut depth = 0_usize;
        loop {
            match self.peek() {
                Some(b'{' | b'[') => depth += 1,
                _ if depth == 0 => return self.token(),
                Some(b'}' | b']') => depth -= 1,
                Some(b',' | b':') => {}
                _ => {
                    self.token()?;
                    continue;
                }
            }
            self.0 = &self.0[1..];
            if depth == 0 {
                return Ok(None);
            }
        }
    }

    pub(crate) fn skip(&mut self) -> Result<()> {
        self.scalar().map(|_| ())
    }

    pub(crate) fn string(&mut self) -> Result<Option<String>> {
        let Some(escaped) = self.scalar()? else { return Ok(None) };
        let mut text = String::with_capacity(escaped.len());
        unescape(escaped, &mut text)?;
        Ok(Some(text))
    }

    /// Reads the number of the member `name`. Null counts as zero.
    pub(crate) fn number<T: FromStr>(&mut self, name: &'static str) -> Result<T> {
        parse(name, self.scalar()?.unwrap_or("0"))
    }

    fn sequence(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self) -> Result<()>,
    ) -> Result<()> {
        if !self.accept(open) {
            return if self.token()?.is_none() { Ok(()) } else { Err(SYNTAX) };
        }
        while !self.accept(close) {
            item(self)?;
            if !self.accept(b',') {
                return self.require(close);
            }
        }
        Ok(())
    }

    /// Reads a string, a number or a literal. Returns `None` for null.
    fn token(&mut self) -> Result<Option<&'a str>> {
        let is_quoted = self.accept(b'"');
        let text = self.0;
        if is_quoted {
            let mut end = 0;
            loop {
                match text.as_bytes().get(end) {
                    Some(b'"') => break,
                    Some(b'\\') => end += 2,
                    Some(_) => end += 1,
                    None => return Err(SYNTAX),
                }
            }
            self.0 = &text[end + 1..];
            return Ok(Some(&text[..end]));
        }
        let is_literal = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'+' | b'.');
        let (literal, rest) = text.split_at(text.bytes().take_while(is_literal).count());
        self.0 = rest;
        if literal.is_empty() { Err(SYNTAX) } else { Ok((literal != "null").then_some(literal)) }
    }

    fn peek(&mut self) -> Option<u8> {
        self.0 = self.0.trim_ascii_start();
        self.0.bytes().next()
    }

    fn accept(&mut self, punctuation: u8) -> bool {
        let is_next = self.peek() == Some(punctuation);
        if is_next {
            self.0 = &self.0[1..];
        }
        is_next
    }

    fn require(&mut self, punctuation: u8) -> Result<()> {
        if self.accept(punctuation) { Ok(()) } else { Err(SYNTAX) }
    }
}

/// Appends the contents of a string to `out`. An unpaired surrogate becomes U+FFFD.
pub(crate) fn unescape(mut escaped: &str, out: &mut String) -> Result<()> {
    while let Some(start) = escaped.bytes().position(|byte| byte == b'\\') {
        out.push_str(&escaped[..start]);
        escaped = &escaped[start..];
        let (character, len) = match escaped.as_bytes().get(1) {
            Some(byte @ (b'"' | b'\\' | b'/')) => (char::from(*byte), 2),
            Some(b'b') => ('\x08', 2),
            Some(b'f') => ('\x0c', 2),
            Some(b'n') => ('\n', 2),
            Some(b'r') => ('\r', 2),
            Some(b't') => ('\t', 2),
            _ => {
                let unit =
                    |at: usize| u16::from_str_radix(escaped.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
                let decoded = char::decode_utf16([0, 6].into_iter().map_while(unit)).next().ok_or(SYNTAX)?;
                let character = decoded.unwrap_or(char::REPLACEMENT_CHARACTER);
                (character, 6 * character.len_utf16())
            }
        };
        out.push(character);
        escaped = &escaped[len..];
    }
    out.push_str(escaped);
    Ok(())
}

/// Appends `text` as a JSON string.
pub(crate) fn put_string(out: &mut Vec<u8>, text: &str) {
    let mut rest = text.as_bytes();
    out.push(b'"');
    while let Some(at) = rest.iter().position(|byte| matches!(byte, 0..0x20 | b'"' | b'\\')) {
        out.extend_from_slice(&rest[..at]);
        out.extend_from_slice(b"\\u00");
        out.extend([rest[at] >> 4, rest[at] & 0xf].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
        rest = &rest[at + 1..];
    }
    out.extend_from_slice(rest);
    out.push(b'"');
}
