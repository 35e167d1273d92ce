//! Tracks which shard holds each of the node's replicas while they move.
//!
//! An image that gives a replica another slot does not move it. Every shard notes the replica's *location*, and keeps
//! routing there until the driver of moves announces a new one. The source therefore serves the replica until the
//! handover, and also after a failed one.
//!
//! For the handover, the driver closes the replica's *gate* on every shard. Appends then wait on the shard of their
//! connection, so none can overtake another on the way to the target. Reads ignore the gate until they fail, and are
//! then repeated.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use broker_config::ids::{ShardAddress, ShardId};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::{self as described, Replica};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync;
use storage::types::LogId;

use super::Shard;
use crate::partition::Partition;
use crate::{PartitionId, limits};

/// A moment in a shard's history of moves. See [`Shard::owner_after_move`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MoveStamp(u64);

/// Held by a request whose batches have passed their gates, until it has sent them to their owners.
pub struct GatePass {
    _period: Rc<PassPeriod>,
}

/// The passes that were issued between two calls of [`Shard::wait_for_passes`]. It is dropped with the last of them.
#[derive(Default)]
struct PassPeriod {
    /// Set when the period ends: a sender to drop, and the next period, which thus also waits for these passes.
    end: OnceCell<(sync::Sender<()>, Rc<PassPeriod>)>,
}

#[derive(Default)]
pub(super) struct Locations {
    /// The replicas that are not where the shard's image says, or whose gate is closed.
    by_log: RefCell<BTreeMap<LogId, Location>>,
    /// Whether `by_log` may have entries for changes that the shard's image does not have yet.
    is_ahead_of_image: Cell<bool>,
    /// The number of gates that have been opened.
    stamp: Cell<MoveStamp>,
    /// The logs of the latest of those gates, newest first.
    opened: RefCell<VecDeque<LogId>>,
    passes: RefCell<Rc<PassPeriod>>,
}

#[derive(Clone, Copy)]
struct Location {
    shard: ShardId,
    is_gate_closed: bool,
}

impl Shard {
    /// Returns the shard that holds `replica` on its node. For another node, that is the shard which `image` names.
    #[inline]
    pub fn location_of(&self, image: &MetadataImage, replica: &Replica) -> ShardId {
        self.location(replica.log).map_or_else(|| image.shard_of(replica), |location| location.shard)
    }

    /// Returns the replica of `partition` that this shard holds, if any.
    pub fn held_replica<'a>(
        &self,
        image: &MetadataImage,
        partition: &'a described::Partition,
    ) -> Option<&'a Replica> {
        partition
            .replica_on(image.local_node())
            .filter(|replica| self.location_of(image, replica) == self.index)
    }

    /// Returns the node and shard that hold the leader of `partition`, if it is live.
    pub fn leader_address(
        &self,
        image: &MetadataImage,
        partition: &described::Partition,
    ) -> Option<ShardAddress> {
        let leader = image.live_leader(partition)?;
        Some(ShardAddress::new(leader.node, self.location_of(image, leader)))
    }

    /// Returns the log of this node's replica of a partition, or of its source if `id` belongs to a view.
    pub fn local_log(&self, id: PartitionId) -> Option<LogId> {
        self.with_image(|image| Some(local_replica(image, id)?.log))
    }

    /// Returns the shard that holds the replica of [`Self::local_log`].
    pub fn holder_of(&self, id: PartitionId) -> Option<ShardId> {
        self.with_image(|image| Some(self.location_of(image, local_replica(image, id)?)))
    }

    /// Returns whether a replica's gate is closed, or the image assigns it to this shard and it has not arrived.
    pub fn is_moving(&self, log: LogId) -> bool {
        self.location(log).is_some_and(|location| {
            location.is_gate_closed
                || (location.shard != self.index
                    && self.with_image(|image| assigned_shard(image, log)) == Some(self.index))
        })
    }

    /// Waits until [`Self::is_moving`] is false. Returns `false` if that takes longer than [`limits::MOVE_WAIT_MAX`].
    pub async fn wait_for_move(&self, log: LogId) -> bool {
        self.wait_while_moving(|| self.is_moving(log)).await
    }

    /// Like [`Self::partition`], but first waits for a move to this shard. This is for requests from other nodes, which
    /// route by their image.
    pub async fn partition_after_move(&self, id: PartitionId) -> Option<Rc<Partition>> {
        if self.has_moves()
            && let Some(log) = self.local_log(id)
        {
            self.wait_for_move(log).await;
        }
        self.partition(id)
    }

    /// Waits for the next image, or until a gate opens.
    pub async fn routing_changed(&self) {
        self.image_changed.notified().await;
    }

    /// Returns the present moment, to pass to [`Self::owner_after_move`]. Take it before resolving a partition.
    #[inline]
    pub fn move_stamp(&self) -> MoveStamp {
        self.locations.stamp.get()
    }

    /// Returns `false` if no replica has been handed over since `since`, and none is being handed over.
    #[inline]
    pub fn may_have_moved(&self, since: MoveStamp) -> bool {
        self.has_moves() || self.move_stamp() != since
    }

    /// Returns whether the gate of a partition is closed, or has been since `since`.
    #[inline]
    pub fn has_moved(&self, id: PartitionId, since: MoveStamp) -> bool {
        self.may_have_moved(since) && self.local_log(id).is_some_and(|log| self.was_gate_closed(log, since))
    }

    /// Returns the shard on which to repeat a call that has failed, once the partition's gate is open.
    ///
    /// Returns `None` if no move since `since` explains the failure, and whenever [`Self::pass_gate`] does.
    pub async fn owner_after_move(&self, id: PartitionId, since: MoveStamp) -> Option<ShardId> {
        if self.has_moved(id, since) { self.pass_gate(id).await } else { None }
    }

    /// Waits until the gate of a partition is open, and returns the shard that holds its replica.
    ///
    /// Returns `None` if the node has no replica, or if the gate stays closed for [`limits::MOVE_WAIT_MAX`].
    pub async fn pass_gate(&self, id: PartitionId) -> Option<ShardId> {
        let log = self.local_log(id)?;
        if self.wait_while_moving(|| self.is_gate_closed(log)).await { self.holder_of(id) } else { None }
    }

    /// Returns a pass for batches whose gates are open in this poll.
    pub fn gate_pass(&self) -> GatePass {
        GatePass { _period: Rc::clone(&self.locations.passes.borrow()) }
    }

    /// Waits until all passes that exist at the first poll have been dropped.
    pub async fn wait_for_passes(&self) {
        let (next, (dropped_tx, dropped_rx)) = (Rc::<PassPeriod>::default(), sync::oneshot());
        self.locations.passes.replace(Rc::clone(&next)).end.get_or_init(|| (dropped_tx, next));
        let _ = dropped_rx.await;
    }

    /// Closes the gate of a replica, and notes that `holder` has it. The source and the target call this again when
    /// that changes, so that a shard's own index always means that it has the replica.
    pub fn close_gate(&self, log: LogId, holder: ShardId) {
        self.locations.by_log.borrow_mut().insert(log, Location { shard: holder, is_gate_closed: true });
    }

    /// Opens the gate of a replica, which `holder` has from now on.
    pub fn open_gate(&self, log: LogId, holder: ShardId) {
        let locations = &self.locations;
        locations.by_log.borrow_mut().insert(log, Location { shard: holder, is_gate_closed: false });
        locations.stamp.update(|stamp| MoveStamp(stamp.0 + 1));
        locations.opened.borrow_mut().truncate(limits::OPENED_GATES_MAX - 1);
        locations.opened.borrow_mut().push_front(log);
        if !locations.is_ahead_of_image.get() {
            self.forget_settled_locations();
        }
        self.image_changed.notify_all();
    }

    /// Waits until no gate is closed, for at most [`limits::MOVE_WAIT_MAX`].
    pub async fn wait_for_open_gates(&self) {
        let by_log = &self.locations.by_log;
        self.wait_while_moving(|| by_log.borrow().values().any(|location| location.is_gate_closed)).await;
    }

    /// Returns the replicas that are not where the image says, each with the shard that holds it and the shard that
    /// should.
    pub fn displaced_replicas(&self) -> Vec<(LogId, ShardId, ShardId)> {
        let (image, by_log) = (self.image.borrow(), self.locations.by_log.borrow());
        let all = by_log.iter().filter_map(|(log, at)| Some((*log, at.shard, assigned_shard(&image, *log)?)));
        all.filter(|(_, holder, assigned)| holder != assigned).collect()
    }

    /// Notes the locations of the replicas that a change assigns to other shards.
    pub(super) fn keep_locations(&self, before: &Topic, after: &Topic) {
        if is_injected(InjectedBug::MoveOpensOnTarget) {
            return;
        }
        let image = self.image.borrow();
        for (before, after) in before.partitions.iter().zip(&after.partitions) {
            if let Some((old, new)) =
                before.replica_on(image.local_node()).zip(after.replica_on(image.local_node()))
                && old.log == new.log
                && old.slot != new.slot
            {
                let location = Location { shard: image.shard_of(old), is_gate_closed: false };
                self.locations.by_log.borrow_mut().entry(old.log).or_insert(location);
            }
        }
    }

    /// Keeps all locations until the next image is set.
    pub(super) fn begin_location_changes(&self) {
        self.locations.is_ahead_of_image.set(true);
    }

    /// Removes the locations that follow from the image, and those of deleted replicas.
    pub(super) fn forget_settled_locations(&self) {
        let image = self.image.borrow();
        self.locations.is_ahead_of_image.set(false);
        self.locations.by_log.borrow_mut().retain(|log, location| {
            location.is_gate_closed
                || assigned_shard(&image, *log).is_some_and(|shard| shard != location.shard)
        });
    }

    #[inline]
    fn has_moves(&self) -> bool {
        !self.locations.by_log.borrow().is_empty()
    }

    #[inline]
    fn location(&self, log: LogId) -> Option<Location> {
        if self.has_moves() { self.locations.by_log.borrow().get(&log).copied() } else { None }
    }

    fn is_gate_closed(&self, log: LogId) -> bool {
        self.location(log).is_some_and(|location| location.is_gate_closed)
    }

    fn was_gate_closed(&self, log: LogId, since: MoveStamp) -> bool {
        let (count, opened) = ((self.move_stamp().0 - since.0) as usize, self.locations.opened.borrow());
        self.is_gate_closed(log) || count > opened.len() || opened.iter().take(count).any(|it| *it == log)
    }

    async fn wait_while_moving(&self, is_moving: impl Fn() -> bool) -> bool {
        let settled = async {
            while is_moving() {
                self.image_changed.notified().await;
            }
        };
        // Boxed to keep the future of every connection small.
        !is_moving() || Box::pin(reactor::timeout(limits::MOVE_WAIT_MAX, settled)).await.is_ok()
    }
}

fn local_replica(image: &MetadataImage, id: PartitionId) -> Option<&Replica> {
    image.source_of(image.topic_by_id(&id.topic)?).partition(id.index)?.replica_on(image.local_node())
}

/// Returns the shard to which `image` assigns a log, if it belongs to a replica of this node.
fn assigned_shard(image: &MetadataImage, log: LogId) -> Option<ShardId> {
    let replica = image.partition_of(log)?.1.replica_on(image.local_node())?;
    (replica.log == log).then(|| image.shard_of(replica))
}
