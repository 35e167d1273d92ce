//! Decodes the frames of a client, in time linear in their size however they are split.

use bytes::{Buf as _, Bytes, BytesMut};
use memchr::{memchr, memchr2};
use wire::kafka::Str;

use super::{Command, Frame, Version};
use crate::limits::{HEAD_BYTES_MAX, HEADERS_MAX, NAME_BYTES_MAX};

/// The reason why bytes are not a valid frame. It never quotes them, because they may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the frame does not start with the command of a STOMP client")]
    Command,
    #[error("a NUL byte precedes the empty line that ends the headers")]
    NulInHead,
    #[error("a header does not have the form name:value, with a name of 1 to {NAME_BYTES_MAX} bytes")]
    Header,
    #[error("a header is not valid UTF-8")]
    Utf8,
    #[error(r"a header has an escape sequence other than \\, \c, \n and \r")]
    Escape,
    #[error("content-length is not a number")]
    ContentLength,
    #[error("no NUL byte follows the body; content-length must count bytes, not characters")]
    Terminator,
    #[error("the headers are larger than {HEAD_BYTES_MAX} bytes")]
    HeadTooLarge,
    #[error("the frame has more than {HEADERS_MAX} headers")]
    TooManyHeaders,
    #[error("the body is larger than {0} bytes")]
    BodyTooLarge(usize),
}

/// An incremental decoder for the frame at the front of a buffer. A frame's *head* is its command and headers.
pub(crate) struct Decoder {
    body_bytes_max: usize,
    /// The number of buffered bytes already searched for the end of the head or, once `frame` is set, of the body.
    scanned_bytes: usize,
    /// The frame whose body is arriving. Its head is no longer in the buffer.
    frame: Option<Frame>,
    content_length: Option<usize>,
}

impl Decoder {
    pub(crate) fn new(body_bytes_max: usize) -> Self {
        Self { body_bytes_max, scanned_bytes: 0, frame: None, content_length: None }
    }

    /// Removes the next frame, and any heart-beats before it, from `buffer`. Returns `None` if it is incomplete.
    pub(crate) fn decode(
        &mut self,
        buffer: &mut BytesMut,
        version: Version,
    ) -> Result<Option<Frame>, DecodeError> {
        if self.frame.is_none() {
            let Some(head_bytes) = self.find_head(buffer)? else { return Ok(None) };
            let frame = parse_head(&Bytes::copy_from_slice(&buffer[..head_bytes]), version)?;
            let content_length = frame.header("content-length").map(|text| text.trim().parse());
            let content_length = content_length.transpose().map_err(|_| DecodeError::ContentLength)?;
            buffer.advance(head_bytes);
            *self = Self { frame: Some(frame), content_length, ..Self::new(self.body_bytes_max) };
        }
        let Some(body_bytes) = self.find_body(buffer)? else { return Ok(None) };
        let body = buffer.split_to(body_bytes).freeze();
        buffer.advance(1);
        Ok(std::mem::replace(self, Self::new(self.body_bytes_max)).frame.map(|frame| Frame { body, ..frame }))
    }

    /// Returns the size that the buffer must reach to complete the frame, or 0 if that is unknown.
    pub(crate) fn expected_bytes(&self) -> usize {
        self.content_length.map_or(0, |bytes| bytes + 1)
    }

    /// Returns the size of the command and headers, including the empty line, if they are complete.
    fn find_head(&mut self, buffer: &mut BytesMut) -> Result<Option<usize>, DecodeError> {
        buffer.advance(buffer.iter().take_while(|byte| matches!(byte, b'\r' | b'\n' | 0)).count());
        let head = &buffer[..buffer.len().min(HEAD_BYTES_MAX)];
        while let Some(distance) = memchr2(b'\n', 0, &head[self.scanned_bytes..]) {
            self.scanned_bytes += distance + 1;
            match head[..self.scanned_bytes] {
                [.., 0] => return Err(DecodeError::NulInHead),
                [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n'] => return Ok(Some(self.scanned_bytes)),
                _ => {}
            }
        }
        self.scanned_bytes = head.len();
        if head.len() < HEAD_BYTES_MAX { Ok(None) } else { Err(DecodeError::HeadTooLarge) }
    }

    /// Returns the size of the body, if its terminator has arrived.
    fn find_body(&mut self, buffer: &[u8]) -> Result<Option<usize>, DecodeError> {
        let end = self.content_length.unwrap_or_else(|| {
            let rest = &buffer[self.scanned_bytes..];
            self.scanned_bytes += memchr(0, rest).unwrap_or(rest.len());
            self.scanned_bytes
        });
        match buffer.get(end) {
            _ if end > self.body_bytes_max => Err(DecodeError::BodyTooLarge(self.body_bytes_max)),
            None => Ok(None),
            Some(0) => Ok(Some(end)),
            Some(_) => Err(DecodeError::Terminator),
        }
    }
}

fn parse_head(head: &Bytes, version: Version) -> Result<Frame, DecodeError> {
    let mut lines = str::from_utf8(head).map_err(|_| DecodeError::Utf8)?.lines();
    let command = lines.next().and_then(parse_command).ok_or(DecodeError::Command)?;
    // `CONNECT` precedes the negotiation of a version, so it has no escape sequences.
    let has_escapes = version != Version::V1_0 && command != Command::Connect;
    let decode = |text: &str| {
        if has_escapes && text.contains('\\') {
            unescape(text)
        } else {
            Str::try_from(head.slice_ref(text.as_bytes())).map_err(|_| DecodeError::Utf8)
        }
    };
    let mut frame = Frame { command, headers: Vec::new(), body: Bytes::new() };
    for (index, line) in lines.take_while(|line| !line.is_empty()).enumerate() {
        if index == HEADERS_MAX {
            return Err(DecodeError::TooManyHeaders);
        }
        let header = line.split_once(':').filter(|(name, _)| (1..=NAME_BYTES_MAX).contains(&name.len()));
        let (name, value) = header.ok_or(DecodeError::Header)?;
        let (name, value) = (decode(name)?, decode(version.trim(value))?);
        if frame.header(&name).is_none() {
            frame.headers.push((name, value));
        }
    }
    Ok(frame)
}

impl Version {
    /// Removes the spaces that only version 1.0 permits before the value of a header.
    pub(crate) fn trim(self, value: &str) -> &str {
        if self == Self::V1_0 { value.trim_start_matches(' ') } else { value }
    }
}

fn parse_command(line: &str) -> Option<Command> {
    Some(match line {
        "SEND" => Command::Send,
        "ACK" => Command::Ack,
        "NACK" => Command::Nack,
        "SUBSCRIBE" => Command::Subscribe,
        "UNSUBSCRIBE" => Command::Unsubscribe,
        "BEGIN" => Command::Begin,
        "COMMIT" => Command::Commit,
        "ABORT" => Command::Abort,
        "CONNECT" => Command::Connect,
        "STOMP" => Command::Stomp,
        "DISCONNECT" => Command::Disconnect,
        _ => return None,
    })
}

fn unescape(mut text: &str) -> Result<Str, DecodeError> {
    let mut unescaped = String::with_capacity(text.len());
    while let Some((plain, rest)) = text.split_once('\\') {
        unescaped.push_str(plain);
        unescaped.push(match rest.bytes().next() {
            Some(b'\\') => '\\',
            Some(b'c') => ':',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            _ => return Err(DecodeError::Escape),
        });
        text = &rest[1..];
    }
    Ok((unescaped + text).into())
}
