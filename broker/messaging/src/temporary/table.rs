//! The replication of the nodes' tables, as a state machine without I/O.
//!
//! Each node owns a set of [`Item`]s, whose version counts its changes since the process started. It has a copy of the
//! set of every live peer. A copy starts with a [`FullTable`] that the node fetches, and then follows the [`Update`]s
//! that the peer sends. An update that does not connect to the copy causes another fetch. Updates may be lost, repeated
//! or late.
//!
//! The acknowledgement of an update carries the changes that its sender still owes. A node whose change is confirmed
//! therefore knows every change that another node made before it learned about that one. This is how concurrent claims
//! to a name are detected before either declaration succeeds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use broker_config::ids::NodeId;
use rkyv::{Archive, Deserialize, Serialize};

use super::item::{Item, QueueId};
use crate::limits::TEMPORARY_UPDATE_BYTES_MAX;

/// Identifies one run of a node's process.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Process {
    pub(super) node: i32,
    pub(super) incarnation: u64,
}

/// The addition or removal of an item. A queue is added before its bindings, and removed after them.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Change {
    pub(super) item: Arc<Item>,
    pub(super) is_added: bool,
}

/// The latest changes to a table.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Update {
    pub(super) from: Process,
    /// The version after the last change.
    pub(super) version: u64,
    pub(super) changes: Vec<Change>,
}

/// The response to an [`Update`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Acknowledgement {
    /// The version of the responder's copy, or 0 if it has none.
    pub(super) version: u64,
    pub(super) update: Update,
}

/// All items of a table, in sorted order.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct FullTable {
    pub(super) from: Process,
    pub(super) version: u64,
    pub(super) items: Vec<Arc<Item>>,
}

/// The next call to a peer.
pub(super) enum Call {
    Fetch,
    Update(Update),
}

/// A node's own table, and its copies of the others.
pub(super) struct Tables {
    local: Process,
    own: BTreeSet<Arc<Item>>,
    version: u64,
    usage: Usage,
    peers: BTreeMap<NodeId, Peer>,
    /// The changes to all tables that [`Self::next_change`] has not returned yet.
    unapplied: VecDeque<(NodeId, Change)>,
}

/// The size of a node's own table.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) queues: usize,
    pub(super) bindings: usize,
    pub(super) encoded_bytes: usize,
    /// The memory of the definitions. It includes the copies of other tables, as far as they have been merged.
    pub(super) bytes: usize,
}

#[derive(Default)]
struct Peer {
    incarnation: u64,
    items: BTreeSet<Arc<Item>>,
    /// The version of `items`, or `None` before the first fetch.
    version: Option<u64>,
    /// The highest version that the peer is known to have reached.
    announced: u64,
    /// The version of the own table that the peer has confirmed.
    acknowledged: u64,
    /// The latest changes to the own table that the peer has not confirmed.
    pending: VecDeque<Change>,
    pending_bytes: usize,
}

impl Tables {
    pub(super) fn new(local: Process) -> Self {
        let (own, peers, unapplied) = Default::default();
        Self { local, own, version: 0, usage: Usage::default(), peers, unapplied }
    }

    pub(super) fn local(&self) -> Process {
        self.local
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn usage(&self) -> Usage {
        self.usage
    }

    /// Returns the items of the own table.
    pub(super) fn own(&self) -> &BTreeSet<Arc<Item>> {
        &self.own
    }

    /// Returns whether the own table has a queue.
    pub(super) fn has_queue(&self, queue: QueueId) -> bool {
        self.items_of(queue).next().is_some()
    }

    /// Adds an item to the own table, unless it is there. The queue of a binding must be there.
    pub(super) fn insert(&mut self, item: Arc<Item>) {
        assert!(item.as_binding().is_none() || self.has_queue(item.queue), "a binding needs its queue");
        if self.own.insert(Arc::clone(&item)) {
            self.record(Change { item, is_added: true });
        }
    }

    /// Removes an item from the own table, and with a queue its bindings.
    pub(super) fn remove(&mut self, item: &Arc<Item>) {
        if item.as_binding().is_none() {
            self.remove_queue(item.queue);
        } else if self.own.remove(item) {
            self.record(Change { item: Arc::clone(item), is_added: false });
        }
    }

    /// Removes a queue and its bindings from the own table, and returns them.
    pub(super) fn remove_queue(&mut self, queue: QueueId) -> Vec<Arc<Item>> {
        let items: Vec<_> = self.items_of(queue).cloned().collect();
        for item in items.iter().rev() {
            self.own.remove(item);
            self.record(Change { item: Arc::clone(item), is_added: false });
        }
        items
    }

    /// Empties the own table and forgets all peers.
    pub(super) fn clear(&mut self) {
        self.set_peers(&[]);
        while let Some(item) = self.own.pop_last() {
            self.record(Change { item, is_added: false });
        }
    }

    /// Sets the live peers. Returns the items of the former peers, which are dropped.
    pub(super) fn set_peers(&mut self, live: &[Process]) -> Vec<Arc<Item>> {
        let mut dropped = Vec::new();
        self.peers.retain(|node, peer| {
            let is_live = live.contains(&Process { node: node.0, incarnation: peer.incarnation });
            if !is_live {
                self.unapplied.extend(difference(&peer.items, &BTreeSet::new()).map(|it| (*node, it)));
                dropped.extend(std::mem::take(&mut peer.items));
            }
            is_live
        });
        for &Process { node, incarnation } in live {
            self.peers.entry(NodeId(node)).or_insert_with(|| Peer { incarnation, ..Peer::default() });
        }
        dropped
    }

    /// Returns the next change to any of the tables, with the node that owns it.
    pub(super) fn next_change(&mut self) -> Option<(NodeId, Change)> {
        let (node, change) = self.unapplied.pop_front()?;
        if node.0 != self.local.node {
            let (total, bytes) = (self.usage.bytes, change.item.memory_bytes());
            self.usage.bytes = if change.is_added { total + bytes } else { total - bytes };
        }
        Some((node, change))
    }

    /// Returns whether there is a copy of every peer's table that lacks no announced change.
    pub(super) fn is_complete(&self) -> bool {
        self.peers.values().all(Peer::is_current)
    }

    /// Returns whether all peers have `version` of the own table, and this node has their earlier changes.
    pub(super) fn is_confirmed(&self, version: u64) -> bool {
        self.peers.values().all(|peer| peer.acknowledged >= version && peer.is_current())
    }

    /// Returns the call that is due to a peer. Only one may be in flight, and its response must be discarded if
    /// [`Self::set_peers`] drops the peer in the meantime.
    pub(super) fn next_call(&self, to: Process) -> Option<Call> {
        let peer = self.peer(to)?;
        if !peer.is_current() {
            return Some(Call::Fetch);
        }
        (peer.acknowledged < self.version).then(|| Call::Update(self.update_for(peer)))
    }

    /// Serves a fetch. Returns `None` unless the caller is a live peer, which receives all later changes.
    pub(super) fn serve_fetch(&self, from: Process) -> Option<FullTable> {
        self.peer(from)?;
        Some(FullTable { from: self.local, version: self.version, items: self.own.iter().cloned().collect() })
    }

    /// Applies the response to a fetch. Returns whether it came from a live peer.
    pub(super) fn receive_table(&mut self, table: FullTable) -> bool {
        let node = NodeId(table.from.node);
        let Some(peer) = live_peer(&mut self.peers, table.from) else { return false };
        if peer.version < Some(table.version) {
            let items = table.items.into_iter().collect();
            self.unapplied.extend(difference(&peer.items, &items).map(|change| (node, change)));
            (peer.items, peer.version) = (items, Some(table.version));
        }
        true
    }

    /// Serves an update. Returns `None` unless the caller is a live peer.
    pub(super) fn serve_update(&mut self, update: Update) -> Option<Acknowledgement> {
        let from = update.from;
        self.apply(update);
        let peer = self.peer(from)?;
        Some(Acknowledgement { version: peer.version.unwrap_or(0), update: self.update_for(peer) })
    }

    /// Applies the response to an update. Returns whether the peer has confirmed any further change.
    pub(super) fn receive_acknowledgement(&mut self, acknowledgement: Acknowledgement) -> bool {
        let Acknowledgement { version, update } = acknowledgement;
        let from = update.from;
        self.apply(update);
        let Some(peer) = live_peer(&mut self.peers, from) else { return false };
        if !(peer.acknowledged + 1..=self.version).contains(&version) {
            return false;
        }
        peer.acknowledged = version;
        let confirmed = peer.pending.len().saturating_sub((self.version - version) as usize);
        peer.pending_bytes -= peer.pending.drain(..confirmed).map(|it| it.item.bytes()).sum::<usize>();
        true
    }

    fn apply(&mut self, update: Update) {
        let Some(peer) = live_peer(&mut self.peers, update.from) else { return };
        peer.announced = peer.announced.max(update.version);
        let base = update.version.saturating_sub(update.changes.len() as u64);
        let Some(version) = peer.version.filter(|version| (base..update.version).contains(version)) else {
            return;
        };
        for change in update.changes.into_iter().skip((version - base) as usize) {
            if change.is_added {
                peer.items.insert(Arc::clone(&change.item));
            } else {
                peer.items.remove(&change.item);
            }
            self.unapplied.push_back((NodeId(update.from.node), change));
        }
        peer.version = Some(update.version);
    }

    fn record(&mut self, change: Change) {
        let (Usage { queues, bindings, encoded_bytes, bytes }, item_bytes) =
            (&mut self.usage, change.item.bytes());
        let count = if change.item.as_binding().is_some() { bindings } else { queues };
        (*count, *encoded_bytes, *bytes) = if change.is_added {
            (*count + 1, *encoded_bytes + item_bytes, *bytes + change.item.memory_bytes())
        } else {
            (*count - 1, *encoded_bytes - item_bytes, *bytes - change.item.memory_bytes())
        };
        assert_eq!(self.usage.queues + self.usage.bindings, self.own.len(), "each change is recorded once");
        self.version += 1;
        for peer in self.peers.values_mut() {
            if peer.pending_bytes + item_bytes > TEMPORARY_UPDATE_BYTES_MAX {
                // The peer will notice the gap, and fetch the table.
                (peer.pending, peer.pending_bytes) = (VecDeque::new(), 0);
            }
            peer.pending.push_back(change.clone());
            assert!(
                peer.acknowledged + peer.pending.len() as u64 <= self.version,
                "only unconfirmed changes are pending"
            );
            peer.pending_bytes += item_bytes;
        }
        self.unapplied.push_back((NodeId(self.local.node), change));
    }

    fn items_of(&self, queue: QueueId) -> impl Iterator<Item = &Arc<Item>> {
        self.own.range::<Item, _>(Item::lower_bound(queue)..).take_while(move |item| item.queue == queue)
    }

    fn peer(&self, process: Process) -> Option<&Peer> {
        self.peers.get(&NodeId(process.node)).filter(|peer| peer.incarnation == process.incarnation)
    }

    fn update_for(&self, peer: &Peer) -> Update {
        Update { from: self.local, version: self.version, changes: peer.pending.iter().cloned().collect() }
    }
}

impl Peer {
    fn is_current(&self) -> bool {
        self.version >= Some(self.announced)
    }
}

fn live_peer(peers: &mut BTreeMap<NodeId, Peer>, process: Process) -> Option<&mut Peer> {
    peers.get_mut(&NodeId(process.node)).filter(|peer| peer.incarnation == process.incarnation)
}

/// Returns the changes that turn `old` into `new`.
fn difference<'a>(
    old: &'a BTreeSet<Arc<Item>>,
    new: &'a BTreeSet<Arc<Item>>,
) -> impl Iterator<Item = Change> + 'a {
    let change = |is_added| move |item: &Arc<Item>| Change { item: Arc::clone(item), is_added };
    let removed = old.iter().rev().filter(|item| !new.contains(*item));
    removed.map(change(false)).chain(new.difference(old).map(change(true)))
}
