//! Drives a queue over an in-memory log, with an in-memory state log.

mod cases;
mod durable_locks;
mod groups;
mod random;
mod redelivery;
mod restoration;
mod searching;
mod waiting;

use std::ops::Range;

use crate::{
    Acknowledgement, AcquiredRange, BatchContent, Clock, Horizon, LogEpoch, NotAcquired, Outcome, Policy,
    Queue, RecordInfo, Stamp, StateEncoder, Step, StoredState,
};

const WALL_START_MS: i64 = 1_700_000_000_000;

struct Harness {
    queue: Queue,
    policy: Policy,
    /// The offsets and records of each batch. A batch without records is a marker.
    log: Vec<(Range<i64>, Vec<RecordInfo>)>,
    /// The committed writes since the last snapshot.
    writes: Vec<Vec<u8>>,
    now_ms: i64,
}

impl Harness {
    fn new(policy: Policy) -> Self {
        let queue = Queue::new(Stamp(0, 0), 0, policy.clone());
        let mut harness = Self { queue, policy, log: Vec::new(), writes: Vec::new(), now_ms: 0 };
        harness.commit(true);
        harness
    }

    fn log_end(&self) -> i64 {
        self.log.last().map_or(0, |(offsets, _)| offsets.end)
    }

    /// Appends a batch of records, each given by its key and priority level.
    fn append(&mut self, records: impl IntoIterator<Item = (Option<u64>, u8)>) {
        let first = self.log_end();
        let records: Vec<_> = records
            .into_iter()
            .zip(first..)
            .map(|((key, level), offset)| RecordInfo { offset, key, level })
            .collect();
        self.log.push((first..first + records.len().max(1) as i64, records));
    }

    fn append_plain(&mut self, count: usize) {
        self.append(vec![(None, 0); count]);
    }

    fn horizon(&self) -> Horizon {
        Horizon { visible_end: self.log_end(), admits_new: true, scans_ahead: true }
    }

    fn fetch_ranges(&mut self, consumer: &str, records_max: u64) -> Vec<AcquiredRange> {
        self.fetch_for(consumer, records_max, None)
    }

    fn fetch_for(&mut self, consumer: &str, records_max: u64, lock_ms: Option<i64>) -> Vec<AcquiredRange> {
        let (mut acquisition, horizon) =
            (self.queue.begin(consumer, records_max, false, self.now_ms), self.horizon());
        acquisition.lock_duration_ms = lock_ms;
        loop {
            let step = self.queue.next_step(&acquisition, horizon);
            let (Step::Scan(from) | Step::Deliver(from)) = step else { return acquisition.ranges };
            let (offsets, records) = &self.log[self.log.partition_point(|(offsets, _)| offsets.end <= from)];
            if step == Step::Deliver(from) {
                self.queue.acquire(&mut acquisition, horizon, from, offsets.clone(), &[], self.now_ms);
                continue;
            }
            let content = match records.as_slice() {
                [] => BatchContent::Nothing,
                records if self.queue.needs_records() => BatchContent::Records(records),
                _ => BatchContent::Opaque,
            };
            self.queue.scan(from, offsets.clone(), content);
        }
    }

    fn fetch(&mut self, consumer: &str, records_max: u64) -> Vec<i64> {
        self.fetch_ranges(consumer, records_max).into_iter().flat_map(|range| range.offsets).collect()
    }

    fn try_acknowledge(
        &mut self,
        consumer: &str,
        offsets: Range<i64>,
        outcome: Outcome,
    ) -> Result<(), NotAcquired> {
        self.queue.acknowledge(consumer, &[Acknowledgement { offsets, outcome }], self.now_ms)
    }

    fn acknowledge(&mut self, consumer: &str, offsets: Range<i64>, outcome: Outcome) {
        self.try_acknowledge(consumer, offsets, outcome).unwrap();
    }

    fn advance(&mut self, ms: i64) {
        self.now_ms += ms;
        while self.queue.next_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= self.now_ms) {
            self.queue.tick(self.now_ms);
        }
    }

    fn clock(&self) -> Clock {
        Clock { now_ms: self.now_ms, wall_ms: WALL_START_MS + self.now_ms }
    }

    fn commit(&mut self, is_snapshot: bool) {
        let mut encoder =
            StateEncoder::new(is_snapshot, self.clock(), LogEpoch { epoch: 0, start_offset: 0 });
        encoder.add_queue("group", &mut self.queue);
        if is_snapshot {
            self.writes.clear();
        }
        self.writes.push(encoder.finish());
        self.queue.on_write_committed();
    }

    /// Replaces the queue by one that is loaded from the committed writes, at the given time.
    fn fail_over_at(&mut self, clock: Clock) {
        let mut stored = StoredState::default();
        self.writes.iter().for_each(|write| stored.apply(write, clock).unwrap());
        self.queue = stored.queues.remove("group").unwrap();
        self.queue.set_policy(self.policy.clone());
    }

    fn fail_over(&mut self) {
        self.fail_over_at(self.clock());
    }
}
