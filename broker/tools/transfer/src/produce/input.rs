//! Line-based input for `corelane produce`, from standard input or a file.
//!
//! A separate thread does the reading, so that an interrupt can end the wait for the next line and the
//! command can still report what it has sent.

use std::io::{self, BufRead as _, BufReader, Read};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use broker_client::error::CliError;
use broker_client::interrupt;
use wire_text::StreamDecoder;

/// Maximum length of a line.
const LINE_BYTES_MAX: usize = 64 << 20;
/// Size of each read.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of chunks that are read ahead.
const READ_AHEAD_CHUNKS: usize = 2;
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A line reader over the command's input.
pub(crate) struct Lines<R: Read> {
    reader: BufReader<R>,
    /// The size of the incomplete line at the end of the buffer.
    partial_bytes: usize,
}

impl Lines<ReadAhead> {
    /// Starts reading `source` on a background thread. Errors call it `name`. If `may_be_text`, a byte order mark
    /// at its start selects an encoding. In every other case, the input keeps every byte.
    pub(crate) fn spawn(source: impl Read + Send + 'static, name: String, may_be_text: bool) -> Self {
        let decoder = may_be_text.then(StreamDecoder::default);
        Self::new(ReadAhead::spawn(source, name, decoder))
    }

    /// Returns whether the input has paused, which takes a moment to find out.
    pub(crate) fn is_idle(&mut self) -> Result<bool, CliError> {
        Ok(!self.has_line() && self.reader.get_mut().receive()? == Supply::Paused)
    }
}

impl<R: Read> Lines<R> {
    fn new(source: R) -> Self {
        Self { reader: BufReader::with_capacity(CHUNK_BYTES, source), partial_bytes: 0 }
    }

    /// Reads the next line, without its terminator, into `line`. Returns `false` at the end of input. An
    /// interrupt also ends the input and discards a partial line.
    pub(crate) fn next(&mut self, line: &mut Vec<u8>) -> Result<bool, CliError> {
        line.clear();
        let refills = !self.has_line();
        let read = self.reader.by_ref().take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', line)?;
        if refills {
            self.partial_bytes = self.reader.buffer().iter().rev().take_while(|byte| **byte != b'\n').count();
        }
        if line.len() > LINE_BYTES_MAX {
            return Err(CliError::Usage(format!("a line is longer than {LINE_BYTES_MAX} bytes")));
        }
        if line.last() != Some(&b'\n') {
            return Ok(read > 0 && !interrupt::is_interrupted());
        }
        line.pop();
        if line.last() == Some(&b'\r') {
            line.pop();
        }
        Ok(true)
    }

    /// Reads all remaining input unchanged.
    pub(crate) fn read_remaining(&mut self) -> Result<Vec<u8>, CliError> {
        let mut rest = Vec::new();
        self.reader.by_ref().take(LINE_BYTES_MAX as u64 + 1).read_to_end(&mut rest)?;
        if rest.len() > LINE_BYTES_MAX {
            return Err(CliError::Usage(format!("the input is longer than {LINE_BYTES_MAX} bytes")));
        }
        interrupt::check()?;
        Ok(rest)
    }

    /// Returns whether a complete line is already buffered.
    pub(crate) fn has_line(&self) -> bool {
        self.reader.buffer().len() > self.partial_bytes
    }
}

/// A reader over the chunks that the background thread has read.
pub(crate) struct ReadAhead {
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: Vec<u8>,
    /// Number of bytes of `chunk` that have been consumed.
    consumed: usize,
}

/// The state of the input after a short wait.
#[derive(PartialEq, Eq)]
enum Supply {
    Available,
    Paused,
    Ended,
}

impl ReadAhead {
    fn spawn(
        mut source: impl Read + Send + 'static,
        name: String,
        mut decoder: Option<StreamDecoder>,
    ) -> Self {
        let (sender, chunks) = sync_channel(READ_AHEAD_CHUNKS);
        thread::spawn(move || {
            loop {
                let mut chunk = vec![0; CHUNK_BYTES];
                let read = source.read(&mut chunk);
                let is_last = matches!(read, Ok(0));
                let read = read.and_then(|length| {
                    chunk.truncate(length);
                    match &mut decoder {
                        Some(decoder) => Ok(decoder.decode(chunk)?),
                        None => Ok(chunk),
                    }
                });
                let is_last = is_last || read.is_err();
                let read = read.map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")));
                if sender.send(read).is_err() || is_last {
                    return;
                }
            }
        });
        Self { chunks, chunk: Vec::new(), consumed: 0 }
    }

    /// Waits briefly for the next chunk, if the current one has been consumed.
    fn receive(&mut self) -> io::Result<Supply> {
        while self.consumed == self.chunk.len() {
            if interrupt::is_interrupted() {
                return Ok(Supply::Ended);
            }
            match self.chunks.recv_timeout(INTERRUPT_POLL_INTERVAL) {
                Ok(chunk) => (self.chunk, self.consumed) = (chunk?, 0),
                Err(RecvTimeoutError::Timeout) => return Ok(Supply::Paused),
                Err(RecvTimeoutError::Disconnected) => return Ok(Supply::Ended),
            }
        }
        Ok(Supply::Available)
    }
}

impl Read for ReadAhead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.receive()? == Supply::Paused {}
        let length = buffer.len().min(self.chunk.len() - self.consumed);
        buffer[..length].copy_from_slice(&self.chunk[self.consumed..self.consumed + length]);
        self.consumed += length;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_lf_crlf_and_unterminated_last_line() {
        let mut input = Lines::new(&b"a\r\n\nb"[..]);
        let mut line = Vec::new();
        let mut lines = Vec::new();
        while input.next(&mut line).unwrap() {
            lines.push((line.clone(), input.has_line()));
        }
        assert_eq!(lines, [(b"a".to_vec(), true), (b"".to_vec(), false), (b"b".to_vec(), false)]);
        assert_eq!(Lines::new(&b"a\r\n\nb\n"[..]).read_remaining().unwrap(), b"a\r\n\nb\n");
    }
}
