//! Finds the coordinators for a publication, and keeps the node's route table current. See [`routes`](crate::routes).
//!
//! One shard has the [`Registry`]. After a change, it replaces the copy of the table that all shards read.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use broker_config::ids::ShardAddress;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_server::node_wide::NodeWide;
use broker_server::rpc;
use reactor::injected_bugs::{InjectedBug, is_injected};
use tracing::warn;

use crate::limits::{REQUEST_TIMEOUT, RETRY_DELAY};
use crate::partition_set::PartitionSet;
use crate::routes::{
    CopiedPage, Cursor, Pattern, REGISTRY_SHARD, Receipt, Registry, Request, Response, RouteKey, RouteTable,
    Targets, Term, Update,
};
use crate::{Mqtt, mapping};

/// The routing state of one shard. It allocates nothing until the sessions topic exists.
pub(crate) struct Routing {
    /// The table that the shards of this node route by.
    installed: Arc<ArcSwapOption<RouteTable>>,
    writer: OnceCell<Box<Writer>>,
}

/// The state that only [`REGISTRY_SHARD`] has.
struct Writer {
    registry: RefCell<Registry>,
    has_warned: Cell<bool>,
}

impl Routing {
    pub(crate) fn new(node: &NodeWide) -> Self {
        Self { installed: node.get(), writer: OnceCell::new() }
    }

    /// Returns the estimated memory of the node's routes on the shard that maintains them, and 0 on the others.
    pub(crate) fn bytes(&self) -> usize {
        self.writer.get().map_or(0, |writer| writer.registry.borrow().table.bytes())
    }
}

impl Mqtt {
    /// Returns the partitions that may have subscribers of a topic. This does not allocate.
    pub(crate) fn targets(&self, vhost: &str, topic: &str) -> Targets {
        let image = self.messaging.context.shard.image();
        let sessions = image.topic(MQTT_SESSIONS_TOPIC).filter(|_| !mapping::is_temporary(topic));
        let Some(sessions) = sessions else { return Targets::default() };
        let all = PartitionSet::all(sessions.partitions.len() as i32);
        let term = local_term(&image, sessions);
        let summarized = |partitions| match_summaries(&image, sessions, partitions, vhost, topic);
        match &*self.routing.installed.load() {
            _ if is_injected(InjectedBug::MqttPublishesToAll) => Targets::default().with_unknown(all),
            Some(table) if is_injected(InjectedBug::MqttRoutesWithoutLease) => {
                table.targets(all, vhost, topic)
            }
            _ if term.is_none() || !self.has_routing_lease() => Targets::default().with_unknown(all),
            None => Targets::default().with_unknown(summarized(all)),
            // A subscription was acknowledged either before this term, and is then in this image's summary, or after
            // the installed table had its key.
            Some(table) => {
                let incomplete = if table.term == term { all - table.complete } else { all };
                let possible = if table.has_overflowed { incomplete } else { summarized(incomplete) };
                table.matches(all, vhost, topic).with_unknown(possible)
            }
        }
    }

    /// Returns the partitions that may have members of shared subscriptions to a topic, of which the coordinator of
    /// `receiver` does not know yet.
    pub(crate) fn unannounced_to(&self, receiver: i32, vhost: &str, topic: &str) -> PartitionSet {
        let image = self.messaging.context.shard.image();
        let Some(sessions) = image.topic(MQTT_SESSIONS_TOPIC) else { return PartitionSet::EMPTY };
        let all = PartitionSet::all(sessions.partitions.len() as i32);
        let unannounced = match &*self.routing.installed.load() {
            Some(table) if table.term == local_term(&image, sessions) && self.has_routing_lease() => {
                table.unannounced_to(all, receiver)
            }
            _ => all,
        };
        if unannounced.is_empty() { unannounced } else { unannounced & self.targets(vhost, topic).members }
    }

    /// Starts a new term of the node's routes if the metadata calls for one.
    pub(crate) fn follow_term(self: &Rc<Self>) {
        self.route_writer();
    }

    /// Serves a request. Returns `None` if the caller must repeat it. This is cancel safe.
    pub(crate) async fn serve_routes(self: &Rc<Self>, request: Request) -> Option<Response> {
        let context = &self.messaging.context;
        match request {
            Request::Update(update) => {
                let is_applied = self.apply_routes(&update).await.is_some();
                if is_applied {
                    self.install_routes();
                }
                let token = self.route_writer()?.registry.borrow().token;
                Some(Response::Updated(Receipt {
                    is_applied,
                    token,
                    image_version: context.shard.image_version(),
                }))
            }
            Request::Copy(partitions, from) => {
                let writer = self.route_writer().filter(|_| self.has_routing_lease())?;
                Some(Response::Copied(writer.registry.borrow().read_page(partitions, from)))
            }
        }
    }

    /// Returns whether this shard would know it if its node had been fenced, and had thus missed routes.
    fn has_routing_lease(&self) -> bool {
        self.messaging.context.replica_manager.as_ref().is_none_or(|replicas| replicas.has_routing_lease())
    }

    /// Returns the writer, in the node's current term. Returns `None` on other shards, and outside of a term.
    fn route_writer(self: &Rc<Self>) -> Option<&Writer> {
        let context = &self.messaging.context;
        let image = (context.address().shard == REGISTRY_SHARD).then(|| context.shard.image())?;
        let term = local_term(&image, image.topic(MQTT_SESSIONS_TOPIC)?)?;
        let writer = self.routing.writer.get_or_init(|| {
            Box::new(Writer {
                registry: RefCell::new(Registry::new(self.capacity.routes)),
                has_warned: Cell::new(false),
            })
        });
        if writer.registry.borrow().table.term != Some(term) {
            writer.registry.borrow_mut().begin_term(term, reactor::random_u64());
            let mqtt = Rc::clone(self);
            crate::spawn("mqtt-routes", async move { _ = mqtt.copy_missing_routes(term).await });
        }
        Some(writer)
    }

    /// Applies an update. Returns `None` if it is rejected, possibly after a part of it has been applied.
    async fn apply_routes(self: &Rc<Self>, update: &Update) -> Option<()> {
        let mut cursor = Cursor::default();
        loop {
            reactor::yield_if_needed().await;
            let image = self.messaging.context.shard.image();
            let epoch = image.topic(MQTT_SESSIONS_TOPIC)?.partition(update.partition)?.leader_epoch;
            let writer = self.route_writer().filter(|_| epoch.0 == update.position.leader_epoch)?;
            if writer.registry.borrow_mut().apply(update, &mut cursor)? {
                if writer.registry.borrow().table.has_overflowed && !writer.has_warned.replace(true) {
                    let limit_bytes = self.capacity.routes;
                    warn!(
                        limit_bytes,
                        "the MQTT routes exceed their memory; publishes go to more coordinators"
                    );
                }
                return Some(());
            }
        }
    }

    /// Makes all shards route by the changes so far. This wakes none of them.
    fn install_routes(&self) {
        if let Some(writer) = self.routing.writer.get() {
            self.routing.installed.store(Some(Arc::new(writer.registry.borrow().table.clone())));
        }
    }

    /// Copies the routes of incomplete partitions from other nodes, since a partition without a leader cannot advertise
    /// them. Ends once all are complete, or with the term.
    async fn copy_missing_routes(self: &Rc<Self>, term: Term) -> Option<()> {
        let (context, mut delay) = (&self.messaging.context, RETRY_DELAY);
        let registry = || {
            let registry = &self.route_writer()?.registry;
            (registry.borrow().table.term == Some(term) && !registry.borrow().table.has_overflowed)
                .then_some(registry)
        };
        let all = PartitionSet::all(self.partition_count());
        let missing = || Some(all - registry()?.borrow().table.complete);
        while !missing()?.is_empty() && !context.stopping.has_begun() {
            reactor::sleep(delay).await;
            delay = REQUEST_TIMEOUT.min(2 * delay);
            for source in rpc::live_nodes(context).into_iter().filter(|source| *source != context.address()) {
                let (mut wanted, mut next) = (missing()?, Some(RouteKey::MIN));
                while let Some(from) = next.filter(|_| !wanted.is_empty())
                    && let Some(page) = self.read_routes(source, wanted, from).await
                {
                    (wanted, next) = (registry()?.borrow_mut().merge(&page), page.next);
                }
                self.install_routes();
            }
        }
        Some(())
    }

    async fn read_routes(
        &self,
        source: ShardAddress,
        wanted: PartitionSet,
        from: RouteKey,
    ) -> Option<CopiedPage> {
        let call = rpc::call(&self.messaging.context, source, Request::Copy(wanted, from));
        match *reactor::timeout(REQUEST_TIMEOUT, call).await.ok()?? {
            Response::Copied(page) => Some(page),
            Response::Updated(_) => None,
        }
    }
}

/// Returns the `partitions` whose summary matches a topic or is missing.
fn match_summaries(
    image: &MetadataImage,
    sessions: &Topic,
    partitions: PartitionSet,
    vhost: &str,
    topic: &str,
) -> PartitionSet {
    if partitions.is_empty() {
        return partitions;
    }
    let name = Pattern::new(vhost, topic);
    let may_match = |partition: &i32| {
        image
            .messaging()
            .route_summary(&sessions.id, *partition)
            .is_none_or(|summary| name.is_covered_by(&summary.words))
    };
    partitions.iter().filter(may_match).collect()
}

/// Returns the term of this node, or `None` if coordinators do not advertise to it.
fn local_term(image: &MetadataImage, sessions: &Topic) -> Option<Term> {
    let node = image.node(image.local_node())?;
    let is_peer = !node.is_fenced && !node.roles.is_voter_only;
    is_peer.then(|| Term { topic: sessions.id.0, number: image.term_of(node.id) })
}
