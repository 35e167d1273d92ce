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
    use rkyv::rancor::Error;

    use super::*;

    /// Returns an archive as 32-bit words.
    fn words(archive: &[u8]) -> Vec<i32> {
        archive.chunks(4).map(|word| i32::from_le_bytes(word.try_into().unwrap())).collect()
    }

    #[test]
    fn requests_keep_their_peer_format() {
        for (body, expected) in [
            (ReplicaRequest::Open(7), [0, 7, 0, 0]),
            (ReplicaRequest::Truncate(7), [1, 0, 7, 0]),
            (ReplicaRequest::Reset(7), [2, 0, 7, 0]),
            (ReplicaRequest::WriteMarker, [3, 0, 0, 0]),
            (ReplicaRequest::Batches(7), [4, 7, 0, 0]),
            (ReplicaRequest::LogStart(7), [5, 0, 7, 0]),
            (ReplicaRequest::HighWatermark(7), [6, 0, 7, 0]),
            (ReplicaRequest::ConfirmLeader(7), [7, 0, 7, 0]),
            (ReplicaRequest::ProducerState(7, 8), [8, 7, 8, 0]),
            (ReplicaRequest::Checkpoint, [9, 0, 0, 0]),
            (ReplicaRequest::Cleaned(7), [10, 0, 7, 0]),
            (ReplicaRequest::CaughtUp, [11, 0, 0, 0]),
            (ReplicaRequest::RequestReceipt(7), [12, 0, 7, 0]),
        ] {
            let frame = LeaderFrame { image_version: 3, items: vec![Item { log: 1, session_id: 2, body }] };
            let expected = [&[1, 0, 2, 0], &expected[..], &[3, 0, -40, 1]].concat();
            assert_eq!(words(&rkyv::to_bytes::<Error>(&frame).unwrap()), expected, "{frame:?}");
        }
    }

    #[test]
    fn responses_keep_their_peer_format() {
        for (body, start) in [
            (ReplicaResponse::Truncated { start: 7, end: 8 }, &[1, 0, 7, 0, 8][..]),
            (ReplicaResponse::MarkerWritten(7), &[2, 0, 7]),
            (ReplicaResponse::Synced(7), &[3, 0, 7]),
            (ReplicaResponse::LogStart(7), &[4, 0, 7]),
            (ReplicaResponse::Confirmed(7), &[5, 0, 7]),
            (ReplicaResponse::Checkpointed, &[6]),
            (ReplicaResponse::Cleaned(7), &[7, 0, 7]),
            (ReplicaResponse::Rejected, &[8]),
            (ReplicaResponse::Offline, &[9]),
            (ReplicaResponse::Corrupt, &[10]),
            (ReplicaResponse::WriteFault, &[11]),
            (ReplicaResponse::Received(7), &[12, 0, 7]),
            (ReplicaResponse::FinalEnd(7, 8), &[13, 7, 8]),
        ] {
            let frame =
                FollowerFrame { completed_frames: 3, items: vec![Item { log: 1, session_id: 2, body }] };
            let expected = [&[1, 0, 2, 0], start, &[0; 8][start.len()..], &[3, -52, 1]].concat();
            assert_eq!(words(&rkyv::to_bytes::<Error>(&frame).unwrap()), expected, "{frame:?}");
        }
        let state = ReplicaResponse::LogState { start: 7, end: 8, epochs: vec![(5, 6)] };
        assert_eq!(words(&rkyv::to_bytes::<Error>(&state).unwrap()), [5, 0, 6, 0, 0, 0, 7, 0, 8, 0, -40, 1]);
    }
}
