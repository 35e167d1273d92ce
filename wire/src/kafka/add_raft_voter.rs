//! `AddRaftVoter` (key 80): a node is to vote on metadata (KIP-853).

use super::types::{Str, Uuid};

messages! {
    api AddRaftVoter: AddRaftVoterRequest -> AddRaftVoterResponse, versions 0-1;
    flexible 0+;

    /// Which one.
    struct AddRaftVoterRequest {
        cluster_id: Option<Str> [0+],
        timeout_ms: i32 [0+],
        voter_id: i32 [0+],
        voter_directory_id: Uuid [0+],
        listeners: Vec<Listener> [0+],
        /// Else it may be answered when the change is written.
        ack_when_committed: bool [1+] = true,
    }

    /// Where the voter is reached.
    struct Listener {
        name: Str [0+],
        host: Str [0+],
        port: u16 [0+],
    }

    /// The outcome.
    struct AddRaftVoterResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
