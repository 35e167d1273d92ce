//! The TLS handshake. Received data is processed on a crypto thread, so that no reactor signs or verifies
//! anything. The caller is responsible for the timeout.

use std::io;
use std::rc::Rc;

use reactor::TcpStream;
use rustls::Connection;
use rustls::pki_types::CertificateDer;
use wire_tls::explain::explain_io_error;

use super::Transport;
use super::tls::{Tls, TlsSession};
use crate::auth::crypto_pool::CryptoPool;

/// Performs a TLS handshake. Returns the transport and the peer's verified certificate, if it presented one.
///
/// # Errors
/// Returns `InvalidData` with an explanation if the handshake fails, and `UnexpectedEof` if the peer
/// disconnects.
pub async fn tls_handshake(
    socket: Rc<TcpStream>,
    connection: Connection,
    crypto_pool: &CryptoPool,
) -> io::Result<(Transport, Option<CertificateDer<'static>>)> {
    let (mut session, mut outcome) = (Box::new(TlsSession::new(connection)), Ok(()));
    loop {
        // Send the pending records even after a failure, because they carry the alert.
        let sent = socket.send(vec![session.take_records(0)?]).await;
        outcome.map_err(explain_io_error).and(sent)?;
        if !session.connection.is_handshaking() {
            let certificate = session.connection.peer_certificates().and_then(|chain| chain.first().cloned());
            return Ok((Transport { socket, tls: Some(Box::new(Tls::new(*session))) }, certificate));
        }
        let received = socket.recv().await?.to_vec();
        if received.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "peer closed the connection during the TLS handshake; check that it is configured for TLS",
            ));
        }
        let step = move || (session.ingest(&received), session);
        (outcome, session) = crypto_pool.run(step).await?;
    }
}
