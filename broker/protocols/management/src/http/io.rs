//! Adapts a connection, whose operations complete as futures, to the polling interface of `hyper`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use broker_server::net::outgoing::OutgoingFrame;
use bytes::{Buf as _, Bytes};
use futures_util::future::LocalBoxFuture;
use hyper::rt::{Read, ReadBufCursor, Write};

use super::HttpConnection;
use crate::limits;

pub(super) struct Io<'a> {
    http: &'a HttpConnection<'a>,
    /// The received bytes that `hyper` has not taken yet.
    received: Bytes,
    receiving: Option<LocalBoxFuture<'a, io::Result<Bytes>>>,
    sending: Option<LocalBoxFuture<'a, io::Result<()>>>,
}

impl<'a> Io<'a> {
    pub(super) fn new(http: &'a HttpConnection<'a>) -> Self {
        Self { http, received: Bytes::new(), receiving: None, sending: None }
    }

    fn poll_sent(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(sending) = &mut self.sending else { return Poll::Ready(Ok(())) };
        let sent = ready!(sending.as_mut().poll(context));
        self.sending = None;
        self.http.extend_deadline();
        Poll::Ready(sent)
    }
}

impl Read for Io<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut out: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.received.is_empty() {
            let stream = &self.http.connection.stream;
            let receiving = self.receiving.get_or_insert_with(|| {
                Box::pin(async move {
                    reactor::yield_if_needed().await;
                    let mut received = Bytes::new();
                    stream.recv(|bytes| received = Bytes::copy_from_slice(bytes)).await?;
                    Ok(received)
                })
            });
            let received = ready!(receiving.as_mut().poll(context));
            self.receiving = None;
            self.received = received?;
            self.http.connection.count_received(self.received.len());
        }
        let count = self.received.len().min(out.remaining());
        out.put_slice(&self.received[..count]);
        self.received.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl Write for Io<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    /// Copies one chunk and starts to send it. The next write or flush completes that send.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_sent(context))?;
        let mut chunk = Vec::new();
        for part in parts {
            chunk.extend_from_slice(&part[..part.len().min(limits::CHUNK_BYTES - chunk.len())]);
        }
        let (count, connection) = (chunk.len(), self.http.connection);
        self.sending = Some(Box::pin(async move {
            connection.send(&mut vec![OutgoingFrame::from_parts(vec![chunk.into()], count, None)], || 0).await
        }));
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_sent(context))?;
        self.http.response_permit.take();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
