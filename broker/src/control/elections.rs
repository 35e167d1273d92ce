//! The controller's part of elections: what replicas have answered, and whom it chooses. The rule is [`Election`].
//!
//! Answers are kept in memory, and for as long as they are repeated: so the next controller gets them too.

use std::collections::BTreeMap;

use reactor::Instant;
use reactor::planted::{Planted, planted};
use storage::types::{LeaderEpoch, LogId, Offset};

use crate::cluster::messages::Answered;
use crate::limits::{ANSWERED_AGAIN_AFTER, ELECTION_BY_HALF_WAITS, ELECTION_WAITS, PARTITIONS_A_CHANGE};
use crate::metadata::image::MetadataImage;
use crate::metadata::partition::Partition;
use crate::metadata::records::Record;
use crate::replication::election::{Answer, Elected, Election};
use crate::replication::leader::Synced;

/// An answer is forgotten when it was not repeated so many times.
const REPEATS_MISSED_MAX: u32 = 10;

/// See the module.
#[derive(Default)]
pub(super) struct Elections {
    answers: BTreeMap<LogId, Heard>,
    are_due: bool,
}

struct Heard {
    answered: Answered,
    first: Instant,
    last: Instant,
}

impl Elections {
    pub(super) fn hear(&mut self, answers: Vec<Answered>, image: &MetadataImage) {
        let now = reactor::now();
        for answered in answers {
            let heard =
                self.answers.entry(LogId(answered.log)).or_insert(Heard { answered, first: now, last: now });
            if heard.answered.closed_at <= answered.closed_at {
                let first = if heard.answered.closed_at == answered.closed_at { heard.first } else { now };
                *heard = Heard { answered, first, last: now };
            }
        }
        self.look(image);
    }

    /// Forgets what has had its time, and finds out whether a turn is needed.
    pub(super) fn look(&mut self, image: &MetadataImage) {
        self.answers.retain(|log, Heard { answered, last, .. }| {
            let is_open = |partition: &Partition| {
                partition.leader.is_none() && partition.closed_at == answered.closed_at
            };
            // Another node may have a newer image.
            let may_count = answered.closed_at > image.version()
                || planted(Planted::AnswerBeforeClosing)
                || image.partition_of(*log).is_some_and(|(_, each)| is_open(each));
            may_count && last.elapsed() < ANSWERED_AGAIN_AFTER * REPEATS_MISSED_MAX
        });
        let mut open = self.answers.keys().filter_map(|log| image.partition_of(*log));
        self.are_due = open.any(|(_, partition)| self.winner(image, partition).is_some());
    }

    pub(super) fn are_due(&self) -> bool {
        self.are_due
    }

    /// The records of those that can be decided.
    pub(super) fn decide(&mut self, image: &MetadataImage) -> Vec<Record> {
        let mut records = Vec::new();
        for (log, heard) in &self.answers {
            let Some((topic, partition)) = image.partition_of(*log) else { continue };
            // Once for each partition.
            let Some(Elected { start, .. }) =
                self.winner(image, partition).filter(|elected| elected.log == *log)
            else {
                continue;
            };
            let (topic, index) = (topic.id.0, partition.index);
            records.push(Record::Partition {
                topic,
                index,
                state: Box::new(Partition { leader: Some(*log), ..partition.clone() }.record()),
            });
            if heard.answered.has.is_some_and(|(_, own, _)| own < start.0) {
                records.push(Record::LogStart { topic, index, start: start.0 });
            }
            if records.len() >= PARTITIONS_A_CHANGE.count() {
                break;
            }
        }
        self.are_due = false;
        records
    }

    /// Answers of fenced nodes do not count: nobody would close what one of them leads.
    fn winner(&self, image: &MetadataImage, partition: &Partition) -> Option<Elected> {
        let mut election =
            Election::new(partition.in_sync().filter(|_| partition.leader.is_none())?, partition.closed_at);
        let (mut first, mut lacks_one, mut answers) = (reactor::now(), false, 0);
        for replica in
            partition.replicas.iter().filter(|replica| replica.in_sync && image.is_live(replica.node))
        {
            let heard = self
                .answers
                .get(&replica.log)
                .filter(|heard| heard.answered.closed_at <= partition.closed_at);
            lacks_one |= heard.is_none_or(|heard| heard.answered.closed_at < partition.closed_at);
            if let Some(Heard {
                answered: Answered { closed_at, has: Some((mark, start, end)), .. },
                first: since,
                ..
            }) = heard
            {
                let synced = Synced { newest_mark: LeaderEpoch(*mark), end: Offset(*end) };
                election.answer(replica.log, Answer { applied: *closed_at, synced, start: Offset(*start) });
                (first, answers) = (first.min(*since), answers + 1);
            }
        }
        // The preferred leader; else in turns, so that what a node has led is spread over the others.
        let count = partition.replicas.len();
        let rank = |log: LogId| match partition.replicas.iter().position(|replica| replica.log == log) {
            Some(place) if partition.is_left_by(&partition.replicas[place]) => count,
            Some(0) | None => 0,
            Some(place) => 1 + (place + partition.index as usize / count) % (count - 1),
        };
        // Such a set may be what an unclean election has left: then it is not the same who of them leads.
        let is_half = 2 * answers <= partition.replicas.iter().filter(|replica| replica.in_sync).count();
        let waits = if is_half { ELECTION_BY_HALF_WAITS } else { ELECTION_WAITS };
        election.winner(rank).filter(|_| !lacks_one || first.elapsed() >= waits)
    }
}
