//! Sends messages between coordinators exactly once and in order, as a transactional outbox.
//!
//! A relay is committed atomically with the change that caused it, and is retried until its receivers have committed
//! its effects. To detect duplicates, each receiver stores the number up to which it has applied each sender's
//! relays.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_ledger::{Budget, Ledger, Tally};

use super::State;
use super::records::Record;
use crate::limits::BATCH_BYTES;
use crate::protocol::{ChannelId, Relay};

/// An upper bound on the number of relays that a coordinator creates in a millisecond.
const RELAYS_PER_MS: u64 = 1 << 16;

#[derive(Default)]
pub(super) struct Relays {
    /// The outgoing relays by their numbers, which increase but may have gaps.
    pub(super) pending: BTreeMap<u64, (Relay, Tally)>,
    pub(super) bytes: usize,
    /// The number of the next outgoing relay.
    pub(super) end: u64,
    /// One past the number of the last outgoing relay that may carry a will.
    pub(super) wills_end: u64,
    /// For each source partition, one past the number of the last relay that was applied.
    pub(super) accepted: BTreeMap<i32, u64>,
}

impl Relays {
    /// Returns the number of the oldest pending relay, or else of the next one.
    pub(super) fn start(&self) -> u64 {
        self.pending.keys().next().copied().unwrap_or(self.end)
    }

    pub(super) fn insert(&mut self, number: u64, relay: &Relay, ledger: &Ledger) {
        let memory = ledger.namespace_owner(relay.vhost()).tally(Budget::MqttRelays, relay.bytes());
        if self.pending.insert(number, (relay.clone(), memory)).is_none() {
            self.bytes += relay.bytes();
        }
        self.end = self.end.max(number + 1);
    }

    pub(super) fn remove_below(&mut self, end: u64) {
        self.bytes -=
            self.pending.extract_if(..end, |_, _| true).map(|(_, (_, memory))| memory.bytes()).sum::<usize>();
        self.end = self.end.max(end);
        assert!(self.start() <= self.end, "relay numbers are not reused");
    }

    /// Advances the next relay number past any that could have been used by `now_ms`. After a restore from a backup,
    /// a receiver's log can be more recent than the sender's, and the receiver would discard reused numbers as
    /// duplicates.
    pub(super) fn skip_numbers(&mut self, now_ms: i64) {
        self.end = self.end.max(now_ms.unsigned_abs() * RELAYS_PER_MS);
    }
}

impl State {
    pub(crate) fn has_relays(&self) -> bool {
        !self.relays.pending.is_empty()
    }

    /// Returns the oldest pending relays, up to the size of a batch.
    pub(crate) fn next_relays(&self) -> Vec<(u64, Relay)> {
        let (mut relays, mut bytes) = (Vec::new(), 0);
        for (number, (relay, _)) in &self.relays.pending {
            relays.push((*number, relay.clone()));
            bytes += relay.bytes();
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        relays
    }

    /// Removes the relays up to and including `last`, which all their receivers have committed.
    pub(crate) fn finish_relays(&mut self, last: u64) {
        self.record_deferred(Record::RelaysCommitted(last + 1));
    }

    /// Returns whether the relays that a gateway's commands have caused are finished.
    pub(crate) fn has_relayed_for(&self, gateway: ChannelId) -> bool {
        self.gateways.get(&gateway).is_none_or(|gateway| gateway.relay_end <= self.relays.start())
    }

    /// Applies relays from the partition `source`, skipping duplicates. Returns `false` if the step's work budget
    /// runs out first.
    pub(crate) fn accept(&mut self, source: i32, relays: &[(u64, Relay)]) -> bool {
        let mut end = self.relays.accepted.get(&source).copied().unwrap_or(0);
        let mut new = relays[relays.partition_point(|(number, _)| *number < end)..].iter();
        while !self.is_step_over()
            && let Some((number, relay)) = new.next()
        {
            match relay {
                Relay::Publish(publication) => self.route(publication),
                Relay::Member(group, member, status) => {
                    self.record(Record::Member(Arc::clone(group), *member, *status));
                }
                Relay::Assign(group, member, publication) => {
                    self.deliver_assigned(group, *member, publication);
                }
                Relay::Return(group, publication) => self.assign(group, publication),
            }
            end = number + 1;
            self.step.work += 1;
        }
        self.record(Record::RelaysApplied(source, end));
        new.len() == 0
    }

    pub(super) fn relay(&mut self, relay: Relay) {
        self.record(Record::Relay(self.relays.end, relay));
    }
}
