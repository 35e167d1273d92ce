//! `SaslAuthenticate` (key 36): carries one step of the SASL exchange (KIP-152, KIP-368).

use bytes::Bytes;

use super::types::Str;

messages! {
    api SaslAuthenticate: SaslAuthenticateRequest -> SaslAuthenticateResponse, versions 0-2;
    flexible 2+;

    /// The `SaslAuthenticate` request, with the client's SASL message.
    struct SaslAuthenticateRequest {
        auth_bytes: Bytes [0+],
    }

    /// The `SaslAuthenticate` response, with the server's SASL message or an error.
    struct SaslAuthenticateResponse {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        auth_bytes: Bytes [0+],
        /// The milliseconds after which the client must re-authenticate, or 0 for never (KIP-368).
        session_lifetime_ms: i64 [1+ ignorable],
    }
}
