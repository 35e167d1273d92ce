//! `SaslHandshake` (key 17): selects the SASL mechanism (KIP-43).
//!
//! After a version 1 handshake, SASL messages are wrapped in `SaslAuthenticate`. After version 0, they are
//! sent as raw frames.

use super::types::Str;

messages! {
    api SaslHandshake: SaslHandshakeRequest -> SaslHandshakeResponse, versions 0-1;
    flexible never;

    /// The `SaslHandshake` request, with the client's chosen mechanism.
    struct SaslHandshakeRequest {
        mechanism: Str [0+],
    }

    /// The `SaslHandshake` response, with the enabled mechanisms.
    struct SaslHandshakeResponse {
        error_code: i16 [0+],
        mechanisms: Vec<Str> [0+],
    }
}
