//! The TLS handshake. Received data is processed on a crypto thread, so that no reactor signs or verifies
//! anything. The caller is responsible for the timeout.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use reactor::TcpStream;
use rustls::pki_types::CertificateDer;
use rustls::{Connection, ServerConfig, ServerConnection};
use wire_tls::explain::explain_io_error;

use super::tls::{Tls, TlsSession};
use super::{Transport, client_hello};
use crate::auth::crypto_pool::CryptoPool;

/// Like [`tls_handshake`], as the server of a client that may ask for small records.
pub async fn accept_tls(
    socket: Rc<TcpStream>,
    mut config: Arc<ServerConfig>,
    crypto_pool: &CryptoPool,
) -> io::Result<(Transport, Option<CertificateDer<'static>>)> {
    let mut received = Vec::new();
    while client_hello::is_incomplete(&received) {
        received.extend(receive(&socket).await?);
    }
    if let Some(bytes) = client_hello::fragment_bytes_max(&received) {
        Arc::make_mut(&mut config).max_fragment_size = Some(client_hello::RECORD_HEADER_BYTES + bytes);
    }
    let connection = ServerConnection::new(config).map_err(io::Error::other)?;
    finish(socket, Box::new(TlsSession::new(connection.into())), received, crypto_pool).await
}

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
    finish(socket, Box::new(TlsSession::new(connection)), Vec::new(), crypto_pool).await
}

/// Runs a handshake, of which the bytes in `received` have already arrived.
async fn finish(
    socket: Rc<TcpStream>,
    mut session: Box<TlsSession>,
    mut received: Vec<u8>,
    crypto_pool: &CryptoPool,
) -> io::Result<(Transport, Option<CertificateDer<'static>>)> {
    loop {
        let mut outcome = Ok(());
        if !received.is_empty() {
            let step = move || (session.ingest(&received), session);
            (outcome, session) = crypto_pool.run(step).await?;
        }
        // Send the pending records even after a failure, because they carry the alert.
        let sent = socket.send(vec![session.take_records(0)?]).await;
        outcome.map_err(explain_io_error).and(sent)?;
        if !session.connection.is_handshaking() {
            let certificate = session.connection.peer_certificates().and_then(|chain| chain.first().cloned());
            return Ok((Transport { socket, tls: Some(Box::new(Tls::new(*session))) }, certificate));
        }
        received = receive(&socket).await?;
    }
}

async fn receive(socket: &TcpStream) -> io::Result<Vec<u8>> {
    let received = socket.recv().await?.to_vec();
    if received.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "peer closed the connection during the TLS handshake; check that it is configured for TLS",
        ));
    }
    Ok(received)
}
