//! Writes the changes of a consumer group to the log and holds responses until they are durable.
//!
//! Changes apply in memory immediately and are written in order, one append at a time. A member receives an
//! assignment only once all earlier changes are durable. If an append fails, it is retried instead of rolled
//! back, and the waiting requests get a retriable error. To a member this is equivalent to a lost response,
//! which the protocol tolerates. The log therefore always holds some past state of the group, and no member
//! has seen a later one.
//!
//! A change that [fits in one batch](fits_in_batch) is atomic. For larger changes, every prefix is a valid
//! state.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use reactor::resource::ClientKey;
use wire::kafka::consumer_group_records::GroupRecordKey;
use wire::kafka::streams_group_heartbeat::StreamsGroupHeartbeatResponse;
use wire::kafka::{ErrorCode, Str};

use super::entry::{ENTRY_BYTES, Entry};
use super::groups::Timer;
use super::heartbeat::GroupError;
use crate::group::appends::{AppendResult, Completion, client_error};
use crate::group::classic::{join_error_response, sync_error};
use crate::group::effects::{Effects, Reply, TimerKey};
use crate::group::memory::{GroupMemory, MemoryCharge};
use crate::group::records::{Record, entry_weight};
use crate::limits;

/// The durable entries of a consumer group and the queue of changes that are not yet durable.
pub(super) struct Journal<T> {
    group: Str,
    /// The entries in the log. Their values are shared with the group state.
    pub(super) durable: BTreeMap<GroupRecordKey, Entry>,
    /// The total [`Record::weight`] of `durable`.
    pub(super) weight: u64,
    changes: VecDeque<Change<T>>,
    /// The memory of `changes`, in bytes.
    backlog_bytes: usize,
    write_state: WriteState,
    /// The memory of the durable and queued entries. The group state holds nothing beyond these.
    entry_bytes: usize,
    /// The part of `entry_bytes` that is due to partitions.
    partition_bytes: usize,
    /// Memory reserved for partitions, owned or not, so that assigning one never fails or needs more memory.
    reserved_bytes: usize,
    /// The sum of [`Entry::prepaid_bytes`] over all entries.
    prepaid_bytes: isize,
    memory_charge: MemoryCharge,
}

/// The records produced by one step, and the replies that wait for them.
struct Change<T> {
    client_key: ClientKey,
    records: Vec<Record>,
    replies: Vec<(T, Reply)>,
    /// The memory charge for `replies`.
    reply_charge: MemoryCharge,
}

/// The progress of the current append. The count is the number of queued changes that it covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteState {
    Idle,
    Delayed(usize),
    InFlight(usize),
}

impl<T> Journal<T> {
    pub(super) fn new(group: Str, memory: &Rc<GroupMemory>) -> Self {
        Self {
            group,
            durable: BTreeMap::new(),
            weight: 0,
            changes: VecDeque::new(),
            backlog_bytes: 0,
            write_state: WriteState::Idle,
            entry_bytes: 0,
            partition_bytes: 0,
            reserved_bytes: 0,
            prepaid_bytes: 0,
            memory_charge: MemoryCharge::new(memory),
        }
    }

    /// Returns whether all changes are durable.
    pub(super) fn is_idle(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns whether further changes from this client must wait for the backlog to drain.
    pub(super) fn is_full_for(&self, client_key: ClientKey) -> bool {
        self.backlog_bytes >= limits::BACKLOG_BYTES_MAX
            || !(self.is_idle() || self.memory_charge.memory().allows_growth(client_key, ENTRY_BYTES))
    }

    /// Adds an entry that was read from the log.
    pub(super) fn replay(&mut self, entry: Entry) {
        self.account_for(&entry);
        self.mark_durable(ClientKey::UNKNOWN, entry);
        self.reserve(ClientKey::UNKNOWN, self.partition_bytes);
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    /// Sets the memory reserved for partitions to `bytes`.
    pub(super) fn reserve(&mut self, client_key: ClientKey, bytes: usize) {
        self.reserved_bytes = bytes;
        self.update_charge(client_key);
    }

    /// Queues a change for writing after all earlier ones.
    pub(super) fn push(&mut self, client_key: ClientKey, records: Vec<Record>, fx: &mut Effects<T>) {
        for entry in records.iter().filter_map(Record::entry) {
            self.account_for(entry);
            self.backlog_bytes += queued_bytes(entry);
        }
        self.update_charge(client_key);
        self.changes.push_back(Change {
            client_key,
            records,
            replies: Vec::new(),
            reply_charge: MemoryCharge::new(self.memory_charge.memory()),
        });
        self.write_next(fx);
    }

    /// Sends `reply` once all changes queued so far are durable.
    pub(super) fn reply_when_durable(
        &mut self,
        client_key: ClientKey,
        token: T,
        reply: Reply,
        fx: &mut Effects<T>,
    ) {
        let Some(last) = self.changes.back_mut() else { return fx.reply(token, reply) };
        let bytes = reply_bytes(&reply);
        last.reply_charge.add(client_key, bytes);
        self.backlog_bytes += bytes;
        last.replies.push((token, reply));
    }

    fn write_next(&mut self, fx: &mut Effects<T>) {
        let Some(first) = self.changes.front().filter(|_| self.write_state == WriteState::Idle) else {
            return;
        };
        let (mut count, mut bytes) = (0, 0);
        for change in &self.changes {
            let change_bytes = log_bytes(&change.records);
            if count > 0 && bytes + change_bytes > limits::ENCODE_BYTES_PER_STEP {
                break;
            }
            (count, bytes) = (count + 1, bytes + change_bytes);
        }
        self.write_state = WriteState::Delayed(count);
        match self.memory_charge.memory().write_throttle.throttle_ms(
            first.client_key,
            bytes.div_ceil(1024) as u64,
            fx.now.monotonic_ms,
        ) {
            0 => self.submit(fx),
            delay_ms => fx.set_timer(delay_ms, TimerKey::Consumer(self.group.clone(), Timer::Write)),
        }
    }

    /// Submits the delayed append. Called directly or by [`Timer::Write`].
    pub(super) fn submit(&mut self, fx: &mut Effects<T>) {
        let WriteState::Delayed(count) = self.write_state else { return };
        let records = self.changes.iter().take(count).flat_map(|change| change.records.iter().cloned());
        fx.append(self.changes[0].client_key, records.collect(), Completion::Consumer(self.group.clone()));
        self.write_state = WriteState::InFlight(count);
    }

    /// Completes the in-flight append. On failure, schedules a retry and fails the waiting requests.
    pub(super) fn on_written(&mut self, result: AppendResult, fx: &mut Effects<T>) {
        let WriteState::InFlight(count) = self.write_state else {
            unreachable!("group {} has no append in flight", self.group)
        };
        if let Err(error) = result {
            self.write_state = WriteState::Delayed(count);
            fx.set_timer(limits::WRITE_RETRY_MS, TimerKey::Consumer(self.group.clone(), Timer::Write));
            // Clients treat any other error code as fatal.
            let has_moved = client_error(error) == ErrorCode::NotCoordinator;
            return self.fail_replies(
                if has_moved { ErrorCode::NotCoordinator } else { ErrorCode::CoordinatorNotAvailable },
                fx,
            );
        }
        for change in self.changes.drain(..count).collect::<Vec<_>>() {
            for entry in change.records.iter().filter_map(Record::entry) {
                self.backlog_bytes -= queued_bytes(entry);
                self.mark_durable(change.client_key, entry.clone());
            }
            self.backlog_bytes -= change.reply_charge.bytes();
            for (token, reply) in change.replies {
                fx.reply(token, reply);
            }
        }
        self.changes.shrink_to(2 * self.changes.len());
        self.write_state = WriteState::Idle;
        self.write_next(fx);
    }

    /// Fails all waiting requests with `error`.
    pub(super) fn fail_replies(&mut self, error: ErrorCode, fx: &mut Effects<T>) {
        for change in &mut self.changes {
            self.backlog_bytes -= change.reply_charge.bytes();
            change.reply_charge.release_all();
            for (token, reply) in std::mem::take(&mut change.replies) {
                fx.reply(token, into_error_reply(reply, error));
            }
        }
    }

    /// Marks an already charged entry as durable, and releases the entry that it replaces.
    fn mark_durable(&mut self, client_key: ClientKey, entry: Entry) {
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
            self.prepaid_bytes -= before.prepaid_bytes();
        }
        self.update_charge(client_key);
    }

    fn account_for(&mut self, entry: &Entry) {
        self.entry_bytes += entry.memory_bytes();
        self.partition_bytes += entry.partition_bytes();
        self.prepaid_bytes += entry.prepaid_bytes();
    }

    fn update_charge(&mut self, client_key: ClientKey) {
        let reserved = self.reserved_bytes.saturating_sub(self.partition_bytes)
            + self.prepaid_bytes.max(0).cast_unsigned();
        self.memory_charge.resize(client_key, self.entry_bytes + reserved);
    }
}

/// Returns whether `records` fit in one batch and are therefore written atomically.
pub(super) fn fits_in_batch(records: &[Record]) -> bool {
    log_bytes(records) + limits::LOG_RECORD_BYTES <= limits::BATCH_BYTES_MAX
        && records.iter().all(|record| record.as_large_group().is_none())
}

/// Returns the memory that a queued entry takes in addition to the entry it will replace.
fn queued_bytes(entry: &Entry) -> usize {
    entry.memory_bytes() + entry.prepaid_bytes().max(0).cast_unsigned()
}

/// Returns an upper bound on the encoded size of `records`.
fn log_bytes(records: &[Record]) -> usize {
    // A classic group record also contains the protocol and the leader, hence the extra 2 KiB.
    let record_bytes =
        |record: &Record| record.entry().map_or_else(|| (record.kib() as usize + 2) << 10, Entry::log_bytes);
    records.iter().map(|record| record.group().len() + record_bytes(record)).sum()
}

fn reply_bytes(reply: &Reply) -> usize {
    let lists = match reply {
        Reply::ConsumerHeartbeat(response) => {
            let topics = response.assignment.iter().flat_map(|assignment| &assignment.topic_partitions);
            topics.map(|topic| size_of_val(topic) + size_of_val(&*topic.partitions)).sum()
        }
        Reply::StreamsHeartbeat(reply) => super::streams::response_bytes(&reply.response),
        Reply::Sync(response) => response.assignment.len(),
        Reply::Leave(response) => size_of_val(&*response.members),
        _ => 0,
    };
    ENTRY_BYTES + lists
}

fn into_error_reply(reply: Reply, error: ErrorCode) -> Reply {
    match reply {
        // Version 0 gives a response that is valid in all versions.
        Reply::Join(response) => Reply::Join(join_error_response(0, response.member_id, error)),
        Reply::Sync(_) => Reply::Sync(sync_error(error)),
        Reply::Leave(mut response) => {
            (response.error_code, response.members) = (error.code(), Vec::new());
            Reply::Leave(response)
        }
        Reply::StreamsHeartbeat(_) => StreamsGroupHeartbeatResponse::from(GroupError::from(error)).into(),
        Reply::Queues(_) => Reply::Queues(Err(error.into())),
        _ => Reply::ConsumerHeartbeat(GroupError::from(error).into()),
    }
}
