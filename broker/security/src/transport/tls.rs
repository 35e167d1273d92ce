//! An established TLS session.
//!
//! Data is encrypted and decrypted one [chunk](TLS_CHUNK_BYTES) at a time, and nothing is read ahead except
//! the rest of a record.
//!
//! An encrypted chunk cannot be taken back, and the socket may accept only part of it. In that case **the
//! chunk's last byte is reported as unsent** until the remainder has been written. The sender then sees a
//! full socket, waits and retries, exactly as without TLS, so no explicit flush is needed.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::io::{self, BufRead as _, IoSlice, Write as _};
use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use reactor::limits::RECV_BUFFER_BYTES;
use reactor::{File, PoolBuffer, ReceiveBuffer as _, SharedFile, TcpStream};
use rustls::Connection;

use crate::limits::{SEND_CHUNK_BYTES, TLS_CHUNK_BYTES, TLS_NON_DATA_BYTES_MAX};

/// An upper bound on the TLS record overhead of one chunk.
const OVERHEAD_BYTES: usize = 256;

/// The TLS state of a connection. Holds `None` after the connection has been detached.
pub(super) struct Tls(RefCell<Option<TlsSession>>);

pub(super) struct TlsSession {
    pub(super) connection: Connection,
    /// Decrypted bytes that have not been consumed yet.
    plaintext: BytesMut,
    /// The bytes received since the last application data. Without a limit, rustls would buffer up to 64 KiB
    /// of them.
    non_data_bytes: usize,
    /// Whether the peer has closed its sending side.
    peer_closed: bool,
    /// Encrypted bytes that the socket has not accepted yet.
    unsent: Vec<Bytes>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TLS")
    }
}

impl TlsSession {
    pub(super) fn new(mut connection: Connection) -> Self {
        connection.set_buffer_limit(None);
        Self {
            connection,
            plaintext: BytesMut::new(),
            non_data_bytes: 0,
            peer_closed: false,
            unsent: Vec::new(),
        }
    }

    /// Processes received TLS data and buffers the plaintext. An empty slice marks the end of the stream.
    pub(super) fn ingest(&mut self, received: &[u8]) -> io::Result<()> {
        self.decrypt_into(received, &mut BytesMut::new().into_pool_buffer())
    }

    /// Like [`Self::ingest`], but writes as much plaintext as fits directly into `buffer`.
    fn decrypt_into(&mut self, mut received: &[u8], buffer: &mut PoolBuffer) -> io::Result<()> {
        self.peer_closed |= received.is_empty();
        while !received.is_empty() && !self.peer_closed {
            if self.non_data_bytes >= TLS_NON_DATA_BYTES_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "peer sent too much TLS data without application data",
                ));
            }
            let was_handshaking = self.connection.is_handshaking();
            self.non_data_bytes += self.connection.read_tls(&mut received)?;
            let state = self.connection.process_new_packets();
            self.peer_closed =
                state.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?.peer_has_closed();
            if was_handshaking && !self.connection.is_handshaking() {
                self.non_data_bytes = 0;
            }
            let mut reader = self.connection.reader();
            while let Ok(text @ [_, ..]) = reader.fill_buf() {
                let count = text.len();
                let (fits, rest) = text.split_at(count.min(spare_capacity(buffer)));
                buffer.extend_from_slice(fits);
                self.plaintext.extend_from_slice(rest);
                reader.consume(count);
                self.non_data_bytes = 0;
            }
        }
        Ok(())
    }

    /// Returns all pending TLS records. `plaintext_bytes` is a size hint for the allocation.
    pub(super) fn take_records(&mut self, plaintext_bytes: usize) -> io::Result<Bytes> {
        let mut records = Vec::with_capacity(plaintext_bytes + OVERHEAD_BYTES);
        while self.connection.wants_write() {
            self.connection.write_tls(&mut records)?;
        }
        Ok(records.into())
    }

    /// Returns the next encrypted data to send, and how many bytes of `parts` it accounts for.
    fn next_chunk(&mut self, parts: &VecDeque<Bytes>) -> io::Result<(Vec<Bytes>, usize)> {
        if !self.unsent.is_empty() {
            return Ok((std::mem::take(&mut self.unsent), 1));
        }
        let mut remaining = TLS_CHUNK_BYTES;
        let slices = parts.iter().map_while(|part| {
            let count = part.len().min(remaining);
            remaining -= count;
            (count > 0).then(|| IoSlice::new(&part[..count]))
        });
        match self.connection.writer().write_vectored(&slices.collect::<Vec<_>>())? {
            0 => Err(io::ErrorKind::WriteZero.into()),
            count => Ok((vec![self.take_records(count)?], count)),
        }
    }

    /// Makes rustls free its 32 KiB buffer for large records, which it does only on the next read.
    fn shrink(&mut self) {
        struct WouldBlockReader;
        impl io::Read for WouldBlockReader {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::WouldBlock.into())
            }
        }
        // Any error other than `WouldBlock` recurs on the next real read.
        let _ = self.connection.read_tls(&mut WouldBlockReader);
    }

    fn drain_plaintext(&mut self, buffer: &mut PoolBuffer) {
        let count = self.plaintext.len().min(spare_capacity(buffer));
        buffer.extend_from_slice(&self.plaintext[..count]);
        self.plaintext.advance(count);
        if self.plaintext.is_empty() {
            self.plaintext = BytesMut::new();
        }
    }
}

impl Tls {
    pub(super) fn new(session: TlsSession) -> Self {
        assert!(!session.connection.is_handshaking());
        Self(RefCell::new(Some(session)))
    }

    pub(super) fn take(&self) -> Self {
        Self(RefCell::new(self.0.take()))
    }

    fn session(&self) -> io::Result<RefMut<'_, TlsSession>> {
        RefMut::filter_map(self.0.borrow_mut(), Option::as_mut)
            .map_err(|_| io::ErrorKind::NotConnected.into())
    }

    pub(super) fn channel_binding(&self) -> io::Result<Vec<u8>> {
        let connection = &self.session()?.connection;
        connection
            .export_keying_material(vec![0; 32], b"EXPORTER-Channel-Binding", None)
            .map_err(io::Error::other)
    }

    pub(super) fn is_readable(&self) -> bool {
        self.session().map_or(true, |session| session.peer_closed || !session.plaintext.is_empty())
    }

    pub(super) async fn recv(&self, socket: &TcpStream) -> io::Result<BytesMut> {
        while !self.is_readable() {
            let received = socket.recv().await?;
            let mut session = self.session()?;
            session.ingest(&received)?;
            session.shrink();
        }
        Ok(std::mem::take(&mut self.session()?.plaintext))
    }

    pub(super) async fn recv_into(
        &self,
        socket: &TcpStream,
        buffer: &mut PoolBuffer,
        at_least: usize,
    ) -> io::Result<usize> {
        let (before, at_least) = (buffer.len(), at_least.max(1));
        if spare_capacity(buffer) < at_least {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.session()?.drain_plaintext(buffer);
        while buffer.len() - before < at_least && !self.session()?.peer_closed {
            if spare_capacity(buffer) <= RECV_BUFFER_BYTES {
                let received = socket.recv().await?;
                self.session()?.decrypt_into(&received, buffer)?;
                continue;
            }
            let chunk = BytesMut::with_capacity(spare_capacity(buffer).min(TLS_CHUNK_BYTES) + OVERHEAD_BYTES);
            let (count, chunk) = socket.recv_into(chunk, 1).await;
            self.session()?.peer_closed = count? == 0;
            self.decrypt_chunk(&chunk, buffer).await?;
        }
        Ok(buffer.len() - before)
    }

    pub(super) async fn recv_now(&self, socket: &TcpStream, buffer: &mut PoolBuffer) -> io::Result<()> {
        self.session()?.drain_plaintext(buffer);
        let mut chunk = BytesMut::with_capacity(spare_capacity(buffer)).into_pool_buffer();
        socket.recv_now(&mut chunk)?;
        self.decrypt_chunk(&chunk, buffer).await?;
        self.session()?.shrink();
        Ok(())
    }

    async fn decrypt_chunk(&self, chunk: &[u8], buffer: &mut PoolBuffer) -> io::Result<()> {
        // Yield between slices, because decrypting many tiny records is slow.
        for slice in chunk.chunks(RECV_BUFFER_BYTES) {
            self.session()?.decrypt_into(slice, buffer)?;
            reactor::yield_if_needed().await;
        }
        Ok(())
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

    /// Sends as much as the socket accepts, and removes the sent bytes from `parts`.
    pub(super) async fn send_now(
        &self,
        socket: &TcpStream,
        parts: &mut VecDeque<Bytes>,
    ) -> io::Result<usize> {
        parts.retain(|part| !part.is_empty());
        let (mut sent, mut is_full) = (0, false);
        while !parts.is_empty() && !is_full {
            let (records, count) = self.session()?.next_chunk(parts)?;
            let (result, leftover) = socket.send_now(records).await;
            result?;
            is_full = !leftover.is_empty();
            self.session()?.unsent = leftover;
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
        let (file, mut position, mut pending) =
            (File::from_shared(file.clone()), range.start, VecDeque::new());
        while position < range.end && pending.is_empty() {
            let length = SEND_CHUNK_BYTES.min((range.end - position) as usize);
            let (count, read) = file.read_at(BytesMut::with_capacity(length), length, position).await;
            if count? < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            pending.push_back(read.freeze());
            position += self.send_now(socket, &mut pending).await? as u64;
        }
        Ok(position - range.start)
    }

    pub(super) async fn send_close_notify(&self, socket: &TcpStream) -> io::Result<usize> {
        let mut records = std::mem::take(&mut self.session()?.unsent);
        self.session()?.connection.send_close_notify();
        records.push(self.session()?.take_records(0)?);
        socket.send_now(records).await.0
    }
}

fn spare_capacity(buffer: &PoolBuffer) -> usize {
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
    assert_eq!(count, 0, "cannot advance past the end of the parts");
}
