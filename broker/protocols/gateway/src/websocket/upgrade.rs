//! The opening handshake (RFC 6455, section 4.2), without any I/O. The path of the request is ignored.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::origin::{OriginPolicy, Trust};
use crate::limits::{UPGRADE_BYTES_MAX, UPGRADE_HEADERS_MAX};

const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// A valid upgrade request.
pub(super) struct Accepted {
    pub(super) request_bytes: usize,
    pub(super) response: String,
    pub(super) trust: Trust,
}

/// The reason why a request is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("malformed HTTP request: {0}")]
    Malformed(httparse::Error),
    #[error("the HTTP request is larger than {UPGRADE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("this port accepts HTTP only for an upgrade to WebSocket version 13")]
    NotWebSocket,
    #[error("this port accepts only the WebSocket subprotocols {0}")]
    Subprotocol(String),
    #[error("the origin {0:.200} is not in websocket.allowed.origins")]
    Origin(String),
}

impl Rejection {
    /// Returns the HTTP response.
    pub(super) fn response(&self) -> String {
        let status = match self {
            Self::Malformed(_) | Self::Subprotocol(_) => "400 Bad Request",
            Self::Origin(_) => "403 Forbidden",
            Self::NotWebSocket => "426 Upgrade Required",
            Self::TooLarge => "431 Request Header Fields Too Large",
        };
        let body = format!("{self}\n");
        format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Content-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    }
}

/// Validates the request at the start of `received`. Returns `None` if it is incomplete.
pub(super) fn negotiate(
    received: &[u8],
    subprotocols: &[&str],
    policy: &OriginPolicy<'_>,
) -> Result<Option<Accepted>, Rejection> {
    let mut headers = [httparse::EMPTY_HEADER; UPGRADE_HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let parsed = request.parse(&received[..received.len().min(UPGRADE_BYTES_MAX)]);
    let httparse::Status::Complete(request_bytes) = parsed.map_err(Rejection::Malformed)? else {
        return if received.len() < UPGRADE_BYTES_MAX { Ok(None) } else { Err(Rejection::TooLarge) };
    };
    let values = |name: &'static str| {
        let named = request.headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
        named.map(|header| str::from_utf8(header.value).unwrap_or_default())
    };
    let has_token = |name, token: &str| {
        values(name).flat_map(|value| value.split(',')).any(|item| item.trim().eq_ignore_ascii_case(token))
    };
    let is_upgrade = request.method == Some("GET")
        && has_token("connection", "upgrade")
        && has_token("upgrade", "websocket")
        && has_token("sec-websocket-version", "13");
    let key = values("sec-websocket-key").next().filter(|_| is_upgrade).ok_or(Rejection::NotWebSocket)?;
    let trust = match values("origin").next() {
        // Browsers always send `Origin`, so this client is not a web page.
        None => Trust::FULL,
        Some(origin) => policy
            .trust(origin, values("host").next().unwrap_or_default())
            .ok_or_else(|| Rejection::Origin(origin.to_owned()))?,
    };
    let subprotocol = match subprotocols.iter().find(|name| has_token("sec-websocket-protocol", name)) {
        Some(name) => format!("Sec-WebSocket-Protocol: {name}\r\n"),
        None if values("sec-websocket-protocol").all(str::is_empty) => String::new(),
        None => return Err(Rejection::Subprotocol(subprotocols.join(", "))),
    };
    let proof = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, [key, KEY_SUFFIX].concat().as_bytes()));
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {proof}\r\n{subprotocol}\r\n"
    );
    Ok(Some(Accepted { request_bytes, response, trust }))
}
