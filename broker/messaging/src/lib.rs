//! The messaging model of AMQP, without its wire format: exchanges, bindings and queues that push messages to
//! their consumers.
//!
//! The shard that holds a client's connection is its *gateway*. The shard that holds the messages of a queue is that
//! queue's *host*: the leader of its partition or, for a temporary queue, the shard that declared it. A gateway can
//! reach every host in the cluster, so a client may connect to any node.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | [`auth`] | gateway | authentication, and the permissions of a client |
//! | [`declare`] | gateway | declares, binds and deletes queues and exchanges |
//! | [`admin`] | gateway | changes virtual hosts, users, permissions and policies |
//! | `changes` | gateway | commits the changes of those two modules, and waits until every live node has them |
//! | [`publish`] | gateway | routes messages, sends them to their hosts in batches, and reports confirms |
//! | [`consume`] | gateway | consumers, prefetch and acknowledgements, across failovers |
//! | [`transaction`] | gateway | commits sends and acknowledgements atomically |
//! | [`host`] | host | a queue's consumers, and the order in which they are served |
//! | `store` | host | a queue's messages: in a partition, in a stream or in memory |
//! | [`temporary`] | all | tells every shard about temporary queues and their bindings |
//! | [`topology::forwards`] | all | checks the owners of dead letters, delays, rules and other forwards |
//! | [`mqtt`] | all | passes the messages of `amq.topic` on to MQTT subscribers |
//! | `service` | all | passes the requests of other shards to these modules |
//! | [`stats`] | all | connections, channels and message counts, for the management API |
//!
//! See `design/messaging.md` for the design and its reasons.
#![forbid(unsafe_code)]

pub mod admin;
pub mod auth;
mod changes;
pub mod consume;
pub mod dead_letter;
pub mod declare;
pub mod host;
pub mod limits;
pub mod message;
pub mod mqtt;
pub mod publish;
pub mod redrive;
mod service;
pub mod shared_body;
pub mod stats;
mod store;
pub mod temporary;
pub mod topology;
pub mod transaction;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use broker_config::ids::ShardId;
use broker_features::Features;
use broker_ledger::{Budget, Pool};
use broker_server::context::Context;
use broker_server::net::unread::UnreadResponses;
pub use message::{DuplicateId, Message};
pub use topology::Topology;

/// The messaging state of one shard. It exists on every node, because any node can host a queue.
pub struct Messaging {
    /// The shard.
    pub context: Rc<Context>,
    /// The queues and timers in which stored queues keep their state.
    pub features: Rc<Features>,
    /// The connections and channels of this shard, and its message counts.
    pub stats: stats::Registry,
    /// The deliveries that wait for busy clients. Unlike the records of a fetch, they cannot be read again.
    pub unread: Rc<UnreadResponses>,
    /// The large bodies that connections are sending.
    pub unsent_bodies: shared_body::SharedBodies,
    /// The number of connections that have had a consumer, and so share the pool of `unread`.
    pub consuming_connections: Cell<usize>,
    /// The rules between MQTT topics and Kafka topics.
    pub rules: publish::rules::Rules,
    passwords: auth::PasswordCache,
    forwards: topology::forwards::ForwardMetrics,
    topology: RefCell<Option<Rc<Topology>>>,
    barrier: changes::Barrier,
    publishing: publish::Publishing,
    consuming: consume::Consuming,
    idle_producers: transaction::IdleProducers,
    writable_parts: transaction::writable::WritableParts,
    hosts: host::Hosts,
    read_cache: Rc<store::ReadCache>,
    temporary: temporary::Directory,
    temporary_stores: store::TemporaryStores,
    disk_sample: host::backlog::DiskSample,
    mqtt_subscribers: OnceCell<Weak<dyn mqtt::Subscribers>>,
    is_shutting_down: Cell<bool>,
}

impl Messaging {
    /// Creates the state of a shard and starts its background tasks. The caller must keep the result for as long as
    /// the shard runs.
    pub fn start(features: &Rc<Features>) -> Rc<Self> {
        let context = &features.context;
        let ledger = &context.shard.ledger;
        let messaging = Rc::new(Self {
            context: Rc::clone(context),
            features: Rc::clone(features),
            stats: stats::Registry::default(),
            unread: Rc::new(UnreadResponses::new(ledger.pool(Budget::MessagingUnread).clone())),
            unsent_bodies: shared_body::SharedBodies::default(),
            consuming_connections: Cell::new(0),
            passwords: auth::PasswordCache::default(),
            rules: publish::rules::Rules::default(),
            forwards: topology::forwards::ForwardMetrics::default(),
            topology: RefCell::default(),
            barrier: changes::Barrier::default(),
            publishing: publish::Publishing::default(),
            consuming: consume::Consuming::default(),
            idle_producers: transaction::IdleProducers::default(),
            writable_parts: transaction::writable::WritableParts::default(),
            hosts: host::Hosts::default(),
            read_cache: Rc::new(store::ReadCache::new(ledger.pool(Budget::MessagingReadCache).clone())),
            temporary: temporary::Directory::new(&context.node_wide),
            temporary_stores: store::TemporaryStores::new(context),
            disk_sample: host::backlog::DiskSample::default(),
            mqtt_subscribers: OnceCell::new(),
            is_shutting_down: Cell::new(false),
        });
        context.services.register::<service::MessagingService, _>(&messaging);
        auth::start(&messaging);
        consume::start(&messaging);
        host::start(&messaging);
        topology::forwards::start(&messaging);
        stats::start(&messaging);
        store::start_file_maintenance(&messaging);
        messaging
    }

    /// Runs `work` on a shard of this node. Returns `None` if that shard has stopped.
    pub async fn on_shard<T, Fut>(
        &self,
        shard: ShardId,
        work: impl FnOnce(Rc<Self>) -> Fut + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let run = move |context: Rc<Context>| async move { Some(work(context.services.get()?).await) };
        self.context.on_shard_uncounted(shard, run).await.ok().flatten()
    }

    /// Records that the broker is about to close this shard's connections. Stored auto-delete queues survive the loss
    /// of their consumers from then on.
    pub fn begin_shutdown(&self) {
        self.is_shutting_down.set(true);
    }

    /// Returns whether [`Self::begin_shutdown`] was called.
    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.get()
    }

    /// Returns this shard's pool for a budget.
    #[inline]
    pub fn pool(&self, budget: Budget) -> &Pool {
        self.context.shard.ledger.pool(budget)
    }
}
