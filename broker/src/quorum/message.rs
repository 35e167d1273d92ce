//! What members of the quorum say to one another, and what their log has.

// rkyv's derive declares types of its own, without documentation.
#![allow(missing_docs)]

use std::sync::Arc;

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use super::log::Base;
use crate::ids::NodeId;

/// Number of a leadership of the quorum, from 1.
pub type Term = u64;
/// Place of an entry in the log, from 1.
pub type Index = u64;

/// A node with one of its disks. With an empty one it has forgotten its votes, and is somebody else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize)]
pub struct Member {
    /// Its number.
    pub node: NodeId,
    /// Drawn when its data folder was made.
    pub disk: u64,
}

/// The members that vote; never none.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Voters(Arc<[Member]>);

impl Voters {
    /// `None` of nobody, and of one node with two disks: the lost one is removed first.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Option<Self> {
        let mut members: Vec<Member> = members.into_iter().collect();
        members.sort_unstable();
        Some(Self(members.into())).filter(Self::are_sound)
    }

    /// Whether they are what [`Self::new`] makes: to be asked of those that were read.
    pub fn are_sound(&self) -> bool {
        !self.0.is_empty() && self.0.is_sorted_by(|one, next| one.node < next.node)
    }

    /// In the order of their numbers.
    pub fn members(&self) -> &[Member] {
        &self.0
    }

    /// Whether this one votes.
    pub fn has(&self, member: Member) -> bool {
        self.0.contains(&member)
    }

    /// Whether this holds of more than half of them.
    pub fn most(&self, holds: impl Fn(Member) -> bool) -> bool {
        self.0.iter().filter(|member| holds(**member)).count() > self.0.len() / 2
    }
}

/// An entry's place. Of two logs the one whose last is greater is the more complete.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub struct Point {
    /// In which a leader made it.
    pub term: Term,
    /// Where it is.
    pub index: Index,
}

/// One entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Entry {
    /// In which a leader made it.
    pub term: Term,
    /// What it says.
    pub body: Body,
}

/// What an entry says.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum Body {
    /// A term's first: when it is committed, all before it is.
    Begin,
    /// A group of metadata records.
    Group(Bytes),
    /// These vote, on each member from when its log has this, committed or not.
    Voters(Voters),
}

/// From one member to another.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Message {
    /// The sender's.
    pub term: Term,
    /// The rest.
    pub said: Said,
}

impl Entry {
    pub(super) fn is_sound(&self) -> bool {
        if let Body::Voters(voters) = &self.body { voters.are_sound() } else { true }
    }
}

impl Message {
    /// Whether a member may have said so: to be asked of one from the network.
    pub fn is_sound(&self) -> bool {
        const MAX: u64 = u64::MAX / 2;
        self.term < MAX
            && match &self.said {
                Said::Append { before, entries, .. } => {
                    before.index < MAX && entries.iter().all(Entry::is_sound)
                }
                Said::Snapshot(base) => base.last.index < MAX && base.voters.are_sound(),
                _ => true,
            }
    }
}

/// What a message says.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum Said {
    /// Would you vote for me in the next term? Changes nothing at the receiver.
    AskPreVote {
        /// Of the sender's log.
        last: Point,
    },
    /// The answer.
    PreVote {
        /// Yes.
        granted: bool,
    },
    /// Vote for me in this term.
    AskVote {
        /// Of the sender's log.
        last: Point,
    },
    /// The answer; a yes is durable.
    Vote {
        /// Yes.
        granted: bool,
    },
    /// Entries of the leader; without any, a heartbeat.
    Append {
        /// The entry that they follow.
        before: Point,
        /// In order.
        entries: Vec<Entry>,
        /// Up to here all is committed.
        commit: Index,
    },
    /// The leader no longer has the entries that are missing. The image as of this base travels with it, and the receiver has all of
    /// that before its [`Raft`](super::Raft) hears of it.
    Snapshot(Base),
    /// Answers either, and is said again after a sync.
    Appended {
        /// Up to here the sender has the leader's log on its disk.
        synced: Index,
    },
    /// The sender's log lacks the entry that an append follows.
    Missing {
        /// That entry.
        index: Index,
        /// One to try instead.
        instead: Index,
    },
    /// The leader stops, and the receiver has all of its log: it is to ask for votes now.
    TakeOver,
}
