//! A session of TLS whose handshake is over.
//!
//! Bytes are enciphered and deciphered a [piece](TLS_PIECE_BYTES) at a time, and nothing is read ahead but the rest of a record.
//!
//! A piece that is enciphered cannot be taken back, and a socket may take only a part of it. Then **its last byte counts as not sent**, until the rest
//! has gone: so who sends finds the socket full, waits, and comes again, as he does without TLS, and nobody has to flush.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::io::{self, BufRead as _, IoSlice, Write as _};
use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use reactor::limits::RECV_BUFFER_BYTES;
use reactor::{File, PoolBuffer, ReceiveBuffer as _, SharedFile, TcpStream};
use rustls::Connection;

use crate::limits::{STEP_BYTES, TLS_PIECE_BYTES, TLS_TEXTLESS_BYTES_MAX};

/// More than the records of a piece add to it.
const OVERHEAD_BYTES: usize = 256;

/// None when it was given away.
pub(super) struct Tls(RefCell<Option<Session>>);

pub(super) struct Session {
    pub(super) connection: Connection,
    /// Deciphered, and not asked for yet.
    ahead: BytesMut,
    /// Received since the last text. rustls would keep 64 KiB of them.
    textless_bytes: usize,
    /// The other end sends no more.
    has_ended: bool,
    /// Enciphered, and not taken by the socket yet.
    unsent: Vec<Bytes>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TLS")
    }
}

impl Session {
    pub(super) fn new(mut connection: Connection) -> Self {
        connection.set_buffer_limit(None);
        Self { connection, ahead: BytesMut::new(), textless_bytes: 0, has_ended: false, unsent: Vec::new() }
    }

    /// Of what was received, and keeps its plain text; nothing is the end.
    pub(super) fn take_in(&mut self, received: &[u8]) -> io::Result<()> {
        self.decipher(received, &mut BytesMut::new().into_pool_buffer())
    }

    /// The same, but as much as there is room for goes into `buffer`.
    fn decipher(&mut self, mut received: &[u8], buffer: &mut PoolBuffer) -> io::Result<()> {
        self.has_ended |= received.is_empty();
        while !received.is_empty() && !self.has_ended {
            if self.textless_bytes >= TLS_TEXTLESS_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "its handshake is too long"));
            }
            let was_handshaking = self.connection.is_handshaking();
            self.textless_bytes += self.connection.read_tls(&mut received)?;
            let state = self.connection.process_new_packets();
            self.has_ended =
                state.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?.peer_has_closed();
            if was_handshaking && !self.connection.is_handshaking() {
                self.textless_bytes = 0;
            }
            let mut reader = self.connection.reader();
            while let Ok(text @ [_, ..]) = reader.fill_buf() {
                let count = text.len();
                let (fits, rest) = text.split_at(count.min(room(buffer)));
                buffer.extend_from_slice(fits);
                self.ahead.extend_from_slice(rest);
                reader.consume(count);
                self.textless_bytes = 0;
            }
        }
        Ok(())
    }

    /// All that it has to send, of which about so much is text.
    pub(super) fn records(&mut self, text_bytes: usize) -> io::Result<Bytes> {
        let mut records = Vec::with_capacity(text_bytes + OVERHEAD_BYTES);
        while self.connection.wants_write() {
            self.connection.write_tls(&mut records)?;
        }
        Ok(records.into())
    }

    /// What to send next, and for how many bytes of `parts` that stands.
    fn next_piece(&mut self, parts: &VecDeque<Bytes>) -> io::Result<(Vec<Bytes>, usize)> {
        if !self.unsent.is_empty() {
            return Ok((std::mem::take(&mut self.unsent), 1));
        }
        let mut left = TLS_PIECE_BYTES;
        let slices = parts.iter().map_while(|part| {
            let count = part.len().min(left);
            left -= count;
            (count > 0).then(|| IoSlice::new(&part[..count]))
        });
        match self.connection.writer().write_vectored(&slices.collect::<Vec<_>>())? {
            0 => Err(io::ErrorKind::WriteZero.into()),
            count => Ok((vec![self.records(count)?], count)),
        }
    }

    /// rustls keeps the room for a long record, 32 KiB, until it is asked to read again.
    fn shrink(&mut self) {
        struct NothingYet;
        impl io::Read for NothingYet {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::WouldBlock.into())
            }
        }
        // Any other error than this one comes again with the next bytes.
        let _ = self.connection.read_tls(&mut NothingYet);
    }

    fn give_ahead(&mut self, buffer: &mut PoolBuffer) {
        let count = self.ahead.len().min(room(buffer));
        buffer.extend_from_slice(&self.ahead[..count]);
        self.ahead.advance(count);
        if self.ahead.is_empty() {
            self.ahead = BytesMut::new();
        }
    }
}

impl Tls {
    pub(super) fn new(session: Session) -> Self {
        assert!(!session.connection.is_handshaking());
        Self(RefCell::new(Some(session)))
    }

    pub(super) fn take(&self) -> Self {
        Self(RefCell::new(self.0.take()))
    }

    fn session(&self) -> io::Result<RefMut<'_, Session>> {
        RefMut::filter_map(self.0.borrow_mut(), Option::as_mut)
            .map_err(|_| io::ErrorKind::NotConnected.into())
    }

    pub(super) fn binding(&self) -> io::Result<Vec<u8>> {
        let connection = &self.session()?.connection;
        connection
            .export_keying_material(vec![0; 32], b"EXPORTER-Channel-Binding", None)
            .map_err(io::Error::other)
    }

    pub(super) fn is_readable(&self) -> bool {
        self.session().map_or(true, |session| session.has_ended || !session.ahead.is_empty())
    }

    pub(super) async fn recv(&self, socket: &TcpStream) -> io::Result<BytesMut> {
        while !self.is_readable() {
            let received = socket.recv().await?;
            let mut session = self.session()?;
            session.take_in(&received)?;
            session.shrink();
        }
        Ok(std::mem::take(&mut self.session()?.ahead))
    }

    pub(super) async fn recv_into(
        &self,
        socket: &TcpStream,
        buffer: &mut PoolBuffer,
        at_least: usize,
    ) -> io::Result<usize> {
        let (before, at_least) = (buffer.len(), at_least.max(1));
        if room(buffer) < at_least {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.session()?.give_ahead(buffer);
        while buffer.len() - before < at_least && !self.session()?.has_ended {
            if room(buffer) <= RECV_BUFFER_BYTES {
                let received = socket.recv().await?;
                self.session()?.decipher(&received, buffer)?;
                continue;
            }
            let piece = BytesMut::with_capacity(room(buffer).min(TLS_PIECE_BYTES) + OVERHEAD_BYTES);
            let (count, piece) = socket.recv_into(piece, 1).await;
            self.session()?.has_ended = count? == 0;
            // Very many tiny records take long.
            for some in piece.chunks(RECV_BUFFER_BYTES) {
                self.session()?.decipher(some, buffer)?;
                reactor::give_way().await;
            }
        }
        Ok(buffer.len() - before)
    }

    pub(super) async fn send(&self, socket: &TcpStream, parts: Vec<Bytes>) -> io::Result<()> {
        let mut parts = parts.into();
        loop {
            self.send_now(socket, &mut parts).await?;
            if parts.is_empty() {
                return Ok(());
            }
            socket.writable().await?;
        }
    }

    /// Takes what is sent off `parts`.
    pub(super) async fn send_now(
        &self,
        socket: &TcpStream,
        parts: &mut VecDeque<Bytes>,
    ) -> io::Result<usize> {
        parts.retain(|part| !part.is_empty());
        let (mut sent, mut is_full) = (0, false);
        while !parts.is_empty() && !is_full {
            let (records, count) = self.session()?.next_piece(parts)?;
            let (taken, left) = socket.send_now(records).await;
            taken?;
            is_full = !left.is_empty();
            self.session()?.unsent = left;
            let count = count - usize::from(is_full);
            advance(parts, count);
            sent += count;
        }
        Ok(sent)
    }

    pub(super) async fn send_file_now(
        &self,
        socket: &TcpStream,
        file: &SharedFile,
        range: Range<u64>,
    ) -> io::Result<u64> {
        let (file, mut position, mut left) = (File::from_shared(file.clone()), range.start, VecDeque::new());
        while position < range.end && left.is_empty() {
            let length = STEP_BYTES.min((range.end - position) as usize);
            let (count, read) = file.read_at(BytesMut::with_capacity(length), length, position).await;
            if count? < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            left.push_back(read.freeze());
            position += self.send_now(socket, &mut left).await? as u64;
        }
        Ok(position - range.start)
    }

    pub(super) async fn say_goodbye(&self, socket: &TcpStream) -> io::Result<usize> {
        let mut records = std::mem::take(&mut self.session()?.unsent);
        self.session()?.connection.send_close_notify();
        records.push(self.session()?.records(0)?);
        socket.send_now(records).await.0
    }
}

fn room(buffer: &PoolBuffer) -> usize {
    buffer.capacity() - buffer.len()
}

fn advance(parts: &mut VecDeque<Bytes>, mut count: usize) {
    while let Some(mut part) = parts.pop_front() {
        if part.len() > count {
            part.advance(count);
            return parts.push_front(part);
        }
        count -= part.len();
    }
    assert_eq!(count, 0, "more is sent than there was");
}
