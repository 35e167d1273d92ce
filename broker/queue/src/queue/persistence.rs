//! Encodes the queues of one partition into writes, and loads them again.
//!
//! A *snapshot* is a write that describes all queues completely, and an *update* describes the changes since the
//! previous write. Both have this format, in which every integer is a LEB128 varint:
//!
//! ```text
//! write     = version  wall_ms  log_epoch  log_epoch_start  item*
//! item      = kind  name  stamp  (queue | tombstone | driver_state)
//! tombstone = deleted_at_wall_ms
//! queue     = dead_total  cursor_count  cursor*  has_transfer  [transfer]  run*  skipped*  [ttls]  annotated*  intent*  0
//! transfer  = topic  partition  producer_id  producer_epoch  range_count  (gap  length)*
//! run       = state  gap  length  [level  deliveries  [returns]  [holder]  [left_ms]]
//! skipped   = 21  level  word_mask  first_offset  word*
//! ttls      = 20  change_count  (first_offset  ttl_ms)*
//! annotated = 30  offset  length  byte*
//! intent    = 31  key  needed_offset_plus_1  length  byte*
//! ```
//!
//! A `gap` is the distance from the end of the previous run. An acquired record is stored as available, with its
//! delivery count, unless the policy has durable locks. A `skipped` item replaces up to eight 64-bit words of a
//! level's skipped set.

use std::collections::BTreeMap;
use std::ops::Range;

use reactor::injected_bugs::{InjectedBug, is_injected};

use super::dead_letters::Transfer;
use super::{DeadReason, Entry, Queue, Stamp, State};
use crate::codec::{DecodeError, Decoder, put_bytes, put_signed, put_unsigned};
use crate::limits::PRIORITY_LEVELS;
use crate::policy::Policy;
use crate::range_map::{ALL, RangeSet, length};
use crate::ttl_history::TtlHistory;

const FORMAT_VERSION: u64 = 1;

/// The number of runs that one step of a load applies.
const RUNS_PER_STEP: usize = 256;

const ITEM_UPDATE: u8 = 0;
const ITEM_REPLACEMENT: u8 = 1;
const ITEM_TOMBSTONE: u8 = 2;
/// Follows the item of its queue. Only AMQP queues have one.
const ITEM_DRIVER_STATE: u8 = 3;

/// Takes the place of a run's state, and starts the history of the time to live. Only AMQP queues have one.
const TTL_HISTORY: u8 = 20;
/// Takes the place of a run's state, and starts a page of a skipped set. Only queues that were searched have one.
const SKIPPED_PAGE: u8 = 21;
/// Takes the place of a run's state, and starts the annotations of a record. Empty ones remove the earlier ones.
const ANNOTATIONS: u8 = 30;
/// Takes the place of a run's state, and starts an intent. An empty one removes the earlier one with its key.
const INTENT: u8 = 31;

const RUN_END: u8 = 0;
const RUN_FINISHED: u8 = 1;
const RUN_DEAD: u8 = 2;
const RUN_AVAILABLE: u8 = 3;
const RUN_BACKOFF: u8 = 4;
const RUN_REJECTED: u8 = 5;
const RUN_AT_LIMIT: u8 = 6;
const RUN_EXPIRED: u8 = 7;
/// Only AMQP queues have this state.
const RUN_OVERFLOW: u8 = 8;
/// Only queues with durable locks have this state.
const RUN_LOCKED: u8 = 9;
/// Added to the state of a run with uncounted deliveries. Only AMQP queues have any.
const HAS_RETURNS: u8 = 64;

/// A reading of both clocks. Timers use the monotonic one; the wall clock only carries backoffs and locks
/// over a failover, and can shorten but never extend them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Clock {
    /// The monotonic time.
    pub now_ms: i64,
    /// The time since the Unix epoch.
    pub wall_ms: i64,
}

/// The leader epoch of the log's last committed record. It tells the next owner whether the log has since lost
/// records that the queues refer to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEpoch {
    /// The leader epoch, or -1 if the log is empty.
    pub epoch: i32,
    /// The offset at which that epoch starts.
    pub start_offset: i64,
}

/// The memory of a deleted queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tombstone {
    /// The stamp of the command that deleted it.
    pub stamp: Stamp,
    /// When it was deleted, in milliseconds since the Unix epoch.
    pub deleted_at_ms: i64,
}

/// Builds one write.
#[derive(Debug)]
pub struct StateEncoder {
    out: Vec<u8>,
    clock: Clock,
    is_snapshot: bool,
}

/// The queues of one partition, as loaded from a snapshot and the updates after it.
#[derive(Debug, Default)]
pub struct StoredState {
    /// The queues by name. They have the default policy.
    pub queues: BTreeMap<String, Queue>,
    /// The recently deleted queues by name.
    pub tombstones: BTreeMap<String, Tombstone>,
    /// The log's epoch at the last write, or `None` if there was no write.
    pub log_epoch: Option<LogEpoch>,
}

/// The part of a write that is not applied yet.
pub struct PendingWrite<'a> {
    input: Decoder<'a>,
    now_ms: i64,
    /// The time since the write was encoded.
    elapsed_ms: i64,
    /// The queue whose runs come next, if any.
    queue: Option<String>,
    /// The end of that queue's previous run.
    position: i64,
}

impl Queue {
    /// Returns whether the queue has changes that no write contains.
    pub fn has_changes(&self) -> bool {
        self.changes.is_new || self.changes.has_header_changed || !self.changes.offsets.is_empty()
    }

    /// Returns whether records are blocked until the next write commits.
    pub fn awaits_write(&self) -> bool {
        !self.changes.freed_keys.is_empty()
    }

    /// Reports that the last encoded write is committed.
    pub fn on_write_committed(&mut self) {
        self.changes.committed_start = self.changes.committing_start.take().or(self.changes.committed_start);
        for offset in std::mem::take(&mut self.changes.committing_keys) {
            self.free_key(offset);
        }
    }

    /// Returns an offset below which no present or future owner of the queue needs any record, or `None` until
    /// a write has committed.
    pub fn committed_start_offset(&self) -> Option<i64> {
        if is_injected(InjectedBug::RetentionBeforeCommit) {
            return Some(self.start_offset());
        }
        if is_injected(InjectedBug::TrimBeforeDone)
            && self.records.offset_count() == self.archiving.offset_count()
        {
            return Some(self.end);
        }
        self.changes.committed_start.map(|committed| committed.min(self.first_needed_offset()))
    }

    fn first_needed_offset(&self) -> i64 {
        self.start_offset().min(self.intents.first_needed_offset())
    }
}

impl StateEncoder {
    /// Starts a snapshot or an update.
    pub fn new(is_snapshot: bool, clock: Clock, log_epoch: LogEpoch) -> Self {
        let mut out = Vec::with_capacity(128);
        put_unsigned(&mut out, FORMAT_VERSION);
        for value in [clock.wall_ms.max(0), log_epoch.epoch.into(), log_epoch.start_offset] {
            put_signed(&mut out, value);
        }
        Self { out, clock, is_snapshot }
    }

    /// Adds a queue. This must be called for every queue; an update leaves out those that have not changed.
    pub fn add_queue(&mut self, name: &str, queue: &mut Queue) {
        let is_complete = self.is_snapshot || queue.changes.is_new;
        let is_included = is_complete || queue.has_changes();
        let changed = std::mem::take(&mut queue.changes.offsets);
        queue.forget_finished_annotations(&changed);
        let mut annotated = std::mem::take(&mut queue.changes.annotated);
        (queue.changes.is_new, queue.changes.has_header_changed) = (false, false);
        queue.changes.committing_keys.append(&mut queue.changes.freed_keys);
        queue.changes.committing_start = Some(queue.first_needed_offset());
        if !is_included && annotated.is_empty() {
            return;
        }
        self.begin_item(if is_complete { ITEM_REPLACEMENT } else { ITEM_UPDATE }, name, queue.stamp);
        put_unsigned(&mut self.out, queue.dead_total);
        let cursors = queue.cursors();
        put_unsigned(&mut self.out, cursors.len() as u64);
        for cursor in cursors {
            put_signed(&mut self.out, cursor);
        }
        self.out.push(queue.transfer.is_some().into());
        if let Some(transfer) = &queue.transfer {
            self.add_transfer(transfer);
        }
        let mut position = 0;
        if is_complete {
            self.add_runs(queue, ALL, false, &mut position);
        } else {
            changed.within(ALL).for_each(|(range, ())| self.add_runs(queue, range, true, &mut position));
        }
        // The cursors and runs describe skipped records as finished, so their words must be in the same write.
        if !is_injected(InjectedBug::SkippedSetNotStored) {
            for (level, backlog) in (0..=u8::MAX).zip(&mut queue.backlogs) {
                backlog.skipped.encode([SKIPPED_PAGE, level], is_complete, &mut self.out);
            }
        }
        if !queue.ttl_history.is_empty() {
            self.out.push(TTL_HISTORY);
            queue.ttl_history.encode(&mut self.out);
        }
        if is_complete {
            annotated = queue.annotations.offsets(ALL).collect();
        }
        for offset in annotated {
            self.out.push(ANNOTATIONS);
            put_signed(&mut self.out, offset);
            put_bytes(&mut self.out, queue.annotations.get(offset));
        }
        queue.intents.encode(INTENT, is_complete, &mut self.out);
        self.out.push(RUN_END);
        let has_changed = std::mem::take(&mut queue.changes.has_driver_state_changed);
        if has_changed || (is_complete && !queue.driver_state.is_empty()) {
            self.begin_item(ITEM_DRIVER_STATE, name, queue.stamp);
            put_bytes(&mut self.out, &queue.driver_state);
        }
    }

    /// Adds a deleted queue.
    pub fn add_tombstone(&mut self, name: &str, tombstone: Tombstone) {
        self.begin_item(ITEM_TOMBSTONE, name, tombstone.stamp);
        put_signed(&mut self.out, tombstone.deleted_at_ms.max(0));
    }

    /// Returns the encoded write.
    pub fn finish(self) -> Vec<u8> {
        self.out
    }

    fn begin_item(&mut self, kind: u8, name: &str, stamp: Stamp) {
        self.out.push(kind);
        put_bytes(&mut self.out, name.as_bytes());
        put_signed(&mut self.out, stamp.0.into());
        put_signed(&mut self.out, stamp.1);
    }

    fn add_transfer(&mut self, transfer: &Transfer) {
        put_bytes(&mut self.out, &transfer.topic);
        let count = transfer.sources.len() as i64;
        for value in [transfer.partition.into(), transfer.producer_id, transfer.producer_epoch.into(), count]
        {
            put_signed(&mut self.out, value);
        }
        let mut position = 0;
        transfer.sources.iter().for_each(|range| self.add_range(range, &mut position));
    }

    /// Adds the state of the offsets within `bounds`. Finished offsets are listed only with `lists_finished`.
    fn add_runs(&mut self, queue: &Queue, bounds: Range<i64>, lists_finished: bool, position: &mut i64) {
        let mut next = bounds.start;
        let unfinished = queue.records.within(bounds.clone()).map(|(range, entry)| (range, Some(entry)));
        for (range, entry) in unfinished.chain([(bounds.end..bounds.end, None)]) {
            if next < range.start {
                self.add_finished(queue, next..range.start, lists_finished, position);
            }
            next = range.end;
            let Some(entry) = entry.map(|entry| queue.after_failover(entry)) else { break };
            let kind = match entry.state {
                State::Acquired if queue.policy.has_durable_locks => RUN_LOCKED,
                State::Available | State::Blocked | State::Acquired => RUN_AVAILABLE,
                State::Backoff => RUN_BACKOFF,
                State::Archiving(DeadReason::Rejected) => RUN_REJECTED,
                State::Archiving(DeadReason::DeliveryLimit) => RUN_AT_LIMIT,
                State::Archiving(DeadReason::Expired) => RUN_EXPIRED,
                State::Archiving(DeadReason::Overflow) => RUN_OVERFLOW,
            };
            self.out.push(if entry.returns > 0 { kind | HAS_RETURNS } else { kind });
            self.add_range(&range, position);
            put_unsigned(&mut self.out, entry.level.into());
            put_unsigned(&mut self.out, entry.deliveries.into());
            if entry.returns > 0 {
                put_unsigned(&mut self.out, entry.returns.into());
            }
            if let RUN_BACKOFF | RUN_LOCKED = kind {
                let Some(hold) = queue.holds.get(entry.hold) else {
                    unreachable!("a record's hold has ended")
                };
                if let Some(holder) = &hold.holder {
                    put_bytes(&mut self.out, holder.as_bytes());
                }
                put_signed(&mut self.out, (hold.deadline_ms - self.clock.now_ms).max(0));
            }
        }
    }

    fn add_finished(&mut self, queue: &Queue, bounds: Range<i64>, lists_finished: bool, position: &mut i64) {
        let mut next = bounds.start;
        for (dead, ()) in queue.dead.within(bounds.clone()).chain([(bounds.end..bounds.end, ())]) {
            if lists_finished && next < dead.start {
                self.out.push(RUN_FINISHED);
                self.add_range(&(next..dead.start), position);
            }
            if !dead.is_empty() {
                self.out.push(RUN_DEAD);
                self.add_range(&dead, position);
            }
            next = dead.end;
        }
    }

    fn add_range(&mut self, range: &Range<i64>, position: &mut i64) {
        put_signed(&mut self.out, range.start - *position);
        put_unsigned(&mut self.out, length(range));
        *position = range.end;
    }
}

impl StoredState {
    /// Applies the next write. After an error, the state is unusable.
    pub fn apply(&mut self, write: &[u8], clock: Clock) -> Result<(), DecodeError> {
        let mut pending = self.begin_write(write, clock)?;
        while self.apply_step(&mut pending)? {}
        Ok(())
    }

    /// Like [`Self::apply`], for a caller that yields: the write is applied by [`Self::apply_step`].
    pub fn begin_write<'a>(
        &mut self,
        write: &'a [u8],
        clock: Clock,
    ) -> Result<PendingWrite<'a>, DecodeError> {
        let mut input = Decoder(write);
        let version = input.unsigned()?;
        if version != FORMAT_VERSION {
            return Err(DecodeError::UnknownVersion(version));
        }
        let elapsed_ms = (clock.wall_ms - input.bounded()?).max(0);
        self.log_epoch = Some(LogEpoch { epoch: input.signed()?, start_offset: input.signed()? });
        Ok(PendingWrite { input, now_ms: clock.now_ms, elapsed_ms, queue: None, position: 0 })
    }

    /// Applies a small part of a write. Returns `false` once nothing is left.
    pub fn apply_step(&mut self, write: &mut PendingWrite<'_>) -> Result<bool, DecodeError> {
        if let Some(queue) = write.queue.as_ref().and_then(|name| self.queues.get_mut(name)) {
            return queue.load_runs(write).map(|()| true);
        }
        let input = &mut write.input;
        if input.0.is_empty() {
            return Ok(false);
        }
        let kind: u8 = input.unsigned()?;
        let name = String::from_utf8(input.bytes()?.to_vec()).map_err(|_| DecodeError::Malformed)?;
        let stamp = Stamp(input.signed()?, input.signed()?);
        let queue = match kind {
            ITEM_TOMBSTONE => {
                self.queues.remove(&name);
                self.tombstones.insert(name, Tombstone { stamp, deleted_at_ms: input.bounded()? });
                return Ok(true);
            }
            ITEM_DRIVER_STATE => {
                self.queues.get_mut(&name).ok_or(DecodeError::Malformed)?.driver_state =
                    input.bytes()?.to_vec();
                return Ok(true);
            }
            ITEM_REPLACEMENT => {
                self.tombstones.remove(&name);
                self.queues.remove(&name);
                self.queues.entry(name.clone()).or_insert_with(|| Queue::new(stamp, 0, Policy::default()))
            }
            ITEM_UPDATE => self.queues.get_mut(&name).ok_or(DecodeError::Malformed)?,
            _ => return Err(DecodeError::Malformed),
        };
        queue.stamp = stamp;
        queue.load_header(input)?;
        (write.queue, write.position) = (Some(name), 0);
        Ok(true)
    }
}

impl Queue {
    fn load_header(&mut self, input: &mut Decoder<'_>) -> Result<(), DecodeError> {
        self.dead_total = input.bounded()? as u64;
        let cursor_count: usize = input.unsigned()?;
        if cursor_count != 1 && !(PRIORITY_LEVELS..=256).contains(&cursor_count) {
            return Err(DecodeError::Malformed);
        }
        let mut cursors: Vec<_> = (0..cursor_count).map(|_| input.bounded()).collect::<Result<_, _>>()?;
        if is_injected(InjectedBug::PriorityBacklogLost) {
            cursors = cursors.into_iter().max().into_iter().collect();
        }
        self.set_cursors(cursors);
        self.transfer = None;
        if input.unsigned::<u8>()? != 0 {
            let mut position = 0;
            self.transfer = Some(Transfer {
                topic: input.bytes()?.try_into().map_err(|_| DecodeError::Malformed)?,
                partition: input.signed()?,
                producer_id: input.signed()?,
                producer_epoch: input.signed()?,
                sources: (0..input.unsigned::<u32>()?)
                    .map(|_| read_range(input, &mut position))
                    .collect::<Result<_, _>>()?,
            });
        }
        Ok(())
    }

    fn load_runs(&mut self, write: &mut PendingWrite<'_>) -> Result<(), DecodeError> {
        let (input, now_ms, elapsed_ms) = (&mut write.input, write.now_ms, write.elapsed_ms);
        for _ in 0..RUNS_PER_STEP {
            // The load itself is not a change. The queue stays new, so its next write describes it completely.
            self.changes.offsets = RangeSet::default();
            let kind: u8 = input.unsigned()?;
            if kind == RUN_END {
                write.queue = None;
                break;
            }
            if kind == TTL_HISTORY {
                self.ttl_history = TtlHistory::decode(input)?;
                continue;
            }
            if kind == ANNOTATIONS {
                self.annotations.set(input.bounded()?, input.bytes()?);
                continue;
            }
            if kind == INTENT {
                self.intents.load(input)?;
                continue;
            }
            if kind == SKIPPED_PAGE {
                self.backlog_mut(input.unsigned()?).skipped.load_page(input)?;
                self.backlog_records = self.skipped_records();
                continue;
            }
            let range = read_range(input, &mut write.position)?;
            self.for_each_range(range.clone(), |queue, range, old| queue.transition(range, Some(old), None));
            self.dead.remove(range.clone());
            let state = match kind & !HAS_RETURNS {
                RUN_FINISHED => continue,
                RUN_DEAD => {
                    self.dead.insert(range, ());
                    continue;
                }
                RUN_AVAILABLE => State::Available,
                RUN_BACKOFF => State::Backoff,
                RUN_LOCKED => State::Acquired,
                RUN_REJECTED => State::Archiving(DeadReason::Rejected),
                RUN_AT_LIMIT => State::Archiving(DeadReason::DeliveryLimit),
                RUN_EXPIRED => State::Archiving(DeadReason::Expired),
                RUN_OVERFLOW => State::Archiving(DeadReason::Overflow),
                _ => return Err(DecodeError::Malformed),
            };
            let level: u8 = input.unsigned()?;
            let mut entry = Entry { state, deliveries: input.unsigned()?, ..Entry::new(level) };
            if kind & HAS_RETURNS != 0 {
                entry.returns = input.unsigned()?;
            }
            if let State::Backoff | State::Acquired = state {
                let holder = (state == State::Acquired).then(|| input.bytes()).transpose()?;
                let holder = holder.map(|name| String::from_utf8_lossy(name).into());
                match input.bounded()? - elapsed_ms {
                    ..=0 => entry.state = State::Available,
                    _ if is_injected(InjectedBug::BackoffForgotten) => entry.state = State::Available,
                    left_ms => entry.hold = self.holds.add(range.clone(), holder, now_ms, left_ms),
                }
            }
            self.transition(range, None, Some(entry));
        }
        Ok(())
    }
}

fn read_range(input: &mut Decoder<'_>, position: &mut i64) -> Result<Range<i64>, DecodeError> {
    let start = *position + input.bounded()?;
    *position = start + i64::from(input.unsigned::<u32>()?);
    if start < *position && *position < 1 << 60 { Ok(start..*position) } else { Err(DecodeError::Malformed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_and_update_keep_their_format() {
        use DeadReason::{DeliveryLimit, Expired, Overflow, Rejected};
        let mut queue = Queue::new(Stamp(1, 2), 40, Policy { has_durable_locks: true, ..Policy::default() });
        let states = [State::Available, State::Backoff, State::Acquired].into_iter();
        for (state, offset) in
            states.chain([Rejected, DeliveryLimit, Expired, Overflow].map(State::Archiving)).zip(10..)
        {
            let mut entry = Entry { state, deliveries: 3, returns: u8::from(offset == 10), ..Entry::new(0) };
            if let State::Backoff | State::Acquired = state {
                let holder = (state == State::Acquired).then(|| "holder".into());
                entry.hold = queue.holds.add(offset..offset + 1, holder, 0, 1_000);
            }
            queue.transition(offset..offset + 1, None, Some(entry));
        }
        queue.dead.insert(20..22, ());
        queue.dead_total = 4;
        let sources = vec![13..14, 15..17];
        queue.transfer =
            Some(Transfer { topic: [5; 16], partition: 6, producer_id: 7, producer_epoch: 8, sources });
        queue.set_ttl(9, 60_000);
        queue.set_annotations(10, b"note");
        queue.set_driver_state(b"driver".to_vec());
        let writes = [true, false].map(|is_snapshot| {
            let (clock, log_epoch) =
                (Clock { now_ms: 0, wall_ms: 30 }, LogEpoch { epoch: 31, start_offset: 32 });
            let mut encoder = StateEncoder::new(is_snapshot, clock, log_epoch);
            encoder.add_queue("group", &mut queue);
            encoder.add_tombstone("gone", Tombstone { stamp: Stamp(33, 34), deleted_at_ms: 35 });
            queue.changes.offsets.insert(16..18, ());
            encoder.finish()
        });
        golden::assert_bytes!("writes", writes);
    }
}
