//! The messages of a replication stream, which are sent in [frames](broker_controller::cluster::frame).
//!
//! Each item belongs to one *replication session* of one replica. The leader opens the session, learns the
//! follower's log state, has it truncate, and then sends records. After any failure it opens a new session
//! with a new id, and everything from the previous one is ignored.

use rkyv::{Archive, Deserialize, Serialize};

/// The head of a frame from the leader. The frame body holds the payloads of the items, in order.
#[derive(Debug, Default, Archive, Serialize, Deserialize)]
pub(crate) struct LeaderFrame {
    /// The version of the leader's metadata image.
    pub(crate) image_version: u64,
    pub(crate) items: Vec<Item<ReplicaRequest>>,
}

/// The head of a frame from the follower.
#[derive(Debug, Default, Archive, Serialize, Deserialize)]
pub(crate) struct FollowerFrame {
    /// The number of further leader frames that have been durably processed.
    pub(crate) completed_frames: u32,
    pub(crate) items: Vec<Item<ReplicaResponse>>,
}

/// A request or response, addressed to one session of one replica.
#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) struct Item<T> {
    /// The follower's log id.
    pub(crate) log: u64,
    pub(crate) session_id: u64,
    pub(crate) body: T,
}

/// A request from the leader. After each of the first four, the leader waits for the response.
#[derive(Debug, Clone, Copy, Archive, Serialize, Deserialize)]
pub(crate) enum ReplicaRequest {
    /// Opens a session for the leader of this epoch.
    Open(i32),
    /// Truncates the log to this divergence point.
    Truncate(i64),
    /// Discards the log and restarts it at this offset.
    Reset(i64),
    /// Writes the epoch start marker at the end of the log.
    WriteMarker,
    /// Appends this many bytes of whole batches, exactly as they are in the leader's log.
    Batches(u32),
    /// Advances the log start offset.
    LogStart(i64),
    /// Advances the high watermark.
    HighWatermark(i64),
    /// Asks whether the replica still follows this leader. Carries the id of the leadership check.
    ConfirmLeader(u64),
    /// Carries this many bytes of the leader's producer state, as of the given offset.
    ProducerState(u32, i64),
    /// Ends the producer state and requests that it be made durable.
    Checkpoint,
    /// Every replica has compacted below this offset. After the first such request, the follower reports its
    /// own progress.
    Cleaned(i64),
    /// The session has sent the marker and every record that the follower has acknowledged to this leader.
    CaughtUp,
    /// Asks the follower to confirm, before its sync, that it has staged the records below this offset.
    RequestReceipt(i64),
}

/// A response from the follower. Except for `Received`, it reports only durable state.
#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) enum ReplicaResponse {
    /// The response to `Open`: the log's bounds, and each epoch with its start offset.
    LogState { start: i64, end: i64, epochs: Vec<(i32, i64)> },
    /// The response to `Truncate` and `Reset`: the log's new bounds.
    Truncated { start: i64, end: i64 },
    /// The response to `WriteMarker`, with the log end offset.
    MarkerWritten(i64),
    /// The response to `Batches`, with the offset after the last batch.
    Synced(i64),
    /// The response to `LogStart`, with the new log start offset.
    LogStart(i64),
    /// The response to `ConfirmLeader`, with the id of the check.
    Confirmed(u64),
    /// The response to `Checkpoint`.
    Checkpointed,
    /// The follower's compaction progress, sent whenever it changes.
    Cleaned(i64),
    /// The session has ended.
    Rejected,
    /// The session has ended, and a new one would fail too, because the replica's files have failed.
    Offline,
    /// The replica has corrupt records but keeps following, because too few others are in sync to discard it.
    Corrupt,
    /// The follower's shard cannot store records, so none of its replicas should lead. This belongs to no session,
    /// and is repeated while the fault lasts.
    WriteFault,
    /// The response to `RequestReceipt`, with its offset. A follower with too much unsynced data sends none.
    Received(i64),
    /// An additional response to `Open` from a former leader: its epoch, and the end of the log that it knew when that
    /// epoch ended. It does not wait for the disk.
    FinalEnd(i32, i64),
}

// Nodes of different releases must agree on these sizes, so a new variant must not be the largest.
const _: () =
    assert!(size_of::<ArchivedReplicaRequest>() == 16 && size_of::<ArchivedReplicaResponse>() == 32);

#[cfg(test)]
mod tests {
    use golden::{archive, assert_bytes, assert_variants};

    use super::*;

    #[test]
    fn frames_keep_their_format() {
        let requests = [
            ReplicaRequest::Open(7),
            ReplicaRequest::Truncate(7),
            ReplicaRequest::Reset(7),
            ReplicaRequest::WriteMarker,
            ReplicaRequest::Batches(7),
            ReplicaRequest::LogStart(7),
            ReplicaRequest::HighWatermark(7),
            ReplicaRequest::ConfirmLeader(7),
            ReplicaRequest::ProducerState(7, 8),
            ReplicaRequest::Checkpoint,
            ReplicaRequest::Cleaned(7),
            ReplicaRequest::CaughtUp,
            ReplicaRequest::RequestReceipt(7),
        ];
        assert_variants!("request", requests);
        let responses = [
            ReplicaResponse::LogState { start: 7, end: 8, epochs: vec![(5, 6)] },
            ReplicaResponse::Truncated { start: 7, end: 8 },
            ReplicaResponse::MarkerWritten(7),
            ReplicaResponse::Synced(7),
            ReplicaResponse::LogStart(7),
            ReplicaResponse::Confirmed(7),
            ReplicaResponse::Checkpointed,
            ReplicaResponse::Cleaned(7),
            ReplicaResponse::Rejected,
            ReplicaResponse::Offline,
            ReplicaResponse::Corrupt,
            ReplicaResponse::WriteFault,
            ReplicaResponse::Received(7),
            ReplicaResponse::FinalEnd(7, 8),
        ];
        assert_variants!("response", responses);
        let request = Item { log: 1, session_id: 2, body: ReplicaRequest::Open(7) };
        let response = Item { log: 1, session_id: 2, body: ReplicaResponse::Synced(7) };
        let frames = [
            archive(&LeaderFrame { image_version: 3, items: vec![request] }),
            archive(&FollowerFrame { completed_frames: 3, items: vec![response] }),
        ];
        assert_bytes!("frames", frames);
    }
}
