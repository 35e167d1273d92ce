//! Records what the producers, the consumers and the operator have done and observed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use reactor::Instant;
use wire::kafka::record::Record;

use super::owners::{OwnerId, Owners};
use super::plan::Plan;

/// Everything that the checks need.
#[derive(Default)]
pub(super) struct History {
    /// Every record that a producer has created, indexed by the number in its value.
    pub(super) messages: Vec<Message>,
    /// The records that must be consumed: those that were acknowledged to their producer or, if the topic
    /// allows unclean elections, those that it has at the end.
    pub(super) stored: BTreeSet<RecordId>,
    pub(super) groups: Vec<GroupHistory>,
    /// For each partition, every log start offset with the time at which it was first seen.
    pub(super) log_starts: BTreeMap<i32, BTreeMap<i64, Instant>>,
    pub(super) owners: Owners,
    /// The last description of a group's queues, for failure messages.
    pub(super) last_description: String,
    /// Whether the queues have drained, so that the consumers can leave.
    pub(super) is_finished: bool,
}

/// A record at its position in the topic. After an unclean election, an offset can have had several records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RecordId {
    pub(super) partition: i32,
    pub(super) offset: i64,
    /// The index in [`History::messages`].
    pub(super) number: usize,
}

/// A record as its producer knows it.
pub(super) struct Message {
    pub(super) key: Option<u8>,
    pub(super) created: Instant,
    pub(super) timestamp_ms: i64,
    /// Whether its transaction committed, or `None` if that is unknown. `true` outside transactions.
    pub(super) is_committed: Option<bool>,
}

/// The history of one share group.
#[derive(Default)]
pub(super) struct GroupHistory {
    /// A new generation begins when the group is reset or deleted.
    pub(super) generations: Vec<Generation>,
    /// The resets that were retried. Each may have succeeded on some partitions, whose records then start again.
    pub(super) failed_resets: usize,
    pub(super) dead_letters: Vec<DeadLetter>,
    /// The number of member IDs that have been used.
    pub(super) members: u32,
    /// Whether the consumers must leave the group and wait.
    pub(super) is_suspended: bool,
    pub(super) active_consumers: u32,
}

/// The deliveries between two resets of a group.
#[derive(Default)]
pub(super) struct Generation {
    /// Where the generation starts in each partition. The first generation has no entries.
    pub(super) starts: BTreeMap<i32, Start>,
    pub(super) deliveries: Vec<Delivery>,
}

/// Where a generation starts in one partition.
#[derive(Clone, Copy, Default)]
pub(super) struct Start {
    /// No record below this offset may be delivered.
    pub(super) offset_min: i64,
    /// Every record from this offset on must be delivered.
    pub(super) offset_max: i64,
    /// Earlier owners may still have the state of the previous generation.
    pub(super) owner: OwnerId,
}

/// A request, with bounds on the owner that served it.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) sent: Instant,
    /// When the response arrived or the client gave up.
    pub(super) received: Instant,
    pub(super) owners: RangeInclusive<OwnerId>,
}

/// One delivery of a record to a consumer.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) record: RecordId,
    pub(super) count: i16,
    pub(super) call: Call,
    /// The last time at which the share session that received the record is known to have existed.
    pub(super) session_alive_at: Instant,
    pub(super) acknowledgements: Vec<Acknowledgement>,
}

/// An acknowledgement that the broker has not refused, and that may therefore have taken effect.
#[derive(Debug)]
pub(super) struct Acknowledgement {
    pub(super) outcome: Outcome,
    pub(super) call: Call,
    pub(super) is_confirmed: bool,
}

/// The acknowledgement types of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Accept = 1,
    Release = 2,
    Reject = 3,
    Renew = 4,
}

/// A record of the dead-letter topic.
#[derive(Debug)]
pub(super) struct DeadLetter {
    pub(super) record: RecordId,
    pub(super) reason: DeadReason,
    pub(super) delivery_count: i16,
    pub(super) timestamp_ms: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DeadReason {
    Rejected,
    DeliveryLimit,
    Expired,
}

impl History {
    pub(super) fn new(plan: &Plan) -> Self {
        let group = |_| GroupHistory { generations: vec![Generation::default()], ..GroupHistory::default() };
        Self { groups: plan.groups.iter().map(group).collect(), ..Self::default() }
    }
}

impl GroupHistory {
    /// Returns the deliveries of the current generation.
    pub(super) fn deliveries(&mut self) -> &mut Vec<Delivery> {
        &mut self.generations.last_mut().unwrap().deliveries
    }
}

impl Generation {
    pub(super) fn start(&self, partition: i32) -> Start {
        self.starts.get(&partition).copied().unwrap_or_default()
    }

    /// Returns the deliveries that were certainly made from this generation's queues.
    pub(super) fn current_deliveries(&self) -> impl Iterator<Item = &Delivery> {
        let is_current =
            |each: &&Delivery| *each.call.owners.start() >= self.start(each.record.partition).owner;
        self.deliveries.iter().filter(is_current)
    }
}

impl Call {
    /// Returns the owner that served the call, if that is certain.
    pub(super) fn owner(&self) -> Option<OwnerId> {
        Some(*self.owners.start()).filter(|first| first == self.owners.end())
    }

    /// Returns whether this call was certainly served by a later owner than `other`, or later by the same one.
    pub(super) fn follows(&self, other: &Call) -> bool {
        (self.owners.start(), self.sent) >= (other.owners.end(), other.received)
    }
}

impl Outcome {
    /// Returns whether the outcome ends the deliveries of a record.
    pub(super) fn is_final(self) -> bool {
        matches!(self, Self::Accept | Self::Reject)
    }
}

/// Returns the number at the start of a record's value.
pub(super) fn number_of(record: &Record) -> Option<usize> {
    Some(u32::from_be_bytes(*record.value.as_ref()?.first_chunk()?) as usize)
}
