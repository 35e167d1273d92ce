//! What the log is told of a consumer group, and the answers that wait for it.
//!
//! A group changes in memory at once, and its changes go to the log in their order, one append at a time. Nobody is given anything
//! before all is durable that was decided until then. What the log refuses is not taken back but offered again, and those who waited
//! are told to come back: to them it is an answer that got lost, which the protocol bears. So the log always says what the group was
//! at some moment, and no member knows of a later one.
//!
//! A change that [fits a batch](fits_a_batch) is never cut. Of the others every beginning makes sense.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use storage::Origin;
use wire::kafka::consumer_group_records::Subject;
use wire::kafka::{ErrorCode, Str};

use super::entry::{ENTRY_BYTES, Entry};
use super::groups::Timer;
use super::heartbeat::Refused;
use crate::coordinator::group::appends::{After, AppendResult, client_error};
use crate::coordinator::group::classic::{join_refusal, sync_error};
use crate::coordinator::group::effects::{Effects, Reply, TimerKey};
use crate::coordinator::group::memory::{GroupMemory, Held};
use crate::coordinator::group::records::{Record, entry_weight};
use crate::coordinator::limits;

/// See the module.
pub(super) struct Journal<T> {
    group: Str,
    /// What the log says. The values are shared with the state.
    pub(super) durable: BTreeMap<Subject, Entry>,
    /// Of these, by [`Record::weight`].
    pub(super) weight: u64,
    changes: VecDeque<Change<T>>,
    /// Memory of these.
    backlog_bytes: usize,
    writing: Writing,
    /// Memory of what is durable and of the changes; the state has nothing else.
    entry_bytes: usize,
    /// Of that, for partitions;
    partition_bytes: usize,
    /// and what is kept for these, whether or not they have an owner now. So to get one is never refused, and never takes more.
    reserved_bytes: usize,
    /// The sum of [`Entry::promised_bytes`].
    promised_bytes: isize,
    held: Held,
}

/// What one step has decided.
struct Change<T> {
    origin: Origin,
    records: Vec<Record>,
    answers: Vec<(T, Reply)>,
    /// Memory of the answers, and who is charged for it.
    answered: Held,
}

/// What becomes of the first so many changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writing {
    Nothing,
    Rests(usize),
    Sent(usize),
}

impl<T> Journal<T> {
    pub(super) fn new(group: Str, memory: &Rc<GroupMemory>) -> Self {
        Self {
            group,
            durable: BTreeMap::new(),
            weight: 0,
            changes: VecDeque::new(),
            backlog_bytes: 0,
            writing: Writing::Nothing,
            entry_bytes: 0,
            partition_bytes: 0,
            reserved_bytes: 0,
            promised_bytes: 0,
            held: Held::nothing(memory),
        }
    }

    /// Whether the log says all.
    pub(super) fn is_idle(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether nothing more may be decided for this client, until the log has taken some.
    pub(super) fn is_full_for(&self, origin: Origin) -> bool {
        self.backlog_bytes >= limits::BACKLOG_BYTES_MAX
            || !(self.is_idle() || self.held.memory().lets_grow(origin, ENTRY_BYTES))
    }

    /// An entry that the log has.
    pub(super) fn replay(&mut self, entry: Entry) {
        self.count(&entry);
        self.keep(Origin::UNKNOWN, entry);
        self.reserve(Origin::UNKNOWN, self.partition_bytes);
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    /// Keeps so much for partitions from now on.
    pub(super) fn reserve(&mut self, origin: Origin, bytes: usize) {
        self.reserved_bytes = bytes;
        self.charge(origin);
    }

    /// Has a change written behind all before.
    pub(super) fn push(&mut self, origin: Origin, records: Vec<Record>, fx: &mut Effects<T>) {
        for entry in records.iter().filter_map(Record::entry) {
            self.count(entry);
            self.backlog_bytes += waiting_bytes(entry);
        }
        self.charge(origin);
        self.changes.push_back(Change {
            origin,
            records,
            answers: Vec::new(),
            answered: Held::nothing(self.held.memory()),
        });
        self.write_next(fx);
    }

    /// Answers when all changes so far are durable.
    pub(super) fn answer(&mut self, origin: Origin, token: T, reply: Reply, fx: &mut Effects<T>) {
        let Some(last) = self.changes.back_mut() else { return fx.reply(token, reply) };
        let bytes = reply_bytes(&reply);
        last.answered.take(origin, bytes);
        self.backlog_bytes += bytes;
        last.answers.push((token, reply));
    }

    fn write_next(&mut self, fx: &mut Effects<T>) {
        let Some(first) = self.changes.front().filter(|_| self.writing == Writing::Nothing) else { return };
        let (mut count, mut bytes) = (0, 0);
        for change in &self.changes {
            let more = log_bytes(&change.records);
            if count > 0 && bytes + more > limits::RECORD_SHORT_BYTES {
                break;
            }
            (count, bytes) = (count + 1, bytes + more);
        }
        self.writing = Writing::Rests(count);
        match self.held.memory().records.rest_ms(
            first.origin,
            bytes.div_ceil(1024) as u64,
            fx.now.monotonic_ms,
        ) {
            0 => self.rested(fx),
            rest_ms => fx.after(rest_ms, TimerKey::Consumer(self.group.clone(), Timer::Write)),
        }
    }

    /// [`Timer::Write`] has ended.
    pub(super) fn rested(&mut self, fx: &mut Effects<T>) {
        let Writing::Rests(count) = self.writing else { return };
        let records = self.changes.iter().take(count).flat_map(|change| change.records.iter().cloned());
        fx.append(self.changes[0].origin, records.collect(), After::Consumer(self.group.clone()));
        self.writing = Writing::Sent(count);
    }

    /// The append is durable, or could not be written.
    pub(super) fn written(&mut self, result: AppendResult, fx: &mut Effects<T>) {
        let Writing::Sent(count) = self.writing else {
            unreachable!("group {} has appended nothing", self.group)
        };
        if let Err(error) = result {
            self.writing = Writing::Rests(count);
            fx.after(limits::WRITE_AGAIN_MS, TimerKey::Consumer(self.group.clone(), Timer::Write));
            // Upon any other code members give up.
            let has_moved = client_error(error) == ErrorCode::NotCoordinator;
            return self.refuse_all(
                if has_moved { ErrorCode::NotCoordinator } else { ErrorCode::CoordinatorNotAvailable },
                fx,
            );
        }
        for change in self.changes.drain(..count).collect::<Vec<_>>() {
            for entry in change.records.iter().filter_map(Record::entry) {
                self.backlog_bytes -= waiting_bytes(entry);
                self.keep(change.origin, entry.clone());
            }
            self.backlog_bytes -= change.answered.bytes();
            for (token, reply) in change.answers {
                fx.reply(token, reply);
            }
        }
        self.changes.shrink_to(2 * self.changes.len());
        self.writing = Writing::Nothing;
        self.write_next(fx);
    }

    /// Answers all who wait.
    pub(super) fn refuse_all(&mut self, error: ErrorCode, fx: &mut Effects<T>) {
        for change in &mut self.changes {
            self.backlog_bytes -= change.answered.bytes();
            change.answered.give_all_back();
            for (token, reply) in std::mem::take(&mut change.answers) {
                fx.reply(token, refusal(reply, error));
            }
        }
    }

    /// An entry that is charged is durable: the one before it is free.
    fn keep(&mut self, origin: Origin, entry: Entry) {
        let before = if entry.is_tombstone() {
            self.entry_bytes -= entry.memory_bytes();
            self.durable.remove(&entry.subject())
        } else {
            self.weight += entry_weight(&self.group, &entry);
            self.durable.insert(entry.subject(), entry)
        };
        if let Some(before) = before {
            self.weight -= entry_weight(&self.group, &before);
            self.entry_bytes -= before.memory_bytes();
            self.partition_bytes -= before.partition_bytes();
            self.promised_bytes -= before.promised_bytes();
        }
        self.charge(origin);
    }

    fn count(&mut self, entry: &Entry) {
        self.entry_bytes += entry.memory_bytes();
        self.partition_bytes += entry.partition_bytes();
        self.promised_bytes += entry.promised_bytes();
    }

    fn charge(&mut self, origin: Origin) {
        let kept = self.reserved_bytes.saturating_sub(self.partition_bytes)
            + self.promised_bytes.max(0).cast_unsigned();
        self.held.resize(origin, self.entry_bytes + kept);
    }
}

/// Whether the log will have all of these or none.
pub(super) fn fits_a_batch(records: &[Record]) -> bool {
    log_bytes(records) + limits::LOG_RECORD_BYTES <= limits::BATCH_BYTES_MAX
        && records.iter().all(|record| record.long_group().is_none())
}

/// What is charged for it beside the one that it will replace.
fn waiting_bytes(entry: &Entry) -> usize {
    entry.memory_bytes() + entry.promised_bytes().max(0).cast_unsigned()
}

/// At most.
fn log_bytes(records: &[Record]) -> usize {
    // That of a classic group also names its protocol and its leader.
    let of =
        |record: &Record| record.entry().map_or_else(|| (record.kib() as usize + 2) << 10, Entry::log_bytes);
    records.iter().map(|record| record.group().len() + of(record)).sum()
}

fn reply_bytes(reply: &Reply) -> usize {
    let lists = match reply {
        Reply::ConsumerHeartbeat(response) => {
            let topics = response.assignment.iter().flat_map(|all| &all.topic_partitions);
            topics.map(|topic| size_of_val(topic) + size_of_val(&*topic.partitions)).sum()
        }
        Reply::Sync(response) => response.assignment.len(),
        Reply::Leave(response) => size_of_val(&*response.members),
        _ => 0,
    };
    ENTRY_BYTES + lists
}

fn refusal(reply: Reply, error: ErrorCode) -> Reply {
    match reply {
        // In the form that all versions can carry.
        Reply::Join(response) => Reply::Join(join_refusal(0, response.member_id, error)),
        Reply::Sync(_) => Reply::Sync(sync_error(error)),
        Reply::Leave(mut response) => {
            (response.error_code, response.members) = (error.code(), Vec::new());
            Reply::Leave(response)
        }
        _ => Reply::ConsumerHeartbeat(Refused::from(error).into()),
    }
}
