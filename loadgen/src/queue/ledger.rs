//! Checks a share group's guarantees against what its consumers observe. This module performs no I/O.
//!
//! The checks must not fail for behavior that at-least-once delivery allows:
//!
//! - An acknowledgement whose response was lost may have taken effect, so its record need not be redelivered.
//! - A response can be overtaken by the confirmation of a later delivery of the same record. A delivery
//!   therefore counts as a violation only if it was requested after the confirmation, or has a higher delivery count
//!   than the confirmed one.
//! - A deposed leader delivers records until it learns of its successor. Such deliveries are recognized by their
//!   leader epoch, and counted separately.

use reactor::Instant;

use crate::send_stats::RecordRanges;

/// The group settings that the checks depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) delivery_limit: u16,
    /// Whether a record that is not accepted must have a dead letter.
    pub(crate) has_dead_letter_topic: bool,
}

/// An acknowledgement type, with its value in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AcknowledgeType {
    Gap = 0,
    Accept = 1,
    Release = 2,
    Reject = 3,
}

/// The result of an acknowledgement, as far as its consumer knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AcknowledgeResult {
    Confirmed,
    /// The broker did not apply it.
    Refused,
    /// The broker may have applied it.
    Unknown,
}

/// One delivery of a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delivery {
    pub(super) partition: i32,
    /// The record's number within its partition.
    pub(super) number: u64,
    /// The delivery count that the broker reported.
    pub(super) count: u16,
}

/// A request and its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrip {
    pub(super) sent: Instant,
    pub(super) received: Instant,
    /// The leader epoch of the broker, according to the client's metadata when it sent the request.
    pub(super) leader_epoch: i32,
}

/// The verification counts of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// Records whose acceptance was confirmed.
    pub(crate) accepted: u64,
    /// Records whose acceptance was sent but has an unknown result.
    pub(crate) accepted_unconfirmed: u64,
    /// Records that have a dead letter.
    pub(crate) dead_letters: u64,
    /// Records that were rejected or reached the delivery limit in a group without a dead-letter topic.
    pub(crate) discarded: u64,
    /// Deliveries of records that had been delivered before.
    pub(crate) redeliveries: u64,
    /// Deliveries by a deposed leader of records that were finished under its successor.
    pub(crate) stale_deliveries: u64,
    /// Produced records that were not accepted, dead-lettered or discarded.
    pub(crate) lost: u64,
    /// Deliveries of records whose acceptance or rejection had been confirmed.
    pub(crate) returned: u64,
    /// Dead letters of records that already had one.
    pub(crate) duplicate_dead_letters: u64,
    /// Deliveries whose count exceeded the limit.
    pub(crate) over_delivery_limit: u64,
    /// Deliveries before the previous record with the same key was finished, or after the next was delivered.
    pub(crate) out_of_order: u64,
}

impl Findings {
    /// Describes each guarantee that was broken.
    pub(crate) fn faults(&self) -> Vec<String> {
        let checks = [
            (self.lost, "records were neither accepted nor dead-lettered"),
            (self.returned, "records were delivered after their acknowledgement was confirmed"),
            (self.duplicate_dead_letters, "dead letters are duplicates"),
            (self.over_delivery_limit, "deliveries exceeded the limit (see --delivery-limit)"),
            (self.out_of_order, "deliveries broke the order of their key"),
        ];
        checks
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, fault)| format!("{count} {fault}"))
            .collect()
    }
}

/// The history of every record of a run.
#[derive(Debug)]
pub(crate) struct Ledger {
    rules: Rules,
    /// The entries by partition and record number.
    partitions: Vec<Vec<Entry>>,
    /// The partition and number of each record that seemed unfinished when the next one with its key was
    /// delivered. It may have reached the delivery limit unobserved, in which case it gets a dead letter.
    overtaken: Vec<(i32, u64)>,
    finished: u64,
    held: u64,
    /// The counts of events. The counts of records are computed at the end.
    findings: Findings,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    progress: Progress,
    is_held: bool,
    has_dead_letter: bool,
    proof: Option<Proof>,
}

/// The most advanced state of a record that any consumer has observed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    #[default]
    Undelivered,
    Delivered,
    /// The broker may finish the record at any time, because it was accepted, rejected or delivered at the limit.
    Finishing,
    /// The record was rejected, or failed its last delivery.
    GivenUp,
    AcceptedUnconfirmed,
    Accepted,
}

/// The first response that showed that the broker had finished a record.
#[derive(Clone, Copy, Debug)]
struct Proof {
    received: Instant,
    leader_epoch: i32,
    /// The highest delivery count that the record can have had.
    count_max: u16,
    /// Whether the response confirmed an acknowledgement. Otherwise it delivered the key's next record.
    is_confirmation: bool,
}

impl Ledger {
    pub(crate) fn new(rules: Rules, partitions: usize) -> Self {
        Self {
            rules,
            partitions: vec![Vec::new(); partitions],
            overtaken: Vec::new(),
            finished: 0,
            held: 0,
            findings: Findings::default(),
        }
    }

    pub(super) fn partition_count(&self) -> usize {
        self.partitions.len()
    }

    /// Checks a delivery, and returns whether it is the record's first. `previous` is the number of the record
    /// that must be finished before it.
    pub(super) fn on_delivered(
        &mut self,
        delivery: Delivery,
        previous: Option<u64>,
        trip: RoundTrip,
    ) -> bool {
        let Delivery { partition, number, count } = delivery;
        let progress =
            if count >= self.rules.delivery_limit { Progress::Finishing } else { Progress::Delivered };
        let before = self.update(partition, number, |entry| {
            entry.progress = entry.progress.max(progress);
            entry.is_held = false;
        });
        match before.proof {
            Some(proof) if trip.leader_epoch < proof.leader_epoch => self.findings.stale_deliveries += 1,
            Some(proof) if trip.sent <= proof.received && count <= proof.count_max => {}
            Some(proof) if proof.is_confirmation => self.findings.returned += 1,
            Some(_) => self.findings.out_of_order += 1,
            None => {}
        }
        if let Some(previous) = previous {
            let proof = Proof::new(trip, u16::MAX, false);
            let earlier = self.update(partition, previous, |entry| entry.proof = entry.proof.or(Some(proof)));
            if earlier.progress < Progress::Finishing && earlier.proof.is_none() {
                self.overtaken.push((partition, previous));
            }
        }
        let is_first = before.progress == Progress::Undelivered;
        self.findings.redeliveries += u64::from(!is_first);
        self.findings.over_delivery_limit += u64::from(count > self.rules.delivery_limit);
        is_first
    }

    /// Notes that a consumer holds a record on purpose, until it acknowledges it or the record is redelivered.
    pub(super) fn on_held(&mut self, delivery: Delivery) {
        self.update(delivery.partition, delivery.number, |entry| entry.is_held = true);
    }

    /// Ends the holding of a record. Returns `false` if a redelivery has already ended it.
    pub(super) fn end_hold(&mut self, delivery: Delivery) -> bool {
        self.update(delivery.partition, delivery.number, |entry| entry.is_held = false).is_held
    }

    /// Notes that an acknowledgement is about to be sent.
    pub(super) fn on_acknowledging(&mut self, delivery: Delivery, kind: AcknowledgeType) {
        if kind != AcknowledgeType::Release {
            self.update(delivery.partition, delivery.number, |entry| {
                entry.progress = entry.progress.max(Progress::Finishing);
            });
        }
    }

    /// Notes the result of an acknowledgement.
    pub(super) fn on_acknowledged(
        &mut self,
        delivery: Delivery,
        kind: AcknowledgeType,
        result: AcknowledgeResult,
        trip: RoundTrip,
    ) {
        let progress = match (kind, result) {
            (AcknowledgeType::Accept, AcknowledgeResult::Confirmed) => Progress::Accepted,
            (AcknowledgeType::Accept, AcknowledgeResult::Unknown) => Progress::AcceptedUnconfirmed,
            (AcknowledgeType::Reject, AcknowledgeResult::Confirmed | AcknowledgeResult::Unknown) => {
                Progress::GivenUp
            }
            _ if delivery.count >= self.rules.delivery_limit => Progress::GivenUp,
            _ => return,
        };
        let is_proof = result == AcknowledgeResult::Confirmed && kind != AcknowledgeType::Release;
        self.update(delivery.partition, delivery.number, |entry| {
            entry.progress = entry.progress.max(progress);
            if is_proof && !entry.proof.is_some_and(|proof| proof.is_confirmation) {
                entry.proof = Some(Proof::new(trip, delivery.count, true));
            }
        });
    }

    /// Checks a record of the dead-letter topic.
    pub(super) fn on_dead_letter(&mut self, partition: i32, number: u64) {
        let before = self.update(partition, number, |entry| entry.has_dead_letter = true);
        self.findings.duplicate_dead_letters += u64::from(before.has_dead_letter);
    }

    /// Returns the number of records that were accepted, dead-lettered or discarded.
    pub(crate) fn finished(&self) -> u64 {
        self.finished
    }

    /// Returns the number of unfinished records that consumers hold on purpose.
    pub(crate) fn held(&self) -> u64 {
        self.held
    }

    /// Returns the counts so far. Every unfinished record in `produced` counts as lost.
    pub(crate) fn findings(&self, produced: &RecordRanges) -> Findings {
        let mut findings = self.findings;
        for entry in self.partitions.iter().flatten() {
            match entry.progress {
                Progress::Accepted => findings.accepted += 1,
                _ if entry.has_dead_letter => {}
                Progress::AcceptedUnconfirmed => findings.accepted_unconfirmed += 1,
                Progress::GivenUp if !self.rules.has_dead_letter_topic => findings.discarded += 1,
                _ => {}
            }
            findings.dead_letters += u64::from(entry.has_dead_letter);
        }
        let entry = |partition: i32, number: u64| {
            self.partitions[partition as usize].get(number as usize).copied().unwrap_or_default()
        };
        for (partition, ranges) in produced {
            let numbers = ranges.iter().cloned().flatten();
            findings.lost +=
                numbers.filter(|number| !entry(*partition, *number).is_finished(self.rules)).count() as u64;
        }
        let overtaken = self.overtaken.iter().map(|(partition, number)| entry(*partition, *number));
        findings.out_of_order += overtaken.filter(|entry| !entry.has_dead_letter).count() as u64;
        findings
    }

    /// Changes the entry of a record, and returns its previous value.
    fn update(&mut self, partition: i32, number: u64, change: impl FnOnce(&mut Entry)) -> Entry {
        let (entries, index, rules) = (&mut self.partitions[partition as usize], number as usize, self.rules);
        if index >= entries.len() {
            entries.resize(index + 1, Entry::default());
        }
        let (before, entry) = (entries[index], &mut entries[index]);
        change(entry);
        entry.is_held &= !entry.is_finished(rules);
        self.finished += u64::from(entry.is_finished(rules) && !before.is_finished(rules));
        self.held = self.held + u64::from(entry.is_held) - u64::from(before.is_held);
        before
    }
}

impl Entry {
    fn is_finished(&self, rules: Rules) -> bool {
        let needed =
            if rules.has_dead_letter_topic { Progress::AcceptedUnconfirmed } else { Progress::GivenUp };
        self.has_dead_letter || self.progress >= needed
    }
}

impl Proof {
    fn new(trip: RoundTrip, count_max: u16, is_confirmation: bool) -> Self {
        Self { received: trip.received, leader_epoch: trip.leader_epoch, count_max, is_confirmation }
    }
}

#[cfg(test)]
mod tests;
