//! Keeps the tables in line with the cluster: its live nodes, virtual hosts, exchanges, stored queues, policies and
//! users.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::exchange::Exchange;
use broker_metadata::messaging::vhost::Vhost;
use wire::kafka::Str;

use super::{Registry, spawn};
use crate::declare;
use crate::limits::TEMPORARY_ISOLATION_TIMEOUT;
use crate::temporary::Status;
use crate::temporary::item::Item;
use crate::temporary::table::Process;

/// The state of the cluster that the registry has last applied.
#[derive(Default)]
pub(super) struct Followed {
    image: RefCell<Option<Arc<MetadataImage>>>,
    /// Whether the node has been isolated for longer than an election of the controller takes.
    is_isolated: Cell<bool>,
}

impl Registry {
    pub(super) fn spawn_metadata_tasks(self: &Rc<Self>) {
        spawn("temporary-images", Rc::clone(self).follow_images()).detach();
        spawn("temporary-queues", Rc::clone(self).follow_queue_definitions()).detach();
        spawn("temporary-isolation", Rc::clone(self).follow_isolation()).detach();
    }

    /// Applies the shard's current image. This never waits, so that it sees the deletion of an exchange before a client
    /// can declare that exchange again.
    pub(super) fn follow_metadata(self: &Rc<Self>) {
        let shard = &self.messaging.context.shard;
        if self.followed.image.borrow().as_ref().is_some_and(|seen| seen.version() == shard.image_version()) {
            return;
        }
        let image = shard.image();
        if let Some(previous) = self.followed.image.replace(Some(Arc::clone(&image))) {
            self.remove_orphans(&previous, &image);
        }
        self.update_peers(&image);
    }

    /// Deletes the auto-delete exchanges that have no bindings left after the removal of `items`.
    pub(super) async fn delete_unused_exchanges(&self, items: &[Arc<Item>]) {
        let topology = self.messaging.topology();
        let mut sources = BTreeMap::<&str, BTreeSet<Str>>::new();
        for item in items {
            let exchange = item.as_binding().and_then(|it| topology.exchange(&item.vhost, &it.source));
            if let Some(exchange) = exchange.filter(|exchange| exchange.is_auto_delete) {
                sources.entry(&item.vhost).or_default().insert(exchange.name.clone());
            }
            reactor::yield_if_needed().await;
        }
        for (vhost, exchanges) in sources {
            declare::delete_unused_exchanges(&self.messaging, vhost, exchanges.into_iter().collect()).await;
        }
    }

    async fn follow_images(self: Rc<Self>) {
        let shard = &self.messaging.context.shard;
        loop {
            self.follow_metadata();
            shard.wait_for_image(shard.image_version() + 1).await;
        }
    }

    async fn follow_isolation(self: Rc<Self>) {
        let Some(replicas) = &self.messaging.context.replica_manager else { return };
        let becomes = async |is_isolated| {
            while replicas.is_isolated() != is_isolated {
                replicas.isolation_changed().await;
            }
        };
        let set_isolated = |is_isolated| {
            self.followed.is_isolated.set(is_isolated);
            self.update_peers(&self.messaging.context.shard.image());
        };
        loop {
            becomes(true).await;
            // The survivors of a failed controller are isolated too, until they have elected the next one.
            if reactor::timeout(TEMPORARY_ISOLATION_TIMEOUT, becomes(false)).await.is_err() {
                set_isolated(true);
                becomes(false).await;
                set_isolated(false);
            }
        }
    }

    /// Deletes the own queues whose names stored queues have taken, and applies changed policies and deleted users
    /// to all queues.
    async fn follow_queue_definitions(self: Rc<Self>) {
        let shard = &self.messaging.context.shard;
        let mut previous = shard.image();
        loop {
            shard.wait_for_image(previous.version() + 1).await;
            self.merge().await;
            let (image, queues) = (shard.image(), self.merged.borrow().queues.clone());
            for vhost in queues.vhosts().filter_map(|name| image.messaging().vhost(name)) {
                let old = previous.messaging().vhost(&vhost.name);
                let has_same_policies = old.is_some_and(|old| old.policies.ptr_eq(&vhost.policies));
                if has_same_policies && old.is_some_and(|old| old.queues.ptr_eq(&vhost.queues)) {
                    continue;
                }
                for queue in queues.queues(&vhost.name) {
                    if vhost.queues.contains_key(&queue.name) {
                        self.tables.borrow_mut().remove_queue(queue.id.0);
                    } else if !has_same_policies {
                        self.merged.borrow_mut().resolve_settings(queue.id, image.messaging());
                    }
                    reactor::yield_if_needed().await;
                }
                self.has_work.notify_all();
            }
            if previous.acls().generation() != image.acls().generation() {
                self.follow_deleted_users(&previous, &image).await;
            }
            previous = image;
        }
    }

    /// Lets the dead letters of temporary queues continue if their declarers were deleted between two images.
    async fn follow_deleted_users(&self, previous: &MetadataImage, image: &MetadataImage) {
        let before = self.messaging.topology_with(previous.clone());
        for queue in before.temporary.vhosts().flat_map(|vhost| before.temporary.queues(vhost)) {
            if let Some(declarer) = before.outliving_declarer(queue, image) {
                self.merged.borrow_mut().set_declarer(queue.id, declarer);
                self.has_work.notify_all();
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Removes the own items whose virtual host or exchange was deleted.
    fn remove_orphans(&self, previous: &MetadataImage, image: &MetadataImage) {
        let mut tables = self.tables.borrow_mut();
        let has_deletions = |old: &Arc<Vhost>| {
            image.messaging().vhost(&old.name).is_none_or(|new| {
                let is_kept = |(name, old): (&Str, &Arc<Exchange>)| {
                    new.exchanges.get(name).is_some_and(|new| new.kind == old.kind)
                };
                !new.exchanges.ptr_eq(&old.exchanges) && !old.exchanges.iter().all(is_kept)
            })
        };
        if tables.own().is_empty() || !previous.messaging().vhosts().any(has_deletions) {
            return;
        }
        let is_orphan = |item: &&Arc<Item>| {
            let Some(vhost) = image.messaging().vhost(&item.vhost) else { return true };
            item.as_binding().is_some_and(|binding| {
                vhost.exchanges.get(binding.source.as_str()).is_none_or(|it| it.kind != binding.kind())
            })
        };
        let orphans: Vec<_> = tables.own().iter().filter(is_orphan).cloned().collect();
        for item in &orphans {
            tables.remove(item);
        }
        self.has_work.notify_all();
    }

    /// Drops the tables of fenced and restarted nodes, or all tables if this node is out of contact.
    fn update_peers(self: &Rc<Self>, image: &MetadataImage) {
        let is_disconnected = self.followed.is_isolated.get() || !image.is_live(image.local_node());
        let peers: Vec<Process> = image
            .nodes()
            .filter(|node| !is_disconnected && !node.is_fenced && node.id != image.local_node())
            .filter_map(|node| Some(Process { node: node.id.0, incarnation: image.incarnation_of(node.id)? }))
            .collect();
        let (status, mut peer_tasks) = (self.status.get(), self.peer_tasks.borrow_mut());
        if status.is_disconnected == is_disconnected && peer_tasks.iter().map(|(peer, _)| peer).eq(&peers) {
            return;
        }
        if is_disconnected {
            let disconnections = status.disconnections + 1;
            self.status.set(Status { is_synchronized: false, is_disconnected, disconnections });
            self.tables.borrow_mut().clear();
        } else {
            self.status.set(Status { is_disconnected, ..status });
        }

        let dropped = self.tables.borrow_mut().set_peers(&peers);
        if !dropped.is_empty() {
            let registry = Rc::clone(self);
            let clean_up = async move {
                registry.flush().await;
                registry.delete_unused_exchanges(&dropped).await;
            };
            spawn("temporary-exchanges", clean_up).detach();
        }
        for (_, task) in peer_tasks.extract_if(.., |(peer, _)| !peers.contains(peer)) {
            task.cancel();
        }
        for peer in peers {
            if peer_tasks.iter().all(|(known, _)| *known != peer) {
                peer_tasks.push((peer, spawn("temporary-peer", Rc::clone(self).run_peer(peer))));
            }
        }
        peer_tasks.sort_by_key(|(peer, _)| peer.node);
        self.has_work.notify_all();
        self.has_progressed.notify_all();
    }
}
