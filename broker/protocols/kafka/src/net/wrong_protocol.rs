//! Detects peers that use the wrong protocol on a Kafka listener, such as browsers, probes and scrapers meant
//! for the admin port, or clients configured for TLS.

use std::fmt;

use broker_security::transport::Transport;
use bytes::Bytes;

const HTTP_RESPONSE: &str = "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\nThis port serves \
 the Kafka protocol. Metrics and health are on the admin port: see the setting admin.listener, \
 127.0.0.1:9644 by default.\n";

/// The protocol of a peer that is not a Kafka client, as guessed from its first four bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WrongProtocol {
    Http,
    Tls,
    InterNode,
    Unknown,
}

impl WrongProtocol {
    /// Guesses the protocol from the four bytes that were read as a frame length.
    pub(super) fn detect(length: i32) -> Self {
        match &length.to_be_bytes() {
            b"GET " | b"HEAD" | b"POST" | b"PUT " | b"OPTI" | b"PRI " => Self::Http,
            // The start of a TLS 1.0 to 1.3 handshake record.
            [22, 3, _, _] => Self::Tls,
            _ if length == broker_controller::cluster::MAGIC => Self::InterNode,
            _ => Self::Unknown,
        }
    }

    /// Sends an explanation to HTTP peers. Must only be called if nothing has been sent on the connection
    /// yet.
    pub(super) async fn send_hint(self, stream: &Transport) {
        if self == Self::Http {
            // The peer may already have disconnected.
            let _ = stream.send(vec![Bytes::from_static(HTTP_RESPONSE.as_bytes())]).await;
        }
    }
}

impl fmt::Display for WrongProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "HTTP: metrics and health are on the admin port",
            Self::Tls => "TLS, but this listener does not expect a TLS handshake",
            Self::InterNode => {
                "inter-node protocol, but this node was started without --cluster or uses another \
             listener for nodes"
            }
            Self::Unknown => "unknown",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_is_detected_from_first_bytes() {
        let detect = |bytes: &[u8; 4]| WrongProtocol::detect(i32::from_be_bytes(*bytes));
        assert_eq!(detect(b"GET "), WrongProtocol::Http);
        assert_eq!(detect(&[0x16, 3, 1, 2]), WrongProtocol::Tls);
        assert_eq!(detect(&[0xff; 4]), WrongProtocol::Unknown);
    }
}
