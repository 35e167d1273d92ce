//! `RemoveRaftVoter` (key 81): removes a voter from the metadata quorum (KIP-853).

use super::types::{Str, Uuid};

messages! {
    api RemoveRaftVoter: RemoveRaftVoterRequest -> RemoveRaftVoterResponse, versions 0-0;
    flexible 0+;

    /// The `RemoveRaftVoter` request, which identifies the voter.
    struct RemoveRaftVoterRequest {
        cluster_id: Option<Str> [0+],
        voter_id: i32 [0+],
        voter_directory_id: Uuid [0+],
    }

    /// The `RemoveRaftVoter` response.
    struct RemoveRaftVoterResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
