//! `UnregisterBroker` (key 64): takes a broker out of the cluster (KIP-631).

use super::types::Str;

messages! {
    api UnregisterBroker: UnregisterBrokerRequest -> UnregisterBrokerResponse, versions 0-0;
    flexible 0+;

    /// Which one.
    struct UnregisterBrokerRequest {
        broker_id: i32 [0+],
    }

    /// The outcome.
    struct UnregisterBrokerResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
