//! `UnregisterBroker` (key 64): removes a broker from the cluster (KIP-631).

use super::types::Str;

/// Decommissions the node: its replicas are reassigned and it is then unregistered.
pub const REMOVE: i8 = 0;
/// Cancels the decommissioning of the node.
pub const KEEP: i8 = 1;
/// Declares the node's disk lost, so that it can be replaced.
pub const REPLACE: i8 = 2;
/// Like [`REPLACE`], but accepts the loss of data that no other node has.
pub const REPLACE_AND_LOSE: i8 = 3;

messages! {
    api UnregisterBroker: UnregisterBrokerRequest -> UnregisterBrokerResponse, versions 0-0;
    flexible 0+;

    /// The `UnregisterBroker` request.
    struct UnregisterBrokerRequest {
        broker_id: i32 [0+],
        /// Corelane extension: one of [`REMOVE`], [`KEEP`], [`REPLACE`] and [`REPLACE_AND_LOSE`]. Kafka
        /// ignores it.
        decommission_mode: i8 [0+ tag 10000],
    }

    /// The `UnregisterBroker` response.
    struct UnregisterBrokerResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
