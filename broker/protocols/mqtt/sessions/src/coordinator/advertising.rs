//! Tells every live node which topics the sessions of a coordinator subscribe to. See [`routes`](crate::routes).
//!
//! Each node has a task, so that an unreachable node delays no other. Nothing runs while the routes do not change.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardAddress};
use broker_metadata::image::MetadataImage;
use broker_server::rpc;
use futures_channel::oneshot;
use futures_util::future::{join, select};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;

use super::SessionCoordinator;
use crate::limits::{REQUEST_TIMEOUT, RETRY_DELAY, ROUTE_UPDATE_TIMEOUT_MIN};
use crate::routes::{Advertiser, Position, REGISTRY_SHARD, Receipt, Request, Response, Update};
use crate::state::State;

/// A node and its term.
type PeerId = (NodeId, u64);

/// The progress of a coordinator's routes.
#[derive(Default)]
pub(super) struct Advertising {
    peers: RefCell<BTreeMap<PeerId, Rc<RefCell<Advertiser>>>>,
    /// The number of updates so far, for all nodes.
    updates: Cell<u64>,
    /// The highest [`State::routes_version`] that every node is known to route by.
    confirmed: Cell<u64>,
    /// The highest such version for which the metadata has no outdated summary.
    pub(super) summarized: Cell<u64>,
    has_work: Notify,
}

impl SessionCoordinator {
    /// Maintains the routes and their summary.
    pub(super) async fn run_advertising(self: &Rc<Self>) -> Option<()> {
        // The step first announces the members of shared subscriptions, which adds keys.
        self.step(|state| state.track_routes(true)).await?;
        let (advertised, summarized) = join(self.follow_peers(), self.run_summarizing()).await;
        advertised.and(summarized)
    }

    /// Runs a task for each live node, and passes changed keys to them.
    async fn follow_peers(self: &Rc<Self>) -> Option<()> {
        let (shard, mut tasks) = (&self.log.shard, BTreeMap::new());
        loop {
            let live: Vec<_> = live_peers(&shard.image()).collect();
            self.advertising.peers.borrow_mut().retain(|peer, _| live.contains(peer));
            tasks.retain(|peer, _| live.contains(peer));
            for peer in live {
                tasks.entry(peer).or_insert_with(|| self.start_peer(peer));
            }
            // A SUBACK may be waiting for a node that is now fenced.
            self.changed.notify_all();
            let passing_on = async {
                while self.wait_until(State::has_changed_routes).await.is_some() {
                    self.pass_on_changes();
                }
            };
            select(pin!(shard.wait_for_image(shard.image_version() + 1)), pin!(passing_on)).await;
            self.log.check_serving().ok()?;
        }
    }

    /// Waits until all nodes route to the current subscriptions. This is cancel safe.
    pub(super) async fn confirm_routes(&self) -> Option<()> {
        self.log.check_serving().ok()?;
        let Advertising { peers, confirmed, summarized, .. } = &self.advertising;
        let (version, shard) = (self.state.borrow().routes_version(), &self.log.shard);
        let has_version =
            |id: PeerId| peers.borrow().get(&id).is_some_and(|peer| peer.borrow().confirmed >= version);
        while confirmed.get() < version && !is_injected(InjectedBug::MqttSubackBeforeRoutes) {
            // A node that becomes live in later metadata finds the summary there.
            self.wait_until(|_| summarized.get() >= version && live_peers(&shard.image()).all(has_version))
                .await?;
            let image = shard.image();
            if let Some(replicas) = &self.mqtt.messaging.context.replica_manager {
                replicas.wait_for_fenced_leases().await;
            }
            if terms(&image).eq(terms(&shard.image())) {
                confirmed.update(|confirmed| confirmed.max(version));
            }
        }
        Some(())
    }

    pub(super) fn has_unconfirmed_routes(&self) -> bool {
        // A stopped coordinator has dropped its state.
        self.log.is_stopped() || self.advertising.confirmed.get() < self.state.borrow().routes_version()
    }

    /// Starts the task of a node, which runs until the result is dropped.
    fn start_peer(self: &Rc<Self>, peer: PeerId) -> oneshot::Sender<()> {
        let (coordinator, (guard, dropped)) = (Rc::clone(self), oneshot::channel());
        let advertiser = Rc::clone(self.advertising.peers.borrow_mut().entry(peer).or_default());
        crate::spawn("mqtt-routes", async move {
            select(dropped, pin!(coordinator.advertise(peer.0, &advertiser))).await;
        });
        guard
    }

    fn pass_on_changes(&self) {
        let keys = self.state.borrow_mut().take_changed_routes();
        if !keys.is_empty() {
            for peer in self.advertising.peers.borrow().values() {
                peer.borrow_mut().note_changes(&keys);
            }
            self.advertising.has_work.notify_all();
        }
    }

    async fn advertise(&self, node: NodeId, advertiser: &RefCell<Advertiser>) -> Option<()> {
        loop {
            while !advertiser.borrow().has_work() {
                self.advertising.has_work.notified().await;
            }
            self.pass_on_changes();
            let update = Arc::new(self.next_update(&mut advertiser.borrow_mut()));
            // A failover could otherwise bring back a subscription whose route has been removed.
            self.commit().await?;
            let receipt = self.send_update(node, &update).await;
            // A node that this shard does not know to be live may have copied that node's routes before the update.
            self.log.shard.wait_for_image(receipt.image_version).await;
            if !advertiser.borrow_mut().finish(receipt) {
                reactor::sleep(RETRY_DELAY).await;
            }
            self.changed.notify_all();
            reactor::yield_if_needed().await;
        }
    }

    fn next_update(&self, advertiser: &mut Advertiser) -> Update {
        self.advertising.updates.update(|count| count + 1);
        let position = Position {
            leader_epoch: self.log.epoch.0,
            image_version: self.log.shard.image_version(),
            number: self.advertising.updates.get(),
        };
        let (state, partition) = (self.state.borrow(), self.log.partition.id.index);
        advertiser
            .next_update(partition, position, state.routes_version(), |from| state.first_route_from(from))
    }

    /// Repeats an update until it has a receipt.
    async fn send_update(&self, node: NodeId, update: &Arc<Update>) -> Receipt {
        let (context, mut timeout) = (&self.mqtt.messaging.context, ROUTE_UPDATE_TIMEOUT_MIN);
        loop {
            let call = rpc::call(
                context,
                ShardAddress::new(node, REGISTRY_SHARD),
                Request::Update(Arc::clone(update)),
            );
            if let Ok(Some(response)) = reactor::timeout(timeout, call).await
                && let Response::Updated(receipt) = *response
            {
                return receipt;
            }
            reactor::sleep(RETRY_DELAY).await;
            timeout = REQUEST_TIMEOUT.min(2 * timeout);
        }
    }
}

/// Returns the nodes that can have gateways, whether or not they are live.
fn terms(image: &MetadataImage) -> impl Iterator<Item = PeerId> {
    image.nodes().filter(|node| !node.roles.is_voter_only).map(|node| (node.id, image.term_of(node.id)))
}

fn live_peers(image: &MetadataImage) -> impl Iterator<Item = PeerId> {
    terms(image).filter(|(node, _)| image.is_live(*node))
}
