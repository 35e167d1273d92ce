//! How a session of TLS begins. Its state goes to a side thread with whatever has arrived, and comes back with what is to be sent: no reactor
//! signs or verifies. Who calls bounds the time.

use std::io;
use std::rc::Rc;

use reactor::TcpStream;
use rustls::Connection;
use rustls::pki_types::CertificateDer;

use super::Transport;
use super::tls::{Session, Tls};
use crate::auth::aside::Aside;
use crate::auth::pem::in_words;

/// With the certificate that the other end has proven to be its own, if any.
///
/// # Errors
/// `InvalidData`, in words, when the two do not agree; `UnexpectedEof` when the other has left.
pub async fn shake_hands(
    socket: Rc<TcpStream>,
    connection: Connection,
    aside: &Aside,
) -> io::Result<(Transport, Option<CertificateDer<'static>>)> {
    let (mut session, mut outcome) = (Box::new(Session::new(connection)), Ok(()));
    loop {
        // Also why it has failed.
        let sent = socket.send(vec![session.records(0)?]).await;
        outcome.map_err(in_words).and(sent)?;
        if !session.connection.is_handshaking() {
            let certificate = session.connection.peer_certificates().and_then(|chain| chain.first().cloned());
            return Ok((Transport { socket, tls: Some(Box::new(Tls::new(*session))) }, certificate));
        }
        let received = socket.recv().await?.to_vec();
        if received.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "it has ended the handshake: does it speak TLS?",
            ));
        }
        let step = move || (session.take_in(&received), session);
        (outcome, session) = aside.call(step).await?;
    }
}
