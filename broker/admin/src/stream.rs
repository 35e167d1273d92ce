//! The byte stream of an admin connection, with or without TLS.
//!
//! The TLS handshake runs as part of the first read. It therefore does not delay `accept`, and it falls under
//! the connection's deadline for its first request.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use broker_security::auth::certificates::Certificates;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{Accept, TlsAcceptor};

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) enum Stream {
    Handshaking(Box<Accept<TcpStream>>),
    Open(Box<dyn Io>),
    Failed,
}

impl Stream {
    pub(crate) fn new(socket: TcpStream, certificates: Option<&Certificates>) -> Self {
        match certificates {
            Some(own) => Self::Handshaking(Box::new(TlsAcceptor::from(own.server_config()).accept(socket))),
            None => Self::Open(Box::new(socket)),
        }
    }

    /// Completes the handshake, if there is one, and returns the stream of plaintext.
    pub(crate) fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Io>>> {
        if let Self::Handshaking(handshake) = self {
            let outcome = ready!(Pin::new(handshake).poll(context));
            // A completed future must not be polled again.
            *self = Self::Failed;
            *self = Self::Open(Box::new(outcome?));
        }
        Poll::Ready(self.open().ok_or(io::ErrorKind::NotConnected.into()))
    }

    /// Returns the stream of plaintext, or `None` unless the handshake has succeeded.
    pub(crate) fn open(&mut self) -> Option<Pin<&mut dyn Io>> {
        match self {
            Self::Open(stream) => Some(Pin::new(&mut **stream)),
            _ => None,
        }
    }
}
