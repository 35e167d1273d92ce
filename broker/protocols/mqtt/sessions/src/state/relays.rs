//! Sends messages between coordinators exactly once and in order, as a transactional outbox.
//!
//! A relay is committed atomically with the change that caused it, and is retried until its receivers have committed
//! its effects. To detect duplicates, each receiver stores the number up to which it has applied each sender's
//! relays.
//!
//! The relays for one receiver form a *lane*. Lanes advance independently, so a receiver without a leader delays only
//! its own relays.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_ledger::{Budget, Ledger, Tally};

use super::State;
use super::broadcasts::RelayedBroadcasts;
use super::records::Record;
use crate::Publication;
use crate::filter::KeyChanges;
use crate::limits::{BATCH_BYTES, LANE_CONGESTED_BYTES, LANE_STALLED_TICKS};
use crate::protocol::{Assigns, PartitionSet, Relay};
use crate::routes::RouteKey;

/// An upper bound on the number of relays or revocations that a coordinator creates in a millisecond.
const NUMBERS_PER_MS: u64 = 1 << 16;

#[derive(Default)]
pub(super) struct Relays {
    /// The outgoing relays by their numbers, which increase but may have gaps.
    pub(super) pending: BTreeMap<u64, PendingRelay>,
    /// The lanes that have relays, by their receiver.
    lanes: BTreeMap<i32, Lane>,
    /// The lanes that have made no progress for [`LANE_STALLED_TICKS`].
    pub(super) stalled: PartitionSet,
    /// The lanes that hold a [`Relay::Join`]. Each has a route key.
    pub(super) joining: PartitionSet,
    pub(super) changes: KeyChanges,
    pub(super) bytes: usize,
    /// The number of the next outgoing relay.
    pub(super) end: u64,
    /// For each source partition, one past the number of the last relay that was applied.
    pub(super) accepted: BTreeMap<i32, u64>,
    pub(super) broadcasts: RelayedBroadcasts,
}

pub(super) struct PendingRelay {
    pub(super) relay: Relay,
    /// The receivers that have yet to commit the relay.
    pub(super) remaining: PartitionSet,
    memory: Tally,
}

#[derive(Default)]
struct Lane {
    numbers: BTreeSet<u64>,
    bytes: usize,
    idle_ticks: u32,
    /// One past the number of the last [`Relay::Join`].
    joins_end: u64,
}

impl Relays {
    /// Returns the number of the oldest pending relay, or else of the next one.
    pub(super) fn start(&self) -> u64 {
        self.pending.keys().next().copied().unwrap_or(self.end)
    }

    /// Adds a relay, unless a snapshot repeats one that is pending.
    pub(super) fn insert(&mut self, number: u64, relay: &Relay, targets: PartitionSet, ledger: &Ledger) {
        self.end = self.end.max(number + 1);
        if self.pending.contains_key(&number) {
            return;
        }
        let memory = ledger.namespace_owner(relay.vhost()).tally(Budget::MqttRelays, relay.bytes());
        self.bytes += memory.bytes();
        for target in targets.iter() {
            let lane = self.lanes.entry(target).or_default();
            lane.numbers.insert(number);
            lane.bytes += memory.bytes();
            if matches!(relay, Relay::Join(..)) {
                lane.joins_end = lane.joins_end.max(number + 1);
                if !self.joining.contains(target) {
                    self.joining.insert(target);
                    self.changes.record(RouteKey::unannounced_to(target), true);
                }
            }
        }
        self.pending.insert(number, PendingRelay { relay: relay.clone(), remaining: targets, memory });
    }

    /// Removes the relays before `end` from one lane, and frees those that are in no other.
    pub(super) fn advance(&mut self, target: i32, end: u64) {
        let Some(lane) = self.lanes.get_mut(&target) else { return };
        for number in lane.numbers.extract_if(..end, |_| true) {
            let Some(pending) = self.pending.get_mut(&number) else {
                unreachable!("a lane has only pending relays")
            };
            lane.bytes -= pending.memory.bytes();
            lane.idle_ticks = 0;
            self.stalled.remove(target);
            pending.remaining.remove(target);
            if pending.remaining.is_empty() {
                self.bytes -= pending.memory.bytes();
                self.pending.remove(&number);
            }
        }
        if self.joining.contains(target) && lane.joins_end <= end {
            self.joining.remove(target);
            self.changes.record(RouteKey::unannounced_to(target), false);
        }
        if lane.numbers.is_empty() {
            self.lanes.remove(&target);
        }
    }

    pub(super) fn remove_below(&mut self, end: u64) {
        for target in self.busy().iter() {
            self.advance(target, end);
        }
        self.end = self.end.max(end);
        assert!(self.start() <= self.end, "relay numbers are not reused");
    }

    pub(super) fn tick(&mut self) {
        for (target, lane) in &mut self.lanes {
            lane.idle_ticks += 1;
            if lane.idle_ticks >= LANE_STALLED_TICKS {
                self.stalled.insert(*target);
            }
        }
    }

    /// Returns the lanes of the relays from `start` on.
    pub(super) fn lanes_since(&self, start: u64) -> PartitionSet {
        self.pending.range(start..).flat_map(|(_, pending)| pending.remaining.iter()).collect()
    }

    /// Returns the longest lane of the relays from `start` on, if it is congested.
    pub(super) fn congested_since(&self, start: u64) -> Option<i32> {
        let targets = self.lanes_since(start).iter();
        let (bytes, target) = targets.map(|target| (self.lanes[&target].bytes, target)).max()?;
        (bytes >= LANE_CONGESTED_BYTES).then_some(target)
    }

    pub(super) fn lane_bytes(&self, target: i32) -> usize {
        self.lanes.get(&target).map_or(0, |lane| lane.bytes)
    }

    fn busy(&self) -> PartitionSet {
        self.lanes.keys().copied().collect()
    }
}

impl State {
    /// Returns the partitions for which relays are pending.
    pub(crate) fn busy_lanes(&self) -> PartitionSet {
        self.relays.busy()
    }

    /// Returns whether none of these lanes is full.
    pub(crate) fn has_relay_room(&self, targets: PartitionSet) -> bool {
        !self.full_lanes().intersects(targets)
    }

    /// Returns whether commands must wait for a full lane that is making progress. Incoming relays must not, because
    /// two coordinators would wait for each other.
    pub(crate) fn waits_for_relays(&self) -> bool {
        !(self.full_lanes() - self.relays.stalled).is_empty()
    }

    /// Returns whether the relays that cannot be rejected, such as those that other relays cause, have filled the
    /// budget twice over. Their sources must then stop.
    pub(super) fn are_relays_overdrawn(&self) -> bool {
        self.relays.bytes / 2 >= self.budgets.relays
    }

    /// Returns the lanes that hold at least as much memory as is free. Stalled lanes thus leave room for the others.
    pub(super) fn full_lanes(&self) -> PartitionSet {
        let free_bytes = self.budgets.relays.saturating_sub(self.relays.bytes);
        if self.relays.bytes < free_bytes {
            return PartitionSet::EMPTY;
        }
        self.relays
            .lanes
            .iter()
            .filter(|(_, lane)| lane.bytes >= free_bytes)
            .map(|(target, _)| *target)
            .collect()
    }

    /// Returns a number above any that this partition can have used for a relay or a revocation. After a restore from a
    /// backup, a receiver's log can be more recent than the sender's, and the receiver would reject reused numbers.
    pub(super) fn first_unused_number(&self) -> u64 {
        self.step.now_ms.unsigned_abs() * NUMBERS_PER_MS
    }

    /// Returns the number of the next relay.
    pub(crate) fn relay_end(&self) -> u64 {
        self.relays.end
    }

    /// Returns whether a partition has committed its relays before `end`.
    pub(crate) fn has_relayed_to(&self, target: i32, end: u64) -> bool {
        self.relays.lanes.get(&target).and_then(|lane| lane.numbers.first()).is_none_or(|first| *first >= end)
    }

    /// Returns whether all lanes that are not stalled have announced the members that joined before the relay `end`.
    pub(crate) fn has_announced(&self, end: u64) -> bool {
        (self.relays.joining - self.relays.stalled).iter().all(|target| self.has_relayed_to(target, end))
    }

    /// Returns the oldest relays of a lane, up to the size of a batch.
    pub(crate) fn next_relays(&self, target: i32) -> Vec<(u64, Relay)> {
        let (mut relays, mut bytes) = (Vec::new(), 0);
        for number in self.relays.lanes.get(&target).into_iter().flat_map(|lane| &lane.numbers) {
            let relay = &self.relays.pending[number].relay;
            relays.push((*number, relay.clone()));
            bytes += relay.bytes();
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        relays
    }

    /// Removes the relays of a lane up to and including `last`, which its receiver has committed.
    pub(crate) fn finish_relays(&mut self, target: i32, last: u64) {
        self.record_deferred(Record::LaneCommitted(target, last + 1));
        // A retired session may be waiting for the lane. Any further ones continue on the next tick.
        if let Some(&id) = self.backlog.retired.first() {
            self.send_queued(id);
        }
    }

    /// Returns the relays from the partition `source` that are not duplicates.
    pub(super) fn unapplied<'a>(&self, source: i32, relays: &'a [(u64, Relay)]) -> &'a [(u64, Relay)] {
        let end = self.relays.accepted.get(&source).copied().unwrap_or(0);
        &relays[relays.partition_point(|(number, _)| *number < end)..]
    }

    /// Applies relays from the partition `source`, skipping duplicates. Returns `false` if the step's work budget
    /// runs out first, or if a broadcast must wait for memory.
    pub(crate) fn accept(&mut self, source: i32, relays: &[(u64, Relay)]) -> bool {
        let mut end = self.relays.accepted.get(&source).copied().unwrap_or(0);
        let mut new = self.unapplied(source, relays).iter().peekable();
        while !self.is_step_over()
            && let Some((number, relay)) = new.next_if(|(_, relay)| !self.holds_back(relay))
        {
            match relay {
                Relay::Publish(publication, stamp) => {
                    let assigns = if source == self.partition { Assigns::All } else { Assigns::None };
                    self.on_behalf_of(stamp, |state| state.route(publication, assigns));
                }
                Relay::Offer(offer, publication) => self.take_offer(offer, publication),
                Relay::Member(group, member, status) | Relay::Join(group, member, status) => {
                    self.record(Record::Member(Arc::clone(group), *member, *status));
                }
                Relay::Assign(group, assignment, publication) => {
                    self.deliver_assigned(source, group, assignment, publication);
                }
                Relay::Return(group, publication) => self.reassign(group, PartitionSet::EMPTY, publication),
                Relay::Overflow(group, full, publication) => self.divert(group, full, publication),
            }
            end = number + 1;
            self.step.work += 1;
        }
        self.record(Record::RelaysApplied(source, end));
        new.len() == 0
    }

    /// Adds a relay for `targets`, unless there are none.
    pub(super) fn relay_to(&mut self, targets: PartitionSet, relay: Relay) {
        if !targets.is_empty() {
            self.record(Record::Relay(self.relays.end, targets, Box::new(relay)));
        }
    }

    /// Relays a publication of a client of this coordinator to the subscribers in `targets`.
    pub(super) fn relay_publication(
        &mut self,
        publication: Arc<Publication>,
        client: u64,
        targets: PartitionSet,
    ) {
        self.relay_to(targets, Relay::Publish(publication, Arc::new(self.stamp(client))));
    }
}
