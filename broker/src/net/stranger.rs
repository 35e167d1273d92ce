//! Who speaks another protocol to the port of Kafka's clients: browsers, probes and scrapers that mean the admin port, and
//! clients that are set up for TLS.

use std::fmt;

use bytes::Bytes;

use crate::transport::Transport;

const HTTP_ANSWER: &str = "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
     This port speaks Kafka's protocol. Metrics and health are on the admin port: see the setting admin.listener, \
     127.0.0.1:9644 by default.\n";

/// What somebody speaks who is no Kafka client, as far as his first four bytes tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stranger {
    Http,
    Tls,
    Peer,
    Unknown,
}

impl Stranger {
    /// From what was taken for the length of a frame.
    pub(super) fn of(length: i32) -> Self {
        match &length.to_be_bytes() {
            b"GET " | b"HEAD" | b"POST" | b"PUT " | b"OPTI" | b"PRI " => Self::Http,
            // A handshake record of TLS 1.0 to 1.3.
            [22, 3, _, _] => Self::Tls,
            _ if length == crate::cluster::MAGIC => Self::Peer,
            _ => Self::Unknown,
        }
    }

    /// Answers who can understand it. Only for a connection on which nothing was sent yet.
    pub(super) async fn answer(self, stream: &Transport) {
        if self == Self::Http {
            // Whoever has gone needs no answer.
            let _ = stream.send(vec![Bytes::from_static(HTTP_ANSWER.as_bytes())]).await;
        }
    }
}

impl fmt::Display for Stranger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "HTTP: metrics and health are on the admin port",
            Self::Tls => "TLS, and this listener does not",
            Self::Peer => "that of a cluster's nodes, and this one was started without --cluster, or meets them at another listener",
            Self::Unknown => "unknown",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_are_known_by_their_first_bytes() {
        let of = |bytes: &[u8; 4]| Stranger::of(i32::from_be_bytes(*bytes));
        assert_eq!(of(b"GET "), Stranger::Http);
        assert_eq!(of(&[0x16, 3, 1, 2]), Stranger::Tls);
        assert_eq!(of(&[0xff; 4]), Stranger::Unknown);
    }
}
