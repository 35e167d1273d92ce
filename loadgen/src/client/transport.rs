//! The byte stream of a connection, in plaintext or over TLS.
//!
//! One task sends and another receives. With TLS, both share one session. Receiving can generate outgoing TLS
//! messages (a key update or an alert), which are buffered until the sending task runs.
//! [`Transport::wants_to_send`] reports whether there are any.

use std::cell::RefCell;
use std::io::{self, Read as _, Write as _};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use reactor::{Shutdown, TcpStream};
use rustls::ClientConnection;
use rustls::pki_types::ServerName;

use super::security::Tls;
use crate::limits::RECV_BYTES;

/// A connected socket.
pub(crate) struct Transport {
    stream: TcpStream,
    tls: Option<RefCell<TlsSession>>,
}

struct TlsSession {
    connection: ClientConnection,
    /// Ciphertext that was received but not yet decrypted.
    received: BytesMut,
}

/// Maximum plaintext bytes to encrypt before other tasks on the thread get to run.
const ENCRYPT_CHUNK_BYTES: usize = 256 << 10;

impl Transport {
    pub(crate) fn plain(stream: TcpStream) -> Self {
        Self { stream, tls: None }
    }

    /// Performs the TLS handshake with the broker at `host`. The error is a message for the user.
    pub(crate) async fn tls_handshake(stream: TcpStream, tls: &Tls, host: &str) -> Result<Self, String> {
        let name = match &tls.name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(|_| format!("invalid host name {host}"))?,
        };
        let connection =
            ClientConnection::new(tls.config.clone(), name).map_err(|error| error.to_string())?;
        let received = BytesMut::with_capacity(RECV_BYTES);
        let transport = Self { stream, tls: Some(RefCell::new(TlsSession { connection, received })) };
        loop {
            transport.send_pending().await.map_err(|error| error.to_string())?;
            if !transport.with_session(|session| session.connection.is_handshaking()).unwrap_or_default() {
                return Ok(transport);
            }
            match transport.receive_more().await {
                Ok(0) => {
                    return Err("connection closed by the broker; check that this port uses TLS".to_owned());
                }
                Ok(_) => {}
                Err(error) => return Err(error.to_string()),
            }
            let result = transport.with_session(TlsSession::decrypt).unwrap_or(Ok(()));
            if let Err(error) = result {
                // Send the TLS alert to the broker on a best-effort basis.
                let _ = transport.send_pending().await;
                return Err(describe_tls_error(&error));
            }
        }
    }

    fn with_session<T>(&self, work: impl FnOnce(&mut TlsSession) -> T) -> Option<T> {
        self.tls.as_ref().map(|session| work(&mut session.borrow_mut()))
    }

    /// Sends all parts, in order.
    pub(crate) async fn send(&self, parts: Vec<Bytes>) -> io::Result<()> {
        if self.tls.is_none() {
            return if parts.is_empty() { Ok(()) } else { self.stream.send(parts).await };
        }
        for mut part in parts {
            while !part.is_empty() {
                let chunk = part.split_to(part.len().min(ENCRYPT_CHUNK_BYTES));
                self.with_session(|session| {
                    session.connection.set_buffer_limit(None);
                    session.connection.writer().write_all(&chunk)
                })
                .unwrap_or(Ok(()))?;
                self.send_pending().await?;
            }
        }
        self.send_pending().await
    }

    /// Returns whether the TLS session has buffered output to send.
    pub(crate) fn wants_to_send(&self) -> bool {
        self.with_session(|session| session.connection.wants_write()).unwrap_or_default()
    }

    async fn send_pending(&self) -> io::Result<()> {
        let pending = self.with_session(|session| {
            let mut pending = Vec::new();
            while session.connection.wants_write() {
                session.connection.write_tls(&mut pending)?;
            }
            io::Result::Ok(pending)
        });
        match pending.transpose()? {
            Some(pending) if !pending.is_empty() => self.stream.send(vec![pending.into()]).await,
            _ => Ok(()),
        }
    }

    /// Appends received bytes to `buffer`, growing it if necessary, until `at_least` bytes have arrived or
    /// the stream ends. See [`TcpStream::recv_into`].
    pub(crate) async fn recv_into(
        &self,
        mut buffer: BytesMut,
        at_least: usize,
    ) -> (io::Result<usize>, BytesMut) {
        if self.tls.is_none() {
            return self.stream.recv_into(buffer, at_least).await;
        }
        let before = buffer.len();
        loop {
            // Data that arrived with the handshake is already buffered, so decrypt before reading the socket.
            let result = self.with_session(|session| session.read(&mut buffer)).unwrap_or(Ok(()));
            let count = buffer.len() - before;
            match result {
                Err(error) => return (Err(error), buffer),
                Ok(()) if count >= at_least.max(1) => return (Ok(count), buffer),
                Ok(()) => {}
            }
            match self.receive_more().await {
                Ok(0) => return (Ok(count), buffer),
                Ok(_) => {}
                Err(error) => return (Err(error), buffer),
            }
        }
    }

    /// Receives more ciphertext and returns its length in bytes.
    async fn receive_more(&self) -> io::Result<usize> {
        let mut received =
            self.with_session(|session| std::mem::take(&mut session.received)).unwrap_or_default();
        received.reserve(RECV_BYTES);
        let (count, received) = self.stream.recv_into(received, 1).await;
        self.with_session(|session| session.received = received);
        count
    }

    pub(crate) fn shutdown(&self) {
        // Errors are ignored because the socket is closed on drop anyway.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

impl TlsSession {
    /// Feeds received ciphertext to the TLS session until it is used up or plaintext is available.
    fn decrypt(&mut self) -> Result<(), rustls::Error> {
        while !self.received.is_empty() {
            let mut rest = &self.received[..];
            // An error means that the session's plaintext buffer is full and must be drained first.
            let Ok(taken) = self.connection.read_tls(&mut rest) else { return Ok(()) };
            self.received.advance(taken);
            let state = self.connection.process_new_packets()?;
            if taken == 0 || state.plaintext_bytes_to_read() > 0 {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Appends all available plaintext to `out`.
    fn read(&mut self, out: &mut BytesMut) -> io::Result<()> {
        loop {
            let state = self.connection.process_new_packets().map_err(to_io_error)?;
            let mut remaining = state.plaintext_bytes_to_read();
            while remaining > 0 {
                let mut writer = out.writer();
                let copied = io::copy(&mut self.connection.reader().take(remaining as u64), &mut writer)?;
                remaining = remaining.saturating_sub(copied as usize);
                if copied == 0 {
                    break;
                }
            }
            if self.received.is_empty() {
                return Ok(());
            }
            let before = self.received.len();
            self.decrypt().map_err(to_io_error)?;
            if self.received.len() == before {
                return Err(io::Error::other("the broker sent an oversized TLS record"));
            }
        }
    }
}

fn to_io_error(error: rustls::Error) -> io::Error {
    io::Error::other(describe_tls_error(&error))
}

/// Converts a TLS error into an actionable message.
fn describe_tls_error(error: &rustls::Error) -> String {
    use rustls::CertificateError;
    match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the broker's certificate is not signed by a trusted CA; check --tls-ca".to_owned()
        }
        rustls::Error::InvalidMessage(_) => {
            "received an invalid TLS message; check that this port uses TLS".to_owned()
        }
        rustls::Error::AlertReceived(alert) => format!("the broker sent a TLS alert ({alert:?})"),
        other => wire_tls::explain::explain(other),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener};
    use std::path::{Path, PathBuf};
    use std::sync::Arc;
    use std::thread::{self, JoinHandle};

    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::{ServerConfig, ServerConnection};

    use super::*;
    use crate::client::ClientCertificate;

    /// A message size that exceeds every TLS record, window and buffer.
    const LARGE: usize = 3 << 20;

    fn file(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tls").join(name)
    }

    fn tls(authority: &str, name: Option<&str>) -> Tls {
        Tls::new(Some(&file(authority)), None, name).unwrap()
    }

    /// Accepts one TLS client and echoes its data, `LARGE` bytes at a time, until it disconnects.
    fn echo(certificate: &str) -> (SocketAddr, JoinHandle<()>) {
        let provider = Arc::new(wire_tls::trust::provider());
        let builder =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let chain =
            CertificateDer::pem_file_iter(file(certificate)).unwrap().collect::<Result<_, _>>().unwrap();
        let key = PrivateKeyDer::from_pem_file(file("broker.key")).unwrap();
        let config = Arc::new(builder.with_no_client_auth().with_single_cert(chain, key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let serve = move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut session = ServerConnection::new(config).unwrap();
            let mut stream = rustls::Stream::new(&mut session, &mut socket);
            let mut bytes = vec![0; LARGE];
            while stream.read_exact(&mut bytes).is_ok() {
                stream.write_all(&bytes).unwrap();
            }
        };
        (address, thread::spawn(serve))
    }

    /// Connects to `address` and returns the result of the TLS handshake.
    fn handshake(address: SocketAddr, tls: Tls, host: &'static str) -> Result<(), String> {
        let connect = move || async move {
            let stream = TcpStream::connect(address).await.unwrap();
            Transport::tls_handshake(stream, &tls, host).await.map(drop)
        };
        reactor::Builder::new("test").run(connect).unwrap()
    }

    #[test]
    fn large_messages_round_trip_over_tls() {
        let (address, server) = echo("broker.pem");
        let (tls, sent) =
            (tls("authority.pem", None), (0..LARGE).map(|at| (at % 251) as u8).collect::<Bytes>());
        let expected = sent.clone();
        let round_trip = move || async move {
            let stream = TcpStream::connect(address).await.unwrap();
            let transport = Transport::tls_handshake(stream, &tls, "127.0.0.1").await.unwrap();
            for _ in 0..2 {
                let parts = vec![
                    sent.slice(..10),
                    sent.slice(10..10),
                    sent.slice(10..1 << 20),
                    sent.slice(1 << 20..),
                ];
                transport.send(parts).await.unwrap();
                let mut got = BytesMut::new();
                while got.len() < LARGE {
                    let missing = LARGE - got.len();
                    let before = got.len();
                    let (count, returned) = transport.recv_into(got, missing.min(100_000)).await;
                    got = returned;
                    assert_eq!(count.unwrap(), got.len() - before);
                    assert!(got.len() - before >= missing.min(100_000));
                }
                assert!(got == expected);
            }
        };
        reactor::Builder::new("test").run(round_trip).unwrap();
        server.join().unwrap();
    }

    #[test]
    fn self_signed_certificate_is_accepted_only_if_trusted() {
        for (trusted, is_accepted) in [("own.pem", true), ("authority.pem", false)] {
            let (address, _serving) = echo("own.pem");
            assert_eq!(handshake(address, tls(trusted, None), "127.0.0.1").is_ok(), is_accepted);
        }
    }

    #[test]
    fn rejects_untrusted_certificate_and_wrong_server_name() {
        let (untrusted, _serving) = echo("broker.pem");
        let error = handshake(untrusted, tls("stranger.pem", None), "127.0.0.1").unwrap_err();
        assert_eq!(error, "the broker's certificate is not signed by a trusted CA; check --tls-ca");
        let (other, _serving) = echo("broker.pem");
        let error = handshake(other, tls("authority.pem", Some("elsewhere")), "127.0.0.1").unwrap_err();
        assert!(error.contains("not valid for name"), "{error}");
        let (named, _serving) = echo("broker.pem");
        assert_eq!(handshake(named, tls("authority.pem", Some("127.0.0.1")), "somewhere"), Ok(()));
    }

    #[test]
    fn reports_port_without_tls() {
        for response in [&b""[..], b"not a TLS server hello"] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let server = thread::spawn(move || {
                let (mut socket, _) = listener.accept().unwrap();
                let mut record_header = [0; 5];
                socket.read_exact(&mut record_header).unwrap();
                socket.write_all(response).unwrap();
                // Drain the socket, because closing it with unread bytes may reset the connection.
                let _ = socket.set_read_timeout(Some(std::time::Duration::from_millis(200)));
                while socket.read(&mut [0; 512]).is_ok_and(|count| count > 0) {}
            });
            let error = handshake(address, tls("authority.pem", None), "127.0.0.1").unwrap_err();
            assert!(error.contains("check that this port uses TLS"), "{error}");
            server.join().unwrap();
        }
    }

    #[test]
    fn invalid_certificate_file_error_names_the_file() {
        let error_of =
            |ca: &str, client_cert| Tls::new(Some(&file(ca)), client_cert, None).unwrap_err().to_string();
        assert!(error_of("nowhere.pem", None).contains("nowhere.pem"));
        assert!(error_of("README.md", None).contains("README.md: no PEM certificate found"));
        let (chain, key) = (file("broker.pem"), file("broker.key"));
        let client_cert = ClientCertificate { chain: &chain, key: &chain };
        assert!(error_of("authority.pem", Some(client_cert)).contains("cannot use"));
        let client_cert = ClientCertificate { chain: &chain, key: &key };
        assert!(Tls::new(Some(&file("authority.pem")), Some(client_cert), None).is_ok());
    }
}
