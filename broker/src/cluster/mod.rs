//! What a node of a cluster has beside its shards and its control thread: one more reactor, which knows the other nodes. Decision 0023.
//!
//! It finds them ([`founding`]), lets in none but them ([`handshake`]), keeps a connection to each ([`links`]), and runs the quorum
//! ([`running`]). It touches no file and no image, so nothing keeps it from answering heartbeats: the control thread does both for it, told by
//! [`Event`]s. A node that is alone has none of this.

mod clocks;
mod founding;
pub mod frame;
mod handshake;
mod links;
pub mod messages;
mod running;
#[cfg(feature = "simulator")]
pub(crate) mod told_votes;
mod voters;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

use async_channel::{Receiver, Sender};
use futures_channel::oneshot;
use reactor::{Priority, TcpListener};

use crate::auth::gate::Gate;
use crate::config::cluster::ClusterConfig;
use crate::ids::{NodeId, ShardId};
use crate::limits;
use crate::metadata::records::member::{Disk, Founding};
use crate::metadata::records::seat::Seats;
use crate::quorum::Index;
use crate::transport::LooseTransport;
use handshake::{Identity, Own, Told};
pub use handshake::{MAGIC, Past, Unseated, end_unseated};
use links::Links;
use messages::{Answered, Ask, Event, Line, Status};
use running::Running;

/// A stream from a shard of another node, whose handshake is over.
#[derive(Debug)]
pub struct Followed {
    /// Which one.
    pub from: (NodeId, ShardId),
    /// The connection.
    pub stream: LooseTransport,
    /// What for.
    pub line: Line,
}

/// What a node's data folder says of it.
#[derive(Debug)]
pub struct Folder {
    /// Which one it is.
    pub disk: Disk,
    /// Whose it has been.
    pub past: Past,
    /// The last entry that it has of the quorum's log.
    pub last_index: Index,
}

/// What its reactor needs to live.
#[derive(Debug)]
pub struct Setup {
    config: ClusterConfig,
    identity: Identity,
    last_index: Index,
    /// Where it listens itself until the shards do.
    address: SocketAddr,
    gate: Arc<Gate>,
    asks: Receiver<Ask>,
    client: Client,
    events: Sender<Event>,
    followed: Vec<Sender<Followed>>,
    founded: oneshot::Sender<Result<(Seats, Founding), String>>,
}

/// The other ends of what that has.
#[derive(Debug)]
pub struct Ends {
    /// To ask it.
    pub client: Client,
    /// For the control thread. They are few, for each waits for something that this does.
    pub events: Receiver<Event>,
    /// By shard.
    pub followed: Vec<Receiver<Followed>>,
    /// The cluster that this node is one of, or why it can be of none.
    pub founded: oneshot::Receiver<Result<(Seats, Founding), String>>,
}

/// Asks the cluster's reactor, from any thread.
#[derive(Debug, Clone)]
pub struct Client(Sender<Ask>, Arc<Lost>);

/// The node to which a connection has ended last, and when. Shards read it for each Metadata request, and it is seldom written.
#[derive(Debug, Default)]
struct Lost {
    node: AtomicI32,
    /// 0 when there is one again.
    at_ns: AtomicU64,
}

impl Setup {
    /// Of a process with so many shards, which may have been told its number. `life` is drawn at each start.
    pub fn new(
        config: ClusterConfig,
        (address, gate): (SocketAddr, Arc<Gate>),
        Folder { disk, past, last_index }: Folder,
        (node, shards, life): (Option<NodeId>, u32, u64),
    ) -> (Self, Ends) {
        let ((client, asks), (events, events_end)) = (async_channel::unbounded(), async_channel::unbounded());
        let (followed, followed_ends) =
            (0..shards).map(|_| async_channel::bounded(limits::HANDSHAKES_MAX)).unzip();
        let ((founded, founded_end), client) = (oneshot::channel(), Client(client, Arc::default()));
        let told = Told { version: config.version, only_votes: config.traits.only_votes };
        let identity = Identity { disk, life, node, list: config.list.clone(), past, told };
        let ends = Ends {
            client: client.clone(),
            events: events_end,
            followed: followed_ends,
            founded: founded_end,
        };
        (Self { config, identity, last_index, address, gate, asks, client, events, followed, founded }, ends)
    }
}

impl Client {
    /// Whoever asks waits for an answer before he asks again, or does so seldom. Nothing comes of it when the node stops.
    pub fn ask(&self, ask: Ask) {
        let _ = self.0.try_send(ask);
    }

    /// Somebody has come to a listener with [`MAGIC`], and nothing else is read yet; or nothing at all, and there is room for none but a peer.
    pub fn let_in(&self, stream: LooseTransport, has_magic: bool) {
        if self.0.len() < limits::HANDSHAKES_MAX {
            self.ask(Ask::LetIn { stream, has_magic });
        }
    }

    /// A connection from a shard of this node to one of another.
    pub async fn dial(&self, from: ShardId, to: (NodeId, ShardId), line: Line) -> Option<LooseTransport> {
        let (reply, answer) = oneshot::channel();
        self.ask(Ask::Dial { from, to, line, reply });
        answer.await.ok()
    }

    /// For the controller, if there is one now.
    pub fn answer_elections(&self, answers: Vec<Answered>) {
        self.ask(Ask::Answers(answers));
    }

    /// The quorum as this node knows it.
    pub async fn status(&self) -> Option<Status> {
        let (reply, answer) = oneshot::channel();
        self.ask(Ask::Status(reply));
        answer.await.ok()
    }

    /// A node that may just have been killed: it is not known yet whether it is to be fenced, or not everywhere.
    pub fn just_lost(&self) -> Option<NodeId> {
        let at_ns = self.1.at_ns.load(Ordering::Acquire);
        let is_recent =
            u128::from(reactor::now().as_ns().saturating_sub(at_ns)) < limits::FAILOVER_WAITED_FOR.as_nanos();
        (at_ns > 0 && is_recent).then(|| NodeId(self.1.node.load(Ordering::Relaxed)))
    }

    fn note_lost(&self, node: NodeId) {
        self.1.node.store(node.0, Ordering::Relaxed);
        self.1.at_ns.store(reactor::now().as_ns(), Ordering::Release);
    }

    fn note_found(&self, node: NodeId) {
        if self.just_lost() == Some(node) {
            self.1.at_ns.store(0, Ordering::Release);
        }
    }

    /// Ends the reactor.
    pub fn close(&self) {
        self.0.close();
    }
}

/// Lives until [`Client::close`].
pub async fn run(setup: Setup) {
    let Setup { config, identity, last_index, address, gate, asks, client, events, followed, founded } =
        setup;
    let options = reactor::ListenOptions { reuse_port: true, backlog: limits::LISTEN_BACKLOG };
    let listener = match TcpListener::bind(address, &options) {
        Ok(listener) => Rc::new(listener),
        Err(error) => return drop(founded.send(Err(format!("cannot listen on {address}: {error}")))),
    };
    let own = Rc::new(Own::new(Arc::new(config), gate, RefCell::new(identity), last_index));
    let links = Rc::new(Links::new(Rc::clone(&own), client, followed));
    reactor::spawn(Priority::Latency, "peers-accept", Rc::clone(&links).accept(Rc::clone(&listener)))
        .detach();
    let asker = Rc::clone(&own);
    let founding = async move { drop(founded.send(founding::found(&asker).await)) };
    reactor::spawn(Priority::Latency, "founding", founding).detach();
    let Ok(Ask::Begin(begin)) = asks.recv().await else { return };
    links.begin(begin.own);
    Running::new(*begin, (own, links), events, listener).run(&asks).await;
}
