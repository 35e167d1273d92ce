//! Standard input or a file for `corelane produce`, line by line.
//!
//! It is read on a thread of its own: so a wait for the next line ends when the command is asked to end, and what was sent by
//! then can be told.

use std::io::{self, BufRead as _, BufReader, Read};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use super::error::CliError;
use super::interrupt;

/// The longest line.
const LINE_BYTES_MAX: usize = 64 << 20;
/// Bytes that are read at a time,
const PIECE_BYTES: usize = 1 << 20;
/// and how many of these are read ahead.
const PIECES_MAX: usize = 2;
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Lines of standard input.
pub(super) struct Lines<R: Read>(BufReader<R>);

impl Lines<ReadAhead> {
    /// Begins to read.
    pub(super) fn of(source: impl Read + Send + 'static) -> Self {
        Self(BufReader::with_capacity(PIECE_BYTES, ReadAhead::begin(source)))
    }
}

impl<R: Read> Lines<R> {
    /// The next line without its end; false when there are no more. When the command is asked to end there are no more, and a
    /// line of which only a part was read counts as none.
    pub(super) fn next(&mut self, line: &mut Vec<u8>) -> Result<bool, CliError> {
        line.clear();
        let read = self.0.by_ref().take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', line)?;
        if line.len() > LINE_BYTES_MAX {
            return Err(CliError::Usage(format!("a line is longer than {LINE_BYTES_MAX} bytes")));
        }
        if line.last() != Some(&b'\n') {
            return Ok(read > 0 && !interrupt::is_asked());
        }
        line.pop();
        if line.last() == Some(&b'\r') {
            line.pop();
        }
        Ok(true)
    }

    /// All that is left, as it is.
    pub(super) fn rest(&mut self) -> Result<Vec<u8>, CliError> {
        let mut rest = Vec::new();
        self.0.by_ref().take(LINE_BYTES_MAX as u64 + 1).read_to_end(&mut rest)?;
        if rest.len() > LINE_BYTES_MAX {
            return Err(CliError::Usage(format!("the input is longer than {LINE_BYTES_MAX} bytes")));
        }
        interrupt::check()?;
        Ok(rest)
    }

    /// Whether a whole line is here already.
    pub(super) fn has_line(&self) -> bool {
        self.0.buffer().contains(&b'\n')
    }
}

/// What the reading thread hands over.
pub(super) struct ReadAhead {
    pieces: Receiver<io::Result<Vec<u8>>>,
    piece: Vec<u8>,
    /// Bytes of it that are taken.
    taken: usize,
}

impl ReadAhead {
    fn begin(mut source: impl Read + Send + 'static) -> Self {
        let (sender, pieces) = sync_channel(PIECES_MAX);
        thread::spawn(move || {
            loop {
                let mut piece = vec![0; PIECE_BYTES];
                let read = source.read(&mut piece).map(|length| {
                    piece.truncate(length);
                    piece
                });
                let is_last = !matches!(&read, Ok(piece) if !piece.is_empty());
                if sender.send(read).is_err() || is_last {
                    return;
                }
            }
        });
        Self { pieces, piece: Vec::new(), taken: 0 }
    }
}

impl Read for ReadAhead {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.taken == self.piece.len() {
            if interrupt::is_asked() {
                return Ok(0);
            }
            match self.pieces.recv_timeout(LOOK_EVERY) {
                Ok(piece) => (self.piece, self.taken) = (piece?, 0),
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return Ok(0),
            }
            if self.piece.is_empty() {
                return Ok(0);
            }
        }
        let length = into.len().min(self.piece.len() - self.taken);
        into[..length].copy_from_slice(&self.piece[self.taken..self.taken + length]);
        self.taken += length;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_end_with_or_without_a_carriage_return_and_the_last_may_have_no_end() {
        let mut input = Lines(BufReader::new(&b"a\r\n\nb"[..]));
        let mut line = Vec::new();
        let mut lines = Vec::new();
        while input.next(&mut line).unwrap() {
            lines.push(line.clone());
        }
        assert_eq!(lines, [b"a".to_vec(), b"".to_vec(), b"b".to_vec()]);
        assert_eq!(Lines(BufReader::new(&b"a\r\n\nb\n"[..])).rest().unwrap(), b"a\r\n\nb\n");
    }
}
