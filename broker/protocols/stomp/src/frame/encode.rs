//! Encodes the frames of the broker. Headers are escaped to prevent header and frame injection.

use std::fmt::{self, Display, Write as _};

use broker_gateway::OutputBuffer;
use bytes::Bytes;

use super::Version;

/// The end of a frame. As in RabbitMQ, it includes the optional line feed, which clients that read whole lines need.
const END: &[u8] = b"\0\n";

/// Appends one frame to a buffer.
pub(crate) struct FrameWriter<'a> {
    out: &'a mut Vec<u8>,
    version: Version,
    is_in_name: bool,
}

impl<'a> FrameWriter<'a> {
    pub(crate) fn new(out: &'a mut Vec<u8>, command: &str, version: Version) -> Self {
        out.extend_from_slice(command.as_bytes());
        out.push(b'\n');
        Self { out, version, is_in_name: false }
    }

    pub(crate) fn header(&mut self, name: &str, value: impl Display) {
        self.is_in_name = true;
        self.put_escaped(name);
        self.is_in_name = false;
        self.out.push(b':');
        // Writing to memory cannot fail.
        let _ = write!(self, "{value}");
        self.out.push(b'\n');
    }

    pub(crate) fn finish(self, body: &[u8]) {
        self.out.reserve(body.len() + 3);
        self.out.push(b'\n');
        self.out.extend_from_slice(body);
        self.out.extend_from_slice(END);
    }

    /// Like [`Self::finish`], for a frame at the end of `buffer` and a shared body.
    pub(crate) fn finish_shared(buffer: &mut OutputBuffer, body: &Bytes) {
        buffer.encoded.push(b'\n');
        buffer.put_slice(body.clone());
        buffer.encoded.extend_from_slice(END);
    }

    /// Appends escaped text. In STOMP 1.0, which defines no escaping, only what would corrupt the frame is escaped.
    fn put_escaped(&mut self, text: &str) {
        let has_escapes = self.version != Version::V1_0;
        for byte in text.bytes() {
            match byte {
                b'\n' => self.out.extend(br"\n"),
                b'\r' if self.version == Version::V1_2 => self.out.extend(br"\r"),
                b':' if has_escapes || self.is_in_name => self.out.extend(br"\c"),
                b'\\' if has_escapes => self.out.extend(br"\\"),
                0 => self.out.extend("\u{fffd}".as_bytes()),
                _ => self.out.push(byte),
            }
        }
    }
}

impl fmt::Write for FrameWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.put_escaped(text);
        Ok(())
    }
}
