//! What the producers sent and were told, and what the consumers saw. Times are in milliseconds since the Unix epoch,
//! by the clients' clock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use wire::kafka::hidden::Decision;
use wire::kafka::record::Record;
use wire::kafka::reserved_headers::{DELIVER_AT, MESSAGE_ID, ORIGIN_OFFSET, SENT_AT, TAG};

use super::plan::Plan;
use crate::checkers::Verdict;

#[derive(Default)]
pub(super) struct History {
    /// The records that were sent. A record's index is its *number*, which its value repeats.
    pub(super) messages: Vec<Message>,
    pub(super) batches: Vec<SentBatch>,
    /// What consumers found at each offset of each partition.
    pub(super) logs: Vec<SeenLog>,
    /// The same for the view.
    pub(super) view_logs: Vec<SeenLog>,
    /// The numbers of the records that the share group has acquired.
    pub(super) acquired: BTreeSet<usize>,
    /// The numbers of the records that `read_committed` consumers have fetched, each with whether it was aborted.
    pub(super) read_committed: BTreeSet<(usize, bool)>,
    pub(super) check_backs: Vec<CheckBack>,
    /// The numbers of the records in the parking topic.
    pub(super) parked: Vec<usize>,
    /// Whether the logs have their final contents.
    pub(super) is_finished: bool,
}

/// A record that a producer has sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    pub(super) kind: Kind,
    /// The number of the first message with the same `x-msg-id`, if the topic deduplicates this one.
    pub(super) id: Option<usize>,
    /// The index of its batch.
    pub(super) batch: usize,
}

/// What the headers of a message ask for.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Kind {
    Ordinary,
    /// It has `x-delay`, or `x-delay-level` if the delay is one second.
    Delayed {
        delay_ms: i64,
    },
    /// It has `x-deliver-at`, and is an ordinary record if that time has passed when it is appended.
    Scheduled {
        due_ms: i64,
    },
    Half,
    /// Its header names the offset `target`, or else `id`, which is the message ID of the record there.
    Command {
        decision: Decision,
        target: i64,
        id: Option<usize>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct SentBatch {
    pub(super) partition: i32,
    pub(super) numbers: Range<usize>,
    /// The time before the first attempt.
    pub(super) sent_ms: i64,
    /// The time of the final response, or `i64::MAX` if there was none.
    pub(super) answered_ms: i64,
    pub(super) outcome: Outcome,
    /// Whether its transaction is committed, if that is known. It is `Some(true)` without a transaction.
    pub(super) is_committed: Option<bool>,
    pub(super) is_transactional: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Outcome {
    /// The batch is stored at most once, at an unknown offset.
    Unknown,
    Stored {
        base_offset: i64,
    },
    /// The batch got `INVALID_RECORD` with this message.
    Rejected(String),
    /// The final log does not have the batch, as is possible after an unclean election.
    Lost,
}

/// A record that a consumer has received.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Visible {
    pub(super) number: usize,
    pub(super) offset: i64,
    pub(super) timestamp_ms: i64,
    /// The `x-origin-offset` of a delivered copy.
    pub(super) origin: Option<i64>,
    /// The value of `x-deliver-at`.
    pub(super) due_ms: Option<i64>,
}

/// The offsets that consumers have passed, each with its record if there was one.
#[derive(Default, Clone)]
pub(super) struct SeenLog(pub(super) BTreeMap<i64, Option<Visible>>);

/// A record of `__half_checks`.
#[derive(Debug)]
pub(super) struct CheckBack {
    pub(super) number: usize,
    pub(super) partition: i64,
    pub(super) offset: i64,
    pub(super) timestamp_ms: i64,
}

impl History {
    pub(super) fn new(plan: &Plan) -> Self {
        let logs = vec![SeenLog::default(); plan.partitions as usize];
        Self { view_logs: logs.clone(), logs, ..Self::default() }
    }

    pub(super) fn batch_of(&self, number: usize) -> &SentBatch {
        &self.batches[self.messages[number].batch]
    }

    /// Returns the offset that a message is known to have.
    pub(super) fn offset_of(&self, number: usize) -> Option<i64> {
        let batch = self.batch_of(number);
        let Outcome::Stored { base_offset } = batch.outcome else { return None };
        Some(base_offset + (number - batch.numbers.start) as i64)
    }

    /// Returns whether a message is in the log, or may be.
    pub(super) fn may_be_stored(&self, number: usize) -> bool {
        matches!(self.batch_of(number).outcome, Outcome::Unknown | Outcome::Stored { .. })
    }

    pub(super) fn describe(&self, number: usize) -> String {
        let (message, offset) = (self.messages[number], self.offset_of(number));
        format!("message {number} at {offset:?} ({message:?} in {:?})", self.batch_of(number))
    }
}

impl SeenLog {
    /// Records what a consumer found at an offset. Every consumer must find the same there, on every replica.
    pub(super) fn insert(&mut self, offset: i64, found: Option<Visible>) -> Verdict {
        match self.0.insert(offset, found) {
            Some(earlier) if earlier != found => {
                Err(format!("offset {offset} had {earlier:?}, and now {found:?}"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = Visible> {
        self.0.values().flatten().copied()
    }

    /// Returns whether retention has deleted one of `offsets` before any consumer passed it.
    pub(super) fn has_unread(&self, offsets: Range<i64>) -> bool {
        offsets.into_iter().any(|offset| !self.0.contains_key(&offset))
    }
}

impl Visible {
    /// Parses a fetched record, and checks that it has the contents and only the headers that it may have.
    pub(super) fn parse(record: &Record) -> Result<Self, String> {
        let allowed = [TAG, MESSAGE_ID, DELIVER_AT, ORIGIN_OFFSET, SENT_AT].map(str::as_bytes);
        let is_intact = |number: &usize| {
            record.value.as_deref() == Some(&value_of(*number))
                && header(record, TAG).as_deref() == Some(tag_of(*number))
                && record.headers.iter().all(|header| allowed.contains(&&header.key[..]))
        };
        let Some(number) = number_of(record).filter(is_intact) else {
            let headers: Vec<_> = record.headers.iter().collect();
            return Err(format!("the record at {} is hidden or altered: {headers:?}", record.offset));
        };
        let (origin, due_ms) = (numeric_header(record, ORIGIN_OFFSET), numeric_header(record, DELIVER_AT));
        Ok(Self { number, offset: record.offset, timestamp_ms: record.timestamp, origin, due_ms })
    }
}

/// Returns the value of a message. A few values are larger than one commit of a small commit log.
pub(super) fn value_of(number: usize) -> Vec<u8> {
    (number as u32).to_be_bytes().repeat(if number % 47 == 5 { 5_000 } else { 1 + number % 9 })
}

pub(super) fn tag_of(number: usize) -> &'static str {
    if number.is_multiple_of(2) { "even" } else { "odd" }
}

pub(super) fn number_of(record: &Record) -> Option<usize> {
    Some(u32::from_be_bytes(*record.value.as_ref()?.first_chunk()?) as usize)
}

pub(super) fn numeric_header(record: &Record, name: &str) -> Option<i64> {
    header(record, name)?.parse().ok()
}

fn header(record: &Record, name: &str) -> Option<String> {
    let header = record.headers.iter().find(|header| header.key == name.as_bytes())?;
    String::from_utf8(header.value?.to_vec()).ok()
}
