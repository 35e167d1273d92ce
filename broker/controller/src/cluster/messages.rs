//! The messages of the cluster reactor: requests from the node's other threads, events for the control
//! thread, and messages to peers.

// rkyv's derive macros generate undocumented types.
#![allow(missing_docs)]

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_config::listener::ListenerId;
use broker_consensus::quorum::{
    Entry, Index, LogPosition, Member, Message, PersistentState, RaftWrite, Term,
};
use broker_metadata::records::registration::{DiskProgress, NodeJoinRequest, Registrations};
use broker_metadata::version::NodeRoles;
use broker_security::transport::DetachedTransport;
use bytes::Bytes;
use futures_channel::oneshot;
use rkyv::{Archive, Deserialize, Serialize};

use super::peer_stream::DetachedStream;

/// A request to the cluster reactor.
#[derive(Debug)]
pub enum ClusterRequest {
    /// Starts the quorum once the cluster bootstrap is durable. This is always the first request.
    Start(Box<QuorumInit>),
    /// See [`ClusterClient::hand_over_listener`](super::ClusterClient::hand_over_listener).
    Listening(oneshot::Sender<()>),
    /// See [`ClusterClient::admit_peer`](super::ClusterClient::admit_peer).
    AdmitPeer { stream: DetachedTransport, listener: ListenerId, has_magic: bool },
    /// See [`ClusterClient::dial`](super::ClusterClient::dial).
    Dial(Dial, oneshot::Sender<DetachedStream>),
    /// See [`ClusterClient::send_election_reports`](super::ClusterClient::send_election_reports).
    ElectionReports(Vec<ReplicaReport>),
    /// See [`ClusterClient::status`](super::ClusterClient::status).
    Status(oneshot::Sender<QuorumStatus>),
    /// The last [`ClusterEvent::Write`] is durable.
    Synced,
    /// The last [`ClusterEvent::Write`] has failed and will be retried.
    WriteFailed,
    /// A commit of a local shard has been pending for this long.
    DiskLatency(Duration),
    /// Requests the proposal lease in order to change metadata. Repeat it until
    /// [`ClusterEvent::LeaseGranted`] arrives.
    RequestLease,
    /// Returns the lease with the records decided under it, if any. They are appended only if the log still
    /// ends at `after`.
    Propose { after: LogPosition, batches: Option<Bytes> },
    /// Compacts the Raft log up to this index. The control thread holds the image as of that entry and
    /// snapshots it with the next write.
    Compact(Index),
    /// The response to [`ClusterEvent::EncodeSnapshot`]. `state` is `None` if a newer snapshot has replaced
    /// the requested one.
    SnapshotEncoded { to: Member, message: Message, state: Option<Bytes> },
    /// Updates the node information from the newest image.
    UpdateNodes(NodeSummary),
    /// All local shards have applied image `version`. `response` runs once the other nodes have applied it
    /// too.
    ImageApplied { version: u64, response: Option<DeferredResponse> },
    /// Registrations from the control thread or a peer. They may be older than the known ones.
    UpdateRegistrations(Registrations),
    /// An event to forward to the control thread.
    Forward(ClusterEvent),
    /// A message has arrived from a peer.
    Received { from: Member, message: PeerMessage, body: Bytes },
    /// An outgoing connection to a member was established or refused.
    LinkChanged { to: Member, is_rejected: bool },
    /// The node is stopping, and all of its shards have given up their routing leases.
    Leave,
}

/// A [`QuorumStatus`], and a time that is not later than the one at which it was true.
#[derive(Debug)]
pub struct StatusSample {
    pub status: QuorumStatus,
    pub checked_at: reactor::Instant,
    /// The wall clock at `checked_at`.
    pub checked_at_ms: i64,
}

/// A request for a stream from a shard of this node to a shard of another.
#[derive(Debug, Clone, Copy)]
pub struct Dial {
    /// The local shard.
    pub from: ShardId,
    /// The other node's shard.
    pub to: ShardAddress,
    /// The purpose of the stream.
    pub kind: ConnectionKind,
    /// The number of lanes between the two nodes, or `None` while the cluster version allows no trunks.
    pub lanes: Option<u32>,
}

/// The purpose of a connection between two shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    /// Carries records from a leader to its followers.
    Replication,
    /// Carries RPCs, which must not queue behind records.
    Rpc,
}

/// A callback that sends responses once they are due.
pub struct DeferredResponse(pub Box<dyn FnOnce() + Send>);

impl fmt::Debug for DeferredResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeferredResponse")
    }
}

/// What the cluster reactor needs from the metadata image, apart from the registrations.
#[derive(Debug, Default)]
pub struct NodeSummary {
    /// The nodes that are being decommissioned and have no replicas left.
    pub drained: Vec<NodeId>,
    /// The nodes that are not fenced.
    pub live: Vec<NodeId>,
    pub roles: BTreeMap<NodeId, NodeRoles>,
    /// The cluster version.
    pub version: u8,
    /// How long the control thread may be busy with one step, because of the size of the image.
    pub pass_allowance: Duration,
}

/// The initial state of the quorum driver.
#[derive(Debug)]
pub struct QuorumInit {
    pub member: Member,
    /// The registrations according to the local metadata log.
    pub registrations: Registrations,
    pub stored: PersistentState,
}

/// One node's view of the quorum.
#[derive(Debug, Clone)]
pub struct QuorumStatus {
    pub controller: Option<NodeId>,
    /// Whether this node has been running with a known controller long enough to have learned of a
    /// replacement.
    pub is_stable: bool,
    /// How far the local clock is ahead of the others' (negative if behind), or 0 unless the skew is
    /// excessive.
    pub clock_skew_ms: i64,
    /// Whether the local metadata has stalled, because the disk does not complete writes or the node receives
    /// none of the entries that others have.
    pub is_stalled: bool,
    pub term: Term,
    pub version: u64,
    pub nodes: Vec<NodeStatus>,
}

/// The status of one node, as seen by the local node.
#[derive(Debug, Clone, Copy)]
pub struct NodeStatus {
    pub id: NodeId,
    pub is_voter: bool,
    /// The version of the image that the node's shards have applied.
    pub applied_version: u64,
    /// The highest cluster version that the node supports, or `None` if it is unreachable.
    pub supported_version: Option<u8>,
    /// Whether a status message from the node arrived recently.
    pub recently_heard: bool,
    /// The last process of the node that has announced [`PeerMessage::Left`].
    pub left_incarnation: Option<u64>,
    /// Whether the node refuses connections, which means that its process is not running.
    pub is_down: bool,
}

/// State that only the active controller has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerState {
    /// The unresponsive nodes that should be fenced.
    pub to_fence: Vec<NodeId>,
    /// Those of them that have announced an orderly stop, each with the process that did.
    pub left: Vec<(NodeId, u64)>,
    /// The nodes that have been down long enough to be replaced.
    pub long_down: Vec<NodeId>,
    pub voters: Vec<NodeId>,
    /// The highest cluster version that all nodes have supported for long enough. `None` unless all are
    /// reachable.
    pub upgrade_version: Option<u8>,
}

/// An event from the cluster reactor to the control thread.
#[derive(Debug)]
pub enum ClusterEvent {
    /// Persist this write and then send [`ClusterRequest::Synced`]. The bytes are the snapshot state, if that
    /// came from another node.
    Write(RaftWrite, Option<Bytes>),
    /// Committed and locally durable entries, starting at this index. They follow the previous entries or the
    /// snapshot of the last write.
    Committed(Index, Vec<Entry>),
    /// This node holds the proposal lease: for now, no other node appends after this entry.
    LeaseGranted { after: LogPosition, controller_state: Option<ControllerState> },
    /// A node with an empty data directory asks to join.
    JoinRequest(NodeJoinRequest),
    /// This entry of the seed list is the local node's address.
    LocalAddress(String),
    /// Replica reports for partition leader elections.
    ElectionReports(Vec<ReplicaReport>),
    /// Encode the state of the snapshot in `message`, which member `to` needs.
    EncodeSnapshot { to: Member, message: Message },
    /// The shards have started and created their files.
    ShardsStarted,
    /// A periodic tick. It carries the controller state if this node is the active controller.
    Tick(Option<ControllerState>),
}

/// A replica's report after the leader epoch of its partition was bumped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub log: u64,
    /// The image version of the epoch bump that the replica has applied.
    pub epoch_bump_version: u64,
    /// The marker epoch, log start offset and log end offset. `None` if the replica has lost records, and
    /// the election should not wait for it.
    pub log_state: Option<(i32, i64, i64)>,
    /// Whether the replica has caught up with a leader, or been one, since its process started.
    pub is_confirmed: bool,
    /// Whether the replica is able to lead.
    pub is_candidate: bool,
    /// Whether the replica's shard cannot store records, so that an equally complete replica should win.
    pub has_write_fault: bool,
}

/// The state that a node reports to all of its peers.
#[derive(Debug, Clone, Copy, Archive, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The version of the image that the node's shards have applied.
    pub applied_version: u64,
    pub progress: DiskProgress,
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub wall_clock_ms: i64,
    /// How long the node's durable writes have recently been pending, or `None` if its disks have been idle.
    pub disk_latency_ms: Option<u32>,
}

/// A message between nodes. Any message may be lost.
///
/// A release can append a variant that is no larger than the largest one, and send it once the cluster version allows.
#[derive(Debug, Archive, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A Raft message. For a snapshot, the frame body carries the state.
    Raft(Message),
    /// Forwards [`ClusterRequest::RequestLease`] to the controller.
    RequestLease,
    /// Grants the proposal lease, with the position of the last log entry.
    LeaseGranted(LogPosition),
    /// Forwards [`ClusterRequest::Propose`] to the controller.
    Propose { after: LogPosition, batches: Option<Bytes> },
    /// Reports the sender's state, periodically and whenever it applies an image.
    Status(PeerStatus),
    /// Announces changed registrations.
    Registrations(Registrations),
    /// Forwards election reports to the controller.
    ElectionReports(Vec<ReplicaReport>),
    /// Announces that the process with this incarnation is stopping, and will route no further message.
    Left(u64),
}

#[cfg(test)]
mod tests {
    use broker_consensus::quorum::{EntryBody, MessageBody, SnapshotMeta, Voters};
    use broker_metadata::records::registration::NodeRegistration;

    use super::*;

    const POSITION: LogPosition = LogPosition { term: 2, index: 5 };

    #[test]
    fn raft_messages_keep_their_format() {
        let entries = vec![Entry { term: 3, body: EntryBody::Records(Bytes::from_static(&[8])) }];
        let voters = Voters::new([Member { node: NodeId(3), disk: 4 }]).unwrap();
        let bodies = [
            MessageBody::PreVoteRequest { last: POSITION },
            MessageBody::PreVoteResponse { granted: true },
            MessageBody::VoteRequest { last: POSITION },
            MessageBody::VoteResponse { granted: true },
            MessageBody::Append { prev: POSITION, entries, commit: 4 },
            MessageBody::Snapshot(SnapshotMeta { last: POSITION, voters }),
            MessageBody::AppendAck { synced: 3 },
            MessageBody::AppendRejected { index: 3, retry_index: 4 },
            MessageBody::TimeoutNow,
        ];
        golden::assert_variants!("raft_message", bodies);
    }

    #[test]
    fn peer_messages_keep_their_format() {
        let progress = DiskProgress { index: 2, incarnation: 3 };
        let status = PeerStatus { applied_version: 1, progress, wall_clock_ms: 4, disk_latency_ms: Some(5) };
        let nodes = vec![NodeRegistration { progress, ..NodeRegistration::new(NodeId(6), 7) }];
        let report = |is_confirmed| ReplicaReport {
            log: 1,
            epoch_bump_version: 2,
            log_state: Some((3, 4, 5)),
            is_confirmed,
            is_candidate: false,
            has_write_fault: true,
        };
        let messages = [
            PeerMessage::Raft(Message { term: 9, body: MessageBody::TimeoutNow }),
            PeerMessage::RequestLease,
            PeerMessage::LeaseGranted(POSITION),
            PeerMessage::Propose { after: POSITION, batches: Some(Bytes::from_static(&[8])) },
            PeerMessage::Status(status),
            PeerMessage::Registrations(Registrations { version: 9, nodes }),
            PeerMessage::ElectionReports(vec![report(true), report(false)]),
            PeerMessage::Left(2),
        ];
        golden::assert_variants!("peer_message", messages);
    }
}
