//! Keeps the copies of published wills until their destinations have stored them, in one *lane* for each destination.

use std::collections::{BTreeMap, BTreeSet};

use broker_ledger::{Budget, Tally};

use super::State;
use super::records::{Destination, Record, WillCopy};
use crate::limits::{ITEM_BYTES, WAITING_WILLS_MAX, WILL_ROUND_BYTES_MAX, WILLS_PER_ROUND};
use crate::protocol::WillTopic;

#[derive(Default)]
pub(crate) struct WillCopies {
    by_number: BTreeMap<u64, (WillCopy, Tally)>,
    /// The hash of the client and the number of each copy.
    by_client: BTreeSet<(u64, u64)>,
    lanes: BTreeMap<Destination, Lane>,
    /// The lanes that have no task yet. The caller serves each until [`Self::next_round`] ends it.
    pub(crate) unstarted: Vec<Destination>,
    /// The number of writes of the coordinator that include all removals so far.
    pub(crate) removed_by_write: u64,
    next_number: u64,
}

#[derive(Default)]
struct Lane {
    numbers: BTreeSet<u64>,
    /// The number at which the next round starts, so that a rejected copy does not hold up other clients.
    from: u64,
    /// Whether the destination has failed or has been slow since the lane was last empty.
    is_stalled: bool,
}

impl WillCopies {
    pub(super) fn count(&self) -> usize {
        self.by_number.len()
    }

    /// Returns the distinct topics of a client's copies.
    pub(crate) fn topics_of(&self, client: u64) -> Vec<WillTopic> {
        let topics = self.of_client(client).map(|(_, copy)| WillTopic {
            topic: copy.publication.topic.clone(),
            is_for_queue: matches!(copy.destination, Destination::Queue(_)),
        });
        topics.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns whether a client has a copy for a destination that is not stalled.
    pub(crate) fn is_in_transit(&self, client: u64, destination: &Destination) -> bool {
        self.lanes.get(destination).is_some_and(|lane| !lane.is_stalled)
            && self.of_client(client).any(|(_, copy)| copy.destination == *destination)
    }

    pub(crate) fn set_stalled(&mut self, destination: &Destination) {
        if let Some(lane) = self.lanes.get_mut(destination) {
            lane.is_stalled = true;
        }
    }

    /// Returns the next copies of a lane that are the oldest of their clients. Ends an empty lane, and returns `None`.
    pub(crate) fn next_round(&mut self, destination: &Destination) -> Option<Vec<(u64, WillCopy)>> {
        let Some(lane) = self.lanes.get(destination).filter(|lane| !lane.numbers.is_empty()) else {
            self.lanes.remove(destination);
            return None;
        };
        let (mut round, mut bytes, mut from) = (Vec::new(), 0, 0);
        for (index, &number) in lane.numbers.range(lane.from..).enumerate() {
            if index == WILLS_PER_ROUND || bytes >= WILL_ROUND_BYTES_MAX {
                from = number;
                break;
            }
            let (copy, _) = &self.by_number[&number];
            if self.like(copy).next() == Some(number) {
                bytes += copy.publication.bytes();
                round.push((number, copy.clone()));
            }
        }
        self.lanes.get_mut(destination)?.from = from;
        Some(round)
    }

    /// Returns whether the latest copy with the same client, topic and destination also has the same payload.
    pub(crate) fn ends_with(&self, copy: &WillCopy) -> bool {
        self.like(copy)
            .last()
            .is_some_and(|last| self.by_number[&last].0.publication.payload == copy.publication.payload)
    }

    /// Returns the numbers of the copies with the same client, topic and destination, oldest first.
    fn like(&self, copy: &WillCopy) -> impl Iterator<Item = u64> {
        self.of_client(copy.client_hash())
            .filter(|(_, it)| {
                it.destination == copy.destination && it.publication.topic == copy.publication.topic
            })
            .map(|(number, _)| number)
    }

    fn of_client(&self, client: u64) -> impl Iterator<Item = (u64, &WillCopy)> {
        let keys = self.by_client.range((client, 0)..=(client, u64::MAX));
        keys.map(|(_, number)| (*number, &self.by_number[number].0))
    }
}

impl State {
    /// Adds a copy. Returns whether it has replaced the client's previous copy for that destination, because a client
    /// that keeps reconnecting must not use up the memory for sessions.
    pub(crate) fn add_will_copy(&mut self, copy: WillCopy) -> bool {
        let owner = self.memory.owner(&copy.publication.origin.vhost, &copy.owner.name);
        let count_max =
            if self.memory.has_room(&owner, self.budgets.sessions / 2) { WAITING_WILLS_MAX } else { 1 };
        let earlier = self
            .will_copies
            .of_client(copy.client_hash())
            .filter(|(_, it)| it.destination == copy.destination);
        let replaced = earlier.skip(count_max - 1).last().map(|(number, _)| number);
        self.record(Record::WillCopy(self.will_copies.next_number, Some(Box::new(copy))));
        replaced.is_some_and(|number| self.remove_will_copy(number))
    }

    /// Removes a copy, and returns whether it existed.
    pub(crate) fn remove_will_copy(&mut self, number: u64) -> bool {
        let exists = self.will_copies.by_number.contains_key(&number);
        if exists {
            self.record(Record::WillCopy(number, None));
        }
        exists
    }

    pub(super) fn apply_will_copy(&mut self, number: u64, copy: Option<&WillCopy>) {
        let copies = &mut self.will_copies;
        if let Some((old, memory)) = copies.by_number.remove(&number) {
            self.memory.total -= memory.bytes();
            copies.by_client.remove(&(old.client_hash(), number));
            copies.lanes.entry(old.destination).and_modify(|lane| _ = lane.numbers.remove(&number));
        }
        let Some(copy) = copy else { return };
        let bytes = size_of::<WillCopy>() + 2 * ITEM_BYTES + copy.publication.bytes();
        self.memory.total += bytes;
        let owner = self.memory.owner(&copy.publication.origin.vhost, &copy.owner.name);
        copies.by_number.insert(number, (copy.clone(), owner.tally(Budget::MqttSessions, bytes)));
        copies.by_client.insert((copy.client_hash(), number));
        copies.next_number = copies.next_number.max(number + 1);
        if !copies.lanes.contains_key(&copy.destination) {
            copies.unstarted.push(copy.destination.clone());
        }
        copies.lanes.entry(copy.destination.clone()).or_default().numbers.insert(number);
    }

    /// Adds the first copy at or after `from` to a snapshot, and returns the number that follows it.
    pub(super) fn snapshot_will_copy(&mut self, from: u64) -> Option<u64> {
        let (&number, (copy, _)) = self.will_copies.by_number.range(from..).next()?;
        self.journal.push(Record::WillCopy(number, Some(Box::new(copy.clone()))));
        Some(number + 1)
    }
}
