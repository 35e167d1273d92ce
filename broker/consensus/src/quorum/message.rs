//! Raft messages and log entries.

// rkyv's derive macros generate undocumented types.
#![allow(missing_docs)]

use std::sync::Arc;

use broker_config::ids::NodeId;
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use super::log::SnapshotMeta;

/// A Raft term, starting at 1.
pub type Term = u64;
/// The index of a log entry, starting at 1.
pub type Index = u64;

/// A quorum member: a node together with its disk.
///
/// A node with an empty disk has forgotten its votes, so it counts as a different member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize)]
pub struct Member {
    /// The node id.
    pub node: NodeId,
    /// The random id assigned when the node's data directory was created.
    pub disk: u64,
}

/// The members that vote. The set is never empty.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Voters(Arc<[Member]>);

impl Voters {
    /// Returns `None` if `members` is empty or lists a node twice. A node's lost disk must be removed before
    /// its new one is added.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Option<Self> {
        let mut members: Vec<Member> = members.into_iter().collect();
        members.sort_unstable();
        Some(Self(members.into())).filter(Self::is_valid)
    }

    /// Returns whether the invariants of [`Self::new`] hold. Call this on deserialized values.
    pub fn is_valid(&self) -> bool {
        !self.0.is_empty() && self.0.is_sorted_by(|one, next| one.node < next.node)
    }

    /// Returns the voters in order of node id.
    pub fn members(&self) -> &[Member] {
        &self.0
    }

    /// Returns whether `member` is a voter.
    pub fn contains(&self, member: Member) -> bool {
        self.0.contains(&member)
    }

    /// Returns whether `predicate` holds for a majority of the voters.
    pub fn majority(&self, predicate: impl Fn(Member) -> bool) -> bool {
        self.0.iter().filter(|member| predicate(**member)).count() > self.0.len() / 2
    }
}

/// The term and index of a log entry. Of two logs, the one with the greater last position is more up to date.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub struct LogPosition {
    /// The term in which a leader created the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: Index,
}

/// An entry of the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Entry {
    /// The term in which a leader created the entry.
    pub term: Term,
    /// The content of the entry.
    pub body: EntryBody,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum EntryBody {
    /// The first entry of a term. Committing it commits all earlier entries.
    NoOp,
    /// Encoded metadata records.
    Records(Bytes),
    /// A new voter set. It takes effect on a member as soon as it is appended, whether or not it is
    /// committed.
    Voters(Voters),
}

/// A Raft message between two members.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Message {
    /// The sender's term.
    pub term: Term,
    /// The content of the message.
    pub body: MessageBody,
}

impl Entry {
    pub(super) fn is_valid(&self) -> bool {
        if let EntryBody::Voters(voters) = &self.body { voters.is_valid() } else { true }
    }
}

impl Message {
    /// Returns whether the message is well formed. Call this on every message from the network.
    pub fn is_valid(&self) -> bool {
        const MAX: u64 = u64::MAX / 2;
        self.term < MAX
            && match &self.body {
                MessageBody::Append { prev: before, entries, .. } => {
                    before.index < MAX && entries.iter().all(Entry::is_valid)
                }
                MessageBody::Snapshot(base) => base.last.index < MAX && base.voters.is_valid(),
                _ => true,
            }
    }
}

/// The content of a Raft message.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum MessageBody {
    /// Asks whether the receiver would vote for the sender in the next term. It does not change the
    /// receiver's state.
    PreVoteRequest {
        /// The position of the sender's last entry.
        last: LogPosition,
    },
    /// The response to a pre-vote request.
    PreVoteResponse {
        /// Whether the receiver of the request would grant its vote.
        granted: bool,
    },
    /// Requests a vote in the sender's term.
    VoteRequest {
        /// The position of the sender's last entry.
        last: LogPosition,
    },
    /// The response to a vote request. A granted vote is durable before it is sent.
    VoteResponse {
        /// Whether the vote was granted.
        granted: bool,
    },
    /// Entries from the leader, or a heartbeat if there are none.
    Append {
        /// The position of the entry that precedes `entries`.
        prev: LogPosition,
        /// The entries to append, in order.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// Replaces entries that the leader no longer has. The metadata image for the snapshot is sent along with
    /// the message, and the driver receives all of it before passing the message to [`Raft`](super::Raft).
    Snapshot(SnapshotMeta),
    /// Acknowledges an append or a snapshot. It is sent again after each sync.
    AppendAck {
        /// The index up to which the sender has synced the leader's log.
        synced: Index,
    },
    /// Rejects an append because the sender lacks the preceding entry.
    AppendRejected {
        /// The index of the missing entry.
        index: Index,
        /// The preceding index that the leader should try next.
        retry_index: Index,
    },
    /// Tells the receiver to start an election at once. The leader is stepping down, and the receiver has its
    /// entire log.
    TimeoutNow,
}
