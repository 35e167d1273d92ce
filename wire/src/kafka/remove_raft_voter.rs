//! `RemoveRaftVoter` (key 81): a node is to vote on metadata no more (KIP-853).

use super::types::{Str, Uuid};

messages! {
    api RemoveRaftVoter: RemoveRaftVoterRequest -> RemoveRaftVoterResponse, versions 0-0;
    flexible 0+;

    /// Which one.
    struct RemoveRaftVoterRequest {
        cluster_id: Option<Str> [0+],
        voter_id: i32 [0+],
        voter_directory_id: Uuid [0+],
    }

    /// The outcome.
    struct RemoveRaftVoterResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
