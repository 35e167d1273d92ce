//! Tests the state machine with a minimal runtime over an in-memory log of batches.
//!
//! The runtime loads, delivers replies, runs timers and trims the log after snapshots, as described in
//! [`crate`].

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::{Batch, single_batch};

use super::world::{World, fetch};
use crate::group::records::{batches, decode_batch};
use crate::{AppendId, Caller, GroupCoordinator, GroupMemory, GroupPolicy, Now, Outputs, Reply};

/// A log of batches by base offset. Staged batches become durable on `flush`.
#[derive(Default)]
struct FakeLog {
    batches: BTreeMap<i64, Bytes>,
    staged: VecDeque<(i64, Bytes)>,
    end: i64,
}

impl FakeLog {
    fn stage(&mut self, batch: Bytes) -> i64 {
        let base = self.end;
        self.end += i64::from(single_batch(&batch).unwrap().header.last_offset_delta) + 1;
        self.staged.push_back((base, batch));
        self.end
    }

    fn flush(&mut self) {
        self.batches.extend(self.staged.drain(..));
    }

    fn delete_before(&mut self, offset: i64) {
        self.batches = self.batches.split_off(&offset);
    }

    fn read(&self) -> Vec<Batch> {
        self.batches.values().map(|batch| single_batch(batch).unwrap()).collect()
    }
}

struct FakeRuntime {
    coordinator: GroupCoordinator<u64>,
    log: FakeLog,
    /// Pending appends, each with the log end offset that it waits for.
    waiting: VecDeque<(i64, AppendId)>,
    replies: BTreeMap<u64, Reply>,
    now: Now,
}

impl FakeRuntime {
    fn load(log: FakeLog) -> Self {
        let mut coordinator =
            GroupCoordinator::new(GroupPolicy::default(), [3, 4], &GroupMemory::new(1 << 30));
        for batch in log.read() {
            for record in decode_batch(&batch).0 {
                coordinator.replay(record);
            }
        }
        let now = Now { monotonic_ms: 0, wall_ms: 1_000_000, expiry_clock_ms: 1_000_000 };
        let outputs = coordinator.finish_load(now);
        let mut runtime = Self { coordinator, log, waiting: VecDeque::new(), replies: BTreeMap::new(), now };
        runtime.process_outputs(outputs);
        runtime
    }

    fn process_outputs(&mut self, outputs: Outputs<u64>) {
        self.replies.extend(outputs.replies);
        for append in outputs.appends {
            let mut end = 0;
            for batch in batches(&append.records, self.now.wall_ms).unwrap() {
                end = self.log.stage(batch);
            }
            self.waiting.push_back((end, append.id));
        }
    }

    /// Simulates a sync of the commit log.
    fn flush(&mut self) {
        self.log.flush();
        while let Some((_, id)) = self.waiting.pop_front() {
            let outputs = self.coordinator.append_finished(id, Ok(()), self.now);
            self.process_outputs(outputs);
        }
        while self.coordinator.next_deadline().is_some_and(|at| at <= self.now.monotonic_ms) {
            let outputs = self.coordinator.tick(self.now);
            self.process_outputs(outputs);
        }
        if self.coordinator.wants_snapshot() {
            self.snapshot();
        }
    }

    fn snapshot(&mut self) {
        let start = self.log.end;
        let mark = self.coordinator.begin_snapshot();
        let mut after = None;
        loop {
            let part = self.coordinator.snapshot(after.as_ref(), 100, None);
            for batch in batches(&part.records, self.now.wall_ms).unwrap() {
                self.log.stage(batch);
            }
            after = part.next;
            if after.is_none() {
                break;
            }
        }
        self.log.flush();
        self.log.delete_before(start);
        self.coordinator.finish_snapshot(Some(mark));
    }
}

#[test]
fn log_stays_bounded_and_keeps_acknowledged_offsets() {
    let mut runtime = FakeRuntime::load(FakeLog::default());
    let caller = Caller { api_version: 9, ..Caller::default() };
    let mut peak = 0;
    for token in 0..50_000_u64 {
        let mut request = World::commit_request(-1, "", token as i64);
        request.group_id = format!("group-{}", token % 10).into();
        let outputs = runtime.coordinator.commit(&caller, &request, token, runtime.now);
        runtime.process_outputs(outputs);
        if token % 7 == 0 {
            runtime.flush();
        }
        peak = peak.max(runtime.log.batches.len());
    }
    runtime.flush();
    assert_eq!(runtime.replies.len(), 50_000);
    let accepted = |reply: &Reply| {
        matches!(reply, Reply::OffsetCommit(response)
            if response.topics[0].partitions[0].error_code == ErrorCode::None.code())
    };
    assert!(runtime.replies.values().all(accepted));
    assert!(peak < 10_100, "the log has {peak} batches");

    let runtime = FakeRuntime::load(runtime.log);
    for group in 0..10_u64 {
        let request = wire::kafka::offset_fetch::OffsetFetchRequestGroup {
            group_id: format!("group-{group}").into(),
            ..Default::default()
        };
        let response = fetch(&runtime.coordinator, &request);
        assert_eq!(response.topics[0].partitions[0].committed_offset, 49_990 + group as i64);
    }
}
