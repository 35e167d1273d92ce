//! The per-shard state that only the Kafka protocol needs.

use std::cell::RefCell;
use std::rc::Rc;

use broker_config::listener::ListenerId;
use broker_features::Features;
use broker_server::net::listener;
use reactor::{Priority, TcpListener};

use super::Context;
use super::brokers::Brokers;
use super::management::ManagementHandler;
use super::records::fetch_sessions::FetchSessions;

/// The Kafka [protocol](broker_server::net::protocol::Protocol) on one shard.
pub struct KafkaProtocol {
    /// The shard's queues and record features.
    pub(crate) features: Rc<Features>,
    /// The incremental fetch sessions of this shard's connections (KIP-227).
    pub fetch_sessions: RefCell<FetchSessions>,
    /// The brokers to advertise, indexed by listener.
    advertised_brokers: Vec<Brokers>,
    /// The handler of `Management` requests.
    pub(super) management: ManagementHandler,
}

impl KafkaProtocol {
    /// Creates the state for the shard of `features`. `advertised_brokers` has one entry per listener.
    pub fn new(
        features: &Rc<Features>,
        advertised_brokers: Vec<Brokers>,
        management: ManagementHandler,
    ) -> KafkaProtocol {
        let context = &features.context;
        let slots = context.config.network.fetch_session_slots as usize / context.mesh.shards() as usize;
        let sessions = FetchSessions::new(slots, context.shard.memory.sessions.clone());
        KafkaProtocol {
            features: Rc::clone(features),
            fetch_sessions: RefCell::new(sessions),
            advertised_brokers,
            management,
        }
    }

    /// Starts a task that accepts and serves Kafka connections until `socket` is closed.
    // Spawning the task here compiles the handlers in this crate and not in the caller's.
    #[inline(never)]
    pub fn spawn_acceptor(self: &Rc<Self>, context: Rc<Context>, id: ListenerId, socket: Rc<TcpListener>) {
        let accepting = listener::accept(context, id, socket, self.clone());
        reactor::spawn(Priority::Latency, "accept", accepting).detach();
    }

    /// Returns the brokers that are advertised on `listener`.
    pub fn brokers(&self, listener: ListenerId) -> &Brokers {
        &self.advertised_brokers[listener.0]
    }
}
