//! What the cluster's reactor is asked by the other threads of its node, what it tells the control thread, and what it says to its peers.

// rkyv's derive declares types of its own, without documentation.
#![allow(missing_docs)]

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use futures_channel::oneshot;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{NodeId, ShardId};
use crate::metadata::records::seat::{Knock, Reached, Seats};
use crate::metadata::version::Traits;
use crate::quorum::{Entry, Index, Member, Message, Point, Stored, Term, Write};
use crate::transport::LooseTransport;

/// To the cluster's reactor.
#[derive(Debug)]
pub enum Ask {
    /// The first: the founding is durable.
    Begin(Box<Begin>),
    /// The shards listen now.
    Listening,
    /// See [`Client::let_in`](super::Client::let_in).
    LetIn { stream: LooseTransport, has_magic: bool },
    /// See [`Client::dial`](super::Client::dial).
    Dial { from: ShardId, to: (NodeId, ShardId), line: Line, reply: oneshot::Sender<LooseTransport> },
    /// See [`Client::answer_elections`](super::Client::answer_elections).
    Answers(Vec<Answered>),
    /// See [`Client::status`](super::Client::status).
    Status(oneshot::Sender<Status>),
    /// The last [`Event::Write`] is durable.
    Synced,
    /// This node wants to change metadata. To be said again while no [`Event::Turn`] comes.
    Turn,
    /// What it has decided in its turn, if anything: it becomes the entry behind that one, or none.
    Decided { after: Point, groups: Option<Bytes> },
    /// The control thread has the image as of this entry, and the next write is to begin the log anew behind it.
    Forget(Index),
    /// What [`Event::Encode`] has asked for; none if the log begins elsewhere by now.
    Encoded { to: Member, message: Message, state: Option<Bytes> },
    /// As the newest image has them.
    Nodes(Nodes),
    /// All shards use the image of this version; those who have asked for it are answered when the other nodes do.
    Uses { version: u64, answer: Option<Later> },
    /// As the control thread or a peer knows them; they may be older than those that are known.
    Seats(Seats),
    /// For the control thread.
    Pass(Event),
    /// A peer has said something.
    Heard { from: Member, said: Said, body: Bytes },
    /// A connection to it was made, or refused.
    Link { to: Member, is_refused: bool },
}

/// What a connection between two shards is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Line {
    /// Records, from a leader.
    Stream,
    /// Questions, which must not wait behind these.
    Calls,
}

/// What is to be done at its time.
pub struct Later(pub Box<dyn FnOnce() + Send>);

impl fmt::Debug for Later {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("later")
    }
}

/// What the cluster's reactor needs of an image beside its seats.
#[derive(Debug, Default)]
pub struct Nodes {
    /// Those that leave, and have no replicas any more.
    pub drained: Vec<NodeId>,
    /// Those that are not fenced.
    pub live: Vec<NodeId>,
    pub traits: BTreeMap<NodeId, Traits>,
    /// Of the cluster.
    pub version: u8,
}

/// With what the quorum begins.
#[derive(Debug)]
pub struct Begin {
    pub own: Member,
    /// As its own log has them.
    pub seats: Seats,
    pub stored: Stored,
}

/// The quorum as one node knows it.
#[derive(Debug, Clone)]
pub struct Status {
    pub controller: Option<NodeId>,
    /// This node has run, and has known a controller, for long enough to have heard of another; and its clock is not far ahead.
    pub is_steady: bool,
    /// Its clock beside those of the others; negative if it is behind, 0 if it is neither by far.
    pub far_ahead_ms: i64,
    /// Its images stand still: its disk takes no metadata, or it gets none of what others have.
    pub is_stuck: bool,
    pub term: Term,
    pub version: u64,
    pub nodes: Vec<NodeStatus>,
}

/// Of one of them.
#[derive(Debug, Clone, Copy)]
pub struct NodeStatus {
    pub id: NodeId,
    pub votes: bool,
    /// The version of the image that it uses.
    pub uses: u64,
    /// The newest version of a cluster that it knows, if it is reached.
    pub knows: Option<u8>,
    /// It has called this node a moment ago.
    pub is_heard: bool,
}

/// What only the controller knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Office {
    /// Nodes that are to be fenced.
    pub silent: Vec<NodeId>,
    /// Those that are done without.
    pub long_gone: Vec<NodeId>,
    pub voters: Vec<NodeId>,
    /// Of a cluster: all nodes are reached, and have long known it.
    pub version: Option<u8>,
}

/// To the control thread.
#[derive(Debug)]
pub enum Event {
    /// To be made durable, with the state of its base where that has come from another node; then [`Ask::Synced`].
    Write(Write, Option<Bytes>),
    /// Entries from this one on that are committed, and durable here. They follow those before, or the base of the last write.
    Shown(Index, Vec<Entry>),
    /// Nobody else changes metadata behind this entry for now.
    Turn { after: Point, office: Option<Office> },
    /// A node with an empty folder has come.
    Knock(Knock),
    /// This entry of the list leads to this node.
    Address(String),
    /// For elections.
    Answers(Vec<Answered>),
    /// A member needs the state as of the base in this message.
    Encode { to: Member, message: Message },
    /// The shards have their files.
    Served,
    /// Some time has passed.
    Tick(Option<Office>),
}

/// What a replica says when the leadership of its partition is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Answered {
    pub log: u64,
    /// The closing that it has applied.
    pub closed_at: u64,
    /// Newest mark, start and end; none of one that stops or is damaged, and is not to be waited for.
    pub has: Option<(i32, i64, i64)>,
}

/// From one node to another. Any may be lost.
#[derive(Debug, Archive, Serialize, Deserialize)]
pub enum Said {
    /// With a snapshot the frame's body is the state.
    Quorum(Message),
    /// To the controller: [`Ask::Turn`].
    Turn,
    /// Its answer.
    Granted(Point),
    /// To the controller: [`Ask::Decided`].
    Decided { after: Point, groups: Option<Bytes> },
    /// To the controller.
    Answers(Vec<Answered>),
    /// The version of the image that the sender's shards use, and what its disk has. The body is its wall clock.
    Uses(u64, Reached),
    /// They have changed.
    Seats(Seats),
}
