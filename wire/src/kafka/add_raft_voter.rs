//! `AddRaftVoter` (key 80): adds a voter to the metadata quorum (KIP-853).

use super::types::{Str, Uuid};

messages! {
    api AddRaftVoter: AddRaftVoterRequest -> AddRaftVoterResponse, versions 0-1;
    flexible 0+;

    /// The `AddRaftVoter` request, which identifies the new voter.
    struct AddRaftVoterRequest {
        cluster_id: Option<Str> [0+],
        timeout_ms: i32 [0+],
        voter_id: i32 [0+],
        voter_directory_id: Uuid [0+],
        listeners: Vec<Listener> [0+],
        /// Whether to respond only after the change is committed, rather than when it is written.
        ack_when_committed: bool [1+] = true,
    }

    /// An endpoint of the voter.
    struct Listener {
        name: Str [0+],
        host: Str [0+],
        port: u16 [0+],
    }

    /// The `AddRaftVoter` response.
    struct AddRaftVoterResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
